// How a client reaches its cluster: addresses, TLS, credentials and namespace.

import { readFileSync } from "node:fs";
import { basename } from "node:path";
import { type ConnectionOptions, createSecureContext } from "node:tls";
import { checkMs, SkeinError, textOf } from "./errors.js";

const ADDRESS = /^(?:https?:\/\/)?((?:[\w.-]+|\[[\dA-Fa-f:.]+\]):(\d{1,5}))\/?$/;

/** Operators find a connection or a consumer by this. */
export const PROCESS_NAME = `${basename(process.argv[1] ?? "node").replace(/[^!-~]/g, "").slice(0, 50)}:${process.pid}`;

export interface Logger {
  warn(text: string): void;
}

/** Without `servers`, missing options come from the `SKEIN_*` variables. */
export interface ConnectOptions {
  /** `host:port`, as a list or with commas. Default: `127.0.0.1:7101`. */
  servers?: string | readonly string[];
  /** Never dial the addresses that nodes advertise. */
  onlyGivenServers?: boolean;
  namespace?: string;
  user?: string;
  password?: string;
  /** An API token or a JWT. A function is asked before each call, so it should cache its token. */
  token?: string | (() => string | Promise<string>);
  /** Use TLS with the CAs that Node.js trusts. The next four options imply TLS. */
  tls?: boolean;
  /** A path or PEM, like `cert` and `key`. Files are read again for each connection. */
  ca?: string | Uint8Array;
  cert?: string | Uint8Array;
  key?: string | Uint8Array;
  tlsServerName?: string;
  /** The limit of a call with its retries. Default: 30,000. */
  timeoutMs?: number;
  /** Hears of failed handlers and lost nodes. Default: `console`. */
  logger?: Logger;
  /** Cancels `connect`, and has no effect afterwards. */
  signal?: AbortSignal;
}

/** @internal Options that have been checked. */
export class Config {
  readonly servers: string[];
  readonly onlyGivenServers: boolean;
  readonly timeoutMs: number;
  readonly renewsToken: boolean;
  readonly #options: ConnectOptions;
  readonly #usesTls: boolean;

  constructor(given: ConnectOptions) {
    // Credentials from the environment go only to the servers that it names.
    const options = (this.#options = given.servers === undefined ? withEnvironment(given) : { ...given });
    const { tls, ca, cert, key, tlsServerName, namespace = "default", user, password, token } = options;
    const servers = String(options.servers).split(",").map((server) => server.trim()).filter(Boolean);
    const hasScheme = (scheme: string) => servers.some((server) => server.startsWith(`${scheme}://`));
    this.servers = [...new Set(servers.map(addressOf))];
    this.onlyGivenServers = options.onlyGivenServers ?? false;
    this.timeoutMs = checkMs("timeoutMs", options.timeoutMs ?? 30_000, 1);
    this.renewsToken = typeof token === "function";
    this.#usesTls = Boolean(tls || ca || cert || key || tlsServerName || hasScheme("https"));

    check(servers.length > 0, "no server is given; name at least one as host:port");
    check(!(this.#usesTls && hasScheme("http")), "an http:// address asks for plain text, and other settings for TLS");
    check(cert || !key, "there is a key, but no client certificate (SKEIN_CERT)");
    const isName = /^[^\p{Cc}\p{Cs}]+$/u.test(namespace) && Buffer.byteLength(namespace) <= 255;
    check(isName, "a namespace has 1 to 255 bytes, and no control characters");
    if (typeof token === "string") bearer(token);
    if (token === undefined) {
      check((user === undefined) === (password === undefined), "a login needs both a user and a password");
      check(!user?.includes(":"), "the name of a user cannot contain a colon");
    }
    this.tls();
  }

  tls(): ConnectionOptions | undefined {
    if (!this.#usesTls) return undefined;
    const { ca, cert, key, tlsServerName } = this.#options;
    const secureContext = createSecureContext({
      ca: pem(ca, "CERTIFICATE", "ca"),
      cert: pem(cert, "CERTIFICATE", "cert"),
      key: pem(key || cert, "PRIVATE KEY", "key"),
    });
    return { secureContext, ALPNProtocols: ["h2"], ...(tlsServerName && { servername: tlsServerName }) };
  }

  async metadata(clusterId: string): Promise<Record<string, string>> {
    const { namespace } = this.#options;
    const authorization = await this.#authorization();
    return {
      "user-agent": `skein-typescript (${PROCESS_NAME})`,
      "skein-failover": "node",
      ...(clusterId && { "skein-cluster-id": clusterId }),
      ...(namespace && { "skein-namespace": encodeURIComponent(namespace) }),
      ...(authorization && { authorization }),
    };
  }

  warn(text: string): void {
    (this.#options.logger ?? console).warn(`skein: ${text}`);
  }

  async #authorization(): Promise<string> {
    const { user, password, token } = this.#options;
    if (token === undefined) {
      return user === undefined ? "" : `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`;
    }
    try {
      return bearer(typeof token === "string" ? token : await token());
    } catch (error) {
      // A short outage of the token's issuer must not end a worker.
      throw new SkeinError("UNAVAILABLE", `the token function failed: ${textOf(error)}`);
    }
  }
}

function withEnvironment(given: ConnectOptions): ConnectOptions {
  const hasLogin = (given.user ?? given.password ?? given.token) !== undefined;
  return {
    ...given,
    servers: variable("SERVERS") ?? "127.0.0.1:7101",
    onlyGivenServers: given.onlyGivenServers ?? isOn("ONLY_GIVEN_SERVERS"),
    tls: given.tls ?? isOn("TLS"),
    ca: given.ca || variable("CA"),
    cert: given.cert || variable("CERT"),
    key: given.key || variable("KEY"),
    tlsServerName: given.tlsServerName || variable("TLS_SERVER_NAME"),
    namespace: given.namespace || variable("NAMESPACE"),
    ...(!hasLogin && { user: variable("USER"), password: variable("PASSWORD"), token: variable("TOKEN") }),
  };
}

function variable(name: string): string | undefined {
  return process.env[`SKEIN_${name}`] || undefined;
}

function isOn(name: string): boolean {
  const value = variable(name) ?? "0";
  if (/^(1|true|yes|on)$/i.test(value)) return true;
  check(/^(0|false|no|off)$/i.test(value), `SKEIN_${name} must be 1 or 0, not "${value}"`);
  return false;
}

function addressOf(server: string): string {
  const [, address, port] = ADDRESS.exec(server) ?? [];
  // The text before an @ may be a password.
  const problem = `"${server.replace(/.*@/s, "...@")}" is not the address of a node; write host:port`;
  check(address && Number(port) > 0 && URL.canParse(`http://${address}`), problem);
  return address;
}

function bearer(token: string): string {
  // Tokens that are read from files end with a newline.
  check(/^[ -~]+$/.test(token.trim()), "the token is empty, or has characters that no token has");
  return `Bearer ${token.trim()}`;
}

function pem(source: string | Uint8Array | undefined, label: string, what: string): Buffer | undefined {
  if (!source) return undefined;
  const isPath = typeof source === "string" && !source.includes("-----BEGIN");
  const bytes = isPath ? readFileSync(source) : Buffer.from(source);
  check(bytes.includes(`${label}-----`), `${what} has no ${label.toLowerCase()} in the PEM format`);
  return bytes;
}

function check(condition: unknown, problem: string): asserts condition {
  if (!condition) throw new TypeError(problem);
}
