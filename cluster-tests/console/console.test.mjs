// Uses the console in Chromium against a cluster of three nodes. The tests share both, and run in order.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, test } from "node:test";

import { Tab, launch } from "./browser.mjs";
import { Cluster, eventually } from "./nodes.mjs";

const MARKUP = '<img src=x onerror=alert(1)>"&amp;';
const PASSWORD = "pässword of geese";

const cluster = new Cluster();
const api = cluster.api.bind(cluster);
let browser, tab, page;

before(async () => {
  [browser] = await Promise.all([launch(), cluster.start()]);
  tab = await new Tab().start(browser, cluster.nodes[0].origin);
  page = tab.page;
  // By default, a group is stuck only after 30 s.
  await page.context().route(/\/api\/v1\/backlogs\?/, (route) =>
    route.fallback({ url: `${route.request().url()}&stuck_after_ms=1` }));
});
afterEach(() => assert.deepEqual(tab.offences.splice(0), []));
after(() => Promise.all([browser?.close(), cluster.stop()]));

const publish = (queue, ...batch) => api("POST", `/queues/${encodeURIComponent(queue)}/messages`, { batch });
const stored = async (queue) => (await api("GET", `/queues/${encodeURIComponent(queue)}/messages`)).messages;

/** Takes messages and returns them, which uses up one attempt of each. */
async function fail(queue, messages_max) {
  const { messages } = await api("POST", `/queues/${queue}/groups/workers/receive`, { messages_max, wait_ms: 5000 });
  assert.equal(messages.length, messages_max);
  const nacks = messages.map(({ lease_token }) => ({ lease_token }));
  assert.deepEqual((await api("POST", `/queues/${queue}/groups/workers/settle`, { nacks })).failures, []);
}

test("a queue is created, published to, browsed and changed", async () => {
  await tab.open("/", "Overview");
  await page.keyboard.press("Tab");
  assert.equal(await page.locator(":focus").innerText(), "Skip to the page");
  await tab.press("Queues");
  await tab.press("Create queue");
  await page.keyboard.type("orders");
  await tab.fill({ Lease: "soon" });
  await page.keyboard.press("Enter");
  await tab.sees('Lease: "soon" is not a duration');
  await tab.screenshot("create-queue");
  await tab.submit({ Lease: "1m30s" });
  await tab.titled("orders");

  await tab.press("Publish");
  await tab.submit({ Body: '{"geese":12345678901234567890}', Key: "eu.1", Headers: "region=eu" });
  await tab.sees("Published at offset 0");
  await publish("orders", ...Array.from({ length: 60 }, (_, at) => ({ body: `order ${at + 1}`, key: "us.1" })));
  await tab.press("Messages");
  await tab.press("Next");
  await tab.sees("order 60");
  await tab.fill({ Filter: "header.region = eu" });
  await page.keyboard.press("Enter");
  await tab.sees("geese");
  assert.equal(await tab.main.locator("tbody tr").count(), 1);
  await tab.press("Inspect");
  assert.equal(await tab.dialog.locator("pre").innerText(), '{\n  "geese": 12345678901234567890\n}');
  await tab.screenshot("message");
  await page.keyboard.press("Escape");
  assert.equal(await page.locator(":focus").innerText(), "Inspect");
  await tab.open("/queues/orders?tab=messages&filter=nonsense", "orders");
  await tab.main.locator(".notice.bad").waitFor();
  await tab.fill({ Filter: "", From: "newest" });
  await page.keyboard.press("Enter");
  await tab.sees("order 60");
  await tab.screenshot("messages");

  await tab.press("Settings");
  await tab.press("Edit settings");
  await api("PATCH", "/queues/orders", { settings: { max_deliveries: 7 } });
  await tab.submitWarned({ "Message TTL": "1d" });
  const { settings } = (await api("GET", "/queues/orders")).queue;
  assert.deepEqual([settings.lease_ms, settings.max_deliveries, settings.message_ttl_ms], [90_000, 7, 86_400_000]);
  await tab.screenshot("settings");
});

