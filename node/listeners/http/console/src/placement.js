// Zones, the failures that the cluster can survive, and the planner's moves and obstacles.

import { change, getPlacement } from "./api.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { select } from "./fields.js";
import { plural, roughly, size, words } from "./format.js";
import { isAdmin, isMonitor } from "./session.js";
import { cluster, named } from "./topology.js";
import { badge, button, card, muted, notice, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** A large cluster may plan a move for each of its shards, and copies only a few at a time. */
const MOVES_SHOWN_MAX = 8;
const HOUR_MS = 3_600_000;

/**
 * A node asks all others for this, so pages do not wait for it.
 * @type {(page: import("./page.js").Page) => Promise<void>}
 */
export async function readPlacement(page) {
  cluster.placement = isMonitor() ? await getPlacement().catch(() => undefined) : undefined;
  page.redraw();
}

/** @type {(node: ClusterNode) => NodePlacement | undefined} */
export const placed = ({ node_id: id }) => cluster.placement?.nodes.find((node) => node.node_id === id);

/** @type {(placement?: Placement) => Parameters<typeof import("./widgets.js").stats>[0]} */
export function toleranceStats(placement) {
  if (!placement) return [];
  const { node_failures: failures, zone_count: zones, unavailable_shard_ids: stopped } = placement.tolerance;
  if (stopped.length > 0) return [["Can lose", "Nothing", `no quorum in ${plural(stopped.length, "shard")}`, "bad"]];
  const note = placement.tolerance.survives_zone_loss
    ? `or any one of ${zones} zones`
    : zones > 1 && failures > 0 && "but not every zone";
  return [["Can lose", failures > 0 ? `Any ${plural(failures, "node")}` : "No node", note, failures === 0 && "warn"]];
}

/** @type {(placement: Placement) => Child} */
export function placementNotices({ tolerance, blocked_repairs: blocked }) {
  const { critical_zones: critical, zoneless_node_ids: zoneless } = tolerance;
  /** @type {(ids: number[]) => number[]} */
  const distinct = (ids) => [...new Set(ids)].sort((a, b) => a - b);
  return [
    [...Map.groupBy(blocked, (repair) => repair.description)].map(([description, repairs]) => notice("warn",
      `Not rebuilding ${plural(repairs.length, "replica")} of `,
      `${named("node", distinct(repairs.map((repair) => repair.node_id)))}: ${description}.`)),
    tolerance.zone_count > 1 && critical.length > 0 && notice("warn", critical.map(({ zone, shard_ids: shards }) =>
      `Losing zone ${zone} would stop ${plural(shards.length, "shard")}. `)),
    zoneless.length > 0 && notice("warn", `No zone is set on ${named("node", zoneless)}.`),
  ];
}

/** @type {(placement: Placement) => Child} */
export function planCard(placement) {
  const { moves, pause_left_ms: pauseMs, formed_shard_count: formed, desired_shard_count: desired } = placement;
  /** @type {(move: ReplicaMove) => number} */
  const rank = (move) => 2 * Number(move.total_bytes > 0) + Number(move.reason === "MOVE_REASON_REPAIR");
  const shown = moves.toSorted((a, b) => rank(b) - rank(a)).slice(0, MOVES_SHOWN_MAX);
  /** @type {(ids: number[]) => Child} */
  const nodes = (ids) => (ids.length > 0 ? named("Node", ids) : muted("–"));
  const aside = [
    formed < desired && badge(`${formed} of ${desired} shards formed`, "accent"),
    pauseMs > 0 && badge(`paused for ${roughly(pauseMs)}`, "warn"),
    isAdmin() && placement.layout_version > 0 && (pauseMs > 0 ? button("Resume", resume) : button("Pause", pause)),
  ];
  return card("Plan", aside,
    table(shown, (move) => move.shard_id, `No replica is moving${placement.planning ? " yet" : ""}.`, [
      ["Shard", (move) => move.shard_id || "Catalog"],
      ["Reason", ({ reason }) => badge(words(reason, "MOVE_REASON_"))],
      ["From", (move) => nodes(move.from_node_ids)],
      ["To", (move) => nodes(move.to_node_ids)],
      ["Progress", progress],
    ]),
    moves.length > shown.length && h("footer", {}, muted(`and ${plural(moves.length - shown.length, "more move")}`)));
}

/** @type {(move: ReplicaMove) => Child} */
const progress = ({ copied_bytes: copied, total_bytes: total, activity }) => total > 0
  ? row(h("progress", { "aria-label": "Copied", value: copied / total }), `${size(copied)} of ${size(total)}`)
  : muted(activity || "waiting");

function pause() {
  const hint = "Dead nodes' replicas are not rebuilt meanwhile. Moves that are planned go on.";
  ask("Pause the planner", "Pause", select("Hours", "hours", [["1"], ["4"], ["24"]], "1", { hint }), (entered) =>
    change("POST", "/cluster/placement/pause", { duration_ms: Number(entered.text("hours")) * HOUR_MS }));
}

const resume = () =>
  ask("Resume the planner", "Resume", h("p", {}, "Repairs that are due start at once."),
    () => change("POST", "/cluster/placement/resume"));
