// Sends requests, and gets their replies through a private queue, as the other libraries do.

import { randomBytes } from "node:crypto";
import { Consumer } from "./consumer.js";
import { checkMs, closed, ErrorReply, SkeinError } from "./errors.js";
import { Message, type Sendable } from "./message.js";
import { abortable, Deferred, Scope } from "./waiting.js";
import type { Writer } from "./writer.js";

/** Marks a reply as an error. Its value is the error's kind, and the body is its text. */
export const ERROR_HEADER = "skein-error";
/** These limits are those of the other libraries. */
const [WAITING_MAX, REPLY_PREFETCH, REPLY_QUEUE_EXPIRES_MS] = [10_000, 1_000, 60_000n];
/** Closing waits only briefly for the deletion of the reply queue, which expires anyway. */
const DELETE_TIMEOUT_MS = 1_000;

export interface RequestOptions {
  /** How long to wait for the reply. A request without a `ttlMs` expires then. Default: 10,000. */
  timeoutMs?: number;
  signal?: AbortSignal;
}

/** @internal */
export class Requester {
  /** Aborted when no more replies can come, as after the queue has expired in a long outage. */
  readonly life = new Scope();
  readonly #queue = `reply.${randomBytes(16).toString("hex")}`;
  readonly #waiting = new Map<string, Deferred<Message>>();
  readonly #opened = new Deferred();
  readonly #ended: Promise<void>;

  constructor(private readonly writer: Writer) {
    this.#ended = this.#read().catch((error) => this.life.abort(error));
  }

  async request(queue: string, message: Sendable, { timeoutMs = 10_000, signal }: RequestOptions): Promise<Message> {
    const limitMs = checkMs("timeoutMs", timeoutMs, 1);
    const request = new Message(message);
    const correlationId = request.correlationId || randomBytes(16).toString("hex");
    Object.assign(request, { correlationId, replyTo: this.#queue, ttlMs: request.ttlMs || limitMs });
    if (this.#waiting.size >= WAITING_MAX) throw new SkeinError("TOO_MANY", `${WAITING_MAX} requests wait already`);
    if (this.#waiting.has(correlationId)) throw new TypeError(`another request has the correlationId ${correlationId}`);

    const answer = new Deferred<Message>();
    const scope = new Scope(signal, this.life.signal).abortAfter(limitMs);
    this.#waiting.set(correlationId, answer);
    let wasSent = false;
    try {
      await abortable(this.#opened.promise, scope.signal);
      wasSent = true;
      await this.writer.send(queue, request, scope.signal);
      const reply = await abortable(answer.promise, scope.signal);
      const kind = reply.header(ERROR_HEADER);
      if (kind !== undefined) throw new ErrorReply(kind, reply.text);
      return reply;
    } catch (error) {
      if (signal?.aborted || !scope.signal.aborted) throw error;
      if (error instanceof SkeinError) throw new SkeinError(error.reason, error.message, wasSent);
      throw new SkeinError("TIMEOUT", `no reply came within ${limitMs} ms`, wasSent);
    } finally {
      scope.abort();
      this.#waiting.delete(correlationId);
    }
  }

  close(): Promise<void> {
    this.life.abort(closed("client"));
    return this.#ended;
  }

  async #read(): Promise<void> {
    const [{ router }, { signal }, name] = [this.writer, this.life, this.#queue];
    const settings = { expiresMs: REPLY_QUEUE_EXPIRES_MS };
    await router.call((node, options) => node.queues.createQueue({ name, settings }, options), signal);
    const replies = await new Consumer(router, { prefetch: REPLY_PREFETCH, signal }).open(name, "requester");
    this.#opened.resolve();
    for await (const delivery of replies) {
      // If the ack fails, the reply comes again and finds nobody waiting.
      delivery.ack({ deferrable: true }).catch(() => {});
      this.#waiting.get(delivery.message.correlationId)?.resolve(delivery.message);
    }
    await router.call((node, options) => node.queues.deleteQueue({ name }, options), undefined, DELETE_TIMEOUT_MS);
  }
}
