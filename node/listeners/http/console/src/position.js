// The field for a position in a queue.

import { input } from "./fields.js";
import { parseCount, parseDuration } from "./format.js";

/** @typedef {{ start?: string, offset?: number, time_ms?: number }} Position */

export const POSITION_HINT = "first, last, next, an offset such as 120, 10m for ten minutes ago, or 2026-11-26 14:30";

/** The names of a queue's ends, as on the command line. */
const ENDS = new Map([
  ["first", "FIRST"], ["oldest", "FIRST"], ["earliest", "FIRST"],
  ["last", "LAST"], ["newest", "LAST"],
  ["next", "NEXT"], ["end", "NEXT"], ["latest", "NEXT"],
]);

/** @type {(text: string) => boolean} */
export const isOldest = (text) => ENDS.get(text) === "FIRST";

/** @type {(label: string, value: string) => HTMLElement} */
export const positionField = (label, value) => input(label, "position", { value, required: true, hint: POSITION_HINT });

/**
 * A time without a zone is local, like those that the console shows.
 * @type {(text: string) => Position}
 */
export function parsePosition(text) {
  if (ENDS.has(text)) return { start: `GROUP_START_${ENDS.get(text)}` };
  if (/^[\d,]+$/.test(text)) return { offset: parseCount(text) };
  if (/^\d.*[dhms]$/.test(text)) return { time_ms: Math.max(0, Date.now() - parseDuration(text)) };
  const [, date, time = "00:00"] = /^(\d{4}-\d\d-\d\d)(?:[ T](\d.*))?$/.exec(text) ?? [];
  const timeMs = Date.parse(`${date}T${time}`);
  // Date.parse takes the 30th of February for a day in March.
  if (timeMs >= 0 && new Date(date).toISOString().startsWith(date)) return { time_ms: timeMs };
  throw new Error(`"${text}" is no position; write ${POSITION_HINT}`);
}