test("a stuck group says why, and leads to the connection to close", async () => {
  await tab.open("/queues/orders", "orders");
  await tab.press("Create group");
  await tab.submitWarned({ Name: "billing", "Start from": "1" });
  await publish("orders", { body: "later", delay_ms: 3_600_000 });
  await tab.press("billing");
  await tab.sees("No consumer: 60 messages wait");
  await tab.sees("Scheduled: 1 message waits");
  await tab.screenshot("group");
  await tab.press("Seek");
  await tab.submitWarned({ "Continue from": "51" });
  await tab.sees("No consumer: 10 messages wait");
  await tab.press("Groups");
  await tab.titled("Consumer groups");
  await tab.hasRow("billing", ["billing", "orders", "no consumer", "–", "0", "11"]);

  await api("POST", "/queues", { name: "keyed", settings: { order_by_key: true, redelivery_delay_ms: 3_600_000 } });
  await publish("keyed", { body: "returned", key: "a" }, { body: "behind it", key: "a" });
  await fail("keyed", 1);
  // The first fills the pipe, and the last is beyond the command's credit of 1,000.
  await publish("keyed", { body: "x".repeat(900_000) }, ...Array(1000).fill({ body: "small" }));
  const consumer = cluster.blocked("consume", "keyed", "--group", "workers", "--follow");
  const held = async () => (await api("GET", "/queues/keyed/groups/workers")).group.leased_messages;
  await eventually(async () => assert.equal(await held(), 1000));
  await tab.open("/queues/keyed/workers", "workers");
  for (const reason of ["No credit", "Held key", "Backoff"]) await tab.sees(`${reason}: 1 message waits`);
  await tab.open("/stuck", "Consumer groups");
  await tab.row("keyed").getByText("stuck: ").waitFor();
  await tab.screenshot("stuck");
  await tab.press("workers");
  await tab.main.locator(".heading").getByText("stuck: ").waitFor();

  await page.getByRole("region", { name: "Consumers" }).getByRole("link").press("Enter");
  await tab.titled("Connections");
  await tab.row("consumes keyed").getByText("gRPC", { exact: true }).waitFor();
  assert.equal(await tab.main.locator("tbody tr").count(), 1);
  await tab.press("Show all");
  await tab.row("HTTP").waitFor();
  await Promise.all([page.waitForResponse(/by_bytes=true/), tab.fill({ "Sort by": { option: "bytes" } })]);
  await tab.screenshot("connections");
  const link = tab.row(/gRPC.*consumes keyed/).getByRole("link").first();
  const id = (await link.getAttribute("href")).split("/").at(-1);
  await link.press("Enter");
  await tab.sees("1,000 in all");
  await tab.screenshot("connection");
  await tab.press("Close");
  await tab.submit({ Reason: "it hangs" });
  await tab.sees("Closed the connection from 127.0.0.1:");
  await eventually(async () => assert.equal((await api("GET", `/connections/traffic?id=${id}`)).total, 0));
  consumer.kill("SIGKILL");
});

test("a Kafka group shows what is unacked, and is reset after a preview", async () => {
  await api("POST", "/queues", { name: "clicks", settings: { partitions: 2, retention: "RETENTION_LIMITS" } });
  await publish("clicks/0", { body: "a" }, { body: "b" }, { body: "c" });
  await eventually(() => cluster.commitKafkaOffset("analytics", "clicks", 1));
  await tab.open("/kafka", "Consumer groups");
  await tab.press("analytics");
  await tab.titled("analytics");
  assert.deepEqual((await tab.cells("clicks")).slice(0, 5), ["clicks", "0", "1", "3", "2"]);
  await tab.screenshot("kafka-group");
  const committed = async () => (await api("GET", "/kafka-groups/analytics")).offsets[0].committed_offset;
  await tab.press("Reset offsets");
  await tab.fill({ Partition: "0", "Continue from": "2" }, tab.dialog);
  await page.keyboard.press("Enter");
  const preview = page.getByRole("dialog", { name: "Reset analytics in clicks/0?" });
  await preview.waitFor();
  assert.deepEqual(await preview.locator("td").allInnerTexts(), ["0", "1", "2", "1", "skips 1"]);
  await tab.screenshot("kafka-reset");
  assert.equal(await committed(), 1);
  await tab.press("Reset offsets", preview);
  await tab.sees("Reset 1 offset of analytics");
  assert.equal(await committed(), 2);

  await tab.open("/", "Overview");
  await tab.hasRow("clicks", ["clicks", "1"]);
  await tab.open("/queues?q=clicks", "Queues");
  await eventually(async () => assert.deepEqual((await tab.cells("clicks")).slice(4, 7), ["1", "0", "1"]));
  await tab.press("clicks");
  await tab.hasRow("analytics", ["analytics", "no consumer", "0", "1"]);
  await tab.screenshot("queue");
  await tab.press("Partitions");
  await tab.row("clicks/1").waitFor();
  await tab.press("Messages");
  await tab.press("Inspect");
  await tab.sees("Message 0 of clicks/0");
});

