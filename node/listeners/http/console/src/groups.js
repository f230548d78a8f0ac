// The lists of consumer groups: those of queues, those of Kafka clients, and the stuck ones of both.

import { listBacklogs, listKafkaGroups } from "./api.js";
import { backlogsOf, groupState, isStuck, ownGroup, stuckKafkaGroups } from "./backlogs.js";
import { age, plural } from "./format.js";
import { PAGE_SIZE, pager, searchBar } from "./paging.js";
import { listWholeQueues } from "./partitions.js";
import { href, parameter } from "./router.js";
import { named } from "./topology.js";
import { amount, badge, code, heading, link, muted, notice, panel, row, table, tabs } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** Of one queue. Its own page has the rest. */
const GROUPS_SHOWN_MAX = 20;
const TABS = [["groups", "Skein and AMQP"], ["kafka", "Kafka"], ["stuck", "Stuck"]];

/** @type {import("./page.js").View} */
export async function groupsView() {
  const { queues, next } = await listWholeQueues(parameter("q"), parameter("after"));
  const backlogs = await backlogsOf(queues, parameter("q"), parameter("after"));
  const rows = queues.flatMap(({ name: queue, counts }) =>
    (counts?.groups ?? []).slice(0, GROUPS_SHOWN_MAX).map((group, at) => {
      const omitted = at === GROUPS_SHOWN_MAX - 1 ? (counts?.groups.length ?? 0) - GROUPS_SHOWN_MAX : 0;
      return { queue, omitted, backlog: ownGroup(backlogs.get(queue), group.name), ...group };
    }));
  return [
    header("groups"),
    panel(
      searchBar("Queue name contains"),
      table(rows, ({ queue, name }) => href([queue, name]), "These queues have no consumer groups.", [
        ["Group", ({ queue, name, omitted }) =>
          [link(href(["queues", queue, name]), name), omitted > 0 && muted(` and ${omitted} more`)]],
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["State", ({ backlog }) => groupState(backlog)],
        ["Filter", ({ filter }) => (filter ? code(filter) : muted("–"))],
        ["#Consumers", ({ backlog }) => amount(backlog?.consumers)],
        ["#Unacked", (group) => amount(group.unacked_messages)],
        ["#Oldest unacked", (group) => age(group.oldest_unacked_at_ms)],
        ["#Parked", (group) => amount(group.parked_messages, "warn")],
        ["#Dead-lettered", (group) => amount(group.dead_lettered_total)],
      ]),
      pager(`The groups of ${plural(queues.length, "queue")}`, next)),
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
        ["#Lag", (group) => amount(group.lag)],
        ["#Coordinator", (group) => `Node ${group.coordinator_node_id}`],
      ]),
      pager(plural(groups.length, "group"), more && groups.at(-1)?.name)),
  ];
}

/** @type {import("./page.js").View} */
export async function stuckGroupsView() {
  const { queues, more, missing_shard_ids: missing } =
    await listBacklogs({ contains: parameter("q"), after: parameter("after") });
  const stuck = queues.flatMap(({ name: queue, groups }) => groups.filter(isStuck).map((one) => ({ queue, ...one })))
    .sort((a, b) => b.backlog_messages - a.backlog_messages);
  /** @type {(group: typeof stuck[0]) => string} */
  const address = ({ queue, name, kafka }) => href(kafka ? ["kafka", name] : ["queues", queue, name]);
  const none = `No stuck group was found in ${plural(queues.length, "queue")}.`;
  return [
    header("stuck"),
    missing.length > 0 && notice("warn", `No leader answers for ${named("shard", missing)}: groups may be missing.`),
    stuck.length > PAGE_SIZE &&
      notice("accent", `Of ${plural(stuck.length, "stuck group")}, these ${PAGE_SIZE} have the longest backlogs.`),
    panel(
      searchBar("Queue name contains"),
      table(stuck.slice(0, PAGE_SIZE), (group) => `${address(group)} ${group.queue}`, none, [
        ["Group", (group) => row(link(address(group), group.name), group.kafka && badge("Kafka"))],
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["State", groupState],
        ["#Consumers", (group) => amount(group.consumers)],
        ["#Backlog", (group) => amount(group.backlog_messages)],
      ]),
      pager(`The groups of ${plural(queues.length, "queue")}`, more && queues.at(-1)?.name)),
  ];
}

/** @type {(group: KafkaGroup, stuck: Map<string, GroupBacklog>) => HTMLElement} */
export const kafkaState = ({ name, state }, stuck) =>
  stuck.has(name)
    ? row(badge(state), groupState(stuck.get(name)))
    : badge(state, state === "Stable" ? "good" : state === "Empty" ? undefined : "warn");

/** @type {(current: string) => Child} */
const header = (current) => [
  heading("Consumer groups"),
  tabs(TABS.map(([section, label]) => [label, href([section]), section === current])),
];
