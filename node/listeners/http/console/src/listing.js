// A page of queues that the node has searched, filtered and sorted, with the controls for that.

import { listBacklogs } from "./api.js";
import { isStuck } from "./backlogs.js";
import { Entered, select } from "./fields.js";
import { count } from "./format.js";
import { PAGE_SIZE, pager, searchBar } from "./paging.js";
import { go, here, parameter } from "./router.js";
import { named } from "./topology.js";
import { notice } from "./widgets.js";

/** @import { Child } from "./dom.js" */

const ORDERS = [
  ["", "Name"], ["unacked", "Unacked"], ["rate", "Publish rate"], ["consumers", "Consumers"], ["stuck", "Stuck"],
];
const FILTERS = [["", "All"], ["unacked", "With unacked"], ["stuck", "Stuck or paused"]];

/** @type {(query: import("./http.js").Query) => Promise<BacklogPage>} */
export const readListing = (query) => listBacklogs({
  search: parameter("q"),
  order: `BACKLOG_ORDER_${(parameter("sort") || "name").toUpperCase()}`,
  only_unacked: parameter("only") === "unacked",
  only_stuck: parameter("only") === "stuck",
  skip: skipped(),
  page_size: PAGE_SIZE,
  ...query,
});

/**
 * The groups for which a queue was listed. The node sends all of them.
 * @type {(queue: QueueBacklog) => GroupBacklog[]}
 */
export function matchingGroups({ name, groups }) {
  const [text, only] = [parameter("q").toLowerCase(), parameter("only")];
  return groups.filter((group) => [name, group.name].some((one) => one.toLowerCase().includes(text))
    && (only !== "stuck" || isStuck(group)) && (only !== "unacked" || group.backlog_messages > 0));
}

export const isNarrowed = () => ["q", "only", "after"].some(parameter);

/** @type {(hasChoices?: boolean) => Child} */
export function listingBar(hasChoices = true) {
  /** @type {(event: Event) => void} */
  const onchange = (event) => {
    const { exact } = new Entered(event);
    go(here({ q: exact("q"), only: exact("only"), sort: exact("sort"), after: "" }));
  };
  return searchBar("Queue or group", hasChoices && [
    select("Show", "only", FILTERS, parameter("only"), { onchange }),
    select("Sort by", "sort", ORDERS, parameter("sort"), { onchange }),
  ]);
}

/** @type {(listing: BacklogPage) => Child} */
export function listingPager({ queues, more, totals }) {
  const end = skipped() + queues.length;
  const shown = queues.length > 0 ? `Queues ${count(skipped() + 1)}–${count(end)}` : "None";
  return pager(`${shown} of ${count(totals?.queues ?? end)}`, more && String(end));
}

/** @type {(listing: BacklogPage) => Child} */
export const missingNotice = ({ missing_shard_ids: missing }) => missing.length > 0 &&
  notice("warn", `No leader answers for ${named("shard", missing)}: rows may be missing, or out of order.`);

const skipped = () => Number(parameter("after")) || 0;