test("a waiting group leads to the open transaction, which is aborted", async () => {
  await api("POST", "/queues", { name: "ledger" });
  await api("POST", "/queues/ledger/groups", { group: "books" });
  await eventually(() => cluster.openKafkaTransaction(MARKUP, "ledger"));
  // The transaction has no records, so the wait is made up.
  const json = { ...await api("GET", "/queues/ledger/groups/books"), waits: [{ reason: "11", messages: 2 }] };
  await page.route(/\/ledger\/groups\/books\?/, (route) => route.fulfill({ json }));
  await tab.open("/queues/ledger/books", "books");
  await tab.sees("Open transaction: 2 messages wait");
  await tab.press("Show transactions");
  assert.deepEqual((await tab.cells(MARKUP)).slice(2, 4), ["open", "ledger"]);
  await tab.screenshot("transactions");
  await tab.press("Abort");
  await tab.submit();
  await tab.sees("No open transaction was found");
  await api("DELETE", "/queues/ledger");
});

test("a search finds messages, and can be stopped and continued", async () => {
  await api("POST", "/queues", { name: "invoices" });
  await publish("invoices", ...Array.from({ length: 60 }, (_, at) => ({ body: `A-${at}`, message_id: `m-${at}` })));
  await tab.open("/queues/invoices?tab=search", "invoices");
  await tab.fill({ In: { option: "message_id" }, "Search for": "m-3" });
  await page.keyboard.press("Enter");
  await tab.sees("Finished: 1 match");
  assert.equal((await tab.cells("A-3"))[0], "3");

  // The first call ends after two matches, and the second is held back.
  let held;
  await page.route(/\/invoices\/search\?/, async (route) => {
    const url = route.request().url();
    if (url.includes("cursor=") && !held) held = route;
    else await route.continue({ url: held ? url : url.replace("messages_max=50", "messages_max=2") });
  });
  await tab.fill({ In: { option: "body_contains" }, "Search for": "A-" });
  await page.keyboard.press("Enter");
  await tab.sees("2 messages scanned, up to 58 left");
  await eventually(() => assert.ok(held));
  await tab.press("Stop");
  await held.continue();
  await tab.sees("Stopped: 2 matches");
  await tab.screenshot("search");
  await tab.press("Continue");
  await tab.press("Next matches");
  await tab.sees("Finished: 60 matches");
  assert.equal(await tab.main.locator("tbody tr").count(), 10);
  await page.unrouteAll({ behavior: "wait" });
});

test("AMQP's properties and settings are readable", async () => {
  const declaration = { durable: true, arguments: { "x-dead-letter-exchange": "dlx" } };
  await api("POST", "/declarations/queues", { name: "payments", declaration });
  // As `skein browse --json` prints a persistent AMQP message with an app id and the headers {tags: [true]}.
  const amqp_properties = "eMTPvB0Ygl0wCAAAAAwEdGFnc0EAAAACdAECBHNob3A=";
  await publish("payments", { body: "paid", amqp_properties });
  await tab.open("/queues/payments?tab=settings", "payments");
  const rows = [["Maximum deliveries", "no limit"], ["Parking time", "off"], ["Dead-letter route", "exchange dlx"]];
  for (const cells of rows) await tab.hasRow(cells[0], cells);
  await tab.press("Messages");
  await tab.press("Inspect");
  const text = await tab.dialog.innerText();
  for (const fact of [/app_id\s+shop/, /2 \(persistent\)/, /tags\s+\[true\]/]) assert.match(text, fact);
  await tab.screenshot("amqp-message");
  await page.keyboard.press("Escape");
});

