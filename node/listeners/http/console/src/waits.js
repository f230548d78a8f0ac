// Says why a consumer group's messages are not being delivered, and what helps.

import { h } from "./dom.js";
import { plural, roughly, words } from "./format.js";
import { href } from "./router.js";
import { link, notice } from "./widgets.js";

/** @import { Tone } from "./widgets.js" */

/** `EXTRA_WAIT_REASON_TRANSACTION`, which JSON has as its number. */
const TRANSACTION = "11";
/** `EXTRA_WAIT_REASON_PAUSED`, likewise. */
export const PAUSED = "12";

/** @type {Record<string, [tone: Tone, title: string, explanation: string] | undefined>} */
const REASONS = {
  NO_CONSUMER: [
    "warn", "No consumer",
    "None is connected. A worker that polls counts only while its call waits.",
  ],
  NO_CREDIT: [
    "warn", "No credit",
    "Every consumer holds as much as its credit allows. Check that they ack, add consumers, or raise the credit.",
  ],
  HELD_KEY: ["accent", "Held key", "An earlier message with the same key has to be settled first."],
  BACKOFF: ["warn", "Backoff", "What a consumer returns is delivered again only after a delay."],
  SCHEDULED: ["accent", "Scheduled", "The publisher set a delay or a delivery time."],
  DEAD_LETTERS: ["bad", "Dead letters", "The dead-letter queue is not accepting messages. Check whether it is full."],
  SINGLE_ACTIVE_CONSUMER: ["warn", "Single active consumer", "It has used up its credit, while the others stand by."],
  FAILOVER: ["accent", "Failover", "The new leader waits a moment for consumers to report what they hold."],
  ISOLATION: [
    "warn", "Isolation",
    "Consumers were lost while they held messages. Those are delivered one at a time, to find a poison message.",
  ],
  OLDER_PARTITIONS: ["accent", "Older partitions", "Partitions were added. The group first finishes what came before."],
  [PAUSED]: ["accent", "Paused", "Nothing is delivered until the group is resumed."],
  [TRANSACTION]: ["accent", "Open transaction", "Its messages, and all later ones, are held back until it ends."],
};

/** @type {(wait: Wait, queue: string) => HTMLElement} */
export function waitNotice({ reason, messages, next_due_at_ms: dueMs }, queue) {
  const [tone, title, explanation] =
    REASONS[String(reason).replace("WAIT_REASON_", "")] ?? ["warn", words(reason, "WAIT_REASON_"), ""];
  return notice(tone,
    h("strong", {}, `${title}: ${plural(messages, "message waits", "messages wait")}. `),
    explanation,
    reason === TRANSACTION && [" ", link(href(["transactions"], { queue }), "Show transactions")],
    dueMs > 0 && ` The next is due in ${roughly(dueMs - Date.now())}.`);
}
