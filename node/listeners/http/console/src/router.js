// Reads and writes the address after `#`, which holds the page, its namespace and its filters.

import { search } from "./http.js";
import { permits, session } from "./session.js";

/** @import { Query } from "./http.js" */

/** @type {() => { parts: string[], query: URLSearchParams }} */
export function route() {
  const [, parts, query] = /^#?\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { parts: parts.split("/").filter(Boolean).map(decode), query: new URLSearchParams(query) };
}

/** @type {(name: string) => string} */
export const parameter = (name) => route().query.get(name) ?? "";

/** The namespace in the address. Without one, `default`, or the user's first if it has no part in that. */
export function namespace() {
  const names = session.namespaces.map(({ name }) => name);
  return parameter("ns") || (names.includes("default") ? "default" : (names[0] ?? "default"));
}

/** @type {(action: "configure" | "publish" | "consume", name?: string) => boolean} */
export const may = (action, name) => permits(action, namespace(), name);

/**
 * The address of a page in the current namespace.
 * @type {(parts: string[], query?: Query) => string}
 */
export function href(parts, query = {}) {
  const ns = query.ns ?? namespace();
  return `#/${parts.map(encodeURIComponent).join("/")}${search({ ...query, ns: ns !== "default" && ns })}`;
}

/**
 * The address of this page with other parameters.
 * @type {(changes: Query) => string}
 */
export const here = (changes) => href(route().parts, { ...Object.fromEntries(route().query), ...changes });

/** @type {(address: string) => void} */
export const go = (address) => location.assign(address);

/** @type {(part: string) => string} */
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}
