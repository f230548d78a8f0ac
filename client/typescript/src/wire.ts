// Converts to and from the types of the schema.

import { randomBytes } from "node:crypto";
import { create, toBinary } from "@bufbuild/protobuf";
import { SkeinError } from "./errors.js";
import { MessageSchema, type Message as WireMessage } from "./gen/skein/broker/v1/message_pb.js";
import { Message } from "./message.js";

/** The largest message that a node can be configured to take. */
const MESSAGE_BYTES_MAX = 17 << 20;
/** The most that a batch adds to a message. */
const FRAMING_BYTES = 5;
/** A quarter of the nodes' limits. Larger batches gain nothing. */
const [BATCH_BYTES_MAX, BATCH_MESSAGES_MAX] = [1 << 20, 4_096];

export interface Encoded {
  wire: WireMessage;
  bytes: number;
}

export interface Range {
  first: bigint;
  count: number;
}

export function encode({ ttlMs, delayMs, deliverAt, ...fields }: Message): Encoded {
  const times = { ttlMs: BigInt(ttlMs), delayMs: BigInt(delayMs), deliverAtMs: BigInt(deliverAt?.getTime() ?? 0) };
  const wire = create(MessageSchema, { ...fields, ...times });
  const bytes = toBinary(MessageSchema, wire).length;
  if (bytes > MESSAGE_BYTES_MAX) throw new SkeinError("MESSAGE_TOO_LARGE", `no node takes a message of ${bytes} bytes`);
  return { wire, bytes: bytes + FRAMING_BYTES };
}

/** Skips the checks and copies of the constructor: whatever a node has stored must be readable. */
export function decode(wire: WireMessage): Message {
  const { body, key, headers, messageId, correlationId, replyTo, contentType, priority, tombstone } = wire;
  return Object.assign(Object.create(Message.prototype) as Message, {
    body, key, headers, messageId, correlationId, replyTo, contentType, priority, tombstone,
    ttlMs: Number(wire.ttlMs),
    delayMs: Number(wire.delayMs),
    deliverAt: wire.deliverAtMs ? new Date(Number(wire.deliverAtMs)) : undefined,
  });
}

/** Removes the first messages that fit a batch, and at least one. */
export function takeBatch<T extends Encoded>(messages: T[]): T[] {
  let total = 0;
  const end = messages.findIndex(({ bytes }, at) => (total += bytes) > BATCH_BYTES_MAX || at === BATCH_MESSAGES_MAX);
  return messages.splice(0, end < 0 ? messages.length : Math.max(end, 1));
}

export function batchOf(messages: Encoded[]): { messages: WireMessage[] } {
  return { messages: messages.map(({ wire }) => wire) };
}

/** The id is never 0, which would turn deduplication off. */
export function newProducer(): { producerId: bigint; sequence: bigint } {
  return { producerId: randomBytes(8).readBigUInt64LE() || 1n, sequence: 1n };
}

export function rangesOf(messages: { offset: bigint }[]): Range[] {
  const ranges: Range[] = [];
  for (const offset of BigUint64Array.from(new Set(messages.map(({ offset }) => offset))).sort()) {
    const last = ranges.at(-1);
    if (last && last.first + BigInt(last.count) === offset) last.count++;
    else ranges.push({ first: offset, count: 1 });
  }
  return ranges;
}

export function offsetsOf(ranges: Range[]): Set<bigint> {
  return new Set(ranges.flatMap(({ first, count }) => Array.from({ length: count }, (_, at) => first + BigInt(at))));
}
