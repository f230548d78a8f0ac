// Reads the manual from its files in Chromium, without a network. `cargo xtask site --check` runs this.

import assert from "node:assert/strict";
import { test } from "node:test";
import { pathToFileURL } from "node:url";

import { launch } from "../console/browser.mjs";

const SITE = pathToFileURL(process.env.SKEIN_SITE);

test("search, the sidebar and the language tabs work offline", async (t) => {
  const browser = await launch();
  t.after(() => browser.close());
  const page = await browser.newPage({ offline: true, viewport: { width: 1440, height: 900 } });
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("request", (request) => request.url().startsWith("file:") || faults.push(request.url()));
  const shown = async () => [
    ...new Set(await page.getByRole("tabpanel").evaluateAll((panels) => panels.map((panel) => panel.ariaLabel))),
  ];

  await page.goto(`${SITE}/index.html?search=outbox`);
  await page.locator("#mdbook-searchresults a[href*='production.html']").first().click();
  await page.waitForURL(/production/);
  await page.locator("#mdbook-sidebar a[href$='first-worker.html']").click();
  await page.waitForURL(/first-worker/);

  const tabs = page.getByRole("tablist").first().getByRole("tab");
  assert.deepEqual(await tabs.allTextContents(), ["Python", "Go", "TypeScript", "Rust"]);
  assert.deepEqual(await shown(), ["Python"]);
  await tabs.nth(1).click();
  assert.deepEqual(await shown(), ["Go"]);
  await page.keyboard.press("ArrowRight");
  assert.deepEqual(await shown(), ["TypeScript"]);

  await page.goto(`${SITE}/build-services/publishing.html`);
  assert.equal((await shown())[0], "TypeScript", "the choice holds on other pages");
  await page.goto(`${SITE}/learn/first-worker.html#rust`);
  assert.deepEqual(await shown(), ["Rust"], "a link opens its tab");
  assert.deepEqual(faults, []);
});
