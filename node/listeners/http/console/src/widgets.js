// The parts that pages are made of.

import { h } from "./dom.js";
import { count } from "./format.js";
import { icon } from "./icons.js";

/** @import { Child } from "./dom.js" */
/** @typedef {"good" | "warn" | "bad" | "accent"} Tone */
/**
 * A column's title and its cell. A title that starts with `#` aligns right; one that starts with `_` is only read out.
 * @template T
 * @typedef {[title: string, cell: (row: T) => Child]} Column
 */

/** A cell with more text may break within a word. A shorter one, such as an address, keeps its width. */
const SHORT_CHARS_MAX = 24;

/** @type {(title: string, parts?: { crumbs?: Child, about?: Child, actions?: Child }) => HTMLElement} */
export const heading = (title, { crumbs, about, actions } = {}) =>
  h("header", { class: "heading" },
    h("div", {},
      crumbs && h("nav", { class: "crumbs", "aria-label": "Breadcrumbs" }, crumbs),
      h("h1", {}, title),
      about && h("div", { class: "muted row" }, about)),
    row(actions));

/** @type {(title: string, aside: Child, ...content: Child[]) => HTMLElement} */
export const card = (title, aside, ...content) =>
  h("section", { class: "card", "data-key": title, "aria-label": title },
    h("header", {}, h("h2", {}, title), row(aside)), content);

/** @type {(...content: Child[]) => HTMLElement} */
export const panel = (...content) => h("div", { class: "card" }, content);

/** @type {(...content: Child[]) => HTMLElement} */
export const row = (...content) => h("div", { class: "row" }, content);

/** @type {(...content: Child[]) => HTMLElement} */
export const columns = (...content) => h("div", { class: "columns" }, content);

/** @type {(...content: Child[]) => HTMLElement} */
export const padded = (...content) => h("div", { class: "padded stack" }, content);

/** @type {(...content: Child[]) => HTMLElement} */
export const empty = (...content) => h("p", { class: "empty" }, content);

/** @type {(...content: Child[]) => HTMLElement} */
export const muted = (...content) => h("span", { class: "muted" }, content);

/** @type {(text: string) => HTMLElement} */
export const code = (text) => h("code", {}, text);

/** @type {(href: string, ...content: Child[]) => HTMLElement} */
export const link = (href, ...content) => h("a", { href }, content);

/** @type {(text: string, tone?: Tone) => HTMLElement} */
export const badge = (text, tone) => h("span", { class: `badge ${tone ?? ""}` }, text);

/** @type {(tone: Tone, ...content: Child[]) => HTMLElement} */
export const notice = (tone, ...content) => h("div", { class: `notice ${tone}` }, icon(tone), h("p", {}, content));

/** @type {(label: Child, onclick: () => unknown, kind?: "primary" | "danger") => HTMLElement} */
export const button = (label, onclick, kind) =>
  // Without the key, a refresh could give the focused button the action of its neighbour.
  h("button", { type: "button", class: `button ${kind ?? ""}`, "data-key": String(label), onclick }, label);

/**
 * A count in a table. Zeros recede, so that the rest stands out.
 * @type {(value: number | null | undefined, tone?: Tone) => Child}
 */
export const amount = (value, tone) =>
  value ? (tone ? badge(count(value), tone) : count(value)) : muted(value === 0 ? "0" : "–");

/** @type {(items: [label: string, value: Child, note?: Child, tone?: Tone | false][]) => HTMLElement} */
export const stats = (items) =>
  h("dl", { class: "stats card" }, items.map(([label, value, note, tone]) =>
    h("div", {}, h("dt", {}, label), h("dd", { class: tone }, value, note && h("small", {}, note)))));

/**
 * Names and values. Those without a value are left out.
 * @type {(items: [name: Child, value: Child][]) => HTMLElement}
 */
export const facts = (items) =>
  h("dl", { class: "facts" }, items.map(([name, value]) => !!value && [h("dt", {}, name), h("dd", {}, value)]));

/** @type {(items: [label: string, href: string, isCurrent: boolean][]) => HTMLElement} */
export const tabs = (items) =>
  h("nav", { class: "tabs", "aria-label": "Sections" },
    items.map(([label, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "page" }, label)));

/**
 * @template T
 * @param {T[]} rows
 * @param {(row: T) => string | number} key Keeps the focus with its row while rows come and go.
 * @param {Child} whenEmpty
 * @param {Column<T>[]} layout
 * @returns {HTMLElement}
 */
export function table(rows, key, whenEmpty, layout) {
  if (rows.length === 0) return empty(whenEmpty);
  const align = layout.map(([title]) => title.startsWith("#") && "number");
  const head = layout.map(([title], at) =>
    h("th", { scope: "col", class: align[at] },
      h("span", { class: title.startsWith("_") && "unseen" }, title.replace(/^[#_]/, ""))));
  // A narrow screen shows each cell with its label.
  const labels = layout.map(([title]) => !title.startsWith("_") && title.replace(/^#/, ""));
  const body = rows.map((item) => h("tr", { "data-key": key(item) }, layout.map(([, cell], at) => {
    const element = h("td", { class: align[at], "data-label": labels[at] }, cell(item));
    if (element.textContent.length > SHORT_CHARS_MAX) element.dataset.long = "";
    return element;
  })));
  return h("div", { class: "scroll" },
    h("table", { class: "table" }, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)));
}
