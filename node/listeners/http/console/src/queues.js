// The list of queues.

import { change } from "./api.js";
import { backlogsOf, ownBacklog } from "./backlogs.js";
import { ask } from "./dialog.js";
import { input } from "./fields.js";
import { age, plural, rate, size, sum } from "./format.js";
import { counter, latest } from "./history.js";
import { pager, searchBar } from "./paging.js";
import { hasPartitions, listWholeQueues, oldestUnacked } from "./partitions.js";
import { go, href, may, namespace, parameter } from "./router.js";
import { changedSettings, settingFields } from "./settings.js";
import { amount, badge, button, heading, link, muted, panel, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** @type {import("./page.js").View} */
export async function queuesView() {
  const [space, contains] = [namespace(), parameter("q")];
  const { queues, next } = await listWholeQueues(contains, parameter("after"));
  const backlogs = await backlogsOf(queues, contains, parameter("after"));
  /** @type {(queue: Queue) => Group[]} */
  const groups = (queue) => queue.counts?.groups ?? [];
  return [
    heading("Queues", { actions: may("configure") && button("Create queue", createQueue, "primary") }),
    panel(
      searchBar("Name contains"),
      table(queues, ({ name }) => name, contains ? "No queue has such a name." : "There are no queues yet.", [
        ["Name", (queue) => row(link(href(["queues", queue.name]), queue.name), queueBadges(queue))],
        ["#Published", (queue) => rate(latest(published(space, queue)))],
        ["#Stored", ({ counts }) => amount(counts?.messages)],
        ["#Size", ({ counts }) => (counts ? size(counts.bytes) : muted("–"))],
        ["#Groups", ({ name, counts }) => amount((backlogs.get(name) ?? counts)?.groups.length)],
        ["#Backlog", (queue) => amount(backlogs.get(queue.name)?.backlog_messages ?? ownBacklog(queue))],
        ["#Oldest unacked", (queue) => age(oldestUnacked(groups(queue)))],
        ["#Parked", (queue) => amount(queue.counts && sum(groups(queue), (group) => group.parked_messages), "warn")],
      ]),
      pager(plural(queues.length, "queue"), next)),
  ];
}

/** @type {(namespace: string, queue: Queue) => import("./history.js").Point[]} */
export const published = (namespace, { name, counts }) =>
  counter([namespace, name, "published"], counts?.published_total);

/** @type {(queue: Queue) => Child} */
export const queueBadges = (queue) => [
  hasPartitions(queue) && badge(plural(queue.settings.partitions, "partition")),
  queue.settings.retention === "RETENTION_LIMITS" && badge(queue.settings.compaction ? "compacted" : "keeps acked"),
  !!queue.settings.order_by_key && badge("ordered by key"),
  queue.declaration?.exclusive && badge("exclusive"),
  queue.declaration?.auto_delete && badge("auto-delete"),
  !queue.counts && badge("no replica answers", "bad"),
];

function createQueue() {
  ask("Create queue", "Create", [input("Name", "name", { required: true }), settingFields()], async (entered) => {
    const name = entered.text("name");
    /** @type {{ created: boolean }} */
    const { created } = await change("POST", "/queues", { name, settings: changedSettings(entered) });
    go(href(["queues", name]));
    return created ? `Created ${name}` : `${name} exists already`;
  });
}
