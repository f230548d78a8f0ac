// The lists of consumer groups: those of queues, and those of Kafka clients.

import { listKafkaGroups } from "./api.js";
import { age, plural } from "./format.js";
import { PAGE_SIZE, pager, searchBar } from "./paging.js";
import { listWholeQueues } from "./partitions.js";
import { href, parameter } from "./router.js";
import { amount, badge, code, heading, link, muted, panel, table, tabs } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** Of one queue. Its own page has the rest. */
const GROUPS_SHOWN_MAX = 20;

/** @type {import("./page.js").View} */
export async function groupsView() {
  const { queues, next } = await listWholeQueues(parameter("q"), parameter("after"));
  const rows = queues.flatMap(({ name: queue, counts }) =>
    (counts?.groups ?? []).slice(0, GROUPS_SHOWN_MAX).map((group, at) => {
      const omitted = at === GROUPS_SHOWN_MAX - 1 ? (counts?.groups.length ?? 0) - GROUPS_SHOWN_MAX : 0;
      return { queue, omitted, ...group };
    }));
  return [
    header("groups"),
    panel(
      searchBar("Queue name contains"),
      table(rows, ({ queue, name }) => href([queue, name]), "These queues have no consumer groups.", [
        ["Group", ({ queue, name, omitted }) =>
          [link(href(["queues", queue, name]), name), omitted > 0 && muted(` and ${omitted} more`)]],
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["Filter", ({ filter }) => (filter ? code(filter) : muted("–"))],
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
  const { groups, more } = await listKafkaGroups({ after: parameter("after"), page_size: PAGE_SIZE });
  const next = more && groups.at(-1)?.name;
  return [header("kafka"), panel(kafkaTable(groups), pager(plural(groups.length, "group"), next))];
}

/** @type {(groups: KafkaGroup[]) => Child} */
export const kafkaTable = (groups) =>
  table(groups, ({ name }) => name, "No Kafka client has joined a group or committed an offset.", [
    ["Group", ({ name }) => link(href(["kafka", name]), name)],
    ["State", kafkaState],
    ["Protocol", (group) => group.protocol],
    ["#Members", (group) => amount(group.members)],
    ["#Lag", (group) => amount(group.lag)],
    ["#Coordinator", (group) => `Node ${group.coordinator_node_id}`],
  ]);

/** @type {(group: KafkaGroup) => HTMLElement} */
export const kafkaState = ({ state }) =>
  badge(state, state === "Stable" ? "good" : state === "Empty" ? undefined : "warn");

/** @type {(current: string) => Child} */
const header = (current) => [
  heading("Consumer groups"),
  tabs([["Skein and AMQP", href(["groups"]), current === "groups"], ["Kafka", href(["kafka"]), current === "kafka"]]),
];
