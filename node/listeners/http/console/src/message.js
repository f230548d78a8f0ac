// Shows one message. Whatever it holds is shown as text, and never rendered or run.

import { CHARS_MAX, describeBody, toBytes } from "./body.js";
import { closeDialogs, show } from "./dialog.js";
import { h } from "./dom.js";
import { dateTime, size } from "./format.js";
import { redriveOne, unpark } from "./redrive.js";
import { may } from "./router.js";
import { button, code, facts, muted, notice, row } from "./widgets.js";

/** @import { Child } from "./dom.js" */

const PREVIEW_CHARS = 200;
/** Narrower windows get 8 bytes in a line of a dump, instead of 16. */
const WIDE_PX = 700;
/** Fields that have a place of their own in the dialog. */
const SHOWN_APART = new Set(["amqp", "body", "headers", "offset", "partition"]);
const DELIVERY_MODES = new Map([[1, "1 (transient)"], [2, "2 (persistent)"]]);

/** @type {(bytes: Bytes) => HTMLElement} */
export const preview = (bytes) => h("code", { class: "clip" }, brief(bytes));

/** @type {(bytes: Bytes) => string} */
export const brief = (bytes) => asText(bytes).slice(0, PREVIEW_CHARS);

/** @type {(bytes: Bytes) => string} */
export const asText = (bytes) => (typeof bytes === "string" ? bytes : `0x${bytes.hex}`);

/**
 * Where and why a dead letter died.
 * @type {(message: Message) => { queue: Bytes, reason: Bytes } | undefined}
 */
export function deathOf({ headers, deaths }) {
  const queue = headers?.["skein-dead-letter-queue"];
  return queue ? { queue, reason: headers["skein-dead-letter-reason"] ?? "unknown" } : deaths?.[0];
}

/** @type {(queue: string, message: Message, parked: { group: string } | false) => Promise<void>} */
export async function showMessage(queue, message, parked) {
  const { offset, partition, body } = message;
  // An offset means something only in one partition.
  const source = partition === undefined || queue.endsWith(`/${partition}`) ? queue : `${queue}/${partition}`;
  const death = deathOf(message);
  // AMQP's own headers have types, arrays and tables.
  const { headers: typed, ...amqp } = message.amqp ?? {};
  const headers = Object.entries({ ...message.headers, ...typed });
  const properties = Object.entries(message)
    .filter(([name]) => !SHOWN_APART.has(name) && !(name === "amqp_properties" && message.amqp));
  const amqpProperties = Object.entries(amqp).filter(([name, value]) => value !== message[name]);
  const bytes = toBytes(body);
  const { text, isBinary, notes } = await describeBody(bytes, innerWidth < WIDE_PX ? 8 : 16);
  /** @type {(next: () => void) => () => void} */
  const instead = (next) => () => [closeDialogs(), next()];
  show(`Message ${offset} of ${source}`, [
    death && notice("warn", `A dead letter from ${brief(death.queue)}: ${brief(death.reason)}`),
    facts(properties.map(([name, value]) => property(name, value))),
    amqpProperties.length > 0 && [h("h3", {}, "AMQP properties"), facts(amqpProperties.map(amqpProperty))],
    headers.length > 0 && [h("h3", {}, "Headers"), facts(headers.map(([name, value]) => [name, field(value)]))],
    h("h3", {}, "Body ", muted(size(bytes.length))),
    h("pre", { tabindex: 0, class: isBinary && "dump" }, text),
    notes.length > 0 && muted(notes.join(" ")),
    row(
      button("Download the body", () => download(bytes, `message-${offset}.bin`)),
      parked && may("publish", queue) && button("Redrive", instead(() => unpark(source, { ...parked, offset }))),
      parked && button("Discard", instead(() => unpark(source, { ...parked, offset, discard: true })), "danger"),
      !parked && death && may("publish") && button("Redrive", instead(() => redriveOne(source, offset)))),
  ]);
}

/** @type {(name: string, value: unknown) => [Child, Child]} */
function property(name, value) {
  const isTime = /_(at|timestamp)_ms$/.test(name) && typeof value === "number";
  const label = (isTime ? name.replace(/_ms$/, "") : name).replaceAll("_", " ");
  return [label.charAt(0).toUpperCase() + label.slice(1), field(isTime ? dateTime(value) : value)];
}

/** @type {(property: [name: string, value: unknown]) => [Child, Child]} */
function amqpProperty([name, value]) {
  if (name === "timestamp" && typeof value === "number") return [name, field(`${value} (${dateTime(value * 1000)})`)];
  return [name, field((name === "delivery_mode" && DELIVERY_MODES.get(Number(value))) || value)];
}

/** @type {(value: unknown) => HTMLElement} */
function field(value) {
  const isHex = value instanceof Object && "hex" in value && typeof value.hex === "string";
  const isBytes = typeof value === "string" || (isHex && Object.keys(value).length === 1);
  return code((isBytes ? asText(/** @type {Bytes} */ (value)) : JSON.stringify(value)).slice(0, CHARS_MAX));
}

/** @type {(bytes: Uint8Array<ArrayBuffer>, name: string) => void} */
function download(bytes, name) {
  // With this type, no browser opens it as a page of the console's origin.
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href, download: name }).click();
  URL.revokeObjectURL(href);
}
