// Messages as applications write and read them.

import { checkInteger, checkMs, checkText, DAY_MS } from "./errors.js";

/** The nodes' limit for a delay and a time to live. */
const YEAR_MS = 366 * DAY_MS;

/** A message to publish. Text is encoded as UTF-8. */
export interface NewMessage {
  body: string | Uint8Array;
  /** Chooses the partition, and keeps messages in order in a queue with `orderByKey`. */
  key?: string | Uint8Array;
  headers?: Record<string, string | Uint8Array>;
  /** A queue with `dedupWindowMs` stores messages with the same id once. */
  messageId?: string;
  correlationId?: string;
  replyTo?: string;
  contentType?: string;
  /** From 0 to 9, or to 255 in a queue with `priorityMax`. Higher ones are delivered first. */
  priority?: number;
  /** How long the message may wait for a consumer. */
  ttlMs?: number;
  delayMs?: number;
  deliverAt?: Date;
  /** Deletes the key from a queue with compaction. */
  tombstone?: boolean;
}

/** A message, or only its body. */
export type Sendable = string | Uint8Array | NewMessage;

/** A message with all its fields. Those that are not set are empty or 0. */
export class Message implements NewMessage {
  readonly body: Uint8Array;
  readonly key: Uint8Array;
  readonly headers: Record<string, Uint8Array>;
  readonly messageId: string;
  readonly correlationId: string;
  readonly replyTo: string;
  readonly contentType: string;
  readonly priority: number;
  readonly ttlMs: number;
  readonly delayMs: number;
  readonly deliverAt: Date | undefined;
  readonly tombstone: boolean;

  /** Checks and copies the message, so that the caller may reuse its buffers. */
  constructor(message: Sendable) {
    const {
      body, key = "", headers = {}, messageId = "", correlationId = "", replyTo = "", contentType = "",
      priority = 0, ttlMs = 0, delayMs = 0, deliverAt, tombstone, ...others
    }: NewMessage = typeof message === "string" || message instanceof Uint8Array ? { body: message } : { ...message };
    this.body = bytesOf("body", body);
    const [unknown] = Object.keys(others);
    if (unknown) throw new TypeError(`${unknown} is not a field of a message`);
    if (Symbol.iterator in headers) throw new TypeError("a message's headers must be a plain object");
    this.key = bytesOf("key", key);
    this.headers = Object.fromEntries(Object.entries(headers).map(([name, value]) => [name, bytesOf(name, value)]));
    this.messageId = checkText("messageId", messageId);
    this.correlationId = checkText("correlationId", correlationId);
    this.replyTo = checkText("replyTo", replyTo);
    this.contentType = checkText("contentType", contentType);
    this.priority = checkInteger("priority", priority, 0, 255);
    this.ttlMs = checkMs("ttlMs", ttlMs, 0, YEAR_MS);
    this.delayMs = checkMs("delayMs", delayMs, 0, YEAR_MS);
    this.deliverAt = deliverAt && new Date(checkInteger("deliverAt", deliverAt.getTime(), 0, Infinity));
    this.tombstone = Boolean(tombstone);
  }

  /** The body, decoded as UTF-8. */
  get text(): string {
    return Buffer.from(this.body).toString();
  }

  /** A header, decoded as UTF-8. */
  header(name: string): string | undefined {
    return Object.hasOwn(this.headers, name) ? Buffer.from(this.headers[name]!).toString() : undefined;
  }
}

/** Copies the W3C trace context, unless the message has its own. A `tracestate` belongs to its `traceparent`. */
export function passTrace(from: Message, to: Message): void {
  const { traceparent, tracestate } = from.headers;
  if (!traceparent || to.headers.traceparent) return;
  to.headers.traceparent = traceparent;
  if (tracestate) to.headers.tracestate ??= tracestate;
}

function bytesOf(name: string, value: unknown): Uint8Array {
  if (typeof value === "string" || value instanceof Uint8Array) return Buffer.from(value);
  throw new TypeError(`a message's ${name} must be a string or a Uint8Array, not ${typeof value}`);
}
