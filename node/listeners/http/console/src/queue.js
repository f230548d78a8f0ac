// A queue's page: its numbers and groups, with tabs for its messages and settings.

import { change, getQueue, listQueues } from "./api.js";
import { backlogOf, groupState, ownBacklog, ownGroup } from "./backlogs.js";
import { bindingsTab } from "./bindings.js";
import { chart } from "./chart.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { age, count, plural, rate, size, sum } from "./format.js";
import { createGroup } from "./group.js";
import { counter, gauge, latest } from "./history.js";
import { path } from "./http.js";
import { messagesTab } from "./messages.js";
import { PAGE_SIZE_MAX } from "./paging.js";
import { hasPartitions, isPartition, wholeName } from "./partitions.js";
import { publish } from "./publish.js";
import { published, queueBadges } from "./queues.js";
import { readHistory } from "./recorded.js";
import { go, href, may, namespace, parameter } from "./router.js";
import { searchTab } from "./search.js";
import { isMonitor } from "./session.js";
import { settingsTab } from "./settings.js";
import { amount, badge, button, card, code, columns, heading, link, row, stats, table, tabs } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Series } from "./chart.js" */

/** @type {import("./page.js").View} */
export async function queueView(page, name) {
  const [space, tab] = [namespace(), parameter("tab")];
  const [{ queue }, backlog, withHistory] =
    await Promise.all([getQueue(name), backlogOf(name), readHistory(page, { queue: name })]);
  const whole = wholeName(queue);
  const groups = queue.counts?.groups ?? [];
  const parked = sum(groups, (group) => group.parked_messages);
  // Recorded on every tab, so that the charts have no holes.
  const [rates, depths] = record(space, queue, backlog).map((series) => series.map(withHistory));
  const sections = [
    ["", "Overview"],
    ...(may("consume", name)
      ? [["messages", "Messages"], ["search", "Search"], ["parked", `Parked (${count(parked)})`]]
      : []),
    ...(hasPartitions(queue) ? [["partitions", "Partitions"]] : []),
    ["bindings", "Bindings"],
    ["settings", "Settings"],
  ];
  const content = async () => {
    if (tab === "messages" || tab === "parked") return messagesTab(page, queue, tab === "parked");
    if (tab === "search") return searchTab(page, queue);
    if (tab === "bindings") return bindingsTab(page, whole);
    if (tab === "partitions") return partitionsTab(name);
    if (tab === "settings") return settingsTab(queue);
    return [columns(chart("Messages per second", rates), chart("Depth", depths)), groupCards(queue, backlog)];
  };
  const shown = await content();
  return () => [
    heading(name, {
      crumbs: [link(href(["queues"]), "Queues"), whole !== name && link(href(["queues", whole]), whole)],
      about: [!hasPartitions(queue) && placement(queue), queueBadges(queue)],
      actions: [
        isMonitor() && h("a", { class: "button", href: href(["connections"], { queue: name }) }, "Clients"),
        may("configure", name) && button("Purge", () => purge(name), "danger"),
        may("configure", name) && whole === name && button("Delete", () => remove(queue), "danger"),
        may("publish", name) && button("Publish", () => publish("queues", name), "primary"),
      ],
    }),
    queue.counts && stats([
      ["Stored", count(queue.counts.messages), size(queue.counts.bytes)],
      ["Published", rate(latest(rates[0][1])), `${count(queue.counts.published_total)} in all`],
      ["Unacked", amount(backlog?.backlog_messages ?? ownBacklog(queue)),
        backlog && `${backlog.groups.length > 1 ? "slowest of " : ""}${plural(backlog.groups.length, "group")}`],
      ["Consumers", amount(backlog?.consumers), "connected"],
      ["Parked", count(parked), "out of attempts", parked > 0 && "warn"],
    ]),
    tabs(sections.map(([id, label]) => [label, href(["queues", name], { tab: id }), id === tab])),
    typeof shown === "function" ? shown() : shown,
  ];
}

