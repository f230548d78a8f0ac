// Tells which changes may delete messages. The command line's `deletion.rs` and `policy.rs` have the same rules.

import { plural } from "./format.js";

/** @typedef {Record<string, unknown>} Settings */

/** What nodes fill in. */
const MAX_DELIVERIES_DEFAULT = 20;
const PARK_MS_DEFAULT = 7 * 86_400_000;
const TOMBSTONE_MS_DEFAULT = 86_400_000;

/** The policy keys that limit queues, and those that keep messages which would be dropped otherwise. */
const LIMITING = ["message-ttl", "expires", "max-length", "max-length-bytes", "overflow", "delivery-limit"];
const PROTECTING = ["overflow", "dead-letter-exchange", "dead-letter-strategy"];

/**
 * Says what changed settings may delete; `false` if nothing. Without counts, the queue may hold anything.
 * @type {(queue: Queue, changed: Settings) => string | false}
 */
export function settingsWarning({ settings, counts, declaration }, changed) {
  // Each retention has its own default.
  const overflow = "retention" in changed ? { overflow: "OVERFLOW_DEFAULT" } : {};
  const [before, after] = [keeping(settings), keeping({ ...settings, ...overflow, ...changed })];
  /** @type {(count: (group: Group) => number) => boolean} */
  const some = (count) => counts?.groups.some((group) => count(group) > 0) ?? true;
  const { messages, bytes } = counts ?? { messages: Infinity, bytes: Infinity };
  const isOverLimit = messages > after.maxMessages || bytes > after.maxBytes;
  const isStream = declaration?.arguments?.["x-queue-type"] === "stream";
  const deletes = (before.keepsAcked && !after.keepsAcked)
    || (after.dropsOldest && isOverLimit && after.limits !== before.limits)
    || after.timesMs.some((timeMs, at) => timeMs < before.timesMs[at])
    // The messages of a declared queue may have the longer time to live of an earlier policy.
    || (Boolean(declaration) && after.ttlMs < Infinity && after.ttlMs !== before.ttlMs)
    || ((before.hasActiveSegment || isStream) && after.isLimited && after.segment !== before.segment)
    || (after.parkMs < before.parkMs && some((group) => group.parked_messages))
    || (after.target !== before.target && !after.holdsDeadLetters && some((group) => group.dead_letters_waiting))
    || after.deliveriesUntilDropped < before.deliveriesUntilDropped;
  const held = counts ? plural(messages, "message") : "messages";
  return deletes && messages > 0 && `The new settings may delete some or all of its ${held} for good.`;
}

/**
 * Says what a group may delete that skips messages, by a filter or by where it starts.
 * @type {(queue: Queue, group: string) => string | false}
 */
export function skippingWarning({ settings, counts }, name) {
  // A queue keeps all its messages until it has a group. Later groups only make it keep more.
  const group = counts?.groups.find((each) => each.name === name);
  const needed = !counts ? Infinity : counts.groups.length > 0 ? group?.unacked_messages ?? 0 : counts.messages;
  return needed > 0 && !keeping(settings).keepsAcked &&
    "Messages that the group skips count as acked, and may then be deleted for good.";
}

/**
 * Says what a policy may delete: it limits queues, or may displace one of the existing policies that protects them.
 * @type {(policy: Pick<Policy, "apply_to" | "definition">, existing: Policy[]) => string | false}
 */
export function policyWarning({ apply_to: target, definition }, existing) {
  /** @type {(definition: object | null, keys: string[]) => boolean} */
  const hasAny = (definition, keys) => Object.keys(definition ?? {}).some((key) => keys.includes(key));
  const deletes = (target !== "exchanges" && hasAny(definition, LIMITING))
    || existing.some((policy) => hasAny(policy.definition, PROTECTING));
  return deletes && "The policy may delete messages of the queues that it matches for good.";
}

/**
 * What decides which messages a queue keeps. Infinity stands for no limit.
 * @param {Settings} settings
 */
function keeping(settings) {
  /** @type {(name: string, unset?: number) => number} */
  const number = (name, unset = Infinity) => Number(settings[name]) || unset;
  const compaction = /** @type {{ tombstone_ms?: number, min_lag_ms?: number } | null} */ (settings.compaction);
  const route = /** @type {{ hold_unroutable?: boolean } | null} */ (settings.dead_letter_route);
  const keepsAcked = settings.retention === "RETENTION_LIMITS";
  const dropsOldest =
    settings.overflow === "OVERFLOW_DROP_OLDEST" || (keepsAcked && settings.overflow !== "OVERFLOW_REJECT_PUBLISH");
  const [maxMessages, maxBytes] = [number("max_messages"), number("max_bytes")];
  const dropsExhausted = settings.drop_exhausted && !settings.dead_letter_queue && !route;
  const topicConfig = Object.entries(settings.kafka_config ?? {}).sort();
  const maxAgeMs = number("max_age_ms");
  return {
    // A Kafka topic's active segment is spared only as long as its limits are those of its configuration.
    hasActiveSegment: settings.partitioner === "PARTITIONER_MURMUR2" && topicConfig.length > 0,
    segment: JSON.stringify([topicConfig, maxAgeMs, maxBytes, dropsOldest, Boolean(settings.limits_spare_leased)]),
    isLimited: maxAgeMs < Infinity || maxBytes < Infinity || Boolean(compaction),
    keepsAcked,
    dropsOldest,
    maxMessages,
    maxBytes,
    limits: [dropsOldest, maxMessages, maxBytes, Boolean(settings.limits_spare_leased)].join(),
    ttlMs: number("message_ttl_ms"),
    timesMs: [
      ...["max_age_ms", "message_ttl_ms", "expires_ms"].map((name) => number(name)),
      compaction ? Number(compaction.tombstone_ms ?? TOMBSTONE_MS_DEFAULT) : Infinity,
      compaction ? Number(compaction.min_lag_ms ?? 0) : Infinity,
    ],
    parkMs: number("park_ms", PARK_MS_DEFAULT),
    target: JSON.stringify([settings.dead_letter_queue || "", route ?? null]),
    holdsDeadLetters: Boolean(settings.dead_letter_queue || route?.hold_unroutable),
    deliveriesUntilDropped: dropsExhausted ? number("max_deliveries", MAX_DELIVERIES_DEFAULT) : Infinity,
  };
}
