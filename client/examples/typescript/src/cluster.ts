import { setTimeout as sleep } from "node:timers/promises";
import { type Client, ConnectError, createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { Broker } from "./gen/skein/broker/v1/broker_pb.js";

const ATTEMPT_TIMEOUT_MS = 5_000; // A frozen node never answers.
const RETRY_TIMEOUT_MS = 60_000;
const RETRY_PAUSE_MS = 100;

// A lost connection or a timeout has no reason.
const RETRYABLE = [
  "", "NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN", "SHUTTING_DOWN",
  "OVER_BUDGET", "DISK_FULL", "BUSY", "CONSUMER_STALLED",
];

export function reason(error: unknown): string {
  return ConnectError.from(error).metadata.get("skein-reason") ?? "";
}

/** Makes calls on whichever node answers. */
export class Cluster {
  private readonly nodes: Client<typeof Broker>[];
  private preferred = 0;

  /** Takes the nodes as host:port. */
  constructor(servers: string[]) {
    this.nodes = servers.map((server) =>
      createClient(Broker, createGrpcTransport({ baseUrl: `http://${server}`, defaultTimeoutMs: ATTEMPT_TIMEOUT_MS })),
    );
  }

  /** Makes the same call on one node after another, until it succeeds, is refused or runs out of time. */
  async call<T>(rpc: (broker: Client<typeof Broker>) => Promise<T>): Promise<T> {
    const deadline = performance.now() + RETRY_TIMEOUT_MS;
    for (let node = this.preferred; ; node = (node + 1) % this.nodes.length) {
      try {
        const response = await rpc(this.nodes[node]);
        this.preferred = node;
        return response;
      } catch (error) {
        if (!RETRYABLE.includes(reason(error)) || performance.now() > deadline) throw error;
        await sleep(RETRY_PAUSE_MS);
      }
    }
  }
}
