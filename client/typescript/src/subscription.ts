// Keeps the consume stream of one queue or partition open, and renews its leases.

import type { MessageInitShape } from "@bufbuild/protobuf";
import type { CallOptions } from "@connectrpc/connect";
import { PROCESS_NAME } from "./config.js";
import type { Connection } from "./connection.js";
import { closed, SkeinError } from "./errors.js";
import type { ConsumeRequestSchema } from "./gen/skein/broker/v1/broker_pb.js";
import type { Inbox } from "./inbox.js";
import type { Router } from "./router.js";
import { backoff, Scope } from "./waiting.js";

/** How long closing waits for answers. With a worker's default stop limit, it is below the 30 s of Kubernetes. */
const CLOSE_TIMEOUT_MS = 4_000;
/** Two renewals may come too late. */
const RENEWALS_PER_LEASE = 3;
/** A consumer retries for ever, and says so after this many attempts: about every 20 s. */
const WARN_EVERY_ATTEMPTS = 30;

type Request = MessageInitShape<typeof ConsumeRequestSchema>;

export interface Terms {
  credit: { messages: number; bytes: bigint };
  priority: number;
  exclusive: boolean;
}

/** The state of one attempt. */
interface Stream {
  isSubscribed?: boolean;
  isCancelled?: boolean;
  isRenewalDue?: boolean;
  isOver?: boolean;
}

export class Subscription {
  hasOpened = false;
  /** The number of partitions of the queue, as last reported. */
  partitions = 0;
  /** Why the stream cannot go on. */
  failure?: SkeinError;
  readonly #life = new Scope();
  readonly #ended: Promise<void>;
  #isCancelled = false;
  #isClosing = false;
  #attempt = 0;
  #lastError?: SkeinError;

  constructor(
    private readonly router: Router,
    private readonly inbox: Inbox,
    private readonly terms: Terms,
    private readonly onNews: (subscription: Subscription) => void,
  ) {
    this.#ended = this.#run();
  }

  /** Ends the deliveries, and keeps the leases. */
  cancel(): void {
    // Cancel would let the next consumer in, to overtake the messages that are held here.
    if (this.terms.exclusive) return;
    this.#isCancelled = true;
    this.inbox.changed.notify();
  }

  /** Sends the settlements that wait, and returns all other messages. */
  close(): Promise<void> {
    this.#isClosing = true;
    this.inbox.refuseSettlements(closed("consumer"));
    this.inbox.changed.notify();
    this.#life.abortAfter(CLOSE_TIMEOUT_MS);
    return this.#ended;
  }

  async #run(): Promise<void> {
    const { router, inbox } = this;
    const { signal } = this.#life;
    const knownBy = performance.now() + router.config.timeoutMs;
    while (!signal.aborted && !(this.#isClosing && inbox.isEmpty)) {
      try {
        await router.attempt((node, options) => this.#consume(node, options), signal);
        break;
      } catch (thrown) {
        if (signal.aborted) break;
        const error = thrown as SkeinError;
        // A node may not know yet of a partition that was just added.
        const isNew = inbox.partition && !this.hasOpened && performance.now() < knownBy;
        if (error.reason === "GROUP_MOVED") {
          inbox.lose(error);
        } else if (!router.shouldRetry(error, this.#lastError) && !(isNew && error.reason === "QUEUE_NOT_FOUND")) {
          inbox.refuseSettlements((this.failure = error));
          break;
        }
        this.#lastError = error;
        await backoff(this.#attempt++, signal);
        if (this.#attempt % WARN_EVERY_ATTEMPTS === 0) router.config.warn(`${inbox.queue} waits: ${error.message}`);
      }
    }
    this.#life.abort();
    inbox.lose(this.failure ?? closed("consumer"));
    this.onNews(this);
  }

  /** Returns only once the consumer has left. */
  async #consume(node: Connection, options: CallOptions): Promise<void> {
    const stream: Stream = {};
    const renew = () => {
      stream.isRenewalDue = true;
      this.inbox.changed.notify();
    };
    let renewer;
    try {
      for await (const response of node.broker.consume(this.#requests(stream), options)) {
        [this.hasOpened, this.#attempt, this.#lastError] = [true, 0, undefined];
        this.partitions = Math.max(this.partitions, response.partitions);
        stream.isSubscribed ||= response.subscribed !== undefined;
        const leaseMs = response.leaseMs || response.subscribed?.leaseMs;
        if (leaseMs) {
          // Messages that came before a change still have the old lease.
          if (renewer) renew();
          clearInterval(renewer);
          renewer = setInterval(renew, leaseMs / RENEWALS_PER_LEASE);
        }
        this.inbox.receive(response);
        this.onNews(this);
      }
      if (!stream.isOver) throw new SkeinError("UNAVAILABLE", `${node.address} ended the stream`);
    } finally {
      clearInterval(renewer);
      stream.isOver = true;
      this.inbox.changed.notify();
    }
  }

  async *#requests(stream: Stream): AsyncGenerator<Request> {
    const { queue, group } = this.inbox;
    const subscribe = { ...this.terms, queue, group, name: PROCESS_NAME, resume: this.inbox.toResume() };
    // A stream that polls is like a cancelled one: it holds leases, gets nothing, and is no consumer.
    stream.isCancelled = this.#isCancelled || this.#isClosing;
    const value = stream.isCancelled ? { ...subscribe, polls: true, exclusive: false } : subscribe;
    yield { request: { case: "subscribe", value } };
    while (!stream.isOver) {
      const request = this.#nextRequest(stream);
      if (request) yield { request };
      else await this.inbox.changed.wait();
    }
  }

  #nextRequest(stream: Stream): Request["request"] {
    // An added partition subscribes only once the older ones are consumed, and can be left before that.
    if (this.#isClosing && this.inbox.isAnswered) {
      stream.isOver = true;
      return { case: "leave", value: this.inbox.toLeave() };
    }
    if (this.#isCancelled && !stream.isCancelled) {
      stream.isCancelled = true;
      return { case: "cancel", value: {} };
    }
    if (!stream.isSubscribed) return undefined;
    const value = (stream.isRenewalDue && this.inbox.nextRenewal()) || this.inbox.nextSettle();
    stream.isRenewalDue = false;
    return value && { case: "settle", value };
  }
}
