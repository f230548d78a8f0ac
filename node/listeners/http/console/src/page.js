// Keeps the page that is open up to date.

import { explain } from "./dialog.js";
import { h, patch } from "./dom.js";
import { ApiError } from "./http.js";
import { href } from "./router.js";
import { empty, heading, link, notice, panel } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/**
 * Reads what a page shows. It gets the names in the address. If it returns a function, that draws the page again
 * whenever the cluster changes, without waiting for the next read.
 * @typedef {(page: Page, ...names: string[]) => Promise<Child | (() => Child)>} View
 */

/** Nodes cache their totals for as long. */
const REFRESH_MS = 2000;

export class Page {
  #problem = h("div", { class: "problem" });
  #content = h("div", { class: "page" }, empty("Loading…"));
  #read;
  #turn = 0;
  #timer = 0;
  /** @type {(() => Child) | undefined} */
  #draw;
  /** @type {{ key: string, value: unknown } | undefined} */
  #kept;

  /**
   * @param {HTMLElement} main
   * @param {View} view
   * @param {string[]} names
   */
  constructor(main, view, names) {
    this.#read = () => view(this, ...names);
    main.replaceChildren(this.#problem, this.#content);
    void this.refresh();
  }

  /** Reads again now. The answers to earlier reads are dropped. */
  async refresh() {
    this.stop();
    const turn = this.#turn;
    try {
      const content = await this.#read();
      if (turn === this.#turn) this.#show(content);
    } catch (error) {
      if (turn === this.#turn) this.#fail(error);
    }
    if (turn === this.#turn && !document.hidden) this.#timer = setTimeout(() => this.refresh(), REFRESH_MS);
  }

  /** Reads again, also what `once` has kept. */
  reload() {
    this.#kept = undefined;
    void this.refresh();
  }

  redraw() {
    if (this.#draw) this.#fill(this.#draw());
  }

  stop() {
    this.#turn++;
    clearTimeout(this.#timer);
  }

  /**
   * Reads something that is too costly to poll only when the address has changed.
   * @template T
   * @param {() => Promise<T>} read
   * @returns {Promise<T>}
   */
  async once(read) {
    const [key, turn] = [location.hash, this.#turn];
    if (this.#kept?.key === key) return /** @type {T} */ (this.#kept.value);
    const value = await read();
    if (turn === this.#turn && !(value instanceof ApiError && value.isTransient)) this.#kept = { key, value };
    return value;
  }

  /**
   * Whether a value from `once` is still on the screen.
   * @param {unknown} value
   */
  shows(value) {
    return this.#content.isConnected && this.#kept?.key === location.hash && this.#kept.value === value;
  }

  /** @param {Child | (() => Child)} content */
  #show(content) {
    this.#draw = typeof content === "function" ? content : undefined;
    patch(this.#problem, []);
    this.#fill(typeof content === "function" ? content() : content);
    this.#content.classList.remove("stale");
    document.title = `${this.#content.querySelector("h1")?.textContent} · Skein`;
  }

  /**
   * Keeps the focus with a row that has moved, or in the page if the row is gone.
   * @param {Child} content
   */
  #fill(content) {
    const focused = document.activeElement;
    const hadFocus = focused instanceof HTMLElement && this.#content.contains(focused);
    patch(this.#content, content);
    const isLost = hadFocus && document.activeElement === document.body;
    if (isLost) (focused.isConnected ? focused : this.#content.parentElement)?.focus({ preventScroll: true });
  }

  /** @param {unknown} error */
  #fail(error) {
    if (!(error instanceof ApiError)) reportError(error);
    if (error instanceof ApiError && error.isTransient) {
      this.#content.classList.add("stale");
      if (!this.#content.querySelector("h1")) patch(this.#content, heading("Not available at the moment"));
      // The frame says when the node does not answer at all.
      patch(this.#problem, error.status !== 0 && notice("warn", `${explain(error)}. Trying again…`));
      return;
    }
    const status = error instanceof ApiError ? error.status : 0;
    const title = status === 404 ? "Not found" : status === 403 ? "Not allowed" : "This page cannot be shown";
    this.#show([heading(title), panel(empty(`${explain(error)}. `, link(href([]), "Go to the overview")))]);
  }
}
