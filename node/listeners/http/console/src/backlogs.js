// Reads how far groups of all protocols are behind, and says which are stuck.

import { listBacklogs } from "./api.js";
import { words } from "./format.js";
import { optional } from "./http.js";
import { PAGE_SIZE } from "./paging.js";
import { href } from "./router.js";
import { badge, link } from "./widgets.js";

/** @import { Query } from "./http.js" */

/** @type {(queue: string) => Promise<QueueBacklog | undefined>} */
export const backlogOf = async (queue) => (await complete({ queue }))?.[0];

/**
 * The backlogs of a page of queues, by name.
 * @type {(queues: Queue[], contains: string, after: string) => Promise<Map<string, QueueBacklog | undefined>>}
 */
export async function backlogsOf(queues, contains, after) {
  const listed = await complete({ contains, after, page_size: PAGE_SIZE });
  // That page can end earlier, and lacks the single partitions that a search such as `orders/1` finds.
  const found = await Promise.all(queues.map(({ name }) =>
    listed && (listed.find((backlog) => backlog.name === name) ?? backlogOf(name))));
  return new Map(queues.map(({ name }, at) => [name, found[at]]));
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
 * The Kafka groups that are stuck in a queue or, without one, in the first page of all queues.
 * @type {(queue?: string) => Promise<Map<string, GroupBacklog>>}
 */
export async function stuckKafkaGroups(queue) {
  const groups = (await optional(listBacklogs({ queue })))?.queues.flatMap((backlog) => backlog.groups) ?? [];
  return new Map(groups.filter((group) => group.kafka && isStuck(group)).map((group) => [group.name, group]));
}

/** @type {(group: GroupBacklog) => boolean} */
export const isStuck = ({ stuck }) => stuck !== "STUCK_REASON_UNSPECIFIED";

/**
 * A group's state, the same on every page.
 * @type {(group: GroupBacklog | undefined) => HTMLElement}
 */
export function groupState(group) {
  if (!group) return badge("unknown");
  if (group.stuck === "STUCK_REASON_NO_CONSUMER") return badge("no consumer", "warn");
  if (group.stuck === "STUCK_REASON_TRANSACTION") {
    return link(href(["transactions"], { id: group.transaction_id }), badge("stuck: transaction", "bad"));
  }
  if (isStuck(group)) return badge(`stuck: ${words(group.stuck, "STUCK_REASON_")}`, "bad");
  if (group.backlog_messages === 0) return group.consumers > 0 ? badge("caught up", "good") : badge("idle");
  return group.consumers > 0 ? badge("consuming", "accent") : badge("waiting");
}

/**
 * Returns nothing while a shard is missing, since a stuck group could then look caught up.
 * @type {(query: Query) => Promise<QueueBacklog[] | undefined>}
 */
async function complete(query) {
  const answer = await optional(listBacklogs(query));
  return answer?.missing_shard_ids.length === 0 ? answer.queues : undefined;
}
