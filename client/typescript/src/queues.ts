// Looks up queues, and creates those that are missing.

import { fromJson, type JsonObject } from "@bufbuild/protobuf";
import { hasReason, textOf } from "./errors.js";
import { type Queue, QueueSettingsSchema } from "./gen/skein/broker/v1/queues_pb.js";
import type { Router } from "./router.js";

/** The settings of a new queue. `skein queue create --help` describes them, and their defaults. */
export interface QueueSettings {
  partitions?: number;
  orderByKey?: boolean;
  singleActiveConsumer?: boolean;
  leaseMs?: number;
  maxDeliveries?: number;
  deadLetterQueue?: string;
  parkMs?: number;
  dropExhausted?: boolean;
  redeliveryDelayMs?: number;
  redeliveryDelayMaxMs?: number;
  redeliveryDelayMultiplier?: number;
  retention?: "until-acked" | "limits";
  maxAgeMs?: number;
  maxMessages?: number;
  maxBytes?: number;
  overflow?: "reject-publish" | "drop-oldest";
  messageTtlMs?: number;
  expiresMs?: number;
  dedupWindowMs?: number;
  priorityMax?: number;
  lowerPriorityPercent?: number;
  compaction?: { tombstoneMs?: number; minLagMs?: number };
}

/** @internal */
export async function ensureQueue(router: Router, name: string, given: QueueSettings, signal?: AbortSignal) {
  const settings = settingsOf(given);
  // Looking first spares a user of an existing queue the permission to create it.
  if (await findQueue(router, name, signal)) return;
  try {
    await router.call((node, options) => node.queues.createQueue({ name, settings }, options), signal);
  } catch (error) {
    if (!hasReason(error, "QUEUE_EXISTS")) throw error;
  }
}

/** @internal */
export async function findQueue(router: Router, name: string, signal?: AbortSignal): Promise<Queue | undefined> {
  try {
    return (await router.call((node, options) => node.queues.getQueue({ name }, options), signal)).queue;
  } catch (error) {
    if (!hasReason(error, "QUEUE_NOT_FOUND")) throw error;
  }
}

function settingsOf(given: QueueSettings) {
  const json: JsonObject = Object.fromEntries(Object.entries(given).filter(([, value]) => value !== undefined));
  for (const name of ["retention", "overflow"] as const) {
    if (given[name]) json[name] = `${name}_${given[name]}`.replaceAll("-", "_").toUpperCase();
  }
  try {
    return fromJson(QueueSettingsSchema, json);
  } catch (cause) {
    throw new TypeError(`invalid queue settings: ${textOf(cause)}`, { cause });
  }
}
