// Reads how far groups of all protocols are behind, and says which are stuck.

import { listBacklogs } from "./api.js";
import { words } from "./format.js";
import { optional } from "./http.js";
import { href } from "./router.js";
import { badge, link } from "./widgets.js";

/**
 * Returns nothing while a shard is missing, since a stuck group could then look caught up.
 * @type {(queue: string) => Promise<QueueBacklog | undefined>}
 */
export async function backlogOf(queue) {
  const answer = await optional(listBacklogs({ queue }));
  return answer?.missing_shard_ids.length === 0 ? answer.queues[0] : undefined;
}

/**
 * The backlog of a queue's own groups, for when the cluster cannot tell that of Kafka's.
 * @type {(queue: Queue) => number | undefined}
 */
export const ownBacklog = ({ counts }) =>
  counts?.groups.length ? Math.max(...counts.groups.map((group) => group.unacked_messages)) : undefined;

/** @type {(backlog: QueueBacklog | undefined, name: string) => GroupBacklog | undefined} */
export const ownGroup = (backlog, name) => backlog?.groups.find((group) => !group.kafka && group.name === name);

/**
 * The Kafka groups that are stuck in a queue or, without one, in the 1,000 queues where most is stuck.
 * @type {(queue?: string) => Promise<Map<string, GroupBacklog>>}
 */
export async function stuckKafkaGroups(queue) {
  const answer = await optional(listBacklogs({ queue, only_stuck: true, order: "BACKLOG_ORDER_STUCK" }));
  const groups = answer?.queues.flatMap((backlog) => backlog.groups) ?? [];
  return new Map(groups.filter((group) => group.kafka && isStuck(group)).map((group) => [group.name, group]));
}

/**
 * Paused groups count too, as in the nodes' filter.
 * @type {(group: GroupBacklog) => boolean}
 */
export const isStuck = ({ stuck }) => stuck !== "STUCK_REASON_UNSPECIFIED";

/**
 * A group's state, the same on every page.
 * @type {(group: GroupBacklog | undefined) => HTMLElement}
 */
export function groupState(group) {
  if (!group) return badge("unknown");
  if (group.stuck === "STUCK_REASON_PAUSED") return badge("paused");
  if (group.stuck === "STUCK_REASON_NO_CONSUMER") return badge("no consumer", "warn");
  if (group.stuck === "STUCK_REASON_TRANSACTION") {
    return link(href(["transactions"], { id: group.transaction_id }), badge("stuck: transaction", "bad"));
  }
  if (isStuck(group)) return badge(`stuck: ${words(group.stuck, "STUCK_REASON_")}`, "bad");
  if (group.backlog_messages === 0) return group.consumers > 0 ? badge("caught up", "good") : badge("idle");
  return group.consumers > 0 ? badge("consuming", "accent") : badge("waiting");
}
