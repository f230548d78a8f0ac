// The lists of consumer groups: those of queues, those of Kafka clients, and the stuck ones of both.

import { listKafkaGroups } from "./api.js";
import { groupState, isStuck, stuckKafkaGroups } from "./backlogs.js";
import { age, plural } from "./format.js";
import { isNarrowed, listingBar, listingPager, matchingGroups, missingNotice, readListing } from "./listing.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { href, parameter } from "./router.js";
import { amount, badge, code, heading, link, muted, panel, row, table, tabs } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @typedef {GroupBacklog & { queue: string, omitted: number, details?: Group }} GroupRow */

/** Of one queue. Its own page has the rest. */
const GROUPS_SHOWN_MAX = 20;
const TABS = [["groups", "Skein and AMQP"], ["kafka", "Kafka"], ["stuck", "Stuck"]];

/** @type {Record<string, ((group: GroupBacklog) => number) | undefined>} Orders the groups within one queue. */
const RANKS = {
  unacked: (group) => group.backlog_messages,
  consumers: (group) => group.consumers,
  stuck: (group) => (group.stuck === "STUCK_REASON_PAUSED" ? 1 : isStuck(group) ? 2 + group.backlog_messages : 0),
};

/** @type {import("./page.js").View} */
export async function groupsView() {
  const listing = await readListing({ only_with_own_groups: true, details: true });
  const isComplete = listing.missing_shard_ids.length === 0;
  const rows = listing.queues.filter((queue) => queue.details)
    .flatMap((queue) => rowsOf(queue, (group) => !group.kafka, parameter("sort")));
  return [
    header("groups"),
    missingNotice(listing),
    panel(
      listingBar(),
      table(rows, address, isNarrowed() ? "No group matches." : "There are no consumer groups yet.", [
        ["Group", groupLink],
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["State", (group) => groupState(isComplete ? group : undefined)],
        ["Filter", ({ details }) => (details?.filter ? code(details.filter) : muted("–"))],
        ["#Consumers", (group) => amount(group.consumers)],
        ["#Unacked", (group) => amount(isComplete ? group.backlog_messages : group.details?.unacked_messages)],
        ["#Oldest unacked", ({ details }) => age(details?.oldest_unacked_at_ms ?? 0)],
        ["#Parked", ({ details }) => amount(details?.parked_messages, "warn")],
        ["#Dead-lettered", ({ details }) => amount(details?.dead_lettered_total)],
      ]),
      listingPager(listing)),
  ];
}

/** @type {import("./page.js").View} */
export async function kafkaGroupsView() {
  const [{ groups, more }, stuck] =
    await Promise.all([listKafkaGroups({ after: parameter("after"), page_size: PAGE_SIZE }), stuckKafkaGroups()]);
  return [
    header("kafka"),
    panel(
      table(groups, ({ name }) => name, "No Kafka client has joined a group or committed an offset.", [
        ["Group", ({ name }) => link(href(["kafka", name]), name)],
        ["State", (group) => kafkaState(group, stuck)],
        ["Protocol", (group) => group.protocol],
        ["#Members", (group) => amount(group.members)],
        ["#Unacked", (group) => amount(group.lag)],
        ["#Coordinator", (group) => `Node ${group.coordinator_node_id}`],
      ]),
      pager(plural(groups.length, "group"), more && groups.at(-1)?.name)),
  ];
}

/** @type {import("./page.js").View} */
export async function stuckGroupsView() {
  const listing = await readListing({ only_stuck: true, order: "BACKLOG_ORDER_STUCK" });
  const rows = listing.queues.flatMap((queue) => rowsOf(queue, isStuck, "stuck"));
  return [
    header("stuck"),
    missingNotice(listing),
    panel(
      listingBar(false),
      table(rows, (group) => `${address(group)} ${group.queue}`, "No stuck or paused group was found.", [
        ["Group", groupLink],
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["State", groupState],
        ["#Consumers", (group) => amount(group.consumers)],
        ["#Unacked", (group) => amount(group.backlog_messages)],
      ]),
      listingPager(listing)),
  ];
}

/** @type {(group: KafkaGroup, stuck: Map<string, GroupBacklog>) => HTMLElement} */
export const kafkaState = ({ name, state }, stuck) =>
  stuck.has(name)
    ? row(badge(state), groupState(stuck.get(name)))
    : badge(state, state === "Stable" ? "good" : state === "Empty" ? undefined : "warn");

/** @type {(queue: QueueBacklog, isShown: (group: GroupBacklog) => boolean, order: string) => GroupRow[]} */
function rowsOf(queue, isShown, order) {
  const rank = RANKS[order] ?? (() => 0);
  const groups = matchingGroups(queue).filter(isShown).sort((a, b) => rank(b) - rank(a));
  return groups.slice(0, GROUPS_SHOWN_MAX).map((group, at) => ({
    ...group,
    queue: queue.name,
    omitted: at === GROUPS_SHOWN_MAX - 1 ? groups.length - GROUPS_SHOWN_MAX : 0,
    details: queue.details?.counts?.groups.find(({ name }) => name === group.name),
  }));
}

/** @type {(group: GroupRow) => string} */
const address = ({ queue, name, kafka }) => href(kafka ? ["kafka", name] : ["queues", queue, name]);

/** @type {(group: GroupRow) => Child} */
const groupLink = (group) => row(link(address(group), group.name), group.kafka && badge("Kafka"),
  group.omitted > 0 && muted(`and ${group.omitted} more`));

/** @type {(current: string) => Child} */
const header = (current) => [
  heading("Consumer groups"),
  tabs(TABS.map(([section, label]) => [label, href([section]), section === current])),
];
