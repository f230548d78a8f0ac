// Single sign-on: the authorization code flow with PKCE, between the browser and an OpenID provider.

import { ApiError, caller } from "./http.js";

const PENDING_KEY = "skein.sign-on.pending";
const SESSION_KEY = "skein.sign-on";
const CALL_MS_MAX = 10_000;
const RETRY_MS = 2000;
/** After so many calls without a valid token, the login form returns, where a password still works. */
const FAILED_CALLS_MAX = 15;

/** @typedef {{ url: string, label: string | null, client_id: string, scopes: string[], audience: string }} Issuer */
/** @typedef {Issuer & { tokenUrl: string, revocationUrl?: string }} Provider */
/** @typedef {{ provider: Provider, state: string, verifier: string, hash: string }} PendingLogin */
/** @typedef {{ provider: Provider, jwt: string, refreshToken?: string, renewAt: number, expiresAt: number }} SignOn */

/** @type {SignOn | null} */
let current = null;
/** @type {Promise<void> | null} */
let renewal = null;
let failedCalls = 0;

/** @type {() => Promise<Issuer[]>} */
export const listIssuers = () => request("console/issuers.json");

/**
 * Sends the browser to the provider.
 * @type {(issuer: Issuer) => Promise<void>}
 */
export async function beginSignOn(issuer) {
  if (!isSecureContext) throw new Error("single sign-on needs HTTPS");
  /** @type {Record<string, string>} */
  const found = await request(`${issuer.url.replace(/\/$/, "")}/.well-known/openid-configuration`);
  if (found.issuer !== issuer.url) throw new Error(`the provider calls itself ${found.issuer}, not ${issuer.url}`);
  const target = new URL(found.authorization_endpoint);
  if (target.protocol !== new URL(issuer.url).protocol) throw new Error("the provider's login page lacks HTTPS");
  const [state, verifier] = [randomText(), randomText()];
  const challenge = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  const query = {
    response_type: "code",
    client_id: issuer.client_id,
    redirect_uri: ownUrl(),
    scope: [...new Set(["openid", ...issuer.scopes])].join(" "),
    state,
    code_challenge: base64Url(new Uint8Array(challenge)),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(query)) target.searchParams.set(name, value);
  const provider = { ...issuer, tokenUrl: found.token_endpoint, revocationUrl: found.revocation_endpoint };
  sessionStorage.setItem(PENDING_KEY, JSON.stringify({ provider, state, verifier, hash: location.hash }));
  location.assign(target);
}

/** Continues this tab's login, or completes the one from which the browser returns. Returns true for the latter. */
export async function resumeSignOn() {
  const answer = new URLSearchParams(location.search);
  /** @type {PendingLogin | null} */
  const pending = JSON.parse(sessionStorage.getItem(PENDING_KEY) ?? "null");
  const isExpected = pending !== null && answer.get("state") === pending.state;
  // The code must not stay in the history.
  if (answer.has("state")) history.replaceState(null, "", ownUrl() + (isExpected ? pending : location).hash);
  if (!isExpected) {
    const saved = sessionStorage.getItem(SESSION_KEY);
    if (saved) use(JSON.parse(saved));
    return false;
  }
  sessionStorage.removeItem(PENDING_KEY);
  const { provider, verifier } = pending;
  // RFC 9207: another provider's code must not be sent to this one.
  if ((answer.get("iss") ?? provider.url) !== provider.url) throw new Error("another provider has answered");
  const code = answer.get("code");
  if (!code) throw new Error(refusal(Object.fromEntries(answer)));
  const grant = { grant_type: "authorization_code", code, redirect_uri: ownUrl(), code_verifier: verifier };
  use(await redeem(provider, grant));
  return true;
}

/** Forgets the tokens, and asks the provider to revoke the refresh token. */
export function endSignOn() {
  if (current?.refreshToken && current.provider.revocationUrl) {
    const form = { client_id: current.provider.client_id, token: current.refreshToken };
    // The only copy is deleted in any case.
    request(current.provider.revocationUrl, form).catch(() => {});
  }
  current = null;
  sessionStorage.removeItem(SESSION_KEY);
}

