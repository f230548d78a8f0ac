// Tests of behaviour that the shared scenarios in cluster-tests/libraries do not cover.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, test } from "node:test";
import { connect, Message, RetryAfter, testJob, Transaction } from "skein-client";
import { startCluster, startRelay, until } from "./cluster.js";

const { cli, ...cluster } = await startCluster();
before(() => cli("cluster wait"));
after(cluster.stop);

const bodies = async (queue) => (await cli(`browse ${queue}`)).split("\n").filter(Boolean);
const group = async (queue) => JSON.parse(await cli(`--json group show ${queue} g`));
const outcomes = (promises) => Promise.all(promises.map((each) => each.then(() => "ok", (error) => error.reason)));
const next = async (consumer) => (await consumer[Symbol.asyncIterator]().next()).value;

async function open(t, queues, options) {
  const warnings = [];
  const client = await connect({ ...cluster.options, logger: { warn: (text) => warnings.push(text) }, ...options });
  t.after(() => client.close());
  for (const [name, settings] of Object.entries(queues)) await client.ensureQueue(name, settings);
  return { client, warnings };
}

async function openRelayed(t, queues) {
  const relay = await startRelay(cluster.port);
  return { relay, ...(await open(t, queues, { servers: relay.address, onlyGivenServers: true })) };
}

test("a handler runs without a cluster", () => {
  const handler = ({ message, attempt }, transaction) => transaction.publish("out", `${message.text} ${attempt}`);
  const [{ queue, message }] = handler(testJob("tea", { attempt: 3 }), new Transaction()).published;
  assert.deepEqual([queue, message.text], ["out", "tea 3"]);
});

