// Chooses the node that the client talks to, and retries calls.

import type { CallOptions } from "@connectrpc/connect";
import type { Config } from "./config.js";
import { Aborted, Connection } from "./connection.js";
import { closed, hasReason, SkeinError, textOf } from "./errors.js";
import { abortable, backoff, Scope } from "./waiting.js";

/** How long a node may be silent. With a single address, a new connection helps only behind a load balancer. */
const [SILENCE_MS, SILENCE_ALONE_MS] = [3_000, 10_000];
/** Each silence raises the limit by a step, so that a slow link or machine gets by. Each refresh lowers it. */
const [SILENCE_STEP_MS, SILENCE_EXTRA_MS_MAX] = [2_000, 20_000];
/** How often the addresses of the nodes are fetched. Replacing all of them takes longer. */
const REFRESH_EVERY_MS = 30_000;
/** A node answers GetCluster from memory, once it has checked the login. */
const GREETING_TIMEOUT_MS = 10_000;
/** After these, another node may do better. */
const NODE_FAULTS = ["UNAVAILABLE", "SHUTTING_DOWN", "NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN"];
/** These concern one address, and not the cluster. */
const ADDRESS_FAULTS = ["TLS_FAILED", "TLS_REQUIRED", "WRONG_CLUSTER", "UNIMPLEMENTED"];

export type Rpc<T> = (node: Connection, options: CallOptions) => Promise<T>;

export class Router {
  readonly #life = new Scope();
  readonly #refresher = setInterval(() => this.#refresh(), REFRESH_EVERY_MS).unref();
  /** The next one to try comes first. */
  #addresses: Set<string>;
  #clusterId = "";
  #current?: Connection;
  #moving?: Promise<Connection>;
  #extraSilenceMs = 0;

  constructor(readonly config: Config) {
    this.#addresses = new Set(config.servers);
  }

  /** Repeats a call until it succeeds, is refused or runs out of time. It must be safe to repeat. */
  async call<T>(rpc: Rpc<T>, signal?: AbortSignal, timeoutMs = this.config.timeoutMs): Promise<T> {
    const scope = new Scope(signal, this.#life.signal).abortAfter(timeoutMs);
    let last: SkeinError | undefined;
    let isUnknown = false;
    try {
      for (let attempt = 0; !scope.signal.aborted; attempt++) {
        try {
          return await this.attempt(rpc, scope.signal);
        } catch (error) {
          if (error instanceof Aborted) isUnknown = false;
          if (error instanceof SkeinError) isUnknown ||= error.outcomeUnknown;
          if (scope.signal.aborted) break;
          if (!(error instanceof SkeinError)) throw error;
          if (!this.shouldRetry(error, last)) throw new SkeinError(error.reason, error.message, isUnknown);
          last = error;
        }
        await backoff(attempt, scope.signal);
      }
    } finally {
      scope.abort();
    }
    signal?.throwIfAborted();
    if (this.#life.signal.aborted) last = closed("client");
    throw new SkeinError(last?.reason ?? "TIMEOUT", last?.message ?? `no answer within ${timeoutMs} ms`, isUnknown);
  }

  /** Runs a call or a stream once, on the current node. */
  async attempt<T>(rpc: Rpc<T>, signal: AbortSignal): Promise<T> {
    const headers = await abortable(this.config.metadata(this.#clusterId), signal);
    const node = this.#current?.isUsable
      ? this.#current
      : await abortable((this.#moving ??= this.#move(headers).finally(() => (this.#moving = undefined))), signal);
    try {
      return await node.run((signal) => rpc(node, { headers, signal }), signal);
    } catch (error) {
      if (!signal.aborted && hasReason(error, ...NODE_FAULTS, ...ADDRESS_FAULTS)) node.retire();
      throw error;
    }
  }

  /** A token function gets one chance to replace a token that has expired. */
  shouldRetry(error: SkeinError, previous?: SkeinError): boolean {
    if (error.reason === "CREDENTIALS_INVALID") return this.config.renewsToken && previous?.reason !== error.reason;
    // Once the cluster has been reached, the settings are right, and such an address has gone to another machine.
    return error.retryable || (this.#clusterId !== "" && hasReason(error, "TLS_FAILED", "WRONG_CLUSTER"));
  }

  close(): void {
    clearInterval(this.#refresher);
    this.#life.abort(closed("client"));
  }

  /** Tries each address once, and the one that has just failed last. */
  async #move(headers: Record<string, string>): Promise<Connection> {
    const lost = this.#current?.life.signal.reason as SkeinError | undefined;
    if (lost) this.config.warn(`reconnecting: ${lost.message}`);
    this.#noteSilence(this.#current);
    this.#current = undefined;
    const failures: SkeinError[] = [];
    for (const address of [...this.#addresses]) {
      this.#life.signal.throwIfAborted();
      const silenceMs = (this.#addresses.size > 1 ? SILENCE_MS : SILENCE_ALONE_MS) + this.#extraSilenceMs;
      this.#tryLast(address);
      let node: Connection | undefined;
      try {
        node = new Connection(address, silenceMs, this.#life.signal, this.config.tls());
        const options = { headers, timeoutMs: GREETING_TIMEOUT_MS };
        await node.run((signal) => this.#discover(node!, { ...options, signal }), this.#life.signal);
        return (this.#current = node);
      } catch (error) {
        node?.retire();
        this.#noteSilence(node);
        const failure = error instanceof SkeinError ? error : new SkeinError("UNAVAILABLE", textOf(error));
        if (!failure.retryable && !hasReason(failure, ...ADDRESS_FAULTS)) throw failure;
        failures.push(failure);
      }
    }
    const { reason } = failures.find((failure) => failure.retryable) ?? failures[0]!;
    throw new SkeinError(reason, failures.map((failure) => failure.message).join("; "));
  }

  async #discover(node: Connection, options: CallOptions): Promise<void> {
    const { topology } = await node.cluster.getCluster({}, options);
    this.#clusterId ||= topology?.clusterId ?? "";
    if (!topology || this.config.onlyGivenServers) return;
    const others = topology.nodes.filter(({ nodeId }) => nodeId !== topology.answeringNodeId);
    // The node itself may have a second address, which is the worst place to move to.
    const advertised = [...others, ...topology.nodes].map(({ grpcAddress }) => grpcAddress).filter(Boolean);
    const known = [...this.config.servers, ...advertised];
    this.#addresses = new Set([...this.#addresses, ...known].filter((address) => known.includes(address)));
    this.#tryLast(node.address);
  }

  #tryLast(address: string): void {
    if (this.#addresses.delete(address)) this.#addresses.add(address);
  }

  #noteSilence(node?: Connection): void {
    if (node?.wasSilent) this.#extraSilenceMs = Math.min(this.#extraSilenceMs + SILENCE_STEP_MS, SILENCE_EXTRA_MS_MAX);
  }

  #refresh(): void {
    this.#extraSilenceMs = Math.max(this.#extraSilenceMs - SILENCE_STEP_MS, 0);
    // The application's next call reports a failure that lasts.
    this.call((node, options) => this.#discover(node, options), undefined, GREETING_TIMEOUT_MS).catch(() => {});
  }
}
