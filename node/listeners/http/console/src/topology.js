// Watches the cluster's nodes and leaders. This also tells whether the node answers.

import { findings } from "./health.js";
import { ApiError, attempt, call } from "./http.js";

/** @import { Tone } from "./widgets.js" */

/** A node answers this from memory, and a failover takes about as long. */
const POLL_MS = 500;
const ANSWER_MS_MAX = 4000;
/** Fields that change with every poll, and are not shown. */
const VOLATILE = ["applied_index", "probation_left_ms", "write_age_ms", "round_trip_us"];

export const cluster = {
  /** @type {Topology | undefined} */
  topology: undefined,
  /** @type {NodeHealth[]} The health of the reachable nodes. */
  running: [],
  /** @type {Placement | undefined} Read by the pages that show it, with the role monitor. */
  placement: undefined,
  /** When the node stopped answering. 0 while it answers. */
  silentSinceMs: 0,
  /** @type {Map<number, { node: number, before: number, atMs: number }>} The last leader of each shard. */
  leaders: new Map(),
};

/**
 * Polls until the signal is aborted, and calls `onChange` when there is news.
 * @type {(signal: AbortSignal, onChange: () => void) => Promise<void>}
 */
export async function watch(signal, onChange) {
  let seen = "";
  while (!signal.aborted) {
    if (!document.hidden || !cluster.topology) await poll();
    const state = JSON.stringify([cluster.topology, cluster.running, cluster.silentSinceMs], (key, value) =>
      VOLATILE.includes(key) ? undefined : value);
    if (state !== seen && !signal.aborted) onChange();
    seen = state;
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** @type {(topology: Topology) => ClusterNode[]} */
export const members = ({ nodes }) => nodes.filter((node) => node.standing !== "NODE_STANDING_INVITED");

/**
 * A shard's leader, unless that is known to be gone.
 * @type {(topology: Topology, shard: Shard) => number}
 */
export const leaderOf = ({ nodes }, { leader_node_id: id }) =>
  nodes.some((node) => node.node_id === id && node.reachable) ? id : 0;

/** @type {(noun: string, ids: number[]) => string} */
export const named = (noun, ids) => `${noun}${ids.length === 1 ? "" : "s"} ${ids.join(", ")}`;

/** @type {() => [text: string, tone: Tone]} */
export function health() {
  const { topology, silentSinceMs } = cluster;
  if (silentSinceMs) return ["No answer", "bad"];
  if (!topology) return ["Connecting", "accent"];
  const leaderless = topology.shards.filter((shard) => !leaderOf(topology, shard)).length;
  if (leaderless > 0) return [`${leaderless} of ${topology.shards.length} shards without a leader`, "bad"];
  const [worst] = findings(cluster.running);
  if (worst?.tone === "bad") return [worst.summary, worst.tone];
  const down = members(topology).filter((node) => !node.reachable).map((node) => node.node_id);
  if (down.length > 0) return [`${named("Node", down)} unreachable`, "warn"];
  const full = topology.nodes.filter((node) => node.low_on_disk).map((node) => node.node_id);
  if (full.length > 0) return [`${named("Node", full)} low on disk`, "warn"];
  return worst ? [worst.summary, worst.tone] : ["Healthy", "good"];
}

async function poll() {
  try {
    /** @type {{ topology: Topology }} */
    const { topology } = await call("GET", "/cluster", { timeoutMs: ANSWER_MS_MAX });
    const running = await healthOfRunning(topology);
    compareLeaders(topology);
    Object.assign(cluster, { topology, running, silentSinceMs: 0 });
  } catch (error) {
    if (!(error instanceof ApiError)) reportError(error);
    else if (error.status === 0 || error.status >= 500) cluster.silentSinceMs ||= Date.now();
  }
}

/** @type {(topology: Topology) => Promise<NodeHealth[]>} */
async function healthOfRunning({ nodes }) {
  /** @type {{ nodes: NodeHealth[] } | ApiError} */
  const answer = await attempt(call("GET", "/cluster/health", { timeoutMs: ANSWER_MS_MAX }));
  // Behind a load balancer, a node of an older release may answer.
  const known = answer instanceof ApiError ? cluster.running : answer.nodes;
  return known.filter(({ node_id: id }) => nodes.some((node) => node.node_id === id && node.reachable));
}

/** @type {(topology: Topology) => void} */
function compareLeaders({ shards }) {
  for (const { shard_id: id, leader_node_id: node } of shards) {
    const before = cluster.leaders.get(id)?.node ?? 0;
    if (node === 0 || node === before) continue;
    cluster.leaders.set(id, { node, before, atMs: Date.now() });
  }
}
