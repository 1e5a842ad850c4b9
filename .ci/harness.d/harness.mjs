// Run by .ci/harness.
import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { openReport } from "./browser.mjs";
import { freePorts } from "./ports.mjs";

const [program, logdrive, executablePath] = process.argv.slice(2);
const bench = (line, ...more) => promisify(execFile)(program, [...line.split(" "), ...more], { timeout: 300_000 });
const result = name => JSON.parse(fs.readFileSync(name));

function printed(stream, text) {
  return new Promise((resolve, reject) => {
    stream.on("data", data => data.includes(text) && resolve());
    stream.on("end", () => reject(new Error(`ended without printing "${text}"`)));
  });
}

async function redisWithLoginAndStall() {
  const [port] = await freePorts(1);
  const redis = spawn("redis-server", ["-"]);
  redis.stdin.end(`bind 127.0.0.1\nport ${port}\nsave ""\nuser default off\nuser app on >open,sesame ~* +@all\n`);
  try {
    await printed(redis.stdout, "Ready to accept");
    await assert.rejects(bench(`run --on 127.0.0.1:${port}`), /NOAUTH/);
    await assert.rejects(bench(`run --on redis://app:wrong@127.0.0.1:${port}`), /WRONGPASS/);
    const run = `run --on redis://app:open%2Csesame@127.0.0.1:${port} --seconds 3 --warmup 0 --reads 50% --key-count 100`;
    // These two run until they are interrupted, so the stall hits both however late either starts.
    const endless = ["--rate 1k --json open.json", "--clients 1 --json closed.json"].map(load => bench(`${run} --seconds 600 ${load}`));
    const runs = [...endless];
    runs.push(bench(`${run} --clients 1 --seconds 1.9 --json cut.json`));
    await Promise.all(runs.map(({ child }) => printed(child.stderr, "first second")));
    redis.kill("SIGSTOP");
    const stoppedAt = Date.now();
    await sleep(1000);
    redis.kill("SIGCONT");
    await sleep(1000);
    const outputs = endless.map(running => {
      running.child.kill("SIGINT");
      return running.then(assert.fail, error => {
        assert.equal(error.code, 130, error.stderr);
        return error.stdout + error.stderr;
      });
    });
    assert.doesNotMatch(JSON.stringify([await Promise.all([...outputs, runs[2]]), result("open.json")]), /sesame/);
    const [open, closed] = ["open.json", "closed.json"].map(name => result(name).latency_us.p999 / 1000);
    console.log(`p99.9 with a stall of 1 s: open loop ${open} ms, closed loop ${closed} ms`);
    assert(open > 900 && (closed < 500 || result("closed.json").committed < 1000));
    assert.match(result("open.json").title, /redis .* \(NOT durable/);
    const cut = result("cut.json").points[0].runs[0];
    assert(cut.latency.us.max > 900e3 || stoppedAt > cut.started_unix_ms + 1800, "a stall across the end counts");
    const cli = command => execFileSync("redis-cli", ["-p", port, "--user", "app", "-a", "open,sesame", "--no-auth-warning", command]);
    assert.equal(Number(cli("DBSIZE")), 0, "the keys are deleted");
    await assert.rejects(bench(`${run} --writes-in-flight 1,8`), /cannot be swept/);
    const losing = bench(`${run} --rate 100 --reads 100% --seconds 60`);
    await printed(losing.child.stderr, "first second");
    cli("FLUSHALL");
    await sleep(1000);
    losing.child.kill("SIGINT");
    await assert.rejects(losing, { code: 2 }, "lost keys fail the check");
  } finally {
    redis.kill("SIGKILL");
  }
}

async function frontend() {
  const load = "--rate 300 --reads 50% --read-policy local --seconds 3 --warmup 0";
  await bench(`run --on dev --timing wan --groups 6 --set snapshots.every_entries=20 ${load} --no-probe --json dev.json --logdrive`, logdrive);
  const { totals, nodes } = result("dev.json").points[0].runs[0];
  assert(nodes.length === 3 && nodes.some(node => node.snapshots_total > 0), "the setting reaches the nodes");
  assert(totals.verified > 100 && totals.wrong === 0 && totals.unanswered === 0);
  const extras = "--extras on --nodes 1 --groups 6 --clients 8 --seconds 2 --warmup 0.5";
  const { stdout, stderr } = await bench(`run ${extras} --no-probe --json extras.json --logdrive`, logdrive);
  assert.equal(result("extras.json").points[2]?.label, "frontend", stdout);
  assert.doesNotMatch(stderr, /INFO/, "the nodes' logs stay out of the report");
}

async function clusterWithTls() {
  const ports = await freePorts(4);
  const nodes = [1, 2].map(id => `[[nodes]]\nid = ${id}\nclients = "127.0.0.1:${ports[id - 1]}"\npeers = "127.0.0.1:${ports[id + 1]}"\n`);
  const settings = 'cluster = 7\ngroups = 4\ntiming.preset = "wan"\ntiming.disk_stall_ms = 60000\nlog.segment_bytes = "4 MiB"\n';
  const write = (id, more) => fs.writeFileSync(`tls/${id}.toml`, `${settings}node = ${id}\ndirectory = "${id}"\n${more}${nodes.join("")}`);
  fs.rmSync("tls", { recursive: true, force: true });
  fs.mkdirSync("tls");
  write(1, "");
  execFileSync(logdrive, ["cert", "--config", "1.toml"], { cwd: "tls", stdio: "ignore" });
  const servers = [1, 2].map(id => {
    write(id, `[security]\ntls = "require"\nca = "certs/ca.pem"\ncertificate = "certs/node-${id}.pem"\nkey = "certs/node-${id}.key"\n`);
    return spawn(logdrive, ["serve", "--bootstrap", "--config", `tls/${id}.toml`], { stdio: ["ignore", "pipe", "ignore"] });
  });
  try {
    await Promise.all(servers.map(server => printed(server.stdout, "ready")));
    const [on, ca] = [`127.0.0.1:${ports[0]}`, "--ca tls/certs/ca.pem"];
    const isReady = () => promisify(execFile)(logdrive, `status --addr ${on} ${ca}`.split(" ")).then(() => true, () => false);
    for (let tries = 0; !(await isReady()); tries++) await sleep(200, assert(tries < 600, "no leaders"));
    await assert.rejects(bench(`run --on ${on}`), /--ca/);
    await assert.rejects(bench(`run --on rediss://${on}`), /no TLS with .* --ca/);
    await bench(`run --on ${on} ${ca} --ycsb d --key-count 20 --value 8..100k --clients 8 --seconds 2 --warmup 0 --json tls.json`);
    const { nodes, totals } = result("tls.json").points[0].runs[0];
    assert(totals.verified > 0 && totals.wrong === 0 && totals.refused.unknown === 0, JSON.stringify(totals));
    assert(nodes.length === 2 && nodes.every(node => node.cpus > 0 && node.resident_bytes > 0 && node.log_bytes_per_s !== null), JSON.stringify(nodes));
  } finally {
    for (const server of servers) server.kill("SIGKILL");
  }
}

async function reportInBrowser() {
  const name = "<img src=x>&{{title}}";
  fs.copyFileSync("open.json", `${name}.json`);
  await bench("report --html report.html --json all.json failover.json dev.json", `${name}.json`);
  await openReport(executablePath, "report.html", async page => {
    assert.equal(await page.innerText("h1"), result("all.json").verdict);
    assert((await page.innerText("table")).includes(name));
    assert((await page.innerText("#machine")).includes(result("all.json").environment.kernel));
    const counts = { img: 0, "#load circle.p99": 3, "#time svg": 6, "#runs circle.run": 6, "#runs rect.noise": 6 };
    for (const [selector, count] of Object.entries(counts)) assert.equal(await page.locator(selector).count(), count, selector);
    for (const mark of ["snapshot", "election"]) assert(await page.locator(`#time rect.${mark}`).first().isVisible(), mark);
  });
}

await redisWithLoginAndStall();
const failover = "failover --fault kill --groups 6 --rate 300 --seconds 1 --json failover.json -- --snapshot-every 50 --segment-mib 4";
await Promise.all([frontend(), clusterWithTls(), bench(failover)]);
await reportInBrowser();
console.log("the harness and its report work");
