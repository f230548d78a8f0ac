// The page of a Kafka consumer group: its lag by partition, and its members.

import { change, getKafkaGroup } from "./api.js";
import { chart } from "./chart.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { age, count, plural } from "./format.js";
import { kafkaState } from "./groups.js";
import { gauge } from "./history.js";
import { path } from "./http.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { go, href, may, namespace, parameter } from "./router.js";
import { amount, button, card, code, heading, link, notice, stats, table } from "./widgets.js";

/** @type {import("./page.js").View} */
export async function kafkaGroupView(_page, name) {
  const space = namespace();
  const { group, members, offsets, truncated } = await getKafkaGroup(name);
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
      about: ["Kafka consumer group", kafkaState(group)],
      actions: may("configure") && button("Delete", remove, "danger"),
    }),
    stats([
      ["Lag", count(group.lag), plural(offsets.length, "partition")],
      ["Members", count(group.members), `${group.protocol} protocol`],
      ["Coordinator", `Node ${group.coordinator_node_id}`],
    ]),
    group.members === 0 && group.lag > 0 && notice("warn", h("strong", {}, "No member. "), "Nothing reads the lag."),
    truncated && notice("warn", "The group is too large for one answer: some members or offsets are left out."),
    chart("Lag", [["Lag", gauge([space, name, "Kafka lag"], group.lag)]]),
    card("Offsets", false,
      table(offsets.slice(from, to), (offset) => `${offset.partition} ${offset.queue}`, "It has no offsets.", [
        ["Queue", ({ queue }) => link(href(["queues", queue]), queue)],
        ["#Partition", (offset) => offset.partition],
        ["#Committed", (offset) => amount(offset.committed_offset)],
        ["#End", (offset) => amount(offset.end_offset)],
        ["#Lag", (offset) => amount(offset.lag)],
        ["#Since the last commit", (offset) => age(offset.committed_at_ms)],
      ]),
      pager(plural(offsets.length, "partition"), to < offsets.length && String(to))),
    card("Members", false, table(members, (member) => member.member_id, "It has no members.", [
      ["Client", (member) => member.client_id],
      ["Host", (member) => code(member.client_host.replace(/^\//, ""))],
      ["Member id", (member) => code(member.member_id)],
      ["Partitions", ({ assignments }) =>
        assignments.map(({ queue, partitions }) => h("div", {}, `${queue}: ${partitions.join(", ")}`))],
    ])),
  ];
}
