// Logs in and out, and knows what the user may do. That only decides what is offered: nodes check every call.

import { ApiError, basic, call, caller, path } from "./http.js";
import { endSignOn, resumeSignOn } from "./sign-on.js";

/** A working day. */
const TOKEN_TTL_MS = 8 * 3_600_000;
/** Creating a token needs a quorum, and operators must get in without one. */
const TOKEN_WAIT_MS = 4000;
const STORAGE_KEY = "skein.token";

/** @typedef {{ user: string, name: string, secret: string }} OwnToken A token that the console has created. */

export const session = {
  /** @type {User | null} Null where no login is required. */
  user: null,
  /** @type {Namespace[]} */
  namespaces: [],
};

/** Continues the login of this tab after a reload. Throws if a single sign-on has just failed. */
export async function resume() {
  const token = ownToken();
  if (token) caller.authorization = `Bearer ${token.secret}`;
  if (!(await resumeSignOn())) return;
  // The node's reason tells the user why the provider's token is not enough.
  await call("GET", "/whoami").catch((/** @type {unknown} */ error) => {
    if (!(error instanceof ApiError && error.isTransient)) throw error;
  });
}

/** Reads who the user is, and which namespaces it has. */
export async function describe() {
  /** @type {[{ user: User | null }, { namespaces: Namespace[] }]} */
  const [{ user }, { namespaces }] = await Promise.all([call("GET", "/whoami"), call("GET", "/namespaces")]);
  Object.assign(session, { user, namespaces });
}

/**
 * Exchanges the password for a token that expires. If that fails, the password is kept in memory only.
 * @type {(user: string, password: string) => Promise<void>}
 */
export async function logInWithPassword(user, password) {
  await logInWith(basic(user, password));
  const name = `console-${crypto.getRandomValues(new Uint32Array(1))[0].toString(36)}`;
  try {
    const body = { name, ttl_ms: TOKEN_TTL_MS };
    /** @type {{ secret: string }} */
    const { secret } = await call("POST", path`/users/${user}/tokens`, { body, timeoutMs: TOKEN_WAIT_MS });
    caller.authorization = `Bearer ${secret}`;
    sessionStorage.setItem(STORAGE_KEY, JSON.stringify({ user, name, secret }));
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
  }
}

/**
 * Keeps the token in memory only, since it may never expire.
 * @type {(token: string) => Promise<void>}
 */
export async function logInWithToken(token) {
  if (!/^[!-~]+$/.test(token)) throw new Error("this is no token: it has spaces or letters outside ASCII");
  await logInWith(`Bearer ${token}`);
}

/** Forgets the login, and revokes its token. Returns false if the token stays valid until it expires. */
export async function logOut() {
  const [token, authorization] = [ownToken(), caller.authorization];
  forget();
  if (!token) return true;
  const route = path`/users/${token.user}/tokens/${token.name}`;
  return call("DELETE", route, { authorization, timeoutMs: TOKEN_WAIT_MS }).then(() => true, () => false);
}

export function forget() {
  endSignOn();
  caller.authorization = "";
  sessionStorage.removeItem(STORAGE_KEY);
  Object.assign(session, { user: null, namespaces: [] });
}

export const isAdmin = () => !session.user || session.user.role === "ROLE_ADMIN";

export const isMonitor = () => isAdmin() || session.user?.role === "ROLE_MONITOR";

/**
 * Whether the user may do this to a queue or topic or, without a name, to any. Regular expressions count as matching:
 * their dialect is the node's.
 * @type {(action: "configure" | "publish" | "consume", namespace: string, name?: string) => boolean}
 */
export function permits(action, namespace, name) {
  if (isAdmin()) return true;
  const permission = session.user?.permissions.find((candidate) => candidate.namespace === namespace);
  if (!permission) return false;
  if (name === undefined || permission.regex) return permission[action].length > 0;
  // A partition counts as its queue.
  const names = [name, name.replace(/\/\d+$/, "")];
  return permission[action].some((pattern) => names.some((subject) => matches(pattern, subject)));
}

/** @type {(pattern: string, name: string) => boolean} */
function matches(pattern, name) {
  const [first, ...middle] = pattern.split("*");
  const last = middle.pop();
  if (last === undefined) return name === first;
  let at = first.length;
  for (const part of middle) {
    at = name.indexOf(part, at);
    if (at < 0) return false;
    at += part.length;
  }
  return name.startsWith(first) && name.endsWith(last) && at <= name.length - last.length;
}

/** @type {(authorization: string) => Promise<void>} */
async function logInWith(authorization) {
  await call("GET", "/whoami", { authorization });
  caller.authorization = authorization;
}

/** @type {() => OwnToken | null} */
const ownToken = () => JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "null");
