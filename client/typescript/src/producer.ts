// Publishes in order, one batch at a time. Messages gather while a batch is under way.

import { setImmediate as nextTurn } from "node:timers/promises";
import { isRefusal, SkeinError } from "./errors.js";
import { Message, type Sendable } from "./message.js";
import { findQueue } from "./queues.js";
import { Condition, Deferred } from "./waiting.js";
import { batchOf, encode, type Encoded, newProducer, takeBatch } from "./wire.js";
import type { Writer } from "./writer.js";

/** `sendAll` pauses while this much is unsent: two full batches. */
const [WINDOW_MESSAGES, WINDOW_BYTES] = [8_192, 2 << 20];
/** `send` cannot slow down a caller that does not await it, so it fails beyond this. */
const [BUFFER_MESSAGES_MAX, BUFFER_BYTES_MAX] = [100_000, 64 << 20];

const MESSAGE_FAULTS = ["MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "MALFORMED_MESSAGE", "INVALID_PROPERTY", "NOT_ROUTED"];

export interface ProducerOptions {
  /** A topic refuses a message that no queue wants with NOT_ROUTED, instead of dropping it. */
  mandatory?: boolean;
}

interface Pending extends Encoded {
  confirm: Deferred;
}

/** Stores each message once, in the order of the calls. Keep and share it; it needs no closing. */
export class Producer {
  readonly #writer: Writer;
  readonly #destination: { queue: string; mandatory: boolean };
  readonly #onBusy: (drained: Promise<void>) => void;
  readonly #unsent: Pending[] = [];
  readonly #shrunk = new Condition();
  #unsentBytes = 0;
  #isBusy = false;
  /** `queueId` is 0 for a topic or a partitioned queue. */
  #route?: { queueId: bigint; producerId: bigint; sequence: bigint };

  /** @internal */
  constructor(writer: Writer, queue: string, options: ProducerOptions, onBusy: (drained: Promise<void>) => void) {
    this.#writer = writer;
    this.#destination = { queue, mandatory: Boolean(options.mandatory) };
    this.#onBusy = onBusy;
  }

  /** Resolves once the message is replicated. Concurrent calls share batches. */
  async send(message: Sendable): Promise<void> {
    await this.#enqueue(message);
  }

  /** Sends as fast as the cluster confirms. After a failure it takes no more, waits for the others, and throws. */
  async sendAll(messages: Iterable<Sendable> | AsyncIterable<Sendable>): Promise<void> {
    if (typeof messages === "string") throw new TypeError("sendAll takes several messages; use send for one");
    let failure: Error | undefined;
    let last;
    try {
      for await (const message of messages) {
        while (this.#unsent.length >= WINDOW_MESSAGES || this.#unsentBytes >= WINDOW_BYTES) await this.#shrunk.wait();
        if (failure) break;
        last = this.#enqueue(message).catch((error: Error) => (failure ??= error));
      }
    } finally {
      await last;
    }
    if (failure) throw failure;
  }

  #enqueue(message: Sendable): Promise<void> {
    if (this.#unsent.length >= BUFFER_MESSAGES_MAX || this.#unsentBytes >= BUFFER_BYTES_MAX) {
      throw new SkeinError("TOO_MANY", "the producer's buffer is full; await earlier messages, or use sendAll");
    }
    const pending = { ...encode(new Message(message)), confirm: new Deferred() };
    this.#unsent.push(pending);
    this.#unsentBytes += pending.bytes;
    if (!this.#isBusy) this.#onBusy(this.#drain());
    return pending.confirm.promise;
  }

  async #drain(): Promise<void> {
    this.#isBusy = true;
    // The pause lets the callers of one turn of the event loop share a batch.
    for (await nextTurn(); this.#unsent.length > 0; await nextTurn()) {
      const batch = takeBatch(this.#unsent);
      for (const { bytes } of batch) this.#unsentBytes -= bytes;
      this.#shrunk.notify();
      try {
        await this.#storeOrSplit(batch);
      } catch (error) {
        // Those that wait would overtake the failed ones.
        const unsent = error instanceof SkeinError ? new SkeinError(error.reason, error.message) : error;
        for (const { confirm } of [...batch, ...this.#unsent.splice(0)]) confirm.reject(unsent);
        this.#unsentBytes = 0;
        this.#shrunk.notify();
      }
    }
    this.#isBusy = false;
  }

  /** Bisects a refused batch, so that an invalid message fails alone, and a full queue takes what fits. */
  async #storeOrSplit(batch: Pending[]): Promise<void> {
    try {
      await this.#store(batch);
      for (const { confirm } of batch) confirm.resolve();
    } catch (error) {
      if (batch.length > 1 && isRefusal(error, "QUEUE_FULL", ...MESSAGE_FAULTS)) {
        await this.#storeOrSplit(batch.slice(0, batch.length >> 1));
        return await this.#storeOrSplit(batch.slice(batch.length >> 1));
      }
      for (const { confirm } of batch) confirm.reject(error);
      if (!isRefusal(error, ...MESSAGE_FAULTS)) throw error;
    }
  }

  async #store(messages: Pending[]): Promise<void> {
    const { router } = this.#writer;
    const request = { ...this.#destination, batch: batchOf(messages) };
    const wasKnown = this.#route !== undefined;
    this.#route ??= { queueId: (await findQueue(router, request.queue))?.queueId ?? 0n, ...newProducer() };
    const route = this.#route;
    try {
      // Only a transaction stores a batch in several partitions or queues, all or none.
      if (route.queueId === 0n) return await this.#writer.commitBatches([request], []);
      await router.call((node, options) => node.broker.send({ ...request, ...route }, options));
      route.sequence++;
    } catch (error) {
      if (!isRefusal(error, "QUEUE_FULL", ...MESSAGE_FAULTS)) this.#route = undefined;
      // The producer was idle for a day, or the queue was created again.
      if (wasKnown && isRefusal(error, "PRODUCER_FORGOTTEN", "QUEUE_NOT_FOUND", "PARTITIONED")) {
        return await this.#store(messages);
      }
      throw error;
    }
  }
}
