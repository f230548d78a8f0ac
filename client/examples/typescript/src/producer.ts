import { randomBytes } from "node:crypto";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { type Cluster, reason } from "./cluster.js";
import type { MessageSchema } from "./gen/skein/broker/v1/message_pb.js";

type NewMessage = MessageInitShape<typeof MessageSchema>;
type Identity = { producerId: bigint; sequence: bigint };

/**
 * Publishes to one queue or topic. Concurrent handlers may share it.
 *
 * A producer_id allows one Send at a time, since concurrent calls overtake each other. So each call borrows an id.
 */
export class Producer {
  private readonly idle: Identity[] = [];

  constructor(private readonly cluster: Cluster, private readonly queue: string) {}

  /** Resolves once the message is stored. After an error, it may or may not be stored. */
  async send(message: NewMessage): Promise<void> {
    const next = this.idle.pop();
    try {
      if (next) return await this.sendAs(next, message);
    } catch (error) {
      // Queues forget idle ids, and a partitioned queue takes each id once. Both need a new id.
      if (!["PRODUCER_FORGOTTEN", "PARTITIONED"].includes(reason(error))) throw error;
    }
    // The id 0 would turn deduplication off.
    await this.sendAs({ producerId: randomBytes(8).readBigUInt64LE() | 1n, sequence: 1n }, message);
  }

  private async sendAs({ producerId, sequence }: Identity, message: NewMessage): Promise<void> {
    const request = { queue: this.queue, producerId, sequence, batch: { messages: [message] } };
    await this.cluster.call((broker) => broker.send(request));
    // After an error the id is dropped, because its next sequence is unknown.
    this.idle.push({ producerId, sequence: sequence + 1n });
  }
}
