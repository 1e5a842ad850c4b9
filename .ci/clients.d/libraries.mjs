// Node.js libraries as they come from the registry do their main job on a cluster: libraries.mjs HOST:PORT,HOST:PORT,...

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import KeyvRedis from "@keyv/redis";
import { createCache } from "cache-manager";
import { RedisStore } from "connect-redis";
import session from "express-session";
import { Cluster } from "ioredis";
import { Keyv } from "keyv";
import { Queue, Worker } from "node-resque";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createCluster } from "redis";
import Redlock from "redlock";

// Nothing here takes longer than a few seconds; a machine that is busy may need far more.
const PATIENCE_MS = 60_000;
// For what must not end while a check runs.
const LONG_S = 3600;

const [addresses, part] = process.argv.slice(2);
const urls = addresses.split(",").map((address) => ({ url: `redis://${address}` }));

const connect = () => new Cluster(urls.map(({ url }) => url));

async function waitUntil(condition) {
  const deadline = Date.now() + PATIENCE_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, "timed out");
    await sleep(20);
  }
}

// Waits until two processes are here, so that they do at the same time what comes next.
async function meet(client, place) {
  await client.incr(place);
  await waitUntil(async () => (await client.get(place)) >= 2);
}

// Two processes that do one of the `parts` below.
const startTwo = (name) => [1, 2].map(() => fork(fileURLToPath(import.meta.url), [addresses, name]));

async function ended(processes) {
  const codes = await Promise.all(processes.map(async (process) => (await once(process, "exit"))[0]));
  assert.deepEqual(codes, [0, 0], "a process failed");
}

const redlock = (client) => new Redlock([client], { retryCount: -1, retryDelay: 5, retryJitter: 5 });

async function addUnderLock(client) {
  const locks = redlock(client);
  await meet(client, "redlock:start");
  for (let round = 0; round < 25; round++) {
    const lock = await locks.lock("redlock", LONG_S * 1000);
    // Two that do this at the same time lose one of their additions.
    await client.set("redlock:total", Number(await client.get("redlock:total")) + 1);
    await lock.unlock();
  }
}

async function checkLock(client) {
  await ended(startTwo("addUnderLock"));
  assert.equal(await client.get("redlock:total"), "50");

  const locks = redlock(client);
  const started = performance.now();
  const expired = await locks.lock("redlock:short", 1000);
  const next = await locks.lock("redlock:short", LONG_S * 1000);
  // Times are kept in whole milliseconds.
  assert(performance.now() - started > 990, "the lock ended early");
  await assert.rejects(expired.unlock(), Redlock.LockError);
  assert.equal(await client.get("redlock:short"), next.value);
  await next.unlock();
  assert.equal(await client.exists("redlock:short"), 0);
}

async function checkCache() {
  const store = new KeyvRedis({ rootNodes: urls });
  const cache = createCache({ stores: [new Keyv({ store })] });
  let computed = 0;
  const answer = () => cache.wrap("answer", () => ++computed, LONG_S * 1000);
  assert.deepEqual([await answer(), await answer()], [1, 1]);
  assert(await cache.del("answer"));
  assert.equal(await answer(), 2);

  await cache.set("short", "value", 1000);
  await cache.set("kept", { a: [1, 2] }, LONG_S * 1000);
  await waitUntil(async () => (await cache.get("short")) === undefined);
  assert.deepEqual(await cache.get("kept"), { a: [1, 2] });

  // Their slots are on all nodes.
  const many = Array.from({ length: 20 }, (_, number) => ({ key: `many:${number}`, value: number }));
  const keys = many.map(({ key }) => key);
  await cache.mset(many);
  assert.deepEqual(await cache.mget(keys), many.map(({ value }) => value));
  await cache.mdel(keys);
  assert.deepEqual(await cache.mget(keys), many.map(() => undefined));
  await cache.clear();
  assert.equal(await cache.get("kept"), undefined);
  await cache.disconnect();
}

