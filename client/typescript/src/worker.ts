// Runs handlers concurrently, and stops gracefully.

import { inspect } from "node:util";
import { Consumer, PREFETCH_MAX } from "./consumer.js";
import type { Delivery } from "./delivery.js";
import { checkInteger, checkMs, Reject, RetryAfter, textOf } from "./errors.js";
import type { Router } from "./router.js";
import { onAbort, Scope } from "./waiting.js";

const STOP_SIGNALS = ["SIGTERM", "SIGINT"];

export interface WorkerOptions {
  /** The most handlers at a time. Default: 64. */
  concurrency?: number;
  /** How long running handlers may take after a stop. Default: 25,000, below the 30 s of Kubernetes. */
  stopTimeoutMs?: number;
  /** Stops the worker gracefully. Without it, SIGTERM and SIGINT do. */
  signal?: AbortSignal;
}

/** @internal Handles a message, which the worker then acks, or nacks after an error. */
export type Task = (delivery: Delivery, signal: AbortSignal) => Promise<void>;

/** @internal */
export class Worker {
  readonly #concurrency: number;
  readonly #stopTimeoutMs: number;
  readonly #consumer: Consumer;
  /** Aborted at the limit of a stop. */
  readonly #limit = new Scope();
  #running = 0;

  constructor(private readonly router: Router, private readonly task: Task, private readonly options: WorkerOptions) {
    this.#concurrency = checkInteger("concurrency", options.concurrency ?? 64, 1, PREFETCH_MAX);
    this.#stopTimeoutMs = checkMs("stopTimeoutMs", options.stopTimeoutMs ?? 25_000);
    this.#consumer = new Consumer(router, { prefetch: this.#concurrency, signal: options.signal });
  }

  async run(queue: string, group: string): Promise<void> {
    const consumer = this.#consumer;
    const { signal } = consumer.stop;
    if (!this.options.signal) watchSignals(this);
    try {
      await consumer.open(queue, group);
      while (!signal.aborted) {
        const delivery = this.#running < this.#concurrency && consumer.take();
        if (delivery) void this.#handle(delivery);
        else await consumer.changed.wait();
      }
      await this.#finish(queue);
    } catch (error) {
      // A stop while the consumer opens is no failure.
      if (error !== signal.reason) throw error;
    } finally {
      unwatchSignals(this);
    }
    if (consumer.failure) throw consumer.failure;
  }

  stop(): void {
    this.#consumer.stop.abort();
  }

  async #finish(queue: string): Promise<void> {
    const { changed } = this.#consumer;
    const { signal } = this.#limit;
    const timer = setTimeout(() => {
      this.router.config.warn(`${this.#running} handlers of ${queue} are abandoned after ${this.#stopTimeoutMs} ms`);
      this.#limit.abort();
      changed.notify();
    }, this.#stopTimeoutMs);
    while (this.#running > 0 && !signal.aborted) await changed.wait();
    clearTimeout(timer);
    await this.#consumer.close();
  }

  async #handle(delivery: Delivery): Promise<void> {
    const warn = (text: string) =>
      this.router.config.warn(`offset ${delivery.offset} of ${delivery.lease.source.queue} ${text}`);
    // Each handler has its own signal, so that the listeners which it leaves behind do not pile up.
    const own = new Scope();
    const unlink = onAbort(this.#limit.signal, () => own.abort());
    let settled;
    this.#running++;
    try {
      await this.task(delivery, own.signal);
      if (!own.signal.aborted && !delivery.lease.settlement) settled = delivery.ack({ deferrable: true });
    } catch (error) {
      if (own.signal.aborted) return;
      if (error instanceof Reject) {
        settled = delivery.reject(error.message);
      } else if (error instanceof RetryAfter) {
        settled = delivery.nack({ delayMs: error.delayMs, error: error.message });
      } else {
        warn(`failed in attempt ${delivery.attempt}: ${inspect(error)}`);
        settled = delivery.nack({ error });
      }
    } finally {
      unlink();
      this.#running--;
      this.#consumer.changed.notify();
    }
    await settled?.catch((error) => warn(`may be delivered again: ${textOf(error)}`));
  }
}

/** Workers share one listener, since Node.js warns of more than ten. */
const watching = new Set<Worker>();

function watchSignals(worker: Worker): void {
  if (watching.add(worker).size === 1) for (const name of STOP_SIGNALS) process.on(name, stopAll);
}

function unwatchSignals(worker: Worker): void {
  if (watching.delete(worker) && watching.size === 0) for (const name of STOP_SIGNALS) process.off(name, stopAll);
}

function stopAll(): void {
  for (const worker of watching) worker.stop();
}
