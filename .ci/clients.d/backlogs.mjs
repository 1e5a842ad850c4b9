// BullMQ keeps going with large results and with many delayed jobs, at default settings: backlogs.mjs HOST:PORT,...

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Queue, Worker } from "bullmq";
import { Cluster } from "ioredis";

const PATIENCE_MS = 600_000;
const BATCH = 250;

const connection = new Cluster(process.argv[2].split(",").map((address) => `redis://${address}`), { redisOptions: { maxRetriesPerRequest: null } });

// All jobs are due before the worker starts, and none may meet an error.
async function drain(name, count, optionsOf, result) {
  const queue = new Queue(`{${name}}`, { connection });
  for (let first = 0; first < count; first += BATCH) {
    await queue.addBulk(Array.from({ length: BATCH }, (_, n) => ({ name, data: {}, opts: { removeOnComplete: true, ...optionsOf(first + n) } })));
  }
  await sleep(100);
  const worker = new Worker(queue.name, async () => result, { connection, concurrency: 8, lockDuration: PATIENCE_MS });
  let completed = 0;
  await new Promise((resolve, reject) => {
    worker.on("error", reject).on("failed", (_, error) => reject(error));
    worker.on("completed", () => ++completed === count && resolve());
    sleep(PATIENCE_MS).then(() => reject(new Error(`${name}: only ${completed} of ${count} jobs completed`)));
  });
  await worker.close();
  assert.equal(await queue.getJobCountByTypes("waiting", "delayed", "prioritized", "active", "failed"), 0);
  await queue.obliterate();
  console.log(`bullmq: all ${count} ${name} jobs ran`);
}

// The stream of events keeps each result, so it passes 64 MiB.
await drain("large", 750, () => ({}), "r".repeat(100_000));
// One script promotes a thousand jobs, and names each of them five times.
const idOf = () => `job-${crypto.randomUUID()}`.padEnd(200, "-");
await drain("delayed", 1_250, (n) => ({ delay: 1, priority: n % 3, jobId: idOf() }), null);
process.exit(0);
