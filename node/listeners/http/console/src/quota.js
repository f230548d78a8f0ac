// Shows and edits the quota of a user or a namespace.

import { fields, input } from "./fields.js";
import { count, exactSize, parseCount, parseSize } from "./format.js";
import { muted } from "./widgets.js";

/** @import { Child } from "./dom.js" */

/** @type {[name: string, label: string, write: (value: number) => string, parse: (text: string) => number][]} */
const LIMITS = [
  ["connections", "Connections to each node", count, parseCount],
  ["queues", "Queues", count, parseCount],
  ["stored_bytes", "Stored size", exactSize, parseSize],
  ["publish_messages_per_s", "Messages published per second", count, parseCount],
  ["publish_bytes_per_s", "Size published per second", exactSize, parseSize],
];

/** @type {(quota: Quota | null) => Child} */
export const quotaText = (quota) =>
  LIMITS.flatMap(([name, label, write]) => (quota?.[name] ? `${label}: ${write(quota[name])}` : [])).join(" · ") ||
  muted("no limits");

/** @type {(quota: Quota | null) => Child} */
export const quotaFields = (quota) =>
  fields(LIMITS.map(([name, label, write]) =>
    input(label, name, { value: quota?.[name] ? write(quota[name]) : "", placeholder: "no limit" })));

/** @type {(entered: import("./fields.js").Entered) => Quota} */
export const enteredQuota = (entered) =>
  Object.fromEntries(LIMITS.map(([name, , , parse]) => [name, entered.number(name, parse)]));
