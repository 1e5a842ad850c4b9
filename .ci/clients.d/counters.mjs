// INCR with retries while a node dies, with ioredis: counters.mjs HOST:PORT,HOST:PORT,... PROCESS
//
// Says "counting" when every counter has begun, and goes on until the process is gone and all counters have moved on.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Cluster } from "ioredis";

const PATIENCE_MS = 60_000;
const ROUNDS_AFTER = 10;

const [addresses, node] = process.argv.slice(2);
// The client must not repeat what failed by itself: the attempts are counted here.
const client = new Cluster(
  addresses.split(",").map((address) => `redis://${address}`),
  { retryDelayOnFailover: 0 },
);

function isRunning() {
  try {
    return process.kill(Number(node), 0);
  } catch {
    return false;
  }
}

async function retry(request) {
  const deadline = Date.now() + PATIENCE_MS;
  for (;;) {
    try {
      return await request();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await sleep(50);
    }
  }
}

// Adds one, with as many attempts as that takes.
async function add(counter) {
  await retry(() => {
    counter.attempted++;
    return client.incr(counter.key);
  });
  counter.acknowledged++;
}

async function addUntilNodeIsGone(counter) {
  while (isRunning()) await add(counter);
  for (let round = 0; round < ROUNDS_AFTER; round++) await add(counter);
}

// Enough that each node leads some.
const counters = Array.from({ length: 20 }, (_, n) => ({ key: `ioredis:${n}`, attempted: 0, acknowledged: 0 }));
await Promise.all(counters.map(add));
console.log("counting");
await Promise.all(counters.map(addUntilNodeIsGone));

for (const counter of counters) {
  const value = Number(await retry(() => client.get(counter.key)));
  const { attempted, acknowledged } = counter;
  assert(acknowledged <= value && value <= attempted, `${JSON.stringify(counter)}, but its value is ${value}`);
}
const sum = (name) => counters.reduce((total, counter) => total + counter[name], 0);
console.log(`ioredis: ${sum("attempted")} attempted, ${sum("acknowledged")} acknowledged`);
client.disconnect();
