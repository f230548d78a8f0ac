// Draws the cluster: a row for each node, by zone, a column for each shard, and a mark for each replica.

import { change } from "./api.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { plural, words } from "./format.js";
import { path } from "./http.js";
import { icon } from "./icons.js";
import { placed } from "./placement.js";
import { isAdmin } from "./session.js";
import { cluster, leaderOf } from "./topology.js";
import { badge, card, empty } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** How long a new leader is marked: as long as its animation in drawings.css. */
const MOVED_MS = 4200;

/** With more nodes or shards, marks are drawn small. */
const ROOMY_NODES_MAX = 7;
const ROOMY_SHARDS_MAX = 17;

/**
 * With `canMove`, an administrator can make a follower the leader.
 * @type {(canMove?: boolean) => HTMLElement}
 */
export function clusterMap(canMove = false) {
  if (!cluster.topology) return card("Cluster map", false, empty("Loading…"));
  const nodes = cluster.topology.nodes.toSorted((one, other) => zoneOf(one).localeCompare(zoneOf(other)));
  const topology = { ...cluster.topology, nodes };
  const isDense = nodes.length > ROOMY_NODES_MAX || topology.shards.length > ROOMY_SHARDS_MAX;
  const kinds = [["leader", "Leader"], ["", "Follower"], ["learner warn", "Catching up"], ["bad", "Unreachable"]];
  const legend = kinds.map(([kind, label]) => h("span", {}, h("span", { class: `replica ${kind}` }), label));
  const shards = topology.shards.map((shard) => {
    const isLed = leaderOf(topology, shard) !== 0;
    return h("th", { scope: "col", class: !isLed && "bad" },
      h("span", {}, shard.shard_id === 0 ? "Catalog" : [topology.shards.length <= 13 && "Shard ", shard.shard_id]),
      !isLed && h("span", { class: "unseen" }, " has no leader"));
  });
  const rows = nodes.map((node, at) => [
    zoneOf(node) !== zoneOf(nodes[at - 1]) && h("tr", { "data-key": `zone ${zoneOf(node)}`, class: "zone" },
      h("th", { colspan: shards.length + 1 }, `Zone ${zoneOf(node)}`)),
    h("tr", { "data-key": node.node_id, class: isDown(node) && "down" },
      nodeHeader(topology, node),
      topology.shards.map((shard) => cell(topology, shard, at, canMove && isAdmin()))),
  ]);
  return card("Cluster map", h("div", { class: "legend" }, legend),
    h("div", { class: "scroll" },
      h("table", { class: isDense ? "map dense" : "map" },
        h("thead", {}, h("tr", {}, h("th", { scope: "col" }, h("span", { class: "unseen" }, "Node")), shards)),
        h("tbody", {}, rows))));
}

/** @type {(node: ClusterNode) => Child} */
export const nodeBadges = (node) => [
  isDown(node) && badge(placed(node)?.dead ? "dead" : "unreachable", "bad"),
  verdict(node) === "VERDICT_SICK" && badge("sick", "bad"),
  verdict(node) === "VERDICT_RECOVERING" && badge("recovering", "warn"),
  node.low_on_disk && badge("low on disk", "bad"),
  node.drained && badge("drained", "warn"),
  node.standing !== "NODE_STANDING_MEMBER" && badge(words(node.standing, "NODE_STANDING_"), "warn"),
];

/** @type {(node: ClusterNode) => string | undefined} */
const verdict = ({ node_id: id }) => cluster.running.find((node) => node.node_id === id)?.verdict;

/** @type {(node?: ClusterNode) => string} */
const zoneOf = (node) => (node && placed(node)?.zone) ?? "";

/** @type {(node: ClusterNode) => boolean} */
const isDown = (node) => !node.reachable && node.standing !== "NODE_STANDING_INVITED";

/** @type {(topology: Topology, node: ClusterNode) => HTMLElement} */
function nodeHeader(topology, node) {
  const led = topology.shards.filter((shard) => leaderOf(topology, shard) === node.node_id).length;
  const isBad = isDown(node) || verdict(node) === "VERDICT_SICK";
  return h("th", { scope: "row" },
    h("span", { class: `dot ${isBad ? "bad" : node.reachable ? "good" : ""}` }),
    h("strong", {}, `Node ${node.node_id}`),
    nodeBadges(node),
    h("small", {}, node.grpc_address && `${node.grpc_address} · leads ${plural(led, "shard")}`));
}

/** @type {(topology: Topology, shard: Shard, row: number, canMove: boolean) => HTMLElement} */
function cell(topology, shard, row, canMove) {
  const holders = [...shard.replica_node_ids, ...shard.learner_node_ids];
  const holds = topology.nodes.map((node) => holders.includes(node.node_id));
  const [first, last] = [holds.indexOf(true), holds.lastIndexOf(true)];
  const thread = [first < row && row <= last && "up", first <= row && row < last && "on"].filter(Boolean).join(" ");
  return h("td", { "data-key": shard.shard_id, class: thread }, holds[row] && replica(topology, shard, row, canMove));
}

/** @type {(topology: Topology, shard: Shard, row: number, canMove: boolean) => HTMLElement} */
function replica(topology, shard, row, canMove) {
  const { node_id: id, reachable } = topology.nodes[row];
  /** @type {(kind: string, text: string) => Record<string, string>} */
  const mark = (kind, text) => ({ class: `replica ${kind}`, role: "img", "aria-label": text, title: text });
  const name = `shard ${shard.shard_id}`;
  if (!reachable) return h("span", mark("bad", `Node ${id} has an unreachable replica of ${name}`));
  if (shard.leader_node_id === id) {
    const last = cluster.leaders.get(shard.shard_id);
    const from = topology.nodes.findIndex((node) => node.node_id === last?.before);
    const moved = from >= 0 && Date.now() - (last?.atMs ?? 0) < MOVED_MS;
    const leader = mark(moved ? "leader moved" : "leader", `Node ${id} leads ${name} in term ${shard.term}`);
    return h("span", { ...leader, "data-key": "leader", "--rows": from - row }, icon("leader"));
  }
  if ([...shard.learner_node_ids, ...shard.behind_node_ids].includes(id)) {
    return h("span", mark("learner warn", `Node ${id} is catching up with ${name}`));
  }
  if (!canMove) return h("span", mark("", `Node ${id} follows in ${name}`));
  const title = `Make node ${id} the leader of ${name}`;
  const onclick = () => ask(title, "Transfer", h("p", {}, "Clients follow the new leader after a short pause."),
    () => change("PUT", path`/shards/${shard.shard_id}/leader`, { node_id: id }));
  return h("button", { ...mark("", title), role: undefined, type: "button", onclick });
}
