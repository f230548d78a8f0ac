// Draws series over time.

import { h, patch, svg } from "./dom.js";
import { clock, compact } from "./format.js";
import { GAP_MS, RECENT_MS, SPAN_MS, latest } from "./history.js";
import { here, parameter } from "./router.js";
import { card, link } from "./widgets.js";

/** @import { Point } from "./history.js" */
/** @typedef {[label: string, points: Point[]]} Series */

/** The width and height of the drawing, which is stretched to its card. */
const SIDE = 1000;
/** A chart starts with this span, and widens as readings come in. */
const SPAN_MS_MIN = 30_000;

/**
 * Where the pointer is in a chart, from 0 to 1, by the chart's title.
 * @type {Map<string, number>}
 */
const pointers = new Map();
// A chart that is removed gets no pointerleave.
addEventListener("hashchange", () => pointers.clear());

/**
 * A card with up to four lines. The legend has their newest values, or those under the pointer.
 * @type {(title: string, series: Series[]) => HTMLElement}
 */
export function chart(title, series) {
  const times = series.flatMap(([, points]) => points.map((point) => point.atMs));
  const endMs = times.length > 0 ? Math.max(...times) : Date.now();
  const knownMs = Math.max(SPAN_MS_MIN, endMs - Math.min(...times));
  const isZoomed = parameter("span") === "5m";
  const spanMs = Math.min(isZoomed ? RECENT_MS : SPAN_MS, knownMs);
  const visible = series.map(([, points]) => points.filter((point) => point.atMs >= endMs - spanMs));
  const top = ceiling(Math.max(0, ...visible.flat().map((point) => point.value)));
  /** @type {(point: Point) => number[]} */
  const place = ({ atMs, value }) => [SIDE * (1 - (endMs - atMs) / spanMs), SIDE * (1 - value / top)].map(Math.round);
  const pointer = pointers.get(title);
  const pointedMs = pointer === undefined ? undefined : endMs - spanMs * (1 - pointer);

  /** @type {(event: Event) => void} */
  const point = (event) => {
    if (!(event instanceof PointerEvent && event.currentTarget instanceof Element)) return;
    const { left, width } = event.currentTarget.getBoundingClientRect();
    if (event.type === "pointerleave") pointers.delete(title);
    else pointers.set(title, (event.clientX - left) / width);
    const section = event.currentTarget.closest("section");
    if (section) patch(section, [...chart(title, series).childNodes]);
  };

  const legend = series.map(([label, points], at) => {
    const value = pointedMs === undefined ? latest(points) : nearest(points, pointedMs);
    return h("span", {}, h("span", { class: `dot series-${at}` }), label,
      h("strong", {}, value === undefined ? "–" : compact(value)));
  });
  const lines = visible.map((points, at) =>
    svg("g", { class: `series-${at}` }, runs(points).map((run) => line(run.map(place)))));
  const drawing = { viewBox: `0 0 ${SIDE} ${SIDE}`, preserveAspectRatio: "none" };
  const zoom = isZoomed ? link(here({ span: "" }), "Show the hour") : link(here({ span: "5m" }), "Show 5 minutes");
  return card(title, knownMs > RECENT_MS && zoom,
    h("div", { class: "legend" }, legend),
    h("div", { class: "chart padded", "aria-hidden": "true" },
      h("div", { class: "levels" }, [top, top / 2, 0].map((level) => h("span", {}, compact(level)))),
      svg("svg", { ...drawing, onpointermove: point, onpointerleave: point },
        svg("path", { class: "grid", d: [0, SIDE / 2, SIDE].map((y) => `M0 ${y}H${SIDE}`).join("") }),
        lines.reverse(),
        pointer !== undefined && svg("path", { class: "cursor", d: `M${SIDE * pointer} 0V${SIDE}` })),
      h("div", { class: "times" }, [1, 0.5, 0].map((back) => h("span", {}, clock(endMs - back * spanMs))))));
}

/** @type {(places: number[][]) => SVGElement[]} */
function line(places) {
  const d = `M${places.join("L")}`;
  return [
    svg("path", { class: "area", d: `${d}V${SIDE}H${places[0][0]}z` }),
    svg("path", { class: "line", d }),
    svg("path", { class: "line newest", d: `M${places.at(-1)}h0` }),
  ];
}

/**
 * Splits a series where readings are missing.
 * @type {(points: Point[]) => Point[][]}
 */
function runs(points) {
  /** @type {Point[][]} */
  const found = [];
  points.forEach((point, at) => {
    if (at === 0 || point.atMs - points[at - 1].atMs > GAP_MS) found.push([]);
    found.at(-1)?.push(point);
  });
  return found;
}

/** @type {(points: Point[], atMs: number) => number | undefined} */
function nearest(points, atMs) {
  /** @type {(point: Point) => number} */
  const distance = (point) => Math.abs(point.atMs - atMs);
  return points.filter((point) => distance(point) < GAP_MS / 2).sort((a, b) => distance(a) - distance(b))[0]?.value;
}

/**
 * Returns a round number above `value` whose half is round too.
 * @type {(value: number) => number}
 */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return power * ([2, 3, 4, 6, 8].find((step) => step * power > value) ?? 10);
}
