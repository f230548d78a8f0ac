// The client, which owns all that it opens.

import { Config, type ConnectOptions } from "./config.js";
import { type ConsumeOptions, Consumer } from "./consumer.js";
import { checkText, closed } from "./errors.js";
import { type ProcessHandler, processing, type ServeHandler, serving } from "./handlers.js";
import type { Message, Sendable } from "./message.js";
import { Producer, type ProducerOptions } from "./producer.js";
import { ensureQueue, type QueueSettings } from "./queues.js";
import { Requester, type RequestOptions } from "./requester.js";
import { Router } from "./router.js";
import type { Transaction } from "./transaction.js";
import { abortable, Scope } from "./waiting.js";
import { type Task, Worker, type WorkerOptions } from "./worker.js";
import { Writer } from "./writer.js";

/** Reports a wrong address soon, and leaves time to pass two frozen nodes. */
const CONNECT_TIMEOUT_MS = 15_000;

export interface CallOptions {
  /** Stops waiting. The call may still take effect. */
  signal?: AbortSignal;
}

/** Connects to the first server that answers, and discovers the other nodes. */
export async function connect(options: ConnectOptions = {}): Promise<Client> {
  if (typeof options !== "object" || Array.isArray(options)) throw new TypeError("write connect({ servers })");
  const router = new Router(new Config(options));
  try {
    await router.call(() => Promise.resolve(), options.signal, options.timeoutMs ?? CONNECT_TIMEOUT_MS);
    return new Client(router);
  } catch (error) {
    router.close();
    throw error;
  }
}

/** A connection to a cluster. One is enough for a program. */
export class Client {
  readonly #router: Router;
  readonly #writer: Writer;
  readonly #workers = new Map<Worker, Promise<void>>();
  readonly #consumers = new Set<Consumer>();
  readonly #writes = new Set<Promise<void>>();
  #requester?: Requester;
  #closed?: Promise<void>;

  /** @internal */
  constructor(router: Router) {
    this.#router = router;
    this.#writer = new Writer(router);
  }

  /** Creates a queue if it is missing. An existing one stays as it is, whatever its settings. */
  async ensureQueue(name: string, settings: QueueSettings = {}, { signal }: CallOptions = {}): Promise<void> {
    await ensureQueue(this.#router, checkText("name", name), settings, signal);
  }

  /** Returns a producer for a queue or a topic. */
  producer(name: string, options: ProducerOptions = {}): Producer {
    return new Producer(this.#writer, checkText("name", name), options, (drained) => void this.#track(drained));
  }

  /** Joins a group, which is created if it is missing. */
  async consume(queue: string, group: string, options: ConsumeOptions = {}): Promise<Consumer> {
    if (this.#closed) throw closed("client");
    const consumer: Consumer = new Consumer(this.#router, options, () => void this.#consumers.delete(consumer));
    this.#consumers.add(consumer);
    return await consumer.open(queue, group);
  }

  /** Makes all of a transaction take effect, or nothing. After a failure, its deliveries are still held. */
  async commit(transaction: Transaction, { signal }: CallOptions = {}): Promise<void> {
    if (transaction.isManaged) throw new TypeError("process commits the transaction when its handler returns");
    transaction.checkOpen();
    transaction.isSealed = true;
    try {
      await this.#track(this.#writer.commit(transaction, signal));
    } catch (error) {
      transaction.isSealed = false;
      throw error;
    }
  }

  /**
   * Calls the handler for each message. It may run more than once for a message, but only one run is committed.
   * Resolves after a graceful stop, and rejects if the queue cannot be read any more.
   */
  async process(queue: string, group: string, handler: ProcessHandler, options: WorkerOptions = {}): Promise<void> {
    await this.#work(queue, group, processing(this.#writer, handler), options);
  }

  /** Answers the requests of a queue. It ends as `process` does. */
  async serve(queue: string, handler: ServeHandler, options: WorkerOptions = {}): Promise<void> {
    await this.#work(queue, "server", serving(this.#writer, handler), options);
  }

  /** Sends a request, and returns its reply or throws the handler's `ErrorReply`. */
  async request(queue: string, message: Sendable, options: RequestOptions = {}): Promise<Message> {
    if (!this.#requester || this.#requester.life.signal.aborted) this.#requester = new Requester(this.#writer);
    return await this.#requester.request(checkText("queue", queue), message, options);
  }

  /** Stops workers gracefully, waits up to `timeoutMs` for unconfirmed messages, and closes consumers. */
  close(): Promise<void> {
    return (this.#closed ??= this.#close());
  }

  async #close(): Promise<void> {
    // Workers come first, since their handlers may use everything else.
    for (const worker of this.#workers.keys()) worker.stop();
    await Promise.allSettled(this.#workers.values());
    const limit = new Scope().abortAfter(this.#router.config.timeoutMs);
    // Writes that are cut off fail with CLOSED.
    await abortable(Promise.allSettled(this.#writes), limit.signal).catch(() => {});
    limit.abort();
    await Promise.all([this.#requester?.close(), ...[...this.#consumers].map((consumer) => consumer.close())]);
    this.#router.close();
  }

  async #work(queue: string, group: string, task: Task, options: WorkerOptions): Promise<void> {
    if (this.#closed) throw closed("client");
    const worker = new Worker(this.#router, task, options);
    const ended = worker.run(queue, group).finally(() => this.#workers.delete(worker));
    this.#workers.set(worker, ended);
    await ended;
  }

  #track(write: Promise<void>): Promise<void> {
    this.#writes.add(write);
    return write.finally(() => this.#writes.delete(write));
  }
}
