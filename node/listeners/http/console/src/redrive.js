// Gives dead and parked messages another chance, or discards parked ones.

import { change } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { h } from "./dom.js";
import { fields, input, select } from "./fields.js";
import { count, parseCount, plural } from "./format.js";
import { path } from "./http.js";

/** @typedef {{ moved: number, duplicates: number, gone: number, more: boolean, cursor: string }} Redriven */

/** The most that a node moves in one call. */
const CALL_MESSAGES_MAX = 1000;
const WHO_GETS_IT = "A message goes back only to the group that failed it.";
const REASONS = [["", "Any"], ["max_deliveries"], ["rejected"], ["expired"], ["overflow"]];

/** @type {(queue: string, which: { group: string, offset?: number, discard?: boolean }) => void} */
export function unpark(queue, which) {
  const isOne = which.offset !== undefined;
  const what = isOne ? `message ${which.offset}` : "all parked messages";
  const whose = which.group ? `the group ${which.group}` : "every group";
  const scope = isOne ? `This applies to ${whose}.` : `This applies to ${whose}, whatever the filter shows.`;
  const action = async () => {
    /** @type {{ unparked_messages: number }} */
    const { unparked_messages: done } = await change("POST", path`/queues/${queue}/unpark`, which);
    return `${which.discard ? "Discarded" : "Redrove"} ${plural(done, "message")}`;
  };
  if (which.discard) confirm(`Discard ${what}?`, "Discard", `${scope} A discarded message counts as acked.`, action);
  else ask(`Redrive ${what}`, "Redrive", h("p", {}, `${scope} A message gets all its attempts again.`), action);
}

/** @type {(queue: string, offset: number) => void} */
export const redriveOne = (queue, offset) =>
  ask(`Redrive message ${offset}`, "Redrive", [h("p", {}, WHO_GETS_IT), targetField()], async (entered) =>
    summary(await change("POST", path`/queues/${queue}/redrive`, { offset, to: entered.text("to") || null })));

/** @type {(queue: string) => void} */
export function redriveAll(queue) {
  const scope =
    "This moves dead letters out of the queue, whatever the filter shows. " +
    "Its groups other than default still get them.";
  const progress = h("p", { role: "status" }, `${scope} ${WHO_GETS_IT}`);
  const limit = { value: CALL_MESSAGES_MAX, required: true };
  const choice = fields(select("Reason", "reason", REASONS), input("At most", "max", limit));
  const content = [progress, targetField(), choice];
  ask(`Redrive the dead letters in ${queue}`, "Redrive", content, async (entered) => {
    const max = entered.number("max", parseCount);
    const which = { to: entered.text("to") || null, reason: entered.text("reason") || null };
    let total = { moved: 0, duplicates: 0, gone: 0, more: true, cursor: "" };
    // Closing the dialog stops it, before the namespace can change.
    while (total.more && total.moved + total.duplicates < max && progress.closest("dialog")?.open) {
      const { moved, duplicates, gone, cursor } = total;
      const body = { ...which, cursor, messages_max: Math.min(max - moved - duplicates, CALL_MESSAGES_MAX) };
      /** @type {Redriven} */
      const step = await change("POST", path`/queues/${queue}/redrive`, body);
      total = { ...step, moved: moved + step.moved, duplicates: duplicates + step.duplicates, gone: gone + step.gone };
      progress.textContent = `Moved ${plural(total.moved, "message")} so far.`;
    }
    return summary(total);
  });
}

const targetField = () => input("To queue", "to", { placeholder: "where it came from" });

/** @type {(redriven: Redriven) => string} */
const summary = ({ moved, duplicates, gone, more }) =>
  [
    `Moved ${plural(moved, "message")}`,
    duplicates > 0 && `${count(duplicates)} had been moved before`,
    gone > 0 && `${count(gone)} stay because their queue or group is gone`,
    more && "there may be more",
  ].filter(Boolean).join("; ");
