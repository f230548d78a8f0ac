// Checks what the console reads and computes without a browser.

import assert from "node:assert/strict";
import { test } from "node:test";

import { policyWarning, settingsWarning, skippingWarning } from "../../node/listeners/http/console/src/deletion.js";
import * as format from "../../node/listeners/http/console/src/format.js";
import { GAP_MS, backfill, counter } from "../../node/listeners/http/console/src/history.js";
import { path } from "../../node/listeners/http/console/src/http.js";
import { isOldest, parsePosition } from "../../node/listeners/http/console/src/position.js";
import { permits, session } from "../../node/listeners/http/console/src/session.js";

test("durations and sizes are read back as they were written", () => {
  for (const value of [1, 999, 1000, 1024, 1536, 90_061_001, 2 ** 30 + 1, 366 * 86_400_000]) {
    assert.equal(format.parseDuration(format.duration(value)), value);
    assert.equal(format.parseSize(format.exactSize(value)), value);
    assert.equal(format.parseCount(format.count(value)), value);
  }
  assert.deepEqual(["90", "1.5h", "1h 30m"].map(format.parseDuration), [90_000, 5_400_000, 5_400_000]);
  assert.deepEqual(["10kB", "10KiB", "2 g"].map(format.parseSize), [10_000, 10_240, 2e9]);
});

test("what is not a number is refused, and never becomes 0", () => {
  for (const parse of [format.parseCount, format.parseDuration, format.parseSize, parsePosition]) {
    for (const text of ["", "-1", "1,5", "1e3", "soon", "9".repeat(20)]) assert.throws(() => parse(text), text);
  }
  assert.throws(() => format.parseDuration("0.1ms"), /too small/);
  assert.throws(() => parsePosition("2026-02-30"), /no position/);
  assert.deepEqual(parsePosition("2026-11-26 14:30Z"), { time_ms: Date.UTC(2026, 10, 26, 14, 30) });
  assert.deepEqual(parsePosition("2026-11-26"), { time_ms: new Date(2026, 10, 26).getTime() });
});

test("positions have the names of the command line", () => {
  const ends = { FIRST: ["first", "oldest", "earliest"], LAST: ["last", "newest"], NEXT: ["next", "end", "latest"] };
  for (const [end, words] of Object.entries(ends)) {
    for (const word of words) {
      assert.deepEqual([parsePosition(word), isOldest(word)], [{ start: `GROUP_START_${end}` }, end === "FIRST"]);
    }
  }
});

test("indenting JSON changes no value", () => {
  assert.equal(
    format.indentJson('{"id":12345678901234567890,"a":[1.0,{}],"s":"x, \\"y\\": {"}'),
    '{\n  "id": 12345678901234567890,\n  "a": [\n    1.0,\n    {}\n  ],\n  "s": "x, \\"y\\": {"\n}');
  assert.equal(format.indentJson("{not json}"), undefined);
});

test("a total that starts again, or a gap, makes no spike in its rate", () => {
  const readings = [[0, 1000], [2000, 1200], [4000, 10], [6000, 210], [6001 + GAP_MS, 9e6], [8001 + GAP_MS, 9e6 + 200]];
  const rates = readings.map(([atMs, total]) => counter(["test"], total, atMs)).at(-1);
  assert.deepEqual(rates.map(({ value }) => value), [100, 100, 100]);
});

test("the nodes' points fill the time before and between the tab's readings", () => {
  const points = (...seconds) => seconds.map((value) => ({ atMs: value * 1000, value }));
  assert.deepEqual(backfill(points(19, 21, 41), points(10, 20, 30, 40)), points(10, 19, 21, 30, 41));
});

test("no name leads to another route", () => {
  for (const name of [".", "..", "../..", "a/b", "a?b", "a#b", "%2e%2e", "a\\b"]) {
    const { pathname } = new URL(path`/queues/q/groups/${name}`, "http://localhost");
    assert.deepEqual(pathname.split("/").map((part) => decodeURIComponent(part).trimEnd()).slice(3), ["groups", name]);
  }
  assert.throws(() => path`/queues/q/groups/${""}`);
});

test("patterns match whole names, as on nodes", () => {
  const may = (pattern, name) => {
    session.user = { role: "ROLE_NONE", permissions: [{ namespace: "shop", consume: [pattern] }] };
    return permits("consume", "shop", name);
  };
  assert.ok(may("*", "a") && may("a*b*c", "abc") && may("orders", "orders/3") && may("*.dead", "a.dead"));
  assert.ok(!may("orders", "orders.dead") && !may("ab*ba", "aba") && !may("a.c", "abc"));
});

