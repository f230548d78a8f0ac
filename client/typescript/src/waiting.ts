// Waiting and cancellation.

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

/** A promise with its resolvers. */
export class Deferred<T = void> {
  resolve!: (value: T) => void;
  reject!: (error: unknown) => void;
  readonly promise = new Promise<T>((resolve, reject) => {
    this.resolve = resolve;
    this.reject = reject;
  });
}

/** A condition variable. */
export class Condition {
  #next?: Deferred;

  wait(): Promise<void> {
    return (this.#next ??= new Deferred()).promise;
  }

  notify(): void {
    this.#next?.resolve();
    this.#next = undefined;
  }
}

/** Aborts with any of its parents. Abort it after use: unlike `AbortSignal.any`, it then leaves nothing in them. */
export class Scope extends AbortController {
  constructor(...parents: (AbortSignal | undefined)[]) {
    super();
    setMaxListeners(0, this.signal);
    for (const parent of parents) {
      if (parent) onAbort(this.signal, onAbort(parent, () => this.abort(parent.reason)));
    }
  }

  abortAfter(ms: number): this {
    const timer = setTimeout(() => this.abort(), ms);
    onAbort(this.signal, () => clearTimeout(timer));
    return this;
  }
}

/** Also calls the listener if the signal has fired already. Returns a function that removes it. */
export function onAbort(signal: AbortSignal, listener: () => void): () => void {
  if (signal.aborted) listener();
  else signal.addEventListener("abort", listener, { once: true });
  return () => signal.removeEventListener("abort", listener);
}

/** Stops waiting for a promise when the signal fires. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal): Promise<T> {
  const result = new Deferred<T>();
  promise.then(result.resolve, result.reject);
  return result.promise.finally(onAbort(signal, () => result.reject(signal.reason)));
}

/** Pauses for 20 ms at first and a second at most, with jitter. Returns early when the signal fires. */
export async function backoff(attempt: number, signal: AbortSignal): Promise<void> {
  const ms = Math.min(20 * 2 ** attempt, 1_000) * (1 - Math.random() / 2);
  await sleep(ms, undefined, { signal }).catch(() => {});
}
