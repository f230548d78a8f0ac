// Makes calls to the HTTP API of the node that served the page.

import { parseJson } from "./json.js";

/** A node that was cut off closes no connection, so a read has to time out for the console to notice. */
const READ_MS_MAX = 12_000;
/** Longer than a node waits for a leader, so that its own answer comes first. */
const CHANGE_MS_MAX = 60_000;

/** @typedef {Record<string, string | number | boolean | null | undefined>} Query Empty values are left out. */
/** @typedef {{ query?: Query, body?: object, authorization?: string, timeoutMs?: number }} Options */

/** The credentials of calls, the hook that renews them, and the hook for when the node refuses them. */
export const caller = { authorization: "", beforeCall: async () => {}, onRefused: () => {} };

export class ApiError extends Error {
  /**
   * @param {number} status 0 if the node did not answer.
   * @param {string} reason
   * @param {string} message
   */
  constructor(status, reason, message) {
    super(message);
    this.status = status;
    this.reason = reason;
  }

  get isTransient() {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

/**
 * Builds a path, and encodes the names in it. Browsers would resolve the names `.` and `..`, so that a call would
 * reach another route; the API reads them with a tab behind.
 * @type {(parts: TemplateStringsArray, ...names: (string | number)[]) => string}
 */
export function path(parts, ...names) {
  if (names.includes("")) throw new Error("a name must not be empty");
  return String.raw(parts, ...names.map((name) => encodeURIComponent(name).replace(/^\.\.?$/, "$&%09")));
}

/** @type {(query: Query) => string} */
export function search(query) {
  const set = Object.entries(query).filter(([, value]) => (value ?? "") !== "" && value !== false);
  return set.length > 0 ? `?${new URLSearchParams(set.map(([name, value]) => [name, String(value)]))}` : "";
}

/** @type {(user: string, password: string) => string} */
export const basic = (user, password) =>
  `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)))}`;

/**
 * @template T
 * @param {string} method
 * @param {string} route
 * @param {Options} options
 * @returns {Promise<T>}
 */
export async function call(method, route, options = {}) {
  await caller.beforeCall();
  const { query = {}, body, authorization = caller.authorization } = options;
  const headers = new Headers(authorization ? { authorization } : {});
  if (body) headers.set("content-type", "application/json");
  const signal = AbortSignal.timeout(options.timeoutMs ?? (method === "GET" ? READ_MS_MAX : CHANGE_MS_MAX));
  let response, text;
  try {
    const url = `api/v1${route}${search(query)}`;
    response = await fetch(url, { method, headers, signal, cache: "no-store", body: body && JSON.stringify(body) });
    text = await response.text();
  } catch {
    const outcome = method === "GET" ? "" : "; the change may have been made, so check before you repeat it";
    throw new ApiError(0, "", `the node does not answer${outcome}`);
  }
  if (response.ok) return parseJson(text);
  if (response.status === 401 && !options.authorization && authorization === caller.authorization) caller.onRefused();
  // A proxy in front of a dead node answers in words of its own.
  const isJson = response.headers.get("content-type")?.startsWith("application/json");
  const error = isJson ? JSON.parse(text).error : undefined;
  throw new ApiError(response.status, error?.reason ?? "", error?.message ?? `HTTP status ${response.status}`);
}

/**
 * Returns a refusal instead of throwing it, for a part that its page can do without.
 * @type {<T>(answer: Promise<T>) => Promise<T | ApiError>}
 */
export const attempt = (answer) =>
  answer.catch((/** @type {unknown} */ error) => {
    if (error instanceof ApiError && error.status !== 0) return error;
    throw error;
  });

/**
 * Returns nothing if a call fails, for a detail that must not keep its page from showing.
 * @type {<T>(answer: Promise<T>) => Promise<T | undefined>}
 */
export const optional = (answer) => answer.catch(() => undefined);
