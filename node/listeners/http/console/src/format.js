// Writes numbers, sizes and times for people, and reads those that they type.

import { LargeInteger } from "./json.js";

const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

/** @type {Map<string, number>} */
const TIME_UNITS = new Map([["d", 86_400_000], ["h", 3_600_000], ["m", 60_000], ["s", 1000], ["ms", 1]]);
const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

/** @type {(value: number | LargeInteger) => string} */
export const count = (value) => WHOLE.format(value instanceof LargeInteger ? BigInt(String(value)) : value);

/** @type {(value: number) => string} */
export const compact = (value) => COMPACT.format(Math.round(value * 10) / 10);

/** @type {(value: number | undefined) => string} */
export const rate = (value) => (value === undefined ? "–" : `${compact(value)}/s`);

/** @type {(value: number, one: string, many?: string) => string} */
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** @type {<T>(items: T[], value: (item: T) => number) => number} */
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/** @type {(bytes: number) => string} */
export function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), SIZE_UNITS.length - 1);
  return `${Number((bytes / 1024 ** power).toFixed(1))} ${SIZE_UNITS[power]}`;
}

/**
 * Writes a duration as the command line does, such as `1h30m`: exactly, or with its largest `parts` only.
 * @type {(ms: number, parts?: number) => string}
 */
export function duration(ms, parts = TIME_UNITS.size) {
  const written = [];
  for (const [unit, length] of TIME_UNITS) {
    if (ms >= length) written.push(`${Math.floor(ms / length)}${unit}`);
    ms %= length;
  }
  return written.slice(0, parts).join("") || "0s";
}

/** @type {(ms: number) => string} */
export const roughly = (ms) => duration(Math.max(0, Math.round(ms / 1000) * 1000), 2);

/** @type {(atMs: number) => string} */
export const age = (atMs) => (atMs ? roughly(Date.now() - atMs) : "–");

/** @type {(atMs: number) => string} */
export const clock = (atMs) => new Date(atMs).toLocaleTimeString("en-GB");

/**
 * Writes a local date and time. Sweden's format is ISO 8601's.
 * @type {(atMs: number) => string}
 */
export const dateTime = (atMs) => new Date(atMs).toLocaleString("sv-SE");

/**
 * Turns the name of an enum's value into words: `ROLE_ADMIN` with the prefix `ROLE_` is `admin`.
 * @type {(name: string, prefix: string) => string}
 */
export const words = (name, prefix) => String(name).replace(prefix, "").replaceAll("_", " ").toLowerCase();

/** @type {(text: string) => number} */
export function parseCount(text) {
  if (!/^(\d+|\d{1,3}(,\d{3})+)$/.test(text)) throw new Error(`"${text}" is not a whole number`);
  return exact(Number(text.replaceAll(",", "")), text);
}

/**
 * Reads a duration in milliseconds. A number without a unit means seconds.
 * @type {(text: string) => number}
 */
export function parseDuration(text) {
  if (/^\d+(\.\d+)?$/.test(text)) return exact(Number(text) * 1000, text);
  if (!/^(\d+(\.\d+)? *(ms|[dhms]) *)+$/.test(text)) {
    throw new Error(`"${text}" is not a duration such as 500ms, 30s, 1h30m or 7d`);
  }
  const parts = [...text.matchAll(/([\d.]+) *(ms|[dhms])/g)];
  return exact(sum(parts, ([, value, unit]) => Number(value) * (TIME_UNITS.get(unit) ?? 0)), text);
}

/** @type {(text: string) => number} */
export function parseSize(text) {
  const found = /^(\d+(?:\.\d+)?) *(?:([kmgt])(i?))?b?$/i.exec(text);
  if (!found) throw new Error(`"${text}" is not a size such as 512KiB or 10GB`);
  const power = found[2] ? "kmgt".indexOf(found[2].toLowerCase()) + 1 : 0;
  return exact(Number(found[1]) * (found[3] ? 1024 : 1000) ** power, text);
}

/**
 * Writes a size so that `parseSize` reads the same number.
 * @type {(bytes: number) => string}
 */
export const exactSize = (bytes) => (bytes < 2 ** 52 && parseSize(size(bytes)) === bytes ? size(bytes) : String(bytes));

/**
 * Indents JSON without parsing its values, which would round large numbers. Returns nothing for other text.
 * @type {(text: string) => string | undefined}
 */
export function indentJson(text) {
  try {
    if (typeof JSON.parse(text) !== "object") return undefined;
  } catch {
    return undefined;
  }
  let depth = 0;
  // Without a bound, deep nesting would grow the text quadratically.
  const line = () => `\n${"  ".repeat(Math.min(depth, 16))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    depth += Number(token === "{" || token === "[") - Number(token === "}" || token === "]");
    if (token === "{" || token === "[" || token === ",") return token + line();
    if (token === "}" || token === "]") return line() + token;
    return token === ":" ? ": " : token.trim();
  });
}

/** @type {(value: number, text: string) => number} */
function exact(value, text) {
  if (value > Number.MAX_SAFE_INTEGER) throw new Error(`"${text}" is too large`);
  // 0 stands for a default or for no limit, which is not what a tiny value asks for.
  if (value > 0 && value < 1) throw new Error(`"${text}" is too small`);
  return Math.round(value);
}