test("dead and parked messages are redriven", async () => {
  await api("POST", "/queues", { name: "mail.dead" });
  await api("POST", "/queues", { name: "mail", settings: { max_deliveries: 1, dead_letter_queue: "mail.dead" } });
  await api("POST", "/queues", { name: "jobs", settings: { max_deliveries: 1 } });
  for (const queue of ["mail", "jobs"]) {
    await publish(queue, { body: "first" }, { body: "second" }, { body: "third" });
    await fail(queue, 3);
  }
  await eventually(async () => assert.equal((await stored("mail.dead")).length, 3));
  await tab.open("/queues/mail.dead?tab=messages", "mail.dead");
  await tab.screenshot("dead-letters");
  await tab.press("Inspect", tab.row("second"));
  await tab.sees("A dead letter from mail: max_deliveries");
  await tab.press("Redrive");
  await tab.submit();
  assert.deepEqual((await stored("mail")).map(({ body }) => body), ["second"]);
  await tab.press("Redrive dead letters");
  await tab.submit();
  assert.deepEqual((await stored("mail")).map(({ body }) => body), ["second", "first", "third"]);

  await tab.open("/queues/jobs?tab=parked", "jobs");
  await tab.press("Inspect", tab.row("first"));
  await tab.press("Discard");
  await tab.submit();
  await tab.sees("Parked (2)");
  await tab.press("Redrive all");
  await tab.submit();
  await tab.sees("Parked (0)");
  assert.equal((await api("GET", "/queues/jobs/groups/workers")).group.unacked_messages, 2);
});

test("a topic's bindings are drawn and changed", async () => {
  await tab.open("/topics", "Topics");
  await tab.press("Create topic");
  await tab.submit({ Name: "events", "Alternate queue": "jobs" });
  await tab.press("Bind a queue");
  await tab.submit({ Queue: "orders", Filter: "key ~ orders.*" });
  await api("POST", "/declarations/bindings", { binding: { source: "events", destination: "mail", key: "mail.#" } });
  await tab.press("Publish");
  await tab.submit({ Body: "hello", Key: "orders.new" });
  await tab.sees("Published to 1 queue");
  await tab.sees("mail.#");
  assert.deepEqual(await page.locator(".bindings li a").allInnerTexts(), ["orders", "mail", "jobs"]);
  await tab.screenshot("topic");
  await tab.open("/topics", "Topics");
  await tab.hasRow("events", ["events", "by filters", "jobs", "2"]);
  await tab.open("/queues/mail?tab=bindings", "mail");
  await tab.hasRow("events", ["events", 'key "mail.#"']);
  await tab.press("events");
  for (const queue of ["orders", "mail"]) {
    const binding = page.locator(".bindings li", { hasText: queue });
    await tab.press("Unbind", binding);
    await tab.submit();
    await binding.waitFor({ state: "detached" });
    await page.locator("main:focus").waitFor();
  }

  await tab.press("Policies");
  await tab.press("Set policy");
  await tab.submitWarned({ Name: "short", Pattern: "^tmp", Definition: '{"max-length": 5}' });
  assert.deepEqual((await tab.cells("short")).slice(0, 4), ["short", "^tmp", "all", '{"max-length":5}']);
});