test("bad input is named", async (t) => {
  assert.throws(() => new Message({ order: 7 }), /body must be/);
  assert.throws(() => new Message({ body: "", delay: 5 }), /delay is not a field/);
  assert.throws(() => new RetryAfter(NaN), /delayMs/);
  await assert.rejects(connect({ servers: `me:secret@${cluster.options.servers}` }), /"\.\.\.@127/);
  await assert.rejects(open(t, {}, { ca: undefined }), { reason: "TLS_REQUIRED" });
  await assert.rejects(open(t, {}, { tlsServerName: "other" }), { reason: "TLS_FAILED" });
  const { client } = await open(t, {});
  await assert.rejects(client.ensureQueue("bad", { lease: 5 }), /"lease"/);
  await assert.rejects(client.process("bad", "g", function* () {}), /generator/);
  await assert.rejects(client.process("bad", "g", () => {}), { reason: "QUEUE_NOT_FOUND" });
  await assert.rejects(client.producer("bad").sendAll(["a"]), { reason: "QUEUE_NOT_FOUND", outcomeUnknown: false });
});

test("an invalid message fails alone, and a full queue takes what fits", async (t) => {
  const { client } = await open(t, {});
  for (const partitions of [0, 1]) {
    const name = `small${partitions}`;
    await client.ensureQueue(name, { partitions, maxMessages: 3, overflow: "reject-publish" });
    await client.ensureQueue(name, { maxMessages: 100 });
    const producer = client.producer(name);
    const messages = ["a", Buffer.alloc(12 << 20), Buffer.alloc(20 << 20), "b", { body: "", priority: 99 }, "c", "d"];
    const expected = ["ok", "BATCH_TOO_LARGE", "MESSAGE_TOO_LARGE", "ok", "INVALID_PROPERTY", "ok", "QUEUE_FULL"];
    assert.deepEqual(await outcomes(messages.map((message) => producer.send(message))), expected);
    assert.deepEqual(await bodies(name), ["a", "b", "c"]);
  }
});

test("a lost confirm stores nothing twice", async (t) => {
  const { client, relay } = await openRelayed(t, { plain: {}, spread: { partitions: 3 }, bound: {} });
  await cli("topic create events");
  await cli("topic bind events bound");
  for (const [name, queue = name] of [["plain"], ["spread"], ["events", "bound"]]) {
    const producer = client.producer(name);
    await producer.send("a");
    relay.dropAnswers();
    const sent = producer.sendAll([..."bcd"].map((key) => ({ body: key, key })));
    await until(async () => (await bodies(queue)).length === 4);
    relay.reset();
    await sent;
    assert.deepEqual((await bodies(queue)).sort(), [..."abcd"]);
  }
});

test("a producer follows a queue that is created again, and close waits for it", async (t) => {
  const { client } = await open(t, { again: {} });
  const producer = client.producer("again");
  await producer.send("a");
  await cli("queue delete again");
  await client.ensureQueue("again");
  await Promise.all([producer.send("b"), client.close()]);
  assert.deepEqual(await bodies("again"), ["b"]);
  await assert.rejects(producer.send("c"), { reason: "CLOSED", outcomeUnknown: false });
});

test("a cancelled consumer keeps its messages and acks across a reconnect", async (t) => {
  const { client, relay } = await openRelayed(t, { resumed: {} });
  await client.producer("resumed").sendAll(["a", "b", "c"]);
  const stop = new AbortController();
  const consumer = await client.consume("resumed", "g", { signal: stop.signal });
  const [a, b, c] = [await next(consumer), await next(consumer), await next(consumer)];
  stop.abort();
  relay.dropAnswers();
  const acked = a.ack();
  await until(async () => (await group("resumed")).unacked_count === 2);
  relay.reset();
  await Promise.all([acked, b.ack()]);
  const { unacked_count, consumer_count } = await group("resumed");
  assert.deepEqual([unacked_count, consumer_count], [1, 0]);
  await consumer.close();
  await assert.rejects(c.ack(), { reason: "CLOSED" });
});

test("an exclusive consumer stays alone until it is closed", async (t) => {
  const { client } = await open(t, { alone: {} });
  await client.producer("alone").sendAll(["a", "b"]);
  const stop = new AbortController();
  const delivery = await next(await client.consume("alone", "g", { exclusive: true, signal: stop.signal }));
  stop.abort();
  await delivery.ack();
  await assert.rejects(client.consume("alone", "g"), { reason: "CONSUMER_EXCLUSIVE" });
});

test("an added partition waits for the older ones, also for a new group", async (t) => {
  const { client } = await open(t, { grown: { partitions: 1 } });
  const messages = [..."abcdefgh"].map((key) => ({ body: key, key }));
  await client.producer("grown").sendAll(messages);
  await cli("queue update grown --partitions 2");
  await client.producer("grown").sendAll(messages);
  const consumer = await client.consume("grown", "g");
  assert.equal((await group("grown/1")).consumer_count, 0);
  let delivery;
  while ((delivery = await next(consumer)).partition === 0) await delivery.ack();
  assert.equal(delivery.offset, 0n);
});

test("a consumer follows a moved group, and only one transaction acks a message", async (t) => {
  const { client } = await open(t, { moved: { retention: "limits", maxAgeMs: 3_600_000 }, copies: {} });
  await client.producer("moved").send({ body: "a", headers: { from: "Zoë" } });
  const consumer = await client.consume("moved", "g");
  const stale = await next(consumer);
  await cli("group seek moved g --to first");
  const fresh = await next(consumer);
  assert.deepEqual([fresh.offset, fresh.message.header("from")], [0n, "Zoë"]);
  const copy = (delivery) => client.commit(new Transaction().ack(delivery).publish("copies", delivery.message));
  assert.deepEqual(await outcomes([stale.ack(), copy(stale), copy(fresh)]), ["LEASE_LOST", "GROUP_MOVED", "ok"]);
  await assert.rejects(copy(fresh), { reason: "LEASE_LOST" });
  assert.deepEqual(await bodies("copies"), ["a"]);
});

test("a worker waits for a full destination, and commits nothing after its stop limit", async (t) => {
  const { client, warnings } = await open(t, { jobs: {}, full: { maxMessages: 1 } });
  await client.producer("jobs").sendAll(["a", "b", "late"]);
  const attempts = [];
  const worker = client.process("jobs", "g", async ({ message, attempt, signal }, transaction) => {
    attempts.push(attempt);
    transaction.publish("full", message);
    if (message.text === "late") await once(signal, "abort");
  }, { stopTimeoutMs: 0 });
  await until(() => warnings.some((text) => text.includes("a transaction waits")));
  await cli("queue update full --max-messages 10");
  await until(async () => (await bodies("full")).length === 2);
  await Promise.all([client.close(), worker]);
  assert.deepEqual([attempts, (await bodies("full")).sort()], [[1, 1, 1], ["a", "b"]]);
  assert.match(warnings.join(), /abandoned/);
  assert.equal(process.listenerCount("SIGTERM"), 0);
});

test("a consumer in a namespace outlives its token", async (t) => {
  await cli("namespace create café");
  const create = async (name) => (await cli(`user token create admin ${name}`)).match(/skein_\S+/)[0];
  let token = await create("first");
  const { client } = await open(t, { own: {} }, { namespace: "café", token: async () => token });
  const consumer = await client.consume("own", "g");
  token = await create("second");
  await cli("user token revoke admin first");
  await client.producer("own").send("a");
  assert.equal((await next(consumer)).message.text, "a");
  await assert.rejects(bodies("own"), /QUEUE_NOT_FOUND/);
  await cli("user token revoke admin second");
  await assert.rejects(async () => {
    for await (const { message } of consumer) assert.equal(message.text, "a");
  }, { reason: "CREDENTIALS_INVALID" });
});

test("a request carries its trace, times out and can be aborted", async (t) => {
  const { client } = await open(t, { echo: {} });
  const stop = new AbortController();
  const server = client.serve("echo", ({ message }) => message.body, { signal: stop.signal });
  const headers = { traceparent: `00-${"a".repeat(32)}-${"b".repeat(16)}-01`, tracestate: "shop=1" };
  const reply = await client.request("echo", { body: "a", headers }, { timeoutMs: 60_000 });
  assert.deepEqual([reply.text, reply.header("tracestate")], ["a", "shop=1"]);
  stop.abort();
  await server;
  await assert.rejects(client.request("echo", "b", { timeoutMs: 50 }), { reason: "TIMEOUT", outcomeUnknown: true });
  await assert.rejects(client.request("echo", "c", { signal: stop.signal }), { name: "AbortError" });
});
