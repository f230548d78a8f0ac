// Sends transactions and single messages, so that each takes effect once.

import type { MessageInitShape } from "@bufbuild/protobuf";
import { Aborted } from "./connection.js";
import { SkeinError } from "./errors.js";
import type { TransactionAcksSchema, TransactionBatchSchema } from "./gen/skein/broker/v1/transactions_pb.js";
import type { Message } from "./message.js";
import type { Router } from "./router.js";
import type { Transaction } from "./transaction.js";
import { batchOf, encode, newProducer, rangesOf, takeBatch } from "./wire.js";

/** The nodes' limit for a transaction. */
const BYTES_MAX = 16 << 20;

type Batch = MessageInitShape<typeof TransactionBatchSchema>;
type Acks = MessageInitShape<typeof TransactionAcksSchema>;

export class Writer {
  /** Ids are reused, because a shard remembers a limited number. There is one for each concurrent commit. */
  readonly #idle: ReturnType<typeof newProducer>[] = [];

  constructor(readonly router: Router) {}

  /** Needs no lookup: every kind of destination takes one message under a new id. */
  async send(queue: string, message: Message, signal: AbortSignal): Promise<void> {
    const request = { queue, batch: batchOf([encode(message)]), ...newProducer() };
    await this.router.call((node, options) => node.broker.send(request, options), signal);
  }

  async commit({ published, acked }: Transaction, signal?: AbortSignal): Promise<void> {
    const batches: Batch[] = [];
    let total = 0;
    for (const [queue, entries] of groupBy(published, ({ queue }) => queue)) {
      const messages = entries.map(({ message }) => encode(message));
      for (const { bytes } of messages) total += bytes;
      if (total > BYTES_MAX) throw new SkeinError("BATCH_TOO_LARGE", `a transaction may publish ${BYTES_MAX} bytes`);
      while (messages.length > 0) batches.push({ queue, batch: batchOf(takeBatch(messages)) });
    }
    const bySource = groupBy(acked, ({ lease }) => lease.source);
    const acks = [...bySource].map(([source, deliveries]) => ({ ...source, ranges: rangesOf(deliveries) }));
    if (batches.length + acks.length > 0) await this.commitBatches(batches, acks, signal);
    // A commit leaves leases alone. These acks free the credit, and it does no harm if they fail.
    for (const delivery of acked) delivery.ack({ deferrable: true }).catch(() => {});
  }

  async commitBatches(batches: Batch[], acks: Acks[], signal?: AbortSignal): Promise<void> {
    const producer = this.#idle.pop() ?? newProducer();
    const release = () => this.#idle.push({ ...producer, sequence: producer.sequence + 1n });
    try {
      await this.router.call(async (node, options) => {
        try {
          await node.transactions.commit({ ...producer, batches, acks }, options);
        } catch (error) {
          if (node.explain(error) instanceof Aborted) producer.sequence++;
          throw error;
        }
      }, signal);
      release();
    } catch (error) {
      // The id selects the shard that decides. If that may be unavailable, the next transaction tries another.
      if (error instanceof SkeinError && !error.retryable && !error.outcomeUnknown) release();
      throw error;
    }
  }
}

function groupBy<K, T>(items: readonly T[], keyOf: (item: T) => K): Map<K, T[]> {
  const groups = new Map<K, T[]>();
  for (const item of items) {
    const group = groups.get(keyOf(item));
    if (group) group.push(item);
    else groups.set(keyOf(item), [item]);
  }
  return groups;
}
