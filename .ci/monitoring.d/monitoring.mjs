// Run by .ci/monitoring: three nodes under load, scraped by Prometheus and watched in Chromium.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";
import { freePorts } from "./ports.mjs";

const [logdrive, executablePath, assets] = process.argv.slice(2);
const PATIENCE_MS = 60_000;
const ZONES = ["eu-west-1a", "eu-west-1b", '<img src=x> "c" \\'];
const dir = fs.mkdtempSync("cluster-");
const children = [];

function start(program, ...args) {
  const log = fs.openSync(`${dir}/output`, "a");
  children.push(spawn(program, args, { stdio: ["ignore", "ignore", log] }));
  return children.at(-1);
}

async function kill(child) {
  if (child.kill("SIGKILL")) await once(child, "exit");
}

// Keeps a load running during `check`. redis-benchmark exits at the first error reply, even a transient one.
async function underLoad(node, check) {
  const begin = () => start("redis-benchmark", "--cluster", "-p", node.clients.split(":")[1], "-t", "set,get", "-n", "1000", "-c", "6", "-l");
  let load = begin();
  const watch = setInterval(() => {
    const end = load.exitCode ?? load.signalCode;
    if (end === null) return;
    console.log(`redis-benchmark ended with ${end}; restarting it`);
    load = begin();
  }, 1000);
  try {
    await check();
  } finally {
    clearInterval(watch);
    await kill(load);
  }
}