test("names and bodies stay text, and deleting asks first", async () => {
  const names = [`${MARKUP} a/b?c#d%2F`, ".."];
  for (const name of names) await api("POST", "/declarations/queues", { name, declaration: { durable: true } });
  const headers = { [MARKUP]: MARKUP };
  await publish(names[0], { body: `${MARKUP}\u202e\u001b`, key: MARKUP, headers }, { body: { hex: "ff00" } });
  await tab.open("/queues", "Queues");
  await tab.screenshot("queues");
  await tab.fill({ "Queue or group": "ONERROR" });
  await tab.row("orders").waitFor({ state: "detached" });
  assert.equal(await page.locator(":focus").inputValue(), "ONERROR");
  await tab.press(names[0]);
  await tab.titled(names[0]);
  await tab.press("Messages");
  await tab.press("Inspect");
  assert.equal(await tab.dialog.locator("pre").innerText(), `${MARKUP}\\u{202e}\\u{1b}`);
  assert.equal(await page.locator("main img, dialog img").count(), 0);
  await page.keyboard.press("Escape");
  await tab.press("Inspect", tab.row("0xff00"));
  const [download] = await Promise.all([page.waitForEvent("download"), tab.press("Download the body")]);
  assert.deepEqual([...readFileSync(await download.path())], [0xff, 0]);
  await page.keyboard.press("Escape");

  await tab.press("Purge");
  await page.keyboard.press("Enter");
  await tab.dialog.waitFor({ state: "detached" });
  assert.equal((await stored(names[0])).length, 2);
  await tab.press("Purge");
  await tab.submit();
  await tab.sees("Deleted 2 messages");

  await tab.open("/queues/..", "..");
  await tab.press("Delete");
  await tab.submit();
  await tab.titled("Queues");
  await tab.open("/queues/..", "Not found");
});

test("a change that may delete messages asks first", async () => {
  await api("POST", "/queues", { name: "history", settings: { retention: "RETENTION_LIMITS" } });
  await publish("history", ...Array(12).fill({ body: "kept" }));
  await tab.open("/queues/history?tab=settings", "history");
  await tab.press("Edit settings");
  await tab.submit({ Lease: "1m" });
  await tab.row("1m").waitFor();
  await tab.press("Edit settings");
  await tab.dialog.getByText("More settings").press("Enter");
  assert.match(await tab.submitWarned({ "Maximum age": "1ms" }, false), /of its 12 messages/);
  assert.equal(await tab.dialog.getByLabel("Maximum age").inputValue(), "1ms");
  assert.equal((await api("GET", "/queues/history")).queue.settings.max_age_ms, 0);
  await tab.submitWarned({ "Maximum age": "", "Maximum messages": "10" });
  await eventually(async () => assert.equal((await stored("history")).length, 10));

  await tab.open("/queues/orders/billing", "billing");
  await tab.press("Set filter");
  assert.match(await tab.submitWarned({ Filter: "key = none" }, false), /count as acked/);
  await page.keyboard.press("Escape");
  assert.ok(!(await api("GET", "/queues/orders/groups/billing")).group.filter);

  await tab.open("/cluster", "Cluster");
  await tab.press("Set replicas");
  await tab.submitWarned({ "Replicas of each shard": { option: "1" } }, false);
  await page.keyboard.press("Escape");
  assert.equal((await api("GET", "/cluster")).topology.shard_replicas, 3);
});

test("a long list comes in pages, with one row for all partitions of a queue", async () => {
  const names = Array.from({ length: 55 }, (_, at) => `many.${String(at).padStart(2, "0")}`);
  const settings = (name) => ({ partitions: name === "many.49" ? 3 : 0 });
  await Promise.all(names.map((name) => api("POST", "/queues", { name, settings: settings(name) })));
  await Promise.all(["many.49/0", "many.49/2"].map((partition) => publish(partition, { body: "a" })));
  await tab.open("/queues?q=many", "Queues");
  await eventually(async () => assert.equal((await tab.cells("3 partitions"))[2], "2"));
  assert.equal(await tab.main.locator("tbody tr").count(), 50);
  await tab.press("Next");
  await tab.sees("Queues 51–55 of 55");
  assert.deepEqual(await tab.main.locator("tbody a").allInnerTexts(), names.slice(50));
  await tab.press("Previous");
  await tab.sees("many.00");
});

