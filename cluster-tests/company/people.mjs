// The company's people in Chromium: they log in to the console, and approve logins of the command line.

import assert from "node:assert/strict";

import { Tab, launch } from "../console/browser.mjs";
import { serve } from "./commands.mjs";

const browser = await launch();
let tab;

async function newTab() {
  const opened = await new Tab().start(browser, "https://mq.example.org");
  // The provider's pages name a web font.
  await opened.page.route((url) => url.hostname.startsWith("fonts."), (route) => route.abort());
  return opened;
}

async function signIn(at, name) {
  await at.page.locator("[name=login]").fill(name);
  await at.page.locator("[name=password]").fill("any");
  await at.press("Sign-in");
  await at.press("Continue");
}

await serve({
  async logIn(name) {
    await tab?.page.close();
    tab = await newTab();
    await tab.open("/queues", "Log in");
    await tab.press("Log in with Shop ID");
    await signIn(tab, name);
    await tab.page.waitForURL(`${tab.origin}/#/queues`);
  },
  async sees(text) {
    await tab.sees(text);
    await tab.screenshot(text.replace(/\W+/g, "-"));
    // Requests to the provider are expected. Exceptions and violations of the policy are not.
    assert.deepEqual(tab.offences.filter((offence) => !/^https:\/\/(id|fonts)\./.test(offence)), []);
  },
  press: (name) => tab.press(name),
  async load(query) {
    await tab.page.goto(`${tab.origin}/?${query}#/queues`);
  },
  async approve(url, name, isDevice) {
    const at = await newTab();
    await at.page.goto(url);
    if (isDevice) await at.press("Continue");
    await signIn(at, name);
    await at.sees(isDevice ? "Sign-in Success" : "You can close this tab");
    await at.page.close();
  },
});