/** @type {(signOn: SignOn) => void} */
function use(signOn) {
  if (signOn.jwt !== current?.jwt) failedCalls = 0;
  current = signOn;
  sessionStorage.setItem(SESSION_KEY, JSON.stringify(signOn));
  Object.assign(caller, { authorization: `Bearer ${signOn.jwt}`, beforeCall: renewIfDue });
}

/** Calls drive the renewal, since timers stop in a sleeping tab. They wait for it only if the token has expired. */
async function renewIfDue() {
  const old = current;
  if (!old?.refreshToken) return;
  if (Date.now() >= old.renewAt) renewal ??= renew(old, old.refreshToken);
  if (Date.now() < old.expiresAt) return;
  await renewal;
  // The node's refusal would end a login that can still be renewed, as when a laptop wakes before its network.
  if (current?.refreshToken && current.jwt === old.jwt && ++failedCalls <= FAILED_CALLS_MAX) {
    throw new ApiError(0, "", "the login cannot be renewed for now");
  }
}

/** @type {(old: SignOn, token: string) => Promise<void>} */
function renew(old, token) {
  return redeem(old.provider, { grant_type: "refresh_token", refresh_token: token })
    .catch((/** @type {unknown} */ error) => {
      const refreshToken = error instanceof ApiError && error.isTransient ? old.refreshToken : undefined;
      return { ...old, refreshToken, renewAt: Date.now() + RETRY_MS };
    })
    .then((next) => {
      renewal = null;
      if (current === old) use(next);
    });
}

/**
 * Some providers' access tokens are no JWTs, so the ID token is the second choice. Only the nodes verify a token.
 * @type {(provider: Provider, grant: Record<string, string>) => Promise<SignOn>}
 */
async function redeem(provider, grant) {
  /** @type {Record<string, string>} */
  const answer = await request(provider.tokenUrl, { client_id: provider.client_id, ...grant });
  const jwt = [answer.access_token, answer.id_token].find((token) =>
    [claimsOf(token).aud].flat().includes(provider.audience));
  if (!jwt) throw new Error(`the provider has issued no JWT for the audience "${provider.audience}"`);
  const now = Date.now();
  // A difference, since the provider's clock may differ from the browser's. Some providers backdate `iat`.
  const { exp = 0, iat = now / 1000 } = claimsOf(jwt);
  const lifetimeMs = Math.min(exp - iat, Number(answer.expires_in ?? Infinity)) * 1000;
  const refreshToken = answer.refresh_token ?? grant.refresh_token;
  return { provider, jwt, refreshToken, renewAt: now + lifetimeMs / 2, expiresAt: now + lifetimeMs };
}

/** @type {<T>(url: string, form?: Record<string, string>) => Promise<T>} */
async function request(url, form) {
  const post = form && { method: "POST", body: new URLSearchParams(form) };
  const response = await fetch(url, { ...post, signal: AbortSignal.timeout(CALL_MS_MAX) }).catch(() => {
    throw new ApiError(0, "", `${url} cannot be reached, or does not allow calls from ${location.origin}`);
  });
  const answer = await response.json().catch(() => null);
  if (response.ok && answer) return answer;
  throw new ApiError(response.status, "", answer?.error ? refusal(answer) : `${url} answers ${response.status}`);
}

/** @type {(token: string) => { aud?: string | string[], iat?: number, exp?: number }} */
function claimsOf(token) {
  try {
    return JSON.parse(atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"))) ?? {};
  } catch {
    return {};
  }
}

/** @type {(answer: Record<string, string>) => string} */
const refusal = (answer) => `the provider refuses the login: ${answer.error_description ?? answer.error}`;

const ownUrl = () => location.origin + location.pathname;

const randomText = () => base64Url(crypto.getRandomValues(new Uint8Array(32)));

/** @type {(bytes: Uint8Array) => string} */
const base64Url = (bytes) =>
  btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