test("a node is invited, and its token is renewed", async () => {
  await tab.open("/cluster", "Cluster");
  const takeToken = async () => {
    const command = await page.getByText("skein-node run").innerText();
    await page.keyboard.press("Escape");
    await page.getByText("skein-node run").waitFor({ state: "hidden" });
    return command.split(" ").at(-1);
  };
  await tab.press("Add node");
  await tab.submit();
  const first = await takeToken();
  await tab.row("New token").getByText("open").waitFor();
  await tab.press("New token");
  await tab.submit();
  assert.notEqual(await takeToken(), first);
  const { invitations } = await api("GET", "/invitations");
  assert.deepEqual(invitations.map(({ node_id, state }) => [node_id, state]), [[4, "INVITATION_STATE_OPEN"]]);
  await api("DELETE", "/nodes/4");
  await tab.row("New token").waitFor({ state: "detached" });
});

test("the cluster's page says why a node is sick, and who cannot reach whom", async () => {
  const { nodes } = await api("GET", "/cluster/health");
  const links = (node_id) => [{ node_id, state: "LINK_STATE_DOWN", relay_node_id: 1 }];
  Object.assign(nodes[0], { verdict: "VERDICT_RECOVERING", description: "", links: [] });
  Object.assign(nodes[1], { verdict: "VERDICT_SICK", description: "its disk is stalled", links: links(3) });
  Object.assign(nodes[2], { links: links(2) });
  await page.route("**/cluster/health", (route) => route.fulfill({ json: { nodes } }));
  await tab.open("/cluster", "Cluster");
  const notice = (hasText) => tab.main.locator(".notice", { hasText });
  await notice("Node 2 is sick: its disk is stalled.").waitFor();
  await notice("Nodes 2 and 3 cannot reach each other. Node 1 relays.").waitFor();
  await tab.row("Node 1").getByText("recovering").waitFor();
  await tab.row("Node 2").getByText("sick").waitFor();
  await tab.sees("Node 2 sick");
  await tab.screenshot("sick");
  await page.unrouteAll({ behavior: "wait" });
  await notice("Nodes 2 and 3 cannot reach each other").waitFor({ state: "detached" });
});

test("the cluster's page shows zones and what may fail, and pauses the planner", async () => {
  await tab.open("/cluster", "Cluster");
  await tab.sees("or any one of 3 zones");
  assert.deepEqual(await page.locator(".map .zone").allInnerTexts(), ["Zone a", "Zone b", "Zone c"]);
  await tab.press("Pause");
  await tab.submit({ Hours: { option: "4" } });
  await tab.sees(/paused for [34] ?h/);
  await tab.press("Resume");
  await tab.submit();
  await page.getByText("paused for").waitFor({ state: "detached" });
});

test("the archive's lag and problem are shown only if there is an archive", async () => {
  const off = await api("GET", "/cluster/archive");
  const json = { ...off, enabled: true, restorable_at_ms: Date.now(), lag_ms: 7_000, problem: MARKUP };
  await page.route("**/cluster/archive", (route) => route.fulfill({ json }));
  await tab.sees("restorable up to");
  await tab.sees(`Archive: ${MARKUP}`);
  await tab.screenshot("archive");
  await page.unrouteAll({ behavior: "wait" });
  await page.getByText("Archive lag").waitFor({ state: "detached" });
});

