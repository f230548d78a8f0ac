// The handling of one message in `process` and `serve`.

import { setTimeout as sleep } from "node:timers/promises";
import { isGeneratorFunction, isGeneratorObject } from "node:util/types";
import type { Received } from "./delivery.js";
import { ErrorReply, hasReason, Reject, RetryAfter, SkeinError } from "./errors.js";
import { Message, passTrace, type Sendable } from "./message.js";
import { ERROR_HEADER } from "./requester.js";
import { Transaction } from "./transaction.js";
import type { Task } from "./worker.js";
import type { Writer } from "./writer.js";

/** The pause after a destination was full or unavailable. */
const RETRY_PAUSE_MS = 1_000;
const FULL = ["QUEUE_FULL", "QUOTA_EXCEEDED", "TOO_MANY"];

/** What a handler works on. */
export interface Job extends Received {
  /** Fires at the limit of a stop. Nothing that the handler produces is stored after that. */
  readonly signal: AbortSignal;
}

/** May be async. Its transaction is committed with the ack of the message, unless it throws. */
export type ProcessHandler = (job: Job, transaction: Transaction) => unknown;

/** Returns the reply, or throws an `ErrorReply`. */
export type ServeHandler = (job: Job) => Sendable | Promise<Sendable>;

/** Makes a job for a unit test of a handler. */
export function testJob(message: Sendable, fields: Partial<Omit<Job, "message">> = {}): Job {
  const place = { attempt: 1, offset: 0n, partition: undefined, publishedAt: new Date() };
  return { ...place, signal: new AbortController().signal, ...fields, message: new Message(message) };
}

/** @internal */
export function processing(writer: Writer, handler: ProcessHandler): Task {
  checkHandler(handler);
  return async (delivery, signal) => {
    const transaction = new Transaction().ack(delivery);
    transaction.isManaged = true;
    const result = await handler({ ...delivery, signal }, transaction);
    if (isGeneratorObject(result)) throw new TypeError("the handler returned a generator, whose code has not run");
    transaction.isSealed = true;
    // An ack alone needs no transaction.
    if (transaction.published.length === 0 && transaction.acked.length === 1) return;
    for (const { message } of transaction.published) passTrace(delivery.message, message);
    // A nack would use up the attempts of a message that is not at fault. The transaction's ack makes retries safe.
    for (let attempt = 0; ; attempt++) {
      try {
        return await writer.commit(transaction, signal);
      } catch (error) {
        if (!(error instanceof SkeinError && (error.retryable || hasReason(error, ...FULL)))) throw error;
        if (attempt === 0) writer.router.config.warn(`a transaction waits: ${error.message}`);
      }
      await sleep(RETRY_PAUSE_MS, undefined, { signal });
    }
  };
}

/** @internal */
export function serving(writer: Writer, handler: ServeHandler): Task {
  checkHandler(handler);
  return async (delivery, signal) => {
    const { correlationId, replyTo } = delivery.message;
    const reply = Object.assign(new Message(await answer(handler, { ...delivery, signal })), { correlationId });
    passTrace(delivery.message, reply);
    try {
      if (replyTo) await writer.send(replyTo, reply, signal);
    } catch (error) {
      // The requester has gone.
      if (hasReason(error, "QUEUE_NOT_FOUND")) return;
      if (!(error instanceof SkeinError) || error.retryable) throw error;
      const text = `the reply is not stored: ${error.message}`;
      writer.router.config.warn(text);
      const mayPass = hasReason(error, ...FULL, "CREDENTIALS_INVALID", "TLS_FAILED", "WRONG_CLUSTER");
      throw mayPass ? new RetryAfter(RETRY_PAUSE_MS, text) : new Reject(text);
    }
  };
}

async function answer(handler: ServeHandler, job: Job): Promise<Sendable> {
  try {
    return await handler(job);
  } catch (error) {
    if (!(error instanceof ErrorReply)) throw error;
    return { body: error.message, headers: { [ERROR_HEADER]: error.kind } };
  }
}

/** Otherwise every message of the queue would use up its attempts. */
function checkHandler(handler: unknown): void {
  if (typeof handler !== "function" || isGeneratorFunction(handler)) {
    throw new TypeError("the handler must be a function, and not a generator");
  }
}
