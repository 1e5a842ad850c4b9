// Run by .ci/versus.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";
import { chromium } from "playwright-core";

const [program, logdrive, executablePath] = process.argv.slice(2);
const data = path.resolve("data");
const result = name => JSON.parse(fs.readFileSync(name));

// Every process that a benchmark starts works in its data directory.
function processes() {
  return fs.readdirSync("/proc").flatMap(id => {
    try {
      return fs.readlinkSync(`/proc/${id}/cwd`).startsWith(data) ? [fs.readFileSync(`/proc/${id}/cmdline`, "utf8")] : [];
    } catch {
      return [];
    }
  });
}

// Runs a command, and checks that it leaves nothing behind. With `interruptAt`, presses Ctrl-C once such a process runs.
async function bench(line, interruptAt) {
  const options = [...line.split(" "), "--dir", data, ...(line.startsWith("wal") ? [] : ["--logdrive", logdrive])];
  const child = spawn(program, options, { stdio: "inherit" });
  const exit = once(child, "exit");
  if (interruptAt) {
    while (child.exitCode === null && !processes().some(command => command.includes(interruptAt))) await sleep(50);
    child.kill("SIGINT");
  }
  assert.deepEqual(await exit, [interruptAt ? 130 : 0, null], line);
  assert.deepEqual(processes(), [], line);
  if (!line.startsWith("wal")) assert.deepEqual(fs.readdirSync(data), [".logdrive-bench"], line);
  assert.deepEqual(fs.readdirSync("/dev/shm").filter(name => name.startsWith("logdrive-bench.")), [], line);
}

async function versus() {
  const small = "versus --groups 6 --state 1MiB --rounds 1 --warmup 0.2";
  await bench(`${small} --seconds 0.5 --clients 32 --json tuned.json`);
  await bench(`${small} --seconds 0.5 --clients 1 --no-tuning --json one.json`);
  const { rows, real_rows } = result("tuned.json");
  const expected = ["logdrive", "raft-rs", "openraft", "limit", "logdrive-server", "etcd", "redis"];
  assert.deepEqual(rows.map(row => row.system).filter(system => system !== "valkey"), expected);
  const cases = [6, 3].flatMap(groups => expected.slice(0, 3).map(system => [system, groups]));
  assert.deepEqual(real_rows.map(row => [row.system, row.real.groups]), cases);
  for (const { system, rounds, tuning } of [...rows, ...real_rows]) {
    assert(rounds[0].committed_per_s > 0 && rounds[0].p99_us >= rounds[0].p50_us, system);
    assert.equal(tuning.length > 1, system !== "logdrive", system);
  }
  for (const [system, running] of [["etcd", "peer-etcd"], ["redis", "generator"], ["logdrive-server", "generator"]]) {
    await bench(`${small} --seconds 600 --clients 4 --systems ${system}`, running);
  }
}

async function logBaseline() {
  await bench("wal --shapes one --rounds 1 --seconds 0.1 --segments 8 --segment-mib 16 --json wal.json");
  assert.match(fs.readFileSync("wal.json", "utf8"), /"raft_engine": \{/);
}

async function studies() {
  const small = "--rounds 1 --seconds 0.5 --idle-seconds 0.3 --cores 2 --groups 16 --keys 20k --connections 50";
  await bench(`study cores light-load restart busy-disk beside-large instructions scaling ${small} --json study.json`);
  const figures = result("study.json").findings.map(finding => finding.figures);
  assert.equal(figures.length, 10);
  assert(figures.flatMap(Object.values).every(value => value > 0), JSON.stringify(figures));
  assert.equal(figures[0].links, 4);
  assert(figures[3].keys > 19_000);
  await bench("study busy-disk --seconds 600 --idle-seconds 0.1", "generator");
}

async function reportInBrowser() {
  const merge = spawn(program, "versus --from one.json tuned.json --json all.json --html report.html --svg chart.svg".split(" "), { stdio: "ignore" });
  assert.deepEqual(await once(merge, "exit"), [0, null]);
  const { rows, real_rows, losses } = result("all.json");
  const browser = await chromium.launch({ executablePath });
  try {
    for (const [file, colorScheme] of ["chart.svg", "report.html"].flatMap(file => [[file, "light"], [file, "dark"]])) {
      const page = await browser.newPage({ offline: true, colorScheme });
      const unexpected = [];
      page.on("console", message => unexpected.push(message.text()));
      page.on("request", request => request.isNavigationRequest() || unexpected.push(request.url()));
      await page.goto(pathToFileURL(file).href);
      assert.equal(await page.locator("path.point").count(), rows.length);
      const clipped = await page.$$eval("svg path, svg text", shapes =>
        shapes.filter(shape => {
          const [inner, outer] = [shape, shape.ownerSVGElement].map(element => element.getBoundingClientRect());
          return inner.left < outer.left || inner.right > outer.right || inner.top < outer.top || inner.bottom > outer.bottom;
        }).map(shape => shape.outerHTML));
      assert.deepEqual([...clipped, ...unexpected], []);
      const paper = await page.$eval(".paper", shape => getComputedStyle(shape).fill);
      assert.equal(paper === "rgb(255, 255, 255)", colorScheme === "light");
      if (file.endsWith(".svg")) continue;
      assert.deepEqual(await page.locator("#losses li").allInnerTexts(), losses);
      assert.equal(await page.locator("#figures tr").count(), 3 + rows.length + real_rows.length);
      await page.screenshot({ path: `report-${colorScheme}.png`, fullPage: true });
      await page.setViewportSize({ width: 390, height: 800 });
      assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "wider than a phone");
    }
  } finally {
    await browser.close();
  }
}

await versus();
await reportInBrowser();
await logBaseline();
await studies();
console.log("versus, its report and the studies work");
