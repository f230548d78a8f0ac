// Watches the cluster's nodes and leaders, and notes what changes. This also tells whether the node answers.

import { ApiError, call } from "./http.js";

/** @import { Tone } from "./widgets.js" */

/** A node answers this from memory, and a failover takes about as long. */
const POLL_MS = 500;
const ANSWER_MS_MAX = 4000;
const EVENTS_MAX = 50;

export const cluster = {
  /** @type {Topology | undefined} */
  topology: undefined,
  /** When the node stopped answering. 0 while it answers. */
  silentSinceMs: 0,
  /** @type {{ id: number, atMs: number, tone: Tone, text: string }[]} Newest first. */
  events: [],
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
    const state = JSON.stringify([cluster.topology, cluster.silentSinceMs], (key, value) =>
      key === "applied_index" ? undefined : value);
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
  const down = members(topology).filter((node) => !node.reachable).map((node) => node.node_id);
  if (down.length > 0) return [`${named("Node", down)} unreachable`, "warn"];
  const full = topology.nodes.filter((node) => node.low_on_disk).map((node) => node.node_id);
  return full.length > 0 ? [`${named("Node", full)} low on disk`, "warn"] : ["Healthy", "good"];
}

async function poll() {
  try {
    /** @type {{ topology: Topology }} */
    const { topology } = await call("GET", "/cluster", { timeoutMs: ANSWER_MS_MAX });
    if (cluster.topology) compareNodes(cluster.topology, topology);
    compareLeaders(topology);
    Object.assign(cluster, { topology, silentSinceMs: 0 });
  } catch (error) {
    if (!(error instanceof ApiError)) reportError(error);
    else if (error.status === 0 || error.status >= 500) cluster.silentSinceMs ||= Date.now();
  }
}

/** @type {(before: Topology, now: Topology) => void} */
function compareNodes(before, now) {
  for (const { node_id: id, reachable } of members(now)) {
    const old = members(before).find((node) => node.node_id === id);
    if (!old) note("good", `Node ${id} joined`);
    else if (old.reachable && !reachable) note("bad", `Node ${id} became unreachable`);
    else if (!old.reachable && reachable) note("good", `Node ${id} is back`);
  }
  for (const { node_id: id } of members(before)) {
    if (!now.nodes.some((node) => node.node_id === id)) note("warn", `Node ${id} left the cluster`);
  }
}

/** @type {(topology: Topology) => void} */
function compareLeaders({ shards }) {
  /** @type {Map<string, number[]>} */
  const moves = new Map();
  for (const { shard_id: id, leader_node_id: node } of shards) {
    const before = cluster.leaders.get(id)?.node ?? 0;
    if (node === 0 || node === before) continue;
    cluster.leaders.set(id, { node, before, atMs: Date.now() });
    const move = `from node ${before} to node ${node}`;
    if (before) moves.set(move, [...(moves.get(move) ?? []), id]);
  }
  for (const [move, ids] of moves) note("accent", `The lead of ${named("shard", ids)} moved ${move}`);
}

/** @type {(tone: Tone, text: string) => void} */
function note(tone, text) {
  const id = (cluster.events[0]?.id ?? 0) + 1;
  cluster.events = [{ id, atMs: Date.now(), tone, text }, ...cluster.events].slice(0, EVENTS_MAX);
}