test("32 nodes and 64 shards fit on the screen, and running copies come first in the plan", async () => {
  // The real answers, multiplied: so many processes would take too long.
  const [{ topology }, placement] = [await api("GET", "/cluster"), await api("GET", "/cluster/placement")];
  const times = (length, first, change) => Array.from({ length }, (_, at) => ({ ...first, ...change(at) }));
  topology.nodes = times(32, topology.nodes[0], (at) => ({ node_id: at + 1, reachable: at !== 30 }));
  topology.shards = times(65, topology.shards[1], (at) => (
    { shard_id: at, leader_node_id: at % 30 + 1, replica_node_ids: [0, 7, 14].map((by) => (at % 30 + by) % 32 + 1) }));
  placement.nodes = times(32, placement.nodes[0], (at) => ({ node_id: at + 1, zone: "abc"[at % 3], dead: at === 30 }));
  const move = { reason: "MOVE_REASON_REPAIR", from_node_ids: [31], to_node_ids: [4], copied_bytes: 1024 };
  placement.moves = times(20, move, (at) => ({ shard_id: at + 1, activity: MARKUP, total_bytes: at < 19 ? 0 : 4096 }));
  await page.route("**/v1/cluster", (route) => route.fulfill({ json: { topology } }));
  await page.route("**/cluster/placement", (route) => route.fulfill({ json: placement }));
  await page.getByLabel("Node 5 leads shard 64 ").waitFor();
  await tab.sees("and 12 more moves");
  await tab.sees(MARKUP);
  await tab.screenshot("large");
  await tab.hasRow("repair", ["20", "repair", "Node 31", "Node 4", "1 KiB of 4 KiB"]);
  assert.deepEqual((await page.locator(".map strong").allInnerTexts()).slice(10, 12), ["Node 31", "Node 2"]);
  const [map, screen] = [await page.locator(".map").boundingBox(), page.viewportSize()];
  assert.ok(map.x + map.width < screen.width && map.height < screen.height, JSON.stringify(map));
  await page.unrouteAll({ behavior: "wait" });
});

test("a chart starts with what the nodes have recorded", async () => {
  const history = await eventually(async () => {
    const answer = await api("GET", "/history?queue=invoices");
    assert.deepEqual([answer.points.at(-1).messages, answer.points.at(-1).partial], [60, false]);
    return answer;
  });
  // By this clock, the points are half an hour old.
  const json = { ...history, now_ms: history.now_ms + 1_800_000 };
  await page.route(/\/api\/v1\/history\?.*queue=invoices/, (route) => route.fulfill({ json }));
  await api("POST", "/queues/invoices/purge");
  await tab.open("/queues/invoices", "invoices");
  await page.reload();
  const depth = page.getByRole("region", { name: "Depth" });
  const scale = () => depth.locator(".levels span").first().textContent();
  await eventually(async () => assert.equal(await scale(), "80"));
  await tab.press("Show 5 minutes", depth);
  await eventually(async () => assert.equal(await scale(), "2"));
  await page.unrouteAll({ behavior: "wait" });
});

test("the map shows a failover, and the console outlives its node", async () => {
  await tab.open("/cluster", "Cluster");
  const { topology } = await api("GET", "/cluster");
  const shard = topology.shards.find((shard) => shard.shard_id > 0 && shard.leader_node_id !== 3).shard_id;
  await tab.press(`Make node 3 the leader of shard ${shard}`);
  await tab.submit();
  await page.getByLabel(`Node 3 leads shard ${shard} `).waitFor();
  await tab.sees(/moved from node [12] to node 3/);

  await cluster.kill(3);
  await tab.sees("Node 3 became unreachable");
  await page.getByLabel(new RegExp(`^Node [12] leads shard ${shard} `)).waitFor();
  await tab.sees(/The lead of shards? [\d, ]+ moved from node 3 to node [12]/);
  await tab.sees("Not rebuilding 8 replicas of node 3: ");
  await tab.sees("Losing zone a would stop 9 shards");
  await tab.main.getByText("dead", { exact: true }).first().waitFor();
  await tab.screenshot("failover");
  cluster.revive(3);
  await tab.sees("Node 3 is back");
  await page.reload();
  await tab.sees("Node 3 became unreachable");

  await tab.open("/", "Overview");
  await tab.row("jobs").waitFor();
  await tab.screenshot("overview");
  await cluster.kill(1);
  await tab.sees("Node 1 does not answer");
  const other = await page.getByRole("link", { name: "node 2" }).evaluate((link) => link.href);
  assert.equal(other, `${cluster.nodes[1].origin}/#/`);
  await tab.screenshot("offline");
  cluster.revive(1);
  await page.getByText("does not answer").waitFor({ state: "detached" });
  await tab.sees(/Healthy|Node \d (recovering|degraded)/);
});

