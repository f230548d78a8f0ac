// Lists a group's oldest unacked messages, and retries, dead-letters or acks one of them.

import { change } from "./api.js";
import { confirm, explain } from "./dialog.js";
import { h } from "./dom.js";
import { age, roughly, words } from "./format.js";
import { ApiError, path } from "./http.js";
import { asText, brief } from "./message.js";
import { href } from "./router.js";
import { amount, badge, button, card, code, empty, link, muted, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

const TITLE = "Oldest unacked messages";
/** Longer text is folded, so that a stack trace does not fill the page. */
const SUMMARY_CHARS = 60;

const ACTIONS = [
  { verb: "Retry", done: "Retrying", action: "RETRY", effect: "It is delivered again now." },
  {
    verb: "Dead-letter", done: "Dead-lettered", action: "DEAD_LETTER",
    effect: "It goes to the dead-letter queue, or is parked if there is none.",
  },
  { verb: "Ack", done: "Acked", action: "ACK", effect: "The group skips it, and it may be deleted for good." },
];

/** @type {(queue: string, group: string, found: { messages: UnackedMessage[] } | ApiError) => Child} */
export function unackedCard(queue, group, found) {
  if (found instanceof ApiError) return card(TITLE, false, empty(explain(found)));
  /** @type {(message: UnackedMessage) => string} */
  const place = ({ partition, offset }) => (partition === null ? String(offset) : `${partition} / ${offset}`);
  return card(TITLE, false, table(found.messages, place, "No message waits.", [
    [found.messages[0]?.partition === null ? "Offset" : "Partition / offset", (message) =>
      link(href(["queues", sourceOf(queue, message)], { tab: "messages", from: message.offset }), place(message))],
    ["Key", ({ key }) => foldedText(asText(key))],
    ["#Age", (message) => age(message.published_at_ms)],
    ["State", state],
    ["#Attempts", (message) => amount(message.attempts)],
    ["Consumer", ({ consumer }) => consumer || muted("–")],
    ["Last error", ({ error }) => foldedText(error)],
    ["_Actions", (message) => row(ACTIONS.filter(({ action }) => action !== "RETRY" || mayRetry(message)).map((how) =>
      button(how.verb, () => resolve(queue, group, message, how), how.action === "ACK" ? "danger" : undefined)))],
  ]));
}

/** @type {(message: UnackedMessage) => boolean} */
const mayRetry = ({ state, attempts }) => attempts > 0 && /_(LEASED|DELAYED)$/.test(state);

/**
 * The page of one partition is told that partition's number too.
 * @type {(queue: string, message: UnackedMessage) => string}
 */
const sourceOf = (queue, { partition }) =>
  (partition === null || queue.endsWith(`/${partition}`) ? queue : `${queue}/${partition}`);

/** @type {(message: UnackedMessage) => Child} */
const state = ({ state, attempts, due_at_ms: dueMs }) => row(
  badge(words(state, "UNACKED_STATE_"), state === "UNACKED_STATE_LEASED" ? "accent" : attempts ? "warn" : undefined),
  dueMs > 0 && h("time", { class: "muted" }, `due in ${roughly(dueMs - Date.now())}`));

/** @type {(text: string) => Child} */
function foldedText(text) {
  if (text.length <= SUMMARY_CHARS) return text ? code(text) : muted("–");
  return h("details", {}, h("summary", {}, code(`${text.slice(0, SUMMARY_CHARS)}…`)), h("pre", {}, text));
}

/** @type {(queue: string, group: string, message: UnackedMessage, how: typeof ACTIONS[0]) => void} */
function resolve(queue, group, message, { verb, done, action, effect }) {
  const [{ offset, key }, source] = [message, sourceOf(queue, message)];
  const consequence = [
    key && ["Its key is ", code(brief(key)), ". "], effect, " A consumer that is working on it loses its lease.",
  ];
  confirm(`${verb} message ${offset} of ${source}?`, verb, consequence, async () => {
    const body = { offset, action: `MESSAGE_ACTION_${action}` };
    await change("POST", path`/queues/${source}/groups/${group}/resolve`, body);
    return `${done} message ${offset}`;
  });
}