async function eventually(check) {
  for (const deadline = Date.now() + PATIENCE_MS; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

function startNodes(free, regions = []) {
  const nodes = ZONES.map((zone, at) => ({ id: at + 1, zone, ...regions[at] && { region: regions[at] }, peers: free.pop(), clients: free.pop(), metrics: free.pop() }));
  const list = nodes.flatMap(node => ["[[nodes]]", ...Object.entries(node).map(([key, value]) => `${key} = ${JSON.stringify(value)}`)]);
  return nodes.map(node => {
    const name = node.region ?? node.id;
    const file = `${dir}/${name}.toml`;
    const top = ["cluster = 7", `node = ${node.id}`, `directory = "${name}"`, 'timing = { preset = "wan", disk_stall_ms = 60000 }'];
    top.push(...node.region ? ["groups = 3", "ranges = { automatic = true, interval_ms = 500 }"] : ["groups = 48"]);
    fs.writeFileSync(file, [...top, 'log = { segment_bytes = "4 MiB", budget_bytes = "256 MiB" }', ...list].join("\n"));
    return { ...node, process: start(logdrive, "serve", "--bootstrap", "--config", file) };
  });
}

function startPrometheus(address, nodes) {
  fs.writeFileSync(`${dir}/prometheus.yml`, JSON.stringify({
    global: { scrape_interval: "1s", evaluation_interval: "1s" },
    rule_files: [`${assets}/alerts.yml`],
    scrape_configs: [{ job_name: "logdrive", static_configs: [{ targets: nodes.map(node => node.metrics) }] }],
  }));
  start("prometheus", `--config.file=${dir}/prometheus.yml`, `--storage.tsdb.path=${dir}/series`, `--web.listen-address=${address}`);
  return query => eventually(async () => {
    const answer = await (await fetch(`http://${address}/api/v1/query?${new URLSearchParams({ query })}`)).json();
    assert(answer.data?.result.length, `no data for ${query}: ${JSON.stringify(answer)}`);
  });
}

async function checkMetrics(node, expectData) {
  const input = await (await fetch(`http://${node.metrics}/metrics?groups=all`)).text();
  execFileSync("promtool", ["check", "metrics"], { input });
  await expectData("rate(logdrive_writes_total[1m]) > 0");
  await expectData(`logdrive_node_info{zone=${JSON.stringify(ZONES[2])}}`);
  const targets = JSON.parse(fs.readFileSync(`${assets}/dashboard.json`)).panels.flatMap(panel => panel.targets ?? []);
  const variables = { $job: "logdrive", $instance: ".*", $__rate_interval: "1m" };
  for (const { expr } of targets) await expectData(expr.replace(/\$\w+/g, name => variables[name]));
  console.log(`all ${targets.length} queries of the dashboard have data`);
}

async function checkLayout(page, state) {
  for (const [name, width, colorScheme] of [["desktop", 1280, "light"], ["phone", 320, "dark"]]) {
    await page.setViewportSize({ width, height: 720 });
    await page.emulateMedia({ colorScheme });
    const overflowing = await page.locator("html, .card").evaluateAll(all => all.filter(it => it.scrollWidth > it.clientWidth).length);
    assert.equal(overflowing, 0, `the ${state} page does not fit a ${name}`);
    await page.screenshot({ path: `${state}-${name}.png`, fullPage: true });
  }
}

async function run(page) {
  const free = (await freePorts(10)).map(port => `127.0.0.1:${port}`);
  const nodes = startNodes(free);
  const expectData = startPrometheus(free.pop(), nodes);
  const url = `http://${nodes[0].metrics}/`;
  const [requested, errors] = [new Set(), []];
  page.on("request", request => requested.add(request.url())).on("pageerror", error => errors.push(error));
  page.setDefaultTimeout(PATIENCE_MS);

  await eventually(async () => assert((await fetch(`${url}ready`)).ok));
  await page.goto(url);
  await page.locator("#totals", { hasText: /3 of 3.*48 of 48/ }).waitFor();
  await page.locator("#placement", { hasText: /Every group has all its replicas.*Nothing is moving/ }).waitFor();
  await underLoad(nodes[0], () => checkMetrics(nodes[0], expectData));
  assert((await page.locator(".node").last().innerText()).includes(ZONES[2]));
  assert.equal(await page.locator("img, form, button").count(), 0);
  await checkLayout(page, "healthy");

  await Promise.all(nodes.slice(1).map(node => kill(node.process)));
  await page.locator(".finding", { hasText: /Cannot reach nodes 2, 3.*What to do.*logdrive serve/ }).waitFor();
  await page.getByRole("heading", { name: "No leader in 48 of 48 groups" }).waitFor();
  assert.equal(await page.locator("h1").innerText(), "All keys are unavailable");
  await checkLayout(page, "broken");
  for (const alert of ["NodeDown", "GroupsWithoutLeader"]) await expectData(`ALERTS{alertname="Logdrive${alert}"}`);

  await kill(nodes[0].process);
  await page.getByRole("heading", { name: "This node does not answer" }).waitFor();
  assert.deepEqual([...requested], [url, `${url}status.json`]);
  assert.deepEqual(errors, []);
  console.log("the status page follows the cluster, on a desktop and on a phone");
}

async function runRegions(page) {
  const nodes = startNodes((await freePorts(9)).map(port => `127.0.0.1:${port}`), ["europe", "america", "asia"]);
  const url = `http://${nodes[0].metrics}/`;
  page.setDefaultTimeout(PATIENCE_MS);
  const rule = "rule set --voters asia --replicas 1 --copies europe --yes --addr".split(" ");
  await eventually(() => execFileSync(logdrive, [...rule, nodes[0].clients], { stdio: "pipe" }));
  await page.goto(url);
  await page.locator("#regions tr", { hasText: /europe \(here\).*1 of 1 up/ }).waitFor();
  await page.locator("#regions tr", { hasText: /1 in asia.*europe.*(?<!not )met/ }).waitFor();
  const load = start("redis-benchmark", "-p", nodes[2].clients.split(":")[1], "-t", "set", "-c", "1", "-l");
  await page.locator("#placement table", { hasText: /Busiest.*Copies.*3 in asia/ }).waitFor();
  await kill(load);
  await checkLayout(page, "regions");

  await kill(nodes[2].process);
  await page.locator("#regions tr", { hasText: /asia.*cut off or down/ }).waitFor();
  await page.locator("h1", { hasText: "asia" }).waitFor();
  await checkLayout(page, "cut");
  console.log("it shows regions, copies and the busiest ranges, and names a region that is lost");
}

const browser = await chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"] });
try {
  await run(await browser.newPage());
  await runRegions(await browser.newPage());
} catch (error) {
  const lines = fs.readFileSync(`${dir}/output`, "utf8").split("\n");
  console.error(lines.filter(line => /warn|error|panicked|×/i.test(line)).slice(-6).join("\n"));
  throw error;
} finally {
  await Promise.all([browser.close(), ...children.map(kill)]);
  fs.rmSync(dir, { recursive: true });
}
