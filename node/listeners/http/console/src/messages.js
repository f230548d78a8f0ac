// Browses and filters a queue's messages, or its parked ones. Nothing is consumed by that.

import { browse } from "./api.js";
import { explain } from "./dialog.js";
import { h } from "./dom.js";
import { Entered, input, select } from "./fields.js";
import { dateTime, parseCount, plural } from "./format.js";
import { ApiError, attempt } from "./http.js";
import { brief, deathOf, preview, showMessage } from "./message.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { hasPartitions } from "./partitions.js";
import { POSITION_HINT, parsePosition } from "./position.js";
import { redriveAll, unpark } from "./redrive.js";
import { go, here, href, may, parameter } from "./router.js";
import { badge, button, code, link, muted, notice, padded, panel, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Page } from "./page.js" */

/** @type {(page: Page, queue: Queue, isParked: boolean) => Promise<Child>} */
export async function messagesTab(page, queue, isParked) {
  const group = parameter("group");
  const found = await page.once(() => attempt(read(queue, isParked)));
  if (found instanceof ApiError) {
    const search = link(href(["queues", queue.name], { tab: "search" }), "search the queue");
    const hint = found.status === 400 && parameter("filter") && h("p", {}, "To find an id or a body, ", search, ".");
    return panel(toolbar(page, queue, isParked), padded(notice("bad", explain(found)), hint));
  }

  const { messages, more, cursor } = found;
  const none = parameter("filter") ? "No message matches." : `There are no ${isParked ? "parked " : ""}messages here.`;
  const actions = isParked
    ? messages.length > 0 && [
      may("publish", queue.name) && button("Redrive all", () => unpark(queue.name, { group })),
      button("Discard all", () => unpark(queue.name, { group, discard: true }), "danger"),
    ]
    : messages.some(deathOf) && may("publish") && button("Redrive dead letters", () => redriveAll(queue.name));
  return panel(
    toolbar(page, queue, isParked),
    actions && padded(row(actions)),
    messageTable(queue, messages, none, isParked && { group }),
    pager(plural(messages.length, "message"), more && cursor));
}

/** @type {(queue: Queue, messages: Message[], none: string, parked: { group: string } | false) => Child} */
export function messageTable(queue, messages, none, parked) {
  const hasDead = messages.some(deathOf);
  /** @type {(message: Message) => string} */
  const place = ({ partition, offset }) => (partition === undefined ? String(offset) : `${partition} / ${offset}`);
  return table(messages, place, none, [
    [hasPartitions(queue) ? "Partition / offset" : "Offset", (message) => code(place(message))],
    [parked ? "Parked" : "Published", (message) =>
      h("time", {}, dateTime(message.parked_at_ms ?? message.published_at_ms))],
    ["Key", ({ key }) => (key ? preview(key) : muted("–"))],
    ["Body", (message) => (message.tombstone ? badge("tombstone") : preview(message.body))],
    [hasDead ? "Dead because" : "_Dead because", (message) => {
      const death = deathOf(message);
      return death && badge(brief(death.reason), "warn");
    }],
    ["_Actions", (message) => row(button("Inspect", () => showMessage(queue.name, message, parked)))],
  ]);
}

/** @type {(queue: Queue, isParked: boolean) => ReturnType<typeof browse>} */
async function read(queue, isParked) {
  let range;
  try {
    range = { ...start(queue), until_time_ms: end() };
  } catch (error) {
    throw new ApiError(400, "", explain(error));
  }
  const parked = { parked: isParked, parked_group: isParked && parameter("group") };
  const page = { messages_max: PAGE_SIZE, cursor: parameter("after") };
  return browse(queue.name, { ...range, ...parked, ...page, filter: parameter("filter") });
}

/** @type {(queue: Queue) => import("./http.js").Query} */
function start(queue) {
  const [from, last] = [parameter("from"), parameter("last")];
  if (last) {
    if (from || parameter("until")) throw new Error("Last counts from the queue's end; clear it, or From and Until");
    if (parseCount(last) === 0) throw new Error("Last must be at least 1");
    return { last: parseCount(last) };
  }
  // In links of earlier releases, this stands for the last page.
  if (from === "newest") {
    return { last: Math.max(1, Math.floor(PAGE_SIZE / (hasPartitions(queue) ? queue.settings.partitions : 1))) };
  }
  const position = parsePosition(from || "first");
  return { "position.start": position.start, from_offset: position.offset, from_time_ms: position.time_ms };
}

function end() {
  const until = parameter("until");
  const timeMs = until && parsePosition(until).time_ms;
  if (timeMs === undefined) throw new Error(`"${until}" is not a time such as 10m or 2026-11-26 14:30`);
  return timeMs;
}

/** @type {(page: Page, queue: Queue, isParked: boolean) => Child} */
function toolbar(page, queue, isParked) {
  /** @type {(event: Event) => void} */
  const onsubmit = (event) => {
    event.preventDefault();
    const { text, exact } = new Entered(event);
    const range = { from: text("from"), until: text("until"), last: text("last") };
    const address = here({ filter: text("filter"), ...range, group: exact("group"), after: "" });
    if (address === here({})) page.reload();
    else go(address);
  };
  const groups = [["", "Any group"], ...(queue.counts?.groups ?? []).map(({ name }) => [name])];
  const example = "key ~ orders.* and header.region = eu";
  return h("form", { class: "toolbar", role: "search", onsubmit },
    input("Filter", "filter", { value: parameter("filter"), placeholder: example, wide: true }),
    isParked
      ? select("Group", "group", groups, parameter("group"))
      : [
        input("From", "from", { value: parameter("from"), placeholder: "first", list: "starts", title: POSITION_HINT }),
        input("Until", "until", { value: parameter("until"), placeholder: "10m, or a date" }),
        input(hasPartitions(queue) ? "Last, per partition" : "Last", "last",
          { value: parameter("last"), placeholder: "such as 20", inputmode: "numeric", size: 9 }),
      ],
    h("datalist", { id: "starts" }, ["first", "last", "10m", "1h", "1d"].map((value) => h("option", { value }))),
    h("button", { class: "button" }, "Browse"));
}
