// What an operator does in the console: finds the queue that matters, reads a message, and acts on it.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { gzipSync } from "node:zlib";

import { Tab, launch } from "./browser.mjs";
import { Cluster, eventually } from "./nodes.mjs";

const MARKUP = "<img src=x onerror=alert(1)>";
const LONG_NAME = `Contoso.${"OrderSubmittedEvent.".repeat(5)}Consumer`;

const cluster = new Cluster();
const api = cluster.api.bind(cluster);
let browser, tab, page;

before(async () => {
  [browser] = await Promise.all([launch(), cluster.start()]);
  tab = await new Tab().start(browser, cluster.nodes[0].origin);
  page = tab.page;
});
afterEach(() => assert.deepEqual(tab.offences.splice(0), []));
after(() => Promise.all([browser?.close(), cluster.stop()]));

const publish = (queue, ...batch) => api("POST", `/queues/${queue}/messages`, { batch });
const lists = (expected, selector = "td:first-child a") =>
  eventually(async () => assert.deepEqual(await tab.main.locator(selector).allInnerTexts(), expected));

test("a poison message is retried, dead-lettered or acked, and its group is paused", async () => {
  const settings = { order_by_key: true, redelivery_delay_ms: 3_600_000, partitions: 2 };
  await api("POST", "/queues", { name: "payments", settings });
  await publish("payments", ...Array(3).fill({ body: "pay", key: MARKUP }));
  const group = "/queues/payments/groups/charge";
  const receive = async (wait_ms) => (await api("POST", `${group}/receive`, { messages_max: 1, wait_ms })).messages;
  const [{ lease_token, partition }] = await receive(10_000);
  await api("POST", `${group}/settle`, { nacks: [{ lease_token, error: `declined ${MARKUP}` }] });
  await tab.open("/queues/payments/charge", "charge");
  const [place, key, , state, attempts, , error] = await tab.cells("declined");
  assert.deepEqual([place, key, attempts, error], [`${partition} / 0`, MARKUP, "1", `declined ${MARKUP}`]);
  assert.match(state, /^delayed/);
  await tab.screenshot("poison");

  await tab.press("Retry");
  await tab.submit();
  assert.equal((await receive(10_000))[0].offset, 0);
  for (const [verb, left] of [["Dead-letter", [1, 2]], ["Ack", [2]]]) {
    await tab.press(verb);
    await tab.submit();
    await lists(left.map((offset) => `${partition} / ${offset}`));
  }
  assert.equal((await api("GET", group)).group.parked_messages, 1);

  await tab.press("Pause");
  await tab.submit();
  await tab.main.locator(".heading .badge:not(.bad)", { hasText: "paused" }).waitFor();
  assert.deepEqual(await receive(0), []);
  await tab.open("/", "Overview");
  await tab.sees("1 paused");
  await tab.open("/queues/payments/charge", "charge");
  await tab.press("Resume");
  await tab.submit();
  assert.equal((await receive(10_000))[0].offset, 2);
});

test("binary and packed bodies are readable, and large integers are exact", async () => {
  await api("POST", "/queues", { name: "files" });
  const bodies = [
    [Buffer.from("café", "latin1"), /63 61 66 e9 +caf\./],
    [gzipSync('{"id":73314510714175489}'), /"id": 73314510714175489.*Unpacked from gzip: 24 B/s],
    [gzipSync("€ ".repeat(5_000_000)), /€ € .*more than 1 MiB/s],
    [gzipSync("cut short").subarray(0, 14), /1f 8b.*cannot be unpacked/s],
  ];
  await publish("files", ...bodies.map(([bytes]) => ({ body: { hex: bytes.toString("hex") } })));
  await tab.open("/queues/files?tab=messages", "files");
  for (const [at, [, shown]] of bodies.entries()) {
    await tab.press("Inspect", tab.main.locator("tbody tr").nth(at));
    assert.match(await tab.dialog.innerText(), shown);
    await page.keyboard.press("Escape");
  }

  // An AMQP message whose header `id` is a long integer.
  await publish("files", { body: "typed", amqp_properties: "eMTPvB0Ygl0gAAAAAAwCaWRsAQR3KLgAAAE=" });
  await tab.press("Browse");
  await tab.press("Inspect", tab.row("typed"));
  assert.match(await tab.dialog.innerText(), /id\s+73314510714175489\s/);
  await tab.open("/policies", "Policies");
  await tab.press("Set policy");
  await tab.submitWarned({ Name: "huge", Pattern: "^none$", Definition: '{"max-length": 73314510714175489}' });
  await tab.sees('{"max-length":73314510714175489}');
});

