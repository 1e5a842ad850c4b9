// BullMQ and socket.io work on a cluster while a leader dies: queues.mjs LIBRARY HOST:PORT,... TAG PROCESS
// The process leads the slot of the tag. This program prints "enqueueing" when the process may be killed.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { createAdapter, createShardedAdapter } from "@socket.io/redis-adapter";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import { Cluster } from "ioredis";
import { createCluster } from "redis";
import { Server } from "socket.io";
import { io as connectTo } from "socket.io-client";

const PATIENCE_MS = 60_000;
const JOBS = 40;

const [library, addresses, tag, victim] = process.argv.slice(2);
const urls = addresses.split(",").map((address) => `redis://${address}`);
const range = (count) => [...Array(count).keys()];
// The dead node causes errors, after which the libraries reconnect.
const tolerant = (emitter) => emitter.on("error", () => {});
const connect = () => tolerant(new Cluster(urls, { slotsRefreshInterval: 1_000, redisOptions: { maxRetriesPerRequest: null } }));

async function waitUntil(condition) {
  const deadline = Date.now() + PATIENCE_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, `timed out: ${condition}`);
    await sleep(20);
  }
}

function isRunning() {
  try {
    return process.kill(Number(victim), 0);
  } catch {
    return false;
  }
}

async function bullmq() {
  const options = () => ({ connection: connect(), prefix: `{${tag}}` });
  const queue = tolerant(new Queue("jobs", options()));
  const events = tolerant(new QueueEvents("jobs", { ...options(), lastEventId: "0" }));
  const done = new Set();
  const work = async (job) => {
    if (job.name === "flaky" && job.attemptsMade === 0) throw new Error("once");
    if (job.name === "sum") return Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value);
    done.add(job.data.number);
    return job.data.number ** 2;
  };
  // A job whose fetch was lost with the leader returns to the queue once its lock has expired.
  const recovery = { lockDuration: 3_000, stalledInterval: 1_000, maxStalledCount: 100, runRetryDelay: 200 };
  range(2).forEach(() => tolerant(new Worker("jobs", work, { ...options(), ...recovery, concurrency: 2 })));

  // Results arrive through a stream.
  events.setMaxListeners(0);
  queue.setMaxListeners(0);
  const resultOf = async (job) => (await job).waitUntilFinished(events, PATIENCE_MS);
  const jobs = await queue.addBulk(range(JOBS).map((number) => ({ name: "square", data: { number } })));
  assert.deepEqual(await Promise.all(jobs.map(resultOf)), range(JOBS).map((number) => number ** 2));
  assert.equal(await resultOf(queue.add("square", { number: -3 }, { delay: 300, priority: 2 })), 9);
  assert.equal(await resultOf(queue.add("flaky", { number: -4 }, { attempts: 2, backoff: 100 })), 16);
  const children = [-1, -2].map((number) => ({ name: "square", queueName: "jobs", data: { number } }));
  const flow = await tolerant(new FlowProducer(options())).add({ name: "sum", queueName: "jobs", children });
  assert.equal(await resultOf(flow.job), 5);
  await queue.pause();
  const held = await queue.add("square", { number: -5 });
  assert.equal(await held.getState(), "waiting");
  await queue.resume();
  assert.equal(await resultOf(held), 25);

  // The workers and the listener keep running.
  const acknowledged = [];
  let next = JOBS;
  async function add() {
    const number = next++;
    await queue.add("square", { number }).then(() => acknowledged.push(number), () => {});
  }
  await add();
  console.log("enqueueing");
  while (isRunning()) await add().then(() => sleep(next / 10));
  const wanted = acknowledged.length + JOBS;
  await waitUntil(() => add().then(() => acknowledged.length >= wanted));
  await waitUntil(() => acknowledged.every((number) => done.has(number)));
  assert.equal(await resultOf(queue.add("square", { number: -6 })), 36);
  console.log(`bullmq: all ${acknowledged.length} acknowledged jobs ran`);
}

// Two servers with one client each, which is in a room.
async function chat(adapter) {
  const start = async () => {
    const listener = http.createServer().listen(0, "127.0.0.1");
    await once(listener, "listening");
    const server = new Server(listener, { adapter: await adapter() });
    server.on("connection", (socket) => socket.join("room"));
    const client = connectTo(`http://127.0.0.1:${listener.address().port}`, { transports: ["websocket"] });
    const heard = [];
    client.on("news", (number) => heard.push(number));
    await once(client, "connect");
    return { server, heard };
  };
  const [here, there] = [await start(), await start()];
  const say = (number) => here.server.to("room").emit("news", number);
  let round = 0;
  return async () => {
    // Nothing is delivered before the other server has subscribed.
    const greeting = -++round;
    await waitUntil(() => say(greeting) && there.heard.includes(greeting));
    const numbers = range(JOBS).map((number) => round * JOBS + number);
    numbers.forEach(say);
    await waitUntil(() => numbers.every((number) => there.heard.includes(number)));
    assert.deepEqual(there.heard.filter((number) => number >= numbers[0]).sort((a, b) => a - b), numbers);
    return here.server;
  };
}

async function socketio() {
  // The adapters do not wait for their commands, which fail while a node is gone.
  process.on("unhandledRejection", () => assert(!isRunning() || hasAllowedKill, "a command failed"));
  let hasAllowedKill = false;
  const key = `{${tag}}`;
  const nodeRedis = () => tolerant(createCluster({ rootNodes: urls.map((url) => ({ url })) })).connect();
  const plain = await chat(async () => createAdapter(connect(), connect(), { key }));
  const sharded = await chat(async () => createShardedAdapter(await nodeRedis(), await nodeRedis(), { channelPrefix: key }));
  for (const check of [plain, sharded]) {
    // This counts the servers with PUBSUB, and waits for that many answers.
    const room = (await check()).in("room");
    await waitUntil(() => room.fetchSockets().then((sockets) => sockets.length === 2, () => false));
  }
  hasAllowedKill = true;
  console.log("enqueueing");
  while (isRunning()) await sleep(20);
  await plain();
  console.log("socketio: broadcasts arrive");
}

await { bullmq, socketio }[library]().catch((error) => {
  console.error(error.stack);
  process.exit(1);
});
process.exit(0);