// A web server that counts the visits of a session. Sessions end `maxAge` after the last change.
async function site(client, maxAge) {
  const sessions = session({
    store: new RedisStore({ client, disableTouch: true }),
    secret: "not one",
    resave: false,
    saveUninitialized: false,
    cookie: { maxAge },
  });
  const server = http.createServer((request, response) =>
    sessions(request, response, async () => {
      if (request.url === "/visit") request.session.visits = (request.session.visits ?? 0) + 1;
      const { visits = 0 } = request.session;
      if (request.url === "/leave") request.session.destroy(() => response.end("bye"));
      else response.end(String(visits));
    }),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  const get = async (path, cookie = "") => {
    const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
    return { text: await response.text(), cookie: response.headers.get("set-cookie")?.split(";")[0] };
  };
  return { get, close: () => server.close() };
}

async function checkSessions() {
  const client = createCluster({ rootNodes: urls });
  await client.connect();
  const [first, second, short] = await Promise.all([LONG_S, LONG_S, 1].map((seconds) => site(client, seconds * 1000)));
  const { cookie } = await first.get("/visit");
  assert.equal((await first.get("/visit", cookie)).text, "2");
  assert.equal((await second.get("/visit", cookie)).text, "3");
  assert.equal((await second.get("/")).text, "0");
  await second.get("/leave", cookie);
  assert.equal((await first.get("/", cookie)).text, "0");

  const { cookie: ending } = await short.get("/visit");
  await waitUntil(async () => (await short.get("/", ending)).text === "0");
  for (const server of [first, second, short]) server.close();
  await client.close();
}

async function checkClientSideCache(writer) {
  const reader = createCluster({ rootNodes: urls, RESP: 3, clientSideCache: { maxEntries: 10 } });
  await reader.connect();
  for (let n = 0; n < 100; n++) {
    await writer.set("tracked", n);
    assert.deepEqual(await Promise.all([reader.get("tracked"), reader.get("tracked")]), [String(n), String(n)]);
  }
  await reader.close();
}

const limiter = (storeClient, points, duration) =>
  new RateLimiterRedis({ storeClient, points, duration, keyPrefix: `limit:${duration}` });

// Whether the limiter lets one more through. It rejects with what is left, or with an error if something failed.
const passes = (limit) =>
  limit.consume("client").then(
    () => true,
    (refusal) => {
      if (refusal instanceof Error) throw refusal;
      return false;
    },
  );

async function hitLimit(client) {
  const limit = limiter(client, 100, LONG_S);
  await meet(client, "limit:start");
  const passed = await Promise.all(Array.from({ length: 75 }, () => passes(limit)));
  await client.incrby("limit:passed", passed.filter(Boolean).length);
}

async function checkLimit(client) {
  await ended(startTwo("hitLimit"));
  assert.equal(await client.get("limit:passed"), "100");
  const short = limiter(client, 2, 2);
  await waitUntil(async () => !(await passes(short)));
  await waitUntil(() => passes(short));
}

// All keys of the queue have to be in one slot, hence the braces.
const resque = (redis) => ({ connection: { redis, namespace: "{resque}" } });

async function consume(client) {
  const jobs = {
    bothWork: { perform: () => meet(client, "{resque}:start") },
    work: { perform: (number) => client.rpush("{resque}:done", number) },
  };
  const worker = new Worker({ ...resque(client), queues: ["jobs"], timeout: 50 }, jobs);
  worker.on("error", (error) => {
    throw error;
  });
  worker.on("failure", (_queue, _job, error) => {
    throw error;
  });
  await worker.connect();
  await worker.start();
  await once(process, "message");
  await worker.end();
}

async function checkQueue(client) {
  const workers = startTwo("consume");
  const queue = new Queue(resque(client));
  await queue.connect();
  // A worker that has one of these waits for the other worker.
  for (let n = 0; n < 2; n++) await queue.enqueue("jobs", "bothWork");
  const numbers = Array.from({ length: 100 }, (_, number) => number);
  for (const number of numbers) await queue.enqueue("jobs", "work", [number]);
  await waitUntil(async () => (await client.llen("{resque}:done")) >= numbers.length);
  for (const worker of workers) worker.send("end");
  await ended(workers);
  const done = (await client.lrange("{resque}:done", 0, -1)).map(Number);
  assert.deepEqual(done.sort((a, b) => a - b), numbers);
  await queue.end();
}

const parts = { addUnderLock, hitLimit, consume };
const checks = {
  "a lock: redlock": checkLock,
  "a cache: cache-manager with @keyv/redis": checkCache,
  "sessions: express-session with connect-redis": checkSessions,
  "client-side caching: node-redis": checkClientSideCache,
  "a rate limiter: rate-limiter-flexible": checkLimit,
  "a queue: node-resque": checkQueue,
};

const client = connect();
if (part) {
  // It must not outlive the process that started it.
  process.once("disconnect", () => process.exit(1));
  await parts[part](client);
  process.exit(0);
} else {
  for (const [name, check] of Object.entries(checks)) {
    const started = performance.now();
    await check(client);
    console.log(`${name}: ${((performance.now() - started) / 1000).toFixed(1)} s`);
  }
}
client.disconnect();
