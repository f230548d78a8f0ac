// Searches and pages through lists. Nodes do both, so a list's length does not matter to the browser.

import { h } from "./dom.js";
import { Entered, input } from "./fields.js";
import { here, parameter } from "./router.js";
import { link, muted, row } from "./widgets.js";

/** @import { Child } from "./dom.js" */

export const PAGE_SIZE = 50;
/** The most that nodes list at once, and more than the partitions that a queue can have. */
export const PAGE_SIZE_MAX = 1000;

/** Someone who types on does not need the list in between. */
const TYPING_PAUSE_MS = 150;
/** More pages than anyone goes back through. */
const TRAIL_MAX = 500;

/**
 * The address of the page before, by that of a page. Nodes only page forwards.
 * @type {Map<string, string>}
 */
const trail = new Map();
let typing = 0;

/**
 * A field that sets the parameter `q` as the user types.
 * @type {(label: string, beside?: Child) => HTMLElement}
 */
export function searchBar(label, beside) {
  /** @type {(event: Event) => void} */
  const oninput = (event) => {
    const [from, to] = [location.hash, here({ q: new Entered(event).exact("q"), after: "" })];
    clearTimeout(typing);
    typing = setTimeout(() => location.hash === from && location.replace(to), TYPING_PAUSE_MS);
  };
  return h("form", { class: "toolbar", role: "search", onsubmit: (event) => event.preventDefault() },
    input(label, "q", { type: "search", value: parameter("q"), wide: true, oninput }), beside);
}

/**
 * Links that set the parameter `after`.
 * @type {(summary: string, next: string | false | undefined) => Child}
 */
export function pager(summary, next) {
  const isFirst = !parameter("after");
  if (isFirst && !next) return false;
  if (trail.size > TRAIL_MAX) trail.clear();
  if (next) trail.set(here({ after: next }), here({}));
  const before = trail.get(here({}));
  /** @type {(label: string, address: string) => HTMLElement} */
  const step = (label, address) => h("a", { class: "button", href: address, "data-key": label }, label);
  return h("footer", {}, muted(summary), row(
    !isFirst && link(here({ after: "" }), "First page"),
    !isFirst && before && step("Previous", before),
    next && step("Next", here({ after: next }))));
}
