// The nodes' history of the last hour: the points of charts, and the cluster's events.

import { getHistory, listEvents } from "./api.js";
import { h } from "./dom.js";
import { clock, plural } from "./format.js";
import { SPAN_MS, backfill } from "./history.js";
import { optional } from "./http.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { parameter } from "./router.js";
import { card, muted, table } from "./widgets.js";

/** @import { Series } from "./chart.js" */
/** @import { Page } from "./page.js" */

/** Nodes add a point this often. */
const REFRESH_MS = 10_000;

/** @type {Record<string, ((point: HistoryPoint) => number | undefined) | undefined>} By the label of a series. */
const VALUES = {
  Published: (point) => point.rates?.published,
  Delivered: (point) => point.rates?.delivered,
  Acked: (point) => point.rates?.acked,
  Dropped: (point) => point.rates?.dropped,
  Stored: (point) => point.messages,
  Unacked: (point) => point.unacked_messages,
  Parked: (point) => point.parked_messages,
};
const TONES = new Map([
  ["EVENT_SEVERITY_GOOD", "good"],
  ["EVENT_SEVERITY_WARNING", "warn"],
  ["EVENT_SEVERITY_ERROR", "bad"],
]);

/** @type {WeakMap<Page, { readAtMs: number, points: HistoryPoint[] }>} */
const histories = new WeakMap();
/** @type {ClusterEvents | undefined} */
let log;
let isReadingLog = false;

/**
 * Reads the history of what a page shows, and returns a function that adds it to a series of the page's own readings.
 * @type {(page: Page, of: import("./http.js").Query) => Promise<(series: Series) => Series>}
 */
export async function readHistory(page, of) {
  let { readAtMs, points } = histories.get(page) ?? { readAtMs: 0, points: [] };
  if (Date.now() - readAtMs >= REFRESH_MS) {
    const answer = await optional(getHistory(of));
    readAtMs = Date.now();
    // The browser's clock may differ from the node's.
    if (answer) points = answer.points.map((point) => ({ ...point, at_ms: point.at_ms + readAtMs - answer.now_ms }));
    histories.set(page, { readAtMs, points });
  }
  return ([label, live]) => [label, backfill(live, points.flatMap((point) => {
    // A sum without some shards would look like a drop.
    const value = point.partial ? undefined : VALUES[label]?.(point);
    return value === undefined ? [] : [{ atMs: point.at_ms, value }];
  }))];
}

/**
 * Reads the events and redraws the page, which need not wait for them.
 * @type {(page: Page) => Promise<void>}
 */
export async function readEvents(page) {
  if (isReadingLog) return;
  isReadingLog = true;
  log = (await optional(listEvents())) ?? log;
  isReadingLog = false;
  page.redraw();
}

/**
 * The newest `count` events or, without a count, all of them in pages.
 * @type {(count?: number) => HTMLElement}
 */
export function eventLog(count) {
  const events = log?.events ?? [];
  const from = Number(parameter("after")) || 0;
  const to = from + (count ?? PAGE_SIZE);
  const span = log && (Date.now() - log.since_ms < SPAN_MS ? `since ${clock(log.since_ms)}` : "in the last hour");
  const none = log ? "No node has come or gone, and no leader has changed." : "Not known yet.";
  return card("Events", log && muted(`seen by node ${log.observer_node_id} ${span}`),
    table(events.slice(from, to), (event) => `${event.at_ms} ${event.text}`, none, [
      ["Time", (event) => h("time", {}, clock(event.at_ms))],
      ["Event", ({ severity, text }) => [h("span", { class: `dot ${TONES.get(severity) ?? "accent"}` }), text]],
    ]),
    !count && pager(plural(events.length, "event"), to < events.length && String(to)));
}
