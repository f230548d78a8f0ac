import { create } from "@bufbuild/protobuf";
import type { Cluster } from "./cluster.js";
import { type Message, MessageSchema } from "./gen/skein/broker/v1/message_pb.js";

const WAIT_MS = 2_000; // Well below the timeout of an attempt.

type Handler = (message: Message) => void | Promise<void>;

/** Handles one message at a time, until a call fails. A message may come more than once. */
export async function work(cluster: Cluster, queue: string, group: string, handle: Handler): Promise<never> {
  for (;;) {
    const { messages } = await cluster.call((broker) => broker.receive({ queue, group, waitMs: WAIT_MS }));
    for (const { message, offset, leaseToken } of messages) {
      let outcome;
      try {
        await handle(message ?? create(MessageSchema)); // An empty message is absent.
        outcome = { acks: [leaseToken] };
      } catch (error) {
        console.error(`offset ${offset} failed:`, error);
        outcome = { nacks: [{ leaseToken }] };
      }
      const request = { queue, group, ...outcome };
      const { failures } = await cluster.call((broker) => broker.settle(request));
      for (const failure of failures) console.error(`offset ${offset} may come again: ${failure.message}`);
    }
  }
}
