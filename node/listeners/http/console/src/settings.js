// Shows and edits the settings of a queue.

import { change, getQueue } from "./api.js";
import { settingsWarning } from "./deletion.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { checkbox, fields, folded, input, select } from "./fields.js";
import { duration, exactSize, parseCount, parseDuration, parseSize } from "./format.js";
import { path } from "./http.js";
import { parseJson } from "./json.js";
import { asText } from "./message.js";
import { href, may } from "./router.js";
import { button, card, code, link, muted, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Entered } from "./fields.js" */
/** @typedef {"count" | "duration" | "size" | "name" | "flag" | "json" | string[][]} Kind A list is an enum's values. */
/** @typedef {[name: string, label: string, kind: Kind, meaning: string]} Setting */

const RETENTIONS = [["RETENTION_UNTIL_ACKED", "Until acked"], ["RETENTION_LIMITS", "Up to the limits"]];
const OVERFLOWS = [
  ["OVERFLOW_DEFAULT", "As fits the retention"],
  ["OVERFLOW_REJECT_PUBLISH", "Refuse new messages"],
  ["OVERFLOW_DROP_OLDEST", "Drop the oldest"],
];
const PARTITIONERS = [["PARTITIONER_UNSPECIFIED", "Jump hash"], ["PARTITIONER_MURMUR2", "murmur2, as in Kafka"]];

/** The `max_deliveries` that stands for no limit. */
const UNLIMITED = 2 ** 32 - 1;
const NO_LIMIT = "no limit";

/** How many of the settings a form shows at first. */
const USUAL_COUNT = 6;

/** @type {Setting[]} */
const SETTINGS = [
  ["retention", "Retention", RETENTIONS, "How long messages are stored"],
  ["partitions", "Partitions", "count", "Can only grow; a queue without any cannot get them"],
  ["max_deliveries", "Maximum deliveries", "count", "Then a message is dead-lettered or parked"],
  ["dead_letter_queue", "Dead-letter queue", "name", "An existing queue that gets dead messages"],
  ["lease_ms", "Lease", "duration", "How long a consumer may hold a message"],
  ["message_ttl_ms", "Message TTL", "duration", "How long a message may wait for a consumer"],
  ["max_messages", "Maximum messages", "count", "Of each partition"],
  ["max_bytes", "Maximum size", "size", "Of each partition"],
  ["max_age_ms", "Maximum age", "duration", "With retention up to the limits"],
  ["overflow", "Overflow", OVERFLOWS, "What happens at a limit"],
  ["redelivery_delay_ms", "Redelivery delay", "duration", "How long a returned message waits at first"],
  ["redelivery_delay_max_ms", "Longest redelivery delay", "duration", "However often it is returned"],
  ["redelivery_delay_multiplier", "Delay multiplier", "count", "How the delay grows with each return"],
  ["park_ms", "Parking time", "duration", "Then a parked message is dropped"],
  ["dedup_window_ms", "Dedup window", "duration", "How long message ids are remembered"],
  ["expires_ms", "Queue expiry", "duration", "Deletes the queue when it is unused for this long"],
  ["priority_max", "Highest priority", "count", "0 turns priorities off"],
  ["lower_priority_percent", "Share of lower priorities", "count", "In percent of the deliveries"],
  ["partitioner", "Partitioner", PARTITIONERS, "Chooses a key's partition; cannot be changed"],
  ["dead_letter_route", "Dead-letter route", "json", 'Through a topic: {"topic": "dead"}'],
  ["compaction", "Compaction", "json", "Keeps the newest message of each key: {}"],
  ["kafka_config", "Kafka configuration", "json", "What Kafka clients have set"],
  ["order_by_key", "Order by key", "flag", "One message of a key at a time"],
  ["single_active_consumer", "Single active consumer", "flag", "One consumer of a group at a time"],
  ["drop_exhausted", "Drop instead of parking", "flag", "For messages that are out of attempts"],
  ["limits_spare_leased", "Limits spare leased messages", "flag", "Messages that consumers hold do not count"],
];

/** @type {(queue: Queue) => Child} */
export function settingsTab({ name, settings, declaration }) {
  const edit = () => ask(`Settings of ${name}`, "Save", settingFields(settings), async (entered) => {
    const changed = changedSettings(entered, settings);
    if (Object.keys(changed).length === 0) return "Nothing was changed";
    // Unless it is named, kafka_config is merged with the old one, and no entry could be removed.
    await change("PATCH", path`/queues/${name}`, { settings: changed, update_fields: Object.keys(changed) });
    return "Saved the settings";
  }, async (entered) => settingsWarning((await getQueue(name)).queue, changedSettings(entered, settings)));
  return [
    card("Settings", may("configure", name) && button("Edit settings", edit), table(SETTINGS, ([key]) => key, "", [
      ["Setting", ([, label]) => label],
      ["Value", (setting) => shown(setting, settings)],
      ["Meaning", ([, , , meaning]) => muted(meaning)],
    ])),
    declaration && card("Declaration", muted(declaration.durable ? "durable" : "transient"),
      table(Object.entries(declaration.arguments ?? {}), ([key]) => key, "It was declared without arguments.", [
        ["Argument", ([key]) => code(key)],
        ["Value", ([, argument]) => code(JSON.stringify(argument))],
      ])),
  ];
}

