// Merges the messages of all partitions of a queue.

import { Delivery } from "./delivery.js";
import { checkInteger, checkText, closed, SkeinError } from "./errors.js";
import { Inbox, type Lease } from "./inbox.js";
import type { Router } from "./router.js";
import { Subscription, type Terms } from "./subscription.js";
import { abortable, Condition, onAbort, Scope } from "./waiting.js";

/** All leases of a stream are renewed in one request, and a node takes this many ranges in it. */
export const PREFETCH_MAX = 16_384;
/** The nodes' default credit. */
const PREFETCH_BYTES = 8 << 20;

export interface ConsumeOptions {
  /** The most unsettled messages, divided among the partitions. Default: 100. */
  prefetch?: number;
  /** Consumers with a higher priority get messages first. */
  priority?: number;
  /** Keeps other consumers out of the group. */
  exclusive?: boolean;
  /** Ends the loop after the current message, which can still be settled. */
  signal?: AbortSignal;
}

/** Iterate over it with `for await`. Leaving the loop closes it. */
export class Consumer implements AsyncIterable<Delivery> {
  /** @internal Notified of messages, and of the stop. */
  readonly changed = new Condition();
  /** @internal Aborted once no more messages are handed out. */
  readonly stop: Scope;
  /** @internal */
  failure?: SkeinError;
  readonly #prefetched = new Set<Lease>();
  readonly #subscriptions: Subscription[] = [];
  readonly #router: Router;
  readonly #options: ConsumeOptions;
  readonly #onClosed?: () => void;
  #closed?: Promise<void>;

  /** @internal */
  constructor(router: Router, options: ConsumeOptions, onClosed?: () => void) {
    [this.#router, this.#options, this.#onClosed] = [router, options, onClosed];
    this.stop = new Scope(options.signal);
    onAbort(this.stop.signal, () => {
      for (const subscription of this.#subscriptions) subscription.cancel();
      this.changed.notify();
    });
  }

  async *[Symbol.asyncIterator](): AsyncIterator<Delivery> {
    try {
      while (!this.stop.signal.aborted) {
        const delivery = this.take();
        if (delivery) yield delivery;
        else await this.changed.wait();
      }
      if (this.failure) throw this.failure;
    } finally {
      await this.close();
    }
  }

  /** Sends pending settlements, and returns all other messages. Those that the loop has not seen lose no attempt. */
  close(): Promise<void> {
    this.stop.abort(closed("consumer"));
    this.#closed ??= Promise.all(this.#subscriptions.map((each) => each.close())).then(() => this.#onClosed?.());
    return this.#closed;
  }

  /** @internal Returns once a stream is open. Partitions that are unavailable do not hold up the others. */
  async open(queue: string, group: string): Promise<this> {
    const limit = new Scope(this.stop.signal);
    try {
      await this.#subscribe(checkText("queue", queue), checkText("group", group));
      const { signal } = limit.abortAfter(this.#router.config.timeoutMs);
      while (!this.#subscriptions.some(({ hasOpened }) => hasOpened)) await abortable(this.changed.wait(), signal);
      return this;
    } catch (error) {
      const isLate = limit.signal.aborted && !this.stop.signal.aborted;
      await this.close();
      throw isLate ? new SkeinError("TIMEOUT", `no node opened a stream of ${queue} in time`) : error;
    } finally {
      limit.abort();
    }
  }

  /** @internal From here on, the message counts as seen. */
  take(): Delivery | undefined {
    const [lease] = this.#prefetched;
    if (!lease) return undefined;
    this.#prefetched.delete(lease);
    return new Delivery(lease);
  }

  async #subscribe(name: string, group: string): Promise<void> {
    const { signal } = this.stop;
    const { queue } = await this.#router.call((node, options) => node.queues.getQueue({ name }, options), signal);
    // A single partition has the settings of the whole queue, but also a shard.
    const partitions = queue?.shardId === 0 ? (queue.settings?.partitions ?? 0) : 0;
    const terms = termsOf(this.#options, partitions || 1);
    if (partitions) {
      // An added partition waits only for older ones that have the group, and would otherwise overtake them.
      await this.#router.call((node, options) => node.queues.createGroup({ queue: name, group }, options), signal);
    }
    const growTo = (count: number) => {
      for (let at = this.#subscriptions.length; at < count && !signal.aborted; at++) {
        const [stream, partition] = partitions ? [`${name}/${at}`, at] : [name, undefined];
        const inbox = new Inbox(stream, group, partition, this.#prefetched);
        this.#subscriptions.push(new Subscription(this.#router, inbox, terms, onNews));
      }
    };
    const onNews = (subscription: Subscription) => {
      if (subscription.failure) this.stop.abort((this.failure ??= subscription.failure));
      if (partitions) growTo(subscription.partitions);
      this.changed.notify();
    };
    growTo(partitions || 1);
  }
}

function termsOf({ prefetch = 100, priority = 0, exclusive }: ConsumeOptions, streams: number): Terms {
  const messages = Math.ceil(checkInteger("prefetch", prefetch, 1, PREFETCH_MAX) / streams);
  return {
    credit: { messages, bytes: BigInt(Math.ceil(PREFETCH_BYTES / streams)) },
    priority: checkInteger("priority", priority, -(2 ** 31), 2 ** 31 - 1),
    exclusive: Boolean(exclusive),
  };
}