test("the last messages are listed, or those between two times", async () => {
  await api("POST", "/queues", { name: "ticks" });
  const times = [];
  for (const body of ["a", "b", "c"]) {
    await publish("ticks", { body });
    times.push(new Date((await api("GET", "/queues/ticks/messages?last=1")).messages[0].published_at_ms));
    await eventually(() => assert.ok(Date.now() > Number(times.at(-1)) + 10));
  }
  await tab.open("/queues/ticks?tab=messages&last=2", "ticks");
  await lists(["b", "c"], "td .clip");
  await tab.fill({ Last: "", From: times[1].toISOString(), Until: times[2].toISOString() });
  await tab.press("Browse");
  await lists(["b"], "td .clip");
});

test("long names and a phone's width hide nothing of a row", async () => {
  await api("POST", "/queues", { name: LONG_NAME });
  await api("POST", `/queues/${LONG_NAME}/groups`, { group: LONG_NAME });
  await publish(LONG_NAME, { body: LONG_NAME, key: LONG_NAME });
  const pages = [["/", "Overview"], ["/queues", "Queues"], [`/queues/${LONG_NAME}`, LONG_NAME],
    ["/groups", "Consumer groups"], [`/queues/${LONG_NAME}/${LONG_NAME}`, LONG_NAME]];
  for (const width of [390, 1440]) {
    await page.setViewportSize({ width, height: 900 });
    for (const [address, title] of pages) {
      await tab.open(address, title);
      await tab.row("Contoso").waitFor();
      const tooWide = await page.locator("html, .scroll:has(.table), .table td").evaluateAll((all) =>
        all.filter((one) => one.scrollWidth > one.clientWidth + 1).map((one) => one.textContent));
      assert.deepEqual(tooWide, [], `${address} at ${width} px`);
    }
  }
});

test("queues are sorted and filtered beyond the first 1,000", async () => {
  await api("POST", "/namespaces", { name: "large" });
  const inLarge = (route, body) => api("POST", `${route}?namespace=large`, body);
  // Each partition counts as a queue for the size of a page.
  for (const name of "abcd") await eventually(() => inLarge("/queues", { name, settings: { partitions: 250 } }));
  for (const [name, length] of [["x", 2], ["y", 9], ["z", 5]]) {
    await inLarge("/queues", { name });
    await inLarge(`/queues/${name}/messages`, { batch: Array(length).fill({ body: "m" }) });
  }
  await inLarge("/queues/z/groups", { group: "Mailer", position: { start: "GROUP_START_FIRST" } });
  await tab.open("/queues?ns=large", "Queues");
  await tab.fill({ Show: { option: "unacked" } });
  await lists(["x", "y", "z"]);
  await tab.fill({ "Sort by": { option: "unacked" } });
  await lists(["y", "z", "x"]);
  await tab.open("/groups?ns=large&q=mAIL", "Consumer groups");
  await lists(["Mailer"]);
  await tab.press("Overview");
  await tab.press("1", tab.main.locator(".stats"));
  await tab.hasRow("Mailer", ["Mailer", "z", "no consumer", "0", "5"]);
  await eventually(async () => {
    await inLarge("/queues/x/messages", { batch: Array(20).fill({ body: "m" }) });
    const { queues, totals } = await api("GET", "/backlogs?namespace=large&order=BACKLOG_ORDER_RATE&page_size=1");
    assert.deepEqual([queues[0].name, queues[0].published_per_s > 0, totals.queues], ["x", true, 7]);
  });
});