/** @type {(setting: Setting, settings: QueueSettings) => Child} */
function shown(setting, settings) {
  const [[name, , kind], text] = [setting, written(setting, settings)];
  const { dead_letter_route: route, compaction } = settings;
  if (kind === "flag") return text ? "yes" : muted("no");
  if (Array.isArray(kind)) return kind.find(([choice]) => choice === text)?.[1] ?? text;
  if (name === "park_ms" && (settings.drop_exhausted || settings.dead_letter_queue || route)) return muted("off");
  if (!text) return muted("not set");
  if (name === "dead_letter_queue") return link(href(["queues", text]), text);
  if (name === "dead_letter_route" && route) return routeText(route);
  if (name === "compaction" && compaction) {
    const { min_lag_ms: lagMs, tombstone_ms: tombstoneMs } = compaction;
    return ["on", lagMs > 0 && `, after ${duration(lagMs)}`,
      tombstoneMs !== null && `; tombstones stay ${duration(tombstoneMs)}`];
  }
  if (name !== "kafka_config") return text;
  return Object.entries(settings.kafka_config).map((entry) => h("div", {}, code(entry.join("="))));
}

/** @type {(route: NonNullable<QueueSettings["dead_letter_route"]>) => Child} */
function routeText({ topic, key, hold_unroutable: holds }) {
  const target = topic
    ? ["exchange ", link(href(["topics", topic]), topic), key !== null && `, routing key "${asText(key)}"`]
    : key ? ["queue ", link(href(["queues", asText(key)]), asText(key))] : "the default exchange";
  return [target, holds && "; unroutable messages wait"];
}

/**
 * The fields of a form, empty for a new queue.
 * @type {(settings?: QueueSettings) => Child}
 */
export function settingFields(settings) {
  const all = SETTINGS.map((setting) => {
    const [[name, label, kind, hint], value] = [setting, written(setting, settings)];
    if (kind === "flag") return checkbox(label, name, value !== "", hint);
    if (Array.isArray(kind)) return select(label, name, kind, value, { hint });
    return input(label, name, { value, hint, placeholder: "default" });
  });
  return [fields(all.slice(0, USUAL_COUNT)), folded("More settings", fields(all.slice(USUAL_COUNT)))];
}

/**
 * The settings whose fields were changed, so that what someone else has changed meanwhile stays. Null is the default.
 * @type {(entered: Entered, settings?: QueueSettings) => Record<string, unknown>}
 */
export function changedSettings(entered, settings) {
  const changed = SETTINGS.filter((setting) => entered.exact(setting[0]) !== written(setting, settings));
  return Object.fromEntries(changed.map(([name, label, kind]) => {
    if (name === "max_deliveries" && entered.text(name) === NO_LIMIT) return [name, UNLIMITED];
    try {
      return [name, entered.text(name) ? parse(kind, entered.text(name)) : null];
    } catch (cause) {
      throw new Error(`${label}: ${cause instanceof Error ? cause.message : cause}`, { cause });
    }
  }));
}

/**
 * A setting as its field holds it.
 * @type {(setting: Setting, settings?: QueueSettings) => string}
 */
function written([name, , kind], settings) {
  const value = settings?.[name];
  if (Array.isArray(kind)) return String(value ?? kind[0][0]);
  if (name === "max_deliveries" && value === UNLIMITED) return NO_LIMIT;
  if (name === "priority_max") return String(value ?? "");
  if (!value || (name === "kafka_config" && Object.keys(value).length === 0)) return "";
  if (Number(value) > Number.MAX_SAFE_INTEGER) return kind === "duration" ? `${value}ms` : String(value);
  if (kind === "duration") return duration(Number(value));
  if (kind === "size") return exactSize(Number(value));
  return kind === "json" ? JSON.stringify(value) : kind === "flag" ? "on" : String(value);
}

/** @type {(kind: Kind, text: string) => unknown} */
function parse(kind, text) {
  if (kind === "count") return parseCount(text);
  if (kind === "duration") return parseDuration(text);
  if (kind === "size") return parseSize(text);
  return kind === "json" ? parseJson(text) : kind === "flag" || text;
}
