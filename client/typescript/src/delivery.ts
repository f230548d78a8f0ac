// A message that a consumer holds.

import { checkMs, textOf } from "./errors.js";
import type { Lease } from "./inbox.js";
import type { Message } from "./message.js";
import { decode } from "./wire.js";

/** What the nodes keep of an error text. */
const ERROR_BYTES_MAX = 1_024;

/** A message, and its place in its queue. */
export interface Received {
  readonly message: Message;
  /** Counts from 1. Even the first attempt can be a repeat after a failure. */
  readonly attempt: number;
  readonly offset: bigint;
  /** Undefined in a queue without partitions. */
  readonly partition: number | undefined;
  readonly publishedAt: Date;
}

/** Its lease is renewed until it is settled. A settlement resolves once it is replicated. */
export class Delivery implements Received {
  readonly message: Message;
  readonly attempt: number;
  readonly offset: bigint;
  readonly partition: number | undefined;
  readonly publishedAt: Date;
  readonly #lease: Lease;

  /** @internal */
  constructor(lease: Lease) {
    this.#lease = lease;
    this.message = decode(lease.message);
    this.attempt = lease.attempt;
    this.offset = lease.offset;
    this.partition = lease.inbox.partition;
    this.publishedAt = new Date(Number(lease.publishedAtMs));
  }

  /** @internal */
  get lease(): Lease {
    return this.#lease;
  }

  /**
   * The message is handled; this group does not get it again. Set `deferrable` if nothing awaits the result: the ack
   * then waits up to 25 ms on the node to share a write with the next message, which costs the cluster less.
   */
  async ack(options?: { deferrable?: boolean }): Promise<void> {
    await this.#lease.inbox.settle(this.#lease, undefined, options?.deferrable === true);
  }

  /** It comes again after `delayMs` or the queue's backoff. After its last attempt, `error` is in the dead letter. */
  async nack(options: { delayMs?: number; error?: unknown } = {}): Promise<void> {
    if (typeof options !== "object") throw new TypeError("nack takes options, as in nack({ delayMs: 1000 })");
    const delayMs = options.delayMs === undefined ? undefined : checkMs("delayMs", options.delayMs);
    await this.#lease.inbox.settle(this.#lease, { delayMs, error: errorText(options.error) });
  }

  /** It goes to the dead-letter queue, if there is one, with the text of `error`. */
  async reject(error?: unknown): Promise<void> {
    await this.#lease.inbox.settle(this.#lease, { reject: true, error: errorText(error) });
  }
}

function errorText(error: unknown): string {
  const bytes = Buffer.alloc(ERROR_BYTES_MAX);
  // This writes only whole characters.
  return bytes.toString("utf8", 0, bytes.write(textOf(error ?? "")));
}