test("every way to keep fewer messages gets a warning", () => {
  const log = { retention: "RETENTION_LIMITS", overflow: "OVERFLOW_DROP_OLDEST" };
  const spared = { overflow: "OVERFLOW_DROP_OLDEST", max_messages: 10, limits_spare_leased: true };
  const topic = { ...log, max_age_ms: 1, partitioner: "PARTITIONER_MURMUR2", kafka_config: { "retention.ms": "1" } };
  const cases = [
    [log, { max_age_ms: 60_000 }, true],
    [{ ...log, max_age_ms: 1 }, { max_age_ms: 60_000 }, false],
    [log, { max_messages: 10 }, true],
    [log, { max_messages: 100, max_bytes: 1000 }, false],
    [{}, { max_messages: 10 }, false],
    [{ max_bytes: 10, overflow: "OVERFLOW_REJECT_PUBLISH" }, { retention: "RETENTION_LIMITS" }, true],
    [log, { retention: "RETENTION_UNTIL_ACKED" }, true],
    [{ ...log, max_messages: 10, overflow: "OVERFLOW_REJECT_PUBLISH" }, { overflow: "OVERFLOW_DEFAULT" }, true],
    [spared, { limits_spare_leased: null }, true],
    [spared, { lease_ms: 60_000 }, false],
    [{}, { message_ttl_ms: 1 }, true],
    [{ message_ttl_ms: 1 }, { message_ttl_ms: null }, false],
    [{}, { expires_ms: 5000 }, true],
    [log, { compaction: {} }, true],
    [{ ...log, compaction: { min_lag_ms: 5 } }, { compaction: {} }, true],
    [{ ...log, compaction: {} }, { compaction: { tombstone_ms: 0 } }, true],
    [{}, { park_ms: 1000 }, true],
    [{ park_ms: 30 * 86_400_000 }, { park_ms: null }, true],
    [{}, { drop_exhausted: true }, true],
    [{ drop_exhausted: true }, { max_deliveries: 2 }, true],
    [{}, { max_deliveries: 2 }, false],
    [{ dead_letter_queue: "dead" }, { dead_letter_queue: null }, true],
    [{ dead_letter_queue: "dead" }, { dead_letter_queue: "other" }, false],
    [{ dead_letter_route: { topic: "t", hold_unroutable: true } }, { dead_letter_route: { topic: "t" } }, true],
    [topic, { kafka_config: { ...topic.kafka_config, "segment.ms": "1" } }, true],
    [topic, { max_age_ms: 2 }, true],
    [topic, { max_age_ms: null }, false],
    [topic, { lease_ms: 60_000 }, false],
  ];
  const groups = [{ name: "mail", unacked_messages: 100, parked_messages: 1, dead_letters_waiting: 1 }];
  const counts = { messages: 100, bytes: 1000, groups };
  for (const [settings, changed, deletes] of cases) {
    const name = JSON.stringify([settings, changed]);
    assert.equal(Boolean(settingsWarning({ settings, counts }, changed)), deletes, name);
    assert.ok(settingsWarning({ settings, counts: null }, changed) || !deletes, name);
    assert.ok(!settingsWarning({ settings, counts: { ...counts, messages: 0 } }, changed), name);
  }

  const raises = (name, declaration) =>
    Boolean(settingsWarning({ settings: { ...log, [name]: 1000 }, counts, declaration }, { [name]: 2000 }));
  const [classic, stream] = [{ arguments: null }, { arguments: { "x-queue-type": "stream" } }];
  assert.ok(raises("message_ttl_ms", classic) && !raises("message_ttl_ms", null), "older messages may have no TTL");
  assert.ok(raises("max_age_ms", stream) && !raises("max_age_ms", classic), "the active segment is no longer spared");

  const skips = (settings, groups, name) => Boolean(skippingWarning({ settings, counts: { ...counts, groups } }, name));
  assert.ok(skips({}, groups, "mail") && skips({}, [], "new") && !skips({}, groups, "new") && !skips(log, [], "new"));
  const sets = (definition, ...existing) => Boolean(policyWarning({ apply_to: "all", definition }, existing));
  assert.ok(sets({ expires: 1 }) && !sets({ "queue-mode": "lazy" }));
  assert.ok(sets({ "queue-mode": "lazy" }, { definition: { overflow: "reject-publish" } }));
});