test("an administrator manages users, and logs in and out", async () => {
  await cluster.skein("namespace", "create", "shop");
  await tab.open("/namespaces", "Namespaces");
  await tab.press("Set quota", tab.row("shop"));
  await tab.submit({ "Stored size": "1GiB" });
  await tab.sees("Stored size: 1 GiB");
  await tab.press("Set queue type", tab.row("shop"));
  await tab.submit({ Type: { option: "QUEUE_TYPE_QUORUM" } });
  await eventually(async () => assert.equal((await tab.cells("shop"))[2], "quorum"));
  for (const [name, role] of [["root", "ROLE_ADMIN"], ["ann", "ROLE_NONE"]]) {
    await tab.press("Users");
    await tab.press("Create user");
    await tab.submit({ Name: name, Password: PASSWORD, Role: { option: role } });
    await tab.titled(name);
  }
  await tab.press("Add permission");
  await tab.dialog.getByLabel("Namespace").selectOption("shop");
  await tab.submit({ Consume: "cart*" });
  await tab.row("cart*").waitFor();
  await tab.screenshot("user");
  for (const name of ["carts", "salaries"]) await api("POST", "/queues?namespace=shop", { name });
  cluster.authorization = `Bearer ${(await api("POST", "/users/root/tokens", { name: "test" })).secret}`;
  await tab.press("Users");
  await tab.press("Require login");
  await tab.submit();

  await tab.titled("Log in");
  await tab.screenshot("login");
  await tab.fill({ User: "root", Password: "wrong" });
  await page.keyboard.press("Enter");
  await page.locator(".notice.bad").waitFor();
  await tab.fill({ Password: PASSWORD });
  await page.keyboard.press("Enter");
  await tab.titled("Users");
  await page.reload();
  await tab.titled("Users");
  assert.ok(!(await page.evaluate(() => JSON.stringify([sessionStorage, localStorage]))).includes(PASSWORD));
  const tokens = async () => (await api("GET", "/users/root")).user.tokens.filter(({ name }) => name !== "test");
  assert.ok((await tokens())[0].expires_at_ms > Date.now());

  await tab.press("Queues");
  await tab.fill({ Namespace: { option: "shop" } });
  await tab.row("salaries").waitFor();
  await tab.press("Log out");
  await tab.titled("Log in");
  assert.deepEqual(await tokens(), []);
});

test("a user with few permissions gets what it may use", async () => {
  const { secret } = await api("POST", "/users/ann/tokens", { name: "laptop" });
  await tab.open("/", "Log in");
  await page.getByText("Use a token instead").press("Enter");
  await tab.fill({ "API token or JWT": secret });
  await page.keyboard.press("Enter");
  await tab.titled("Overview");
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  const sections = await page.getByRole("navigation", { name: "Main" }).getByRole("link").allInnerTexts();
  assert.deepEqual(sections, ["Overview", "Queues", "Topics", "Groups", "Transactions", "Cluster", "Policies"]);
  for (const section of sections) {
    await tab.press(section);
    await tab.titled(section === "Groups" ? "Consumer groups" : section);
    assert.deepEqual(await tab.main.locator(".notice.bad, button").allInnerTexts(), []);
  }
  await tab.press("Queues");
  await tab.titled("Queues");
  assert.deepEqual(await tab.main.locator("tbody a").allInnerTexts(), ["carts"]);
  await tab.open("/queues/salaries", "Not allowed");

  await api("PATCH", "/users/ann", { role: "ROLE_MONITOR" });
  await tab.open("/connections", "Connections");
  await tab.row("HTTP").waitFor();
  assert.deepEqual(await tab.main.locator("button").allInnerTexts(), []);

  await tab.press("ann");
  await tab.press("Create token");
  await tab.submit({ Name: "script", "Current password": PASSWORD });
  assert.match(await tab.dialog.locator("pre").innerText(), /^skein_/);
  await page.keyboard.press("Escape");
  await tab.press("Revoke", tab.row("laptop"));
  await tab.submit();
  await tab.sees("Your session has ended");
});

test("the theme follows the system until one is chosen", async () => {
  await tab.fill({ User: "ann", Password: PASSWORD });
  await page.keyboard.press("Enter");
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await background(), light);
  await tab.press("Theme: system");
  await page.reload();
  await tab.sees("Theme: light");
  assert.equal(await background(), light);
});
