// ioredis and node-redis in cluster mode, with TLS and a login. secured.py runs it.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import Redis from "ioredis";
import { createCluster } from "redis";

const [port, caFile, password] = process.argv.slice(2);
const ca = readFileSync(caFile);

const app = new Redis.Cluster([{ host: "127.0.0.1", port: Number(port) }], {
  redisOptions: { username: "app", password, tls: { ca } },
});
for (let n = 0; n < 20; n++) assert.equal(await app.incrby(`node:${n}`, n), n);
await assert.rejects(app.flushall(), /NOPERM/);
await app.quit();
console.log("ok ioredis");

const viewer = createCluster({
  rootNodes: [{ url: `rediss://127.0.0.1:${port}` }],
  defaults: { username: "viewer", password, socket: { tls: true, ca } },
});
await viewer.connect();
for (let n = 0; n < 20; n++) assert.equal(await viewer.get(`node:${n}`), String(n));
await assert.rejects(viewer.del("node:1"), /NOPERM/);
await viewer.close();
console.log("ok node-redis");
