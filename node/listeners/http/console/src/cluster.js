// The cluster's page: its map, its nodes, and what can be done with them.

import { change, getArchive, getSecurity, listInvitations } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { h } from "./dom.js";
import { select } from "./fields.js";
import { dateTime, plural, roughly, size } from "./format.js";
import { findings } from "./health.js";
import { ApiError, attempt, path } from "./http.js";
import { addNode, invitationCards, lastHolderWarning } from "./invitations.js";
import { clusterMap, nodeBadges } from "./map.js";
import { placed, placementNotices, planCard, readPlacement, toleranceStats } from "./placement.js";
import { eventLog, readEvents } from "./recorded.js";
import { isAdmin, isMonitor } from "./session.js";
import { cluster, health, members } from "./topology.js";
import { amount, badge, button, card, code, heading, muted, notice, row, stats, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { KeyHolders } from "./invitations.js" */

/** A fault between two zones gives a finding for each pair of their nodes. */
const FINDINGS_SHOWN_MAX = 6;

/** @type {import("./page.js").View} */
export async function clusterView(page) {
  void readEvents(page);
  void readPlacement(page);
  const security = isMonitor() ? await page.once(() => attempt(getSecurity())) : undefined;
  const warnings = security instanceof ApiError ? [] : (security?.warnings ?? []);
  // The nodes are shown even if these calls fail.
  const [invitations, archive] = isMonitor()
    ? await Promise.all([listInvitations().catch(() => undefined), getArchive().catch(() => undefined)])
    : [];
  const holders = invitations?.ca_key;
  return () => {
    const { topology, placement } = cluster;
    if (!topology) return [heading("Cluster"), clusterMap()];
    const nodes = members(topology);
    const [state, tone] = health();
    const found = findings(cluster.running);
    const busy = topology.shards.filter((shard) => shard.activity);
    return [
      heading("Cluster", {
        about: [code(topology.cluster_id), `as node ${topology.answering_node_id} sees it`],
        actions: isAdmin() && [
          nodes.every((node) => node.feature_level > topology.feature_level) && button("Raise feature level", raise),
          button("Set replicas", () => setReplicas(topology)),
          button("Add node", () => addNode(nodes, holders), "primary"),
        ],
      }),
      stats([
        ["Nodes", `${nodes.filter((node) => node.reachable).length} of ${nodes.length}`, state, tone],
        ["Shards", topology.shards.length - 1, "and the catalog"],
        ["Replicas", Math.min(topology.shard_replicas, nodes.length), "of each shard"],
        ...toleranceStats(placement),
        ...archiveStats(archive),
        ["Feature level", topology.feature_level || 1, topology.feature_level_waits_for],
      ]),
      clusterMap(true),
      found.slice(0, FINDINGS_SHOWN_MAX).map((finding) => notice(finding.tone, finding.text)),
      found.length > FINDINGS_SHOWN_MAX && muted(`and ${found.length - FINDINGS_SHOWN_MAX} more`),
      archive?.problem ? notice("warn", `Archive: ${archive.problem}`) : false,
      placement
        ? [placementNotices(placement), planCard(placement)]
        : busy.map((shard) => notice("accent", `Shard ${shard.shard_id}: ${shard.activity}`)),
      nodeTable(topology, holders),
      invitations && invitationCards(invitations),
      eventLog(),
      warnings.length > 0 && card("Security warnings", false, table(warnings, (w) => w.node_id + w.text, "", [
        ["Node", (warning) => warning.node_id],
        ["Warning", (warning) => warning.text],
      ])),
    ];
  };
}

/** @type {(archive?: Archive) => Parameters<typeof stats>[0]} */
function archiveStats(archive) {
  if (!archive?.enabled) return [];
  const { restorable_at_ms: atMs, lag_ms: lagMs, problem } = archive;
  const note = atMs ? `restorable up to ${dateTime(atMs)}` : "no restorable time is known";
  return [["Archive lag", atMs ? roughly(lagMs) : "–", note, problem !== "" && "warn"]];
}

/** @type {(topology: Topology, holders: KeyHolders) => Child} */
const nodeTable = (topology, holders) =>
  card("Nodes", false, table(topology.nodes, (node) => node.node_id, "", [
    ["Node", (node) => h("strong", {}, `Node ${node.node_id}`)],
    ["State", (node) => row(node.reachable && badge("up", "good"), nodeBadges(node),
      holders?.node_ids.includes(node.node_id) && badge("CA's key"))],
    ["Zone", (node) => placed(node)?.zone || muted("–")],
    ["#Replicas", (node) => amount(placed(node)?.replica_count)],
    ["#Stored / free", (node) => diskUse(placed(node))],
    ["Clients", (node) => code(node.grpc_address)],
    ["HTTP", (node) => code(node.http_address)],
    ["Version", (node) => node.version || muted("–")],
    ["_Actions", (node) => isAdmin() && row(
      node.standing === "NODE_STANDING_MEMBER" && button(node.drained ? "Undrain" : "Drain", () => drain(node)),
      node.standing === "NODE_STANDING_LEAVING"
        ? button("Keep", () => keep(node.node_id))
        : button("Remove", () => remove(topology, node, holders), "danger"))],
  ]));

/** @type {(node?: NodePlacement) => Child} */
const diskUse = (node) => (node?.reporting ? `${size(node.stored_bytes)} / ${size(node.free_bytes)}` : muted("–"));

/** @type {(node: ClusterNode) => void} */
function drain({ node_id: id, drained }) {
  const verb = drained ? "Undrain" : "Drain";
  const effect = drained ? "It may lead shards again." : "It keeps its replicas, and passes the lead to other nodes.";
  ask(`${verb} node ${id}`, verb, h("p", {}, effect), () => change("PATCH", path`/nodes/${id}`, { drained: !drained }));
}

/** @type {(topology: Topology, node: ClusterNode, holders: KeyHolders) => void} */
function remove(topology, { node_id: id, standing }, holders) {
  const { nodes, shard_replicas: replicas, answering_node_id: answering } = topology;
  const others = nodes.filter((node) => node.node_id !== id && node.standing === "NODE_STANDING_MEMBER").length;
  const consequence = standing === "NODE_STANDING_INVITED" ? "It has not joined yet. Its join token stops working." : [
    others < replicas
      ? `No node can take over its replicas, which leaves each shard with ${plural(others, "replica")}. `
      : "Its replicas move to other nodes. ",
    others < Math.min(replicas, 3) && "One more node's failure would then stop the cluster. ",
    "Once it has left, it cannot rejoin with its id or its data.",
    id === answering && " It serves this page: continue on another node.",
    lastHolderWarning(holders, id),
  ];
  confirm(`Remove node ${id}?`, "Remove", consequence, () => change("DELETE", path`/nodes/${id}`));
}

/** @type {(id: number) => void} */
const keep = (id) =>
  ask(`Keep node ${id}`, "Keep", h("p", {}, "Its removal is cancelled, and it gets its replicas back."),
    () => change("DELETE", path`/nodes/${id}`, undefined, { undo: true }));

const raise = () =>
  confirm("Raise the feature level?", "Raise", "Nodes cannot return to an older release afterwards.",
    () => change("POST", "/cluster/feature-level/raise"));

/** @type {(topology: Topology) => void} */
function setReplicas({ shard_replicas: replicas }) {
  const hint = "With 1, a node's death stops its shards, and the loss of its disk loses their messages.";
  ask("Set replicas", "Save",
    select("Replicas of each shard", "replicas", [["1"], ["3"], ["5"], ["7"]], String(replicas), { hint }),
    (entered) => change("PATCH", "/cluster", { replicas: Number(entered.text("replicas")) }),
    (entered) => Number(entered.text("replicas")) < replicas && "Replicas are deleted, so fewer nodes may fail.");
}
