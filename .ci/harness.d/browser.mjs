// What must hold for every HTML report.
import assert from "node:assert/strict";
import { pathToFileURL } from "node:url";
import { chromium } from "playwright-core";

// Opens a report offline, lets `inspect` look at it, and saves a screenshot.
export async function openReport(executablePath, file, inspect = async () => {}) {
  const browser = await chromium.launch({ executablePath });
  try {
    const page = await browser.newPage({ offline: true });
    const unexpected = [];
    page.on("console", message => unexpected.push(message.text()));
    page.on("request", request => request.isNavigationRequest() || unexpected.push(request.url()));
    await page.goto(pathToFileURL(file).href);
    await inspect(page);
    assert(await page.locator("svg circle").first().isVisible(), file);
    const clipped = await page.$$eval("svg circle, svg text", shapes =>
      shapes.filter(shape => {
        const [inner, outer] = [shape, shape.ownerSVGElement].map(element => element.getBoundingClientRect());
        return inner.left < outer.left || inner.right > outer.right || inner.top < outer.top || inner.bottom > outer.bottom;
      }).map(shape => shape.outerHTML));
    assert.deepEqual([...clipped, ...unexpected], [], file);
    await page.screenshot({ path: file.replace(/html$/, "png"), fullPage: true });
    await page.setViewportSize({ width: 390, height: 800 });
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${file} is wider than a phone`);
  } finally {
    await browser.close();
  }
}
