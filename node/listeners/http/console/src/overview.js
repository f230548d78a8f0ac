// The first page: totals and rates of the namespace, the cluster's map, and the longest backlogs.

import { getOverview, getQueue, listBacklogs } from "./api.js";
import { backlogOf } from "./backlogs.js";
import { chart } from "./chart.js";
import { explain } from "./dialog.js";
import { count, plural, rate, size } from "./format.js";
import { gauge } from "./history.js";
import { ApiError, attempt, optional } from "./http.js";
import { clusterMap } from "./map.js";
import { hasPartitions } from "./partitions.js";
import { readPlacement } from "./placement.js";
import { eventLog, readEvents, readHistory } from "./recorded.js";
import { href, namespace } from "./router.js";
import { session } from "./session.js";
import { health, named } from "./topology.js";
import { amount, badge, card, columns, heading, link, notice, stats, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** @type {import("./page.js").View} */
export async function overviewView(page) {
  void readPlacement(page);
  const title = () => heading("Overview", { actions: badge(...health()) });
  if (session.namespaces.length === 0) {
    const text = "You have no permission in any namespace yet. An administrator can give you one.";
    return () => [title(), notice("accent", text), clusterMap()];
  }
  const space = namespace();
  void readEvents(page);
  const [overview, withHistory, stuck] = await Promise.all(
    [attempt(getOverview()), readHistory(page, {}), optional(listBacklogs({ only_stuck: true, page_size: 1 }))]);
  if (overview instanceof ApiError) {
    return () => [title(), notice("warn", explain(overview)), clusterMap(), eventLog(8)];
  }

  overview.deepest_queues = await mergePartitions(overview.deepest_queues);
  const missing = overview.missing_shard_ids;
  /** @type {(name: string, value: number | undefined) => import("./chart.js").Series} */
  const series = (name, value) => withHistory([name, gauge([space, name], value)]);
  // A sum without some shards would look like a drop.
  const whole = missing.length === 0 ? overview : undefined;
  const rates = [
    series("Published", whole?.rates?.published),
    series("Delivered", whole?.rates?.delivered),
    series("Acked", whole?.rates?.acked),
    series("Dropped", whole?.rates?.dropped),
  ];
  const depths = [
    series("Stored", whole?.messages),
    series("Unacked", whole?.unacked_messages),
    series("Parked", whole?.parked_messages),
  ];
  return () => [
    title(),
    totals(overview, stuck),
    columns(chart("Messages per second", rates), chart("Depth", depths)),
    clusterMap(),
    missing.length > 0 &&
      notice("warn", `No leader answers for ${named("shard", missing)}. The rates and backlogs lack those queues.`),
    columns(backlogs(overview), eventLog(8)),
  ];
}

/** @type {(overview: Overview, stuck?: BacklogPage) => Child} */
function totals(overview, stuck) {
  const groups = stuck?.missing_shard_ids.length === 0 && stuck.totals;
  /** @type {Parameters<typeof stats>[0]} */
  const items = [
    ["Queues", count(overview.queues), plural(overview.groups, "consumer group")],
    ["Published", rate(overview.rates?.published), `${rate(overview.rates?.acked)} acked`],
    ["Stored", count(overview.messages), size(overview.bytes)],
    ["Unacked", count(overview.unacked_messages), plural(overview.consumers, "consumer")],
    ["Parked", count(overview.parked_messages), "out of attempts", overview.parked_messages > 0 && "warn"],
    groups
      ? ["Stuck groups", link(href(["stuck"]), count(groups.stuck_groups)), `${count(groups.paused_groups)} paused`,
        groups.stuck_groups > 0 && "bad"]
      : ["Stuck groups", "–", "not known"],
  ];
  const missing = overview.missing_shard_ids.length;
  return stats(missing > 0 ? items.map(([label]) => [label, "–", `${plural(missing, "shard")} missing`]) : items);
}

/** @type {(overview: Overview) => Child} */
function backlogs({ deepest_queues: deepest, queues, missing_shard_ids: missing }) {
  const none = missing.length > 0 ? "Not known." : queues > 0 ? "No message is waiting." : "There are no queues yet.";
  return card("Most unacked", link(href(["queues"], { sort: "unacked" }), "All queues"),
    table(deepest, ({ name }) => name, none, [
      ["Queue", ({ name }) => link(href(["queues", name]), name)],
      ["#Unacked", (queue) => count(queue.backlog_messages)],
      ["#Size", (queue) => size(queue.bytes)],
      ["#Consumers", (queue) => (queue.consumers > 0 ? amount(queue.consumers) : badge("none", "warn"))],
    ]));
}

/**
 * Nodes rank single partitions. This gives their queue one row instead, with the numbers of all its partitions.
 * @type {(deepest: Overview["deepest_queues"]) => Promise<Overview["deepest_queues"]>}
 */
async function mergePartitions(deepest) {
  const byQueue = Map.groupBy(deepest, ({ name }) => name.replace(/\/\d+$/, ""));
  const merged = await Promise.all([...byQueue].map(async ([name, rows]) => {
    if (rows[0].name === name) return rows;
    const [found, backlog] = await Promise.all([optional(getQueue(name)), backlogOf(name)]);
    const counts = found && hasPartitions(found.queue) && found.queue.counts;
    return counts && backlog ? [{ ...counts, ...backlog }] : rows;
  }));
  return merged.flat().sort((a, b) => b.backlog_messages - a.backlog_messages);
}
