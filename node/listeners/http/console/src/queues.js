// The list of queues.

import { change } from "./api.js";
import { isStuck, ownBacklog } from "./backlogs.js";
import { ask } from "./dialog.js";
import { input } from "./fields.js";
import { age, plural, rate, size, sum } from "./format.js";
import { counter } from "./history.js";
import { isNarrowed, listingBar, listingPager, missingNotice, readListing } from "./listing.js";
import { hasPartitions, oldestUnacked } from "./partitions.js";
import { go, href, may } from "./router.js";
import { changedSettings, settingFields } from "./settings.js";
import { amount, badge, button, heading, link, muted, panel, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** @type {import("./page.js").View} */
export async function queuesView() {
  const listing = await readListing({ details: true });
  const isComplete = listing.missing_shard_ids.length === 0;
  const queues = listing.queues.flatMap((listed) =>
    (listed.details ? { ...listed.details, backlog: isComplete ? listed : undefined } : []));
  /** @type {(queue: Queue) => Group[]} */
  const groups = (queue) => queue.counts?.groups ?? [];
  return [
    heading("Queues", { actions: may("configure") && button("Create queue", createQueue, "primary") }),
    missingNotice(listing),
    panel(
      listingBar(),
      table(queues, ({ name }) => name, isNarrowed() ? "No queue matches." : "There are no queues yet.", [
        ["Name", (queue) =>
          row(link(href(["queues", queue.name]), queue.name), queueBadges(queue), stuckBadges(queue.backlog))],
        ["#Published", ({ backlog }) => rate(backlog?.published_per_s)],
        ["#Stored", ({ counts }) => amount(counts?.messages)],
        ["#Size", ({ counts }) => (counts ? size(counts.bytes) : muted("–"))],
        ["#Groups", ({ backlog, counts }) => amount((backlog ?? counts)?.groups.length)],
        ["#Consumers", ({ backlog }) => amount(backlog?.consumers)],
        ["#Unacked", (queue) => amount(queue.backlog?.backlog_messages ?? ownBacklog(queue))],
        ["#Oldest unacked", (queue) => age(oldestUnacked(groups(queue)))],
        ["#Parked", (queue) => amount(queue.counts && sum(groups(queue), (group) => group.parked_messages), "warn")],
      ]),
      listingPager(listing)),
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

/** @type {(backlog: QueueBacklog | undefined) => Child} */
function stuckBadges(backlog) {
  const halted = backlog?.groups.filter(isStuck) ?? [];
  const paused = halted.filter(({ stuck }) => stuck === "STUCK_REASON_PAUSED").length;
  const stuck = halted.length - paused;
  return [stuck > 0 && badge(plural(stuck, "stuck group"), "bad"), paused > 0 && badge(plural(paused, "paused group"))];
}

function createQueue() {
  ask("Create queue", "Create", [input("Name", "name", { required: true }), settingFields()], async (entered) => {
    const name = entered.text("name");
    /** @type {{ created: boolean }} */
    const { created } = await change("POST", "/queues", { name, settings: changedSettings(entered) });
    go(href(["queues", name]));
    return created ? `Created ${name}` : `${name} exists already`;
  });
}
