// Searches a queue's messages. A node scans a part for each call, so a search shows its progress and can be stopped.

import { searchMessages } from "./api.js";
import { explain } from "./dialog.js";
import { h } from "./dom.js";
import { Entered, input, select } from "./fields.js";
import { count, plural } from "./format.js";
import { messageTable } from "./messages.js";
import { PAGE_SIZE } from "./paging.js";
import { parsePosition } from "./position.js";
import { go, here, parameter } from "./router.js";
import { button, empty, notice, padded, panel, row } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Page } from "./page.js" */

/** The fields of the request, and their labels. */
const PLACES = [
  ["text", "Any field"],
  ["message_id", "Message id"],
  ["correlation_id", "Correlation id"],
  ["key", "Key"],
  ["body_contains", "Body"],
];
/** A page of matches ends at this much JSON, like a page of browsed messages. */
const PAGE_CHARS_MAX = 4 << 20;

/** @type {(page: Page, queue: Queue) => Promise<() => Child>} */
export async function searchTab(page, queue) {
  if (!parameter("q")) return () => panel(toolbar(page), empty("Finds stored messages, and consumes nothing."));
  const scan = await page.once(async () => new Scan(page, queue.name));
  return () => panel(
    toolbar(page),
    padded(scan.problem && notice("bad", scan.problem), progress(scan)),
    messageTable(queue, scan.matches, scan.more ? "No match so far." : "No stored message matches.", false));
}

/** The search that the address describes. It starts at once, and ends when the user leaves that address. */
class Scan {
  /** @type {Message[]} The current page of matches. */
  matches = [];
  found = 0;
  scanned = 0;
  remaining = 0;
  more = true;
  isRunning = false;
  problem = "";
  /** @type {import("./http.js").Query | undefined} Kept, so that `10m` does not move during a pause. */
  #conditions;
  #chars = 0;
  #cursor = "";
  #turn = 0;
  #page;
  #queue;

  /**
   * @param {Page} page
   * @param {string} queue
   */
  constructor(page, queue) {
    this.#page = page;
    this.#queue = queue;
    void this.run();
  }

  get isFull() {
    return this.matches.length >= PAGE_SIZE || this.#chars >= PAGE_CHARS_MAX;
  }

  async run() {
    const turn = ++this.#turn;
    if (this.isFull) [this.matches, this.#chars] = [[], 0];
    [this.isRunning, this.problem] = [true, ""];
    try {
      this.#conditions ??= conditions();
      do {
        this.#page.redraw();
        const messages_max = PAGE_SIZE - this.matches.length;
        const part = await searchMessages(this.#queue, { ...this.#conditions, messages_max, cursor: this.#cursor });
        if (turn !== this.#turn) return;
        this.matches.push(...part.messages);
        this.found += part.messages.length;
        this.#chars += JSON.stringify(part.messages).length;
        this.scanned += part.scanned_messages;
        [this.remaining, this.more, this.#cursor] = [part.remaining_messages, part.more, part.cursor];
      } while (this.more && !this.isFull && this.#page.shows(this));
    } catch (error) {
      if (turn !== this.#turn) return;
      this.problem = explain(error);
    }
    this.stop();
  }

  /** Drops the answer that is on its way. `run` asks for that part again. */
  stop() {
    this.#turn++;
    this.isRunning = false;
    this.#page.redraw();
  }
}

/** @type {() => import("./http.js").Query} */
function conditions() {
  const [field] = PLACES.find(([name]) => name === parameter("in")) ?? PLACES[0];
  const since = parameter("since");
  const from_time_ms = since && parsePosition(since).time_ms;
  if (from_time_ms === undefined) throw new Error(`"${since}" is not a time such as 10m or 2026-11-26 14:30`);
  return { [field]: parameter("q"), from_time_ms };
}

/** @type {(scan: Scan) => Child} */
function progress(scan) {
  const { more, isRunning, scanned, remaining, found } = scan;
  const state = isRunning ? "Searching" : more ? "Stopped" : "Finished";
  return row(
    h("progress", { "aria-label": "Scanned", value: more ? scanned / Math.max(1, scanned + remaining) : 1 }),
    more && (isRunning
      ? button("Stop", () => scan.stop())
      : button(scan.isFull ? "Next matches" : "Continue", () => scan.run())),
    // Screen readers announce this part only, since the rest changes with every call.
    h("strong", { role: "status" }, `${state}: ${plural(found, "match", "matches")}`),
    `${plural(scanned, "message")} scanned${more && remaining > 0 ? `, up to ${count(remaining)} left` : ""}`);
}

/** @type {(page: Page) => Child} */
function toolbar(page) {
  /** @type {(event: Event) => void} */
  const onsubmit = (event) => {
    event.preventDefault();
    const { text } = new Entered(event);
    const address = here({ q: text("q"), in: text("in"), since: text("since") });
    if (address === here({})) page.reload();
    else go(address);
  };
  return h("form", { class: "toolbar", role: "search", onsubmit },
    input("Search for", "q", { value: parameter("q"), placeholder: "A-10333", required: true, wide: true }),
    select("In", "in", PLACES, parameter("in")),
    input("From", "since", { value: parameter("since"), placeholder: "10m, or a date" }),
    h("button", { class: "button" }, "Search"));
}
