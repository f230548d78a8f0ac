// The page of a Kafka consumer group: its lag by partition, its members, and the reset of its offsets.

import { change, getKafkaGroup, getQueue } from "./api.js";
import { stuckKafkaGroups } from "./backlogs.js";
import { chart } from "./chart.js";
import { connectionsLink } from "./connections.js";
import { ask, confirm } from "./dialog.js";
import { h } from "./dom.js";
import { input, select } from "./fields.js";
import { age, count, parseCount, plural } from "./format.js";
import { kafkaState } from "./groups.js";
import { gauge } from "./history.js";
import { path } from "./http.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { hasPartitions } from "./partitions.js";
import { parsePosition, positionField } from "./position.js";
import { readHistory } from "./recorded.js";
import { go, href, may, namespace, parameter } from "./router.js";
import { amount, button, card, code, heading, link, notice, stats, table } from "./widgets.js";

/** @type {import("./page.js").View} */
export async function kafkaGroupView(page, name) {
  const space = namespace();
  const { group, members, offsets, truncated } = await getKafkaGroup(name);
  const queues = [...new Set(offsets.map(({ queue }) => queue))];
  const resettable = queues.filter((queue) => may("consume", name) && may("consume", queue));
  const [stuck, withHistory] = await Promise.all([
    stuckKafkaGroups(queues.length === 1 ? queues[0] : undefined),
    readHistory(page, { kafka_group: name }),
  ]);
  const from = Number(parameter("after")) || 0;
  const to = from + PAGE_SIZE;
  const consequence = [
    "Its committed offsets are deleted for good. Messages stay.",
    group.members > 0 && ` Stop its ${plural(group.members, "member")} first.`,
  ];
  const remove = () =>
    confirm(`Delete the Kafka group ${name}?`, "Delete", consequence, async () => {
      await change("DELETE", path`/kafka-groups/${name}`);
      go(href(["kafka"]));
      return `Deleted ${name}`;
    });
  return [
    heading(name, {
      crumbs: link(href(["kafka"]), "Kafka groups"),
      about: ["Kafka consumer group", kafkaState(group, stuck)],
      actions: [
        resettable.length > 0 && button("Reset offsets", () => reset(group, resettable)),
        may("configure") && button("Delete", remove, "danger"),
      ],
    }),
    stats([
      ["Unacked", count(group.lag), plural(offsets.length, "partition")],
      ["Members", count(group.members), `${group.protocol} protocol`],
      ["Coordinator", `Node ${group.coordinator_node_id}`],
    ]),
    group.members === 0 && group.lag > 0 && notice("warn", h("strong", {}, "No member. "), "Messages wait."),
    truncated && notice("warn", "The group is too large for one answer: some members or offsets are left out."),
    chart("Depth", [withHistory(["Unacked", gauge([space, name, "Kafka lag"], group.lag)])]),
    card("Offsets", false,
      table(offsets.slice(from, to), (offset) => `${offset.partition} ${offset.queue}`, "It has no offsets.", [
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["#Partition", (offset) => offset.partition],
        ["#Committed", (offset) => amount(offset.committed_offset)],
        ["#End", (offset) => amount(offset.end_offset)],
        ["#Unacked", (offset) => amount(offset.lag)],
        ["#Since the last commit", (offset) => age(offset.committed_at_ms)],
      ]),
      pager(plural(offsets.length, "partition"), to < offsets.length && String(to))),
    card("Members", false, table(members, (member) => member.member_id, "It has no members.", [
      ["Client", (member) => member.client_id],
      ["Host", (member) => code(member.client_host.replace(/^\//, ""))],
      ["Member id", (member) => connectionsLink(code(member.member_id), { group: name, consumer: member.member_id })],
      ["Partitions", ({ assignments }) =>
        assignments.map(({ queue, partitions }) => h("div", {}, `${queue}: ${partitions.join(", ")}`))],
    ])),
  ];
}

/** @type {(group: KafkaGroup, queues: string[]) => void} */
function reset({ name, members }, queues) {
  const content = [
    members > 0 && notice("warn", `Stop the group's ${plural(members, "member")} first.`),
    select("Queue", "queue", queues.map((queue) => [queue])),
    input("Partition", "partition", { placeholder: "all", hint: "An offset applies to a single partition" }),
    positionField("Continue from", ""),
  ];
  /** @type {(dryRun: boolean) => Promise<{ offsets: KafkaOffsetReset[] }>} */
  let seek;
  ask(`Reset the offsets of ${name}`, "Preview", content, async () => {
    const { offsets } = await seek(false);
    return `Reset ${plural(offsets.length, "offset")} of ${name}`;
  }, async ({ exact, text }) => {
    const { queue: whole } = await getQueue(exact("queue"));
    // To Kafka, a queue without partitions is its own partition 0.
    const isWhole = text("partition") === "" || (text("partition") === "0" && !hasPartitions(whole));
    const queue = isWhole ? whole.name : `${whole.name}/${parseCount(text("partition"))}`;
    // Read once, so that `10m` is the same time in the preview and in the reset.
    const position = parsePosition(text("position"));
    seek = (dry_run) => change("POST", path`/kafka-groups/${name}/seek`, { queue, position, dry_run });
    const { offsets } = await seek(true);
    return { title: `Reset ${name} in ${queue}?`, verb: "Reset offsets", content: preview(offsets) };
  });
}

/** @type {(offsets: KafkaOffsetReset[]) => import("./dom.js").Child} */
function preview(offsets) {
  /** @type {(reset: KafkaOffsetReset) => string} */
  const effect = ({ previous_offset: before, offset }) => {
    if (before === null) return "first commit";
    if (before === offset) return "no change";
    return offset > before ? `skips ${count(offset - before)}` : `rereads ${count(before - offset)}`;
  };
  return table(offsets, (reset) => reset.partition, "", [
    ["#Partition", (reset) => reset.partition],
    ["#Committed", (reset) => amount(reset.previous_offset)],
    ["#New offset", (reset) => count(reset.offset)],
    ["#Unacked then", (reset) => amount(Math.max(0, reset.end_offset - reset.offset))],
    ["Effect", effect],
  ]);
}
