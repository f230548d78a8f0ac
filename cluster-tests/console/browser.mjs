// Drives Chromium, and notes whatever a page must never do.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";

import { WAIT_MS_MAX, eventually } from "./nodes.mjs";

const { chromium } = createRequire(new URL("../../node/listeners/http/console/", import.meta.url))("playwright-core");

export function launch() {
  const candidates = ["chromium", "chromium-browser", "google-chrome"]
    .flatMap((name) => process.env.PATH.split(delimiter).map((dir) => join(dir, name)));
  const executablePath = process.env.SKEIN_CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error("Chromium is not on PATH; install it, or set SKEIN_CHROMIUM");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic"] });
}

/** A tab with the console of one node. */
export class Tab {
  /** Exceptions, violations of the content security policy, native dialogs, and requests to other origins. */
  offences = [];

  async start(browser, origin) {
    const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, reducedMotion: "reduce" });
    const page = await context.newPage();
    page.setDefaultTimeout(WAIT_MS_MAX);
    page.on("pageerror", (error) => this.offences.push(error.stack));
    page.on("dialog", (dialog) => this.offences.push(`dialog: ${dialog.message()}`) && dialog.dismiss());
    page.on("request", (request) => new URL(request.url()).origin === origin || this.offences.push(request.url()));
    await page.addInitScript(() =>
      addEventListener("securitypolicyviolation", (event) => reportError(new Error(event.violatedDirective))));
    Object.assign(this, { page, origin, main: page.locator("main"), dialog: page.locator("dialog[open]") });
    return this;
  }

  /** Opens an address, and waits for the page with this title. */
  async open(address, title) {
    await this.page.goto(`${this.origin}/#${address}`);
    await this.titled(title);
  }

  titled(title) {
    return this.page.locator("h1").getByText(title, { exact: true }).waitFor();
  }

  sees(text) {
    return this.page.getByText(text).first().waitFor();
  }

  /** Presses a button or follows a link, by keyboard: so all that the tests do works without a mouse. */
  press(name, within = this.page) {
    const options = { name, exact: true };
    return within.getByRole("button", options).or(within.getByRole("link", options)).first().press("Enter");
  }

  async fill(values, within = this.page) {
    for (const [label, value] of Object.entries(values)) {
      const field = within.getByLabel(label, { exact: true });
      if (value.option) await field.selectOption(value.option);
      else await field.fill(value);
    }
  }

  /** Fills in the open dialog, submits it, and waits until it has gone. */
  async submit(values = {}) {
    const dialog = await this.dialog.elementHandle();
    await this.fill(values, this.dialog);
    await this.dialog.locator("footer .primary").press("Enter");
    await dialog.waitForElementState("hidden", { timeout: WAIT_MS_MAX }).catch(async (cause) => {
      throw new Error(`the dialog stays open: ${await dialog.innerText()}`, { cause });
    });
  }

  /** Submits the open dialog, and returns the warning that follows. Another Enter must decline that. */
  async submitWarned(values, isAccepted = true) {
    const form = await this.dialog.elementHandle();
    await this.fill(values, this.dialog);
    await this.dialog.locator("footer .primary").press("Enter");
    const warning = this.page.getByRole("dialog", { name: "This cannot be undone" });
    const text = await warning.locator("p").innerText();
    if (isAccepted) await warning.locator("footer .primary").press("Enter");
    else await this.page.keyboard.press("Enter");
    await warning.waitFor({ state: "detached" });
    if (isAccepted) await form.waitForElementState("hidden", { timeout: WAIT_MS_MAX });
    return text;
  }

  row(text) {
    return this.main.locator("tbody tr", { hasText: text }).first();
  }

  /** The texts of the cells of the first row with this text. */
  async cells(text) {
    await this.row(text).waitFor();
    return (await this.row(text).locator("td").allInnerTexts()).map((cell) => cell.trim());
  }

  /** Waits until the first row with this text begins with these cells. */
  hasRow(text, cells) {
    return eventually(async () => assert.deepEqual((await this.cells(text)).slice(0, cells.length), cells));
  }

  /** Saves the page in light and dark, if SKEIN_SCREENSHOTS names a directory. */
  async screenshot(name) {
    const dir = process.env.SKEIN_SCREENSHOTS;
    for (const colorScheme of dir ? ["dark", "light"] : []) {
      await this.page.emulateMedia({ colorScheme });
      await this.page.screenshot({ path: join(dir, `${name}-${colorScheme}.png`), fullPage: true });
    }
  }
}