/** @type {(namespace: string, queue: Queue, backlog?: QueueBacklog) => [rates: Series[], depths: Series[]]} */
function record(namespace, queue, backlog) {
  const { name, counts } = queue;
  const isFetched = backlog?.groups.some((group) => group.kafka) || counts?.groups.length === 0;
  const unacked = backlog && sum(backlog.groups, (group) => group.backlog_messages);
  /** @type {(keep: typeof gauge, label: string, value: (group: Group) => number) => Series} */
  const total = (keep, label, value) =>
    [label, keep([namespace, name, label], counts ? sum(counts.groups, value) : undefined)];
  return [
    [
      ["Published", published(namespace, queue)],
      // Only the nodes' history counts what Kafka clients fetch.
      isFetched ? ["Delivered", []] : total(counter, "Delivered", (group) => group.delivered_total),
      total(counter, "Acked", (group) => group.acked_total),
      total(counter, "Dropped", (group) => group.dropped_total),
    ],
    [
      ["Stored", gauge([namespace, name, "Stored"], counts?.messages)],
      ["Unacked", gauge([namespace, name, "Unacked"], unacked)],
      total(gauge, "Parked", (group) => group.parked_messages),
    ],
  ];
}

/** @type {(queue: Queue) => Child} */
const placement = ({ shard_id: shard, leader_node_id: leader }) =>
  leader ? `Shard ${shard}, led by node ${leader}` : [`Shard ${shard}`, badge("no leader", "bad")];

/** @type {(queue: Queue, backlog?: QueueBacklog) => Child} */
function groupCards(queue, backlog) {
  const { name, counts } = queue;
  const isLed = hasPartitions(queue) || queue.leader_node_id !== 0;
  const kafka = backlog?.groups.filter((group) => group.kafka) ?? [];
  const none = kafka.length > 0
    ? "Only Kafka groups read this queue."
    : "No group yet. A consumer creates its group when it connects; until then all messages stay stored.";
  return [
    kafka.length > 0 && card("Kafka groups", false, table(kafka, (group) => group.name, "", [
      ["Group", (group) => link(href(["kafka", group.name]), group.name)],
      ["State", groupState],
      ["#Consumers", (group) => amount(group.consumers)],
      ["#Unacked", (group) => amount(group.backlog_messages)],
    ])),
    card("Consumer groups", may("consume", name) && button("Create group", () => createGroup(name)),
      table(counts?.groups ?? [], (group) => group.name, none, [
        ["Group", (group) =>
          row(link(href(["queues", name, group.name]), group.name), group.filter && code(group.filter))],
        ["State", (group) => (isLed ? groupState(ownGroup(backlog, group.name)) : badge("no leader", "bad"))],
        ["#Consumers", (group) => amount((ownGroup(backlog, group.name) ?? group).consumers)],
        ["#Unacked", (group) => amount(group.unacked_messages)],
        ["#Leased", (group) => amount(group.leased_messages)],
        ["#Oldest unacked", (group) => age(group.oldest_unacked_at_ms)],
        ["#Parked", (group) => amount(group.parked_messages, "warn")],
        ["#Dead-lettered", (group) => amount(group.dead_lettered_total)],
      ])),
  ];
}

/** @type {(name: string) => Promise<Child>} */
async function partitionsTab(name) {
  const { queues } = await listQueues({ prefix: `${name}/`, page_size: PAGE_SIZE_MAX });
  /** @type {(queue: Queue) => number} */
  const number = (queue) => Number(queue.name.slice(name.length + 1));
  const partitions = queues.filter((queue) => isPartition(queue) && wholeName(queue) === name)
    .sort((a, b) => number(a) - number(b));
  return card("Partitions", false, table(partitions, number, "", [
    ["Partition", (queue) => link(href(["queues", queue.name]), queue.name)],
    ["Place", (queue) => row(placement(queue))],
    ["#Stored", ({ counts }) => amount(counts?.messages)],
    ["#Size", ({ counts }) => counts && size(counts.bytes)],
    ["#Unacked", ({ counts }) =>
      amount(counts?.groups.length ? sum(counts.groups, (group) => group.unacked_messages) : undefined)],
  ]));
}

/** @type {(name: string) => void} */
const purge = (name) =>
  confirm(`Purge ${name}?`, "Purge", "All its messages are deleted for good. Its consumer groups stay.", async () => {
    /** @type {{ purged_messages: number }} */
    const { purged_messages: purged } = await change("POST", path`/queues/${name}/purge`);
    return `Deleted ${plural(purged, "message")}`;
  });

/** @type {(queue: Queue) => void} */
function remove({ name, queue_id, counts }) {
  const messages = counts ? plural(counts.messages, "message") : "messages";
  confirm(`Delete the queue ${name}?`, "Delete", `Its groups and its ${messages} are deleted for good.`, async () => {
    // The id spares a queue that someone has created under the same name meanwhile.
    await change("DELETE", path`/queues/${name}`, undefined, { queue_id });
    go(href(["queues"]));
    return `Deleted ${name}`;
  });
}
