// One HTTP/2 connection to a node, which ends when the node goes silent.

import http2 from "node:http2";
import net from "node:net";
import tls from "node:tls";
import { Code, ConnectError, createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { SkeinError } from "./errors.js";
import { Broker } from "./gen/skein/broker/v1/broker_pb.js";
import { Cluster } from "./gen/skein/broker/v1/cluster_pb.js";
import { Queues } from "./gen/skein/broker/v1/queues_pb.js";
import { Transactions } from "./gen/skein/broker/v1/transactions_pb.js";
import { onAbort, Scope } from "./waiting.js";

/** The largest response of a node: a batch with one large message, and an ordinary one. */
const RESPONSE_BYTES_MAX = 26 << 20;
/** The flow-control window: a consumer's whole credit. */
const WINDOW_BYTES = 8 << 20;
/** Node.js resets streams while more than this waits to be written. Its default is less than one large message. */
const SESSION_MEGABYTES_MAX = 1_024;
const PING_EVERY_MS = 500;

const REFUSING_CODES = [
  Code.InvalidArgument, Code.NotFound, Code.AlreadyExists, Code.PermissionDenied, Code.FailedPrecondition,
  Code.OutOfRange, Code.Unauthenticated, Code.Unimplemented,
];

/** The status ABORTED from a node. No copy of the request can take effect any more. */
export class Aborted extends SkeinError {}

export class Connection {
  readonly broker;
  readonly cluster;
  readonly queues;
  readonly transactions;
  /** Aborting it closes the connection. The reason is a `SkeinError`. */
  readonly life: Scope;
  wasSilent = false;
  readonly #socket: net.Socket;
  #calls = 0;
  #isRetired = false;

  constructor(readonly address: string, silenceMs: number, end: AbortSignal, secure?: tls.ConnectionOptions) {
    const authority = `${secure ? "https" : "http"}://${address}`;
    const socket = (this.#socket = dial(address, secure));
    this.life = new Scope(end);
    socket.on("error", (error: NodeJS.ErrnoException) => {
      const isTls = (socket instanceof tls.TLSSocket && socket.authorizationError) || error.code?.startsWith("ERR_SSL");
      if (isTls) this.life.abort(new SkeinError("TLS_FAILED", `TLS with ${address} failed: ${error.message}`));
      else this.#lose(error.message || String(error.code));
    });
    const session = http2.connect(authority, {
      createConnection: () => socket,
      maxSessionMemory: SESSION_MEGABYTES_MAX,
      settings: { initialWindowSize: WINDOW_BYTES },
    });
    session.on("connect", () => session.destroyed || session.setLocalWindowSize(WINDOW_BYTES));
    session.on("error", (error: Error) => this.#lose(error.message));
    for (const event of ["goaway", "close"]) session.on(event, () => this.#lose("the node closed the connection"));
    const monitor = this.#monitor(session, silenceMs);
    onAbort(this.life.signal, () => {
      clearInterval(monitor);
      session.destroy();
      // The session alone would wait for a frozen node to close its side.
      socket.destroy();
    });

    const transport = createGrpcTransport({
      baseUrl: authority,
      readMaxBytes: RESPONSE_BYTES_MAX,
      // Connect's own manager would dial the same node again, and take a blocked event loop for a lost ping.
      sessionManager: {
        authority: new URL(authority).origin,
        request: (method, path, headers) =>
          new Promise((resolve) => resolve(session.request({ ...headers, ":method": method, ":path": path }))),
        notifyResponseByteRead: () => {},
      },
    });
    this.broker = createClient(Broker, transport);
    this.cluster = createClient(Cluster, transport);
    this.queues = createClient(Queues, transport);
    this.transactions = createClient(Transactions, transport);
  }

  get isUsable(): boolean {
    return !this.#isRetired && !this.life.signal.aborted;
  }

  /** Runs a call or a stream. Only these keep the program alive. */
  async run<T>(rpc: (signal: AbortSignal) => Promise<T>, signal: AbortSignal): Promise<T> {
    const scope = new Scope(signal, this.life.signal);
    if (this.#calls++ === 0) this.#socket.ref();
    try {
      scope.signal.throwIfAborted();
      return await rpc(scope.signal);
    } catch (error) {
      throw this.explain(error);
    } finally {
      scope.abort();
      if (--this.#calls === 0) this.#socket.unref();
      if (this.#isRetired) this.retire();
    }
  }

  /** Closes the connection after its last call. Streams that work stay, since moving them can cost attempts. */
  retire(): void {
    this.#isRetired = true;
    if (this.#calls === 0) this.#lose("the client has moved to another node");
  }

  /** Counts ticks instead of time, so that a pause of this process counts as one tick. */
  #monitor(session: http2.ClientHttp2Session, silenceMs: number): NodeJS.Timeout {
    let [bytesRead, silentTicks] = [0, 0];
    return setInterval(() => {
      silentTicks = this.#socket.bytesRead === bytesRead ? silentTicks + 1 : 0;
      bytesRead = this.#socket.bytesRead;
      this.wasSilent = silentTicks * PING_EVERY_MS >= silenceMs;
      if (this.wasSilent) this.#lose(`no answer for ${silenceMs} ms`);
      else if (silentTicks === 1 && !session.destroyed) session.ping(() => {});
    }, PING_EVERY_MS).unref();
  }

  #lose(why: string): void {
    this.life.abort(new SkeinError("UNAVAILABLE", `${this.address}: ${why}`));
  }

  explain(error: unknown): SkeinError {
    if (error instanceof SkeinError) return error;
    const { code, metadata, rawMessage } = ConnectError.from(error);
    // Connect also gives codes to local failures, such as ABORTED to a reset connection. Those prove nothing.
    if (metadata.has("grpc-status")) {
      const reason = metadata.get("skein-reason");
      if (code === Code.Aborted) return new Aborted(reason ?? "ABORTED", rawMessage);
      if (reason) return new SkeinError(reason, rawMessage, reason === "OUTCOME_UNKNOWN");
      const name = Code[code].replace(/\B[A-Z]/g, "_$&").toUpperCase();
      if (REFUSING_CODES.includes(code)) return new SkeinError(name, rawMessage || `${this.address} answers ${name}`);
    }
    const lost = this.life.signal.reason as SkeinError | undefined;
    return new SkeinError(lost?.reason ?? "UNAVAILABLE", lost?.message ?? `${this.address}: ${rawMessage}`, true);
  }
}

function dial(address: string, secure?: tls.ConnectionOptions): net.Socket {
  const url = new URL(`tcp://${address}`);
  const [host, port] = [url.hostname.replace(/[[\]]/g, ""), Number(url.port)];
  if (!secure) return net.connect({ host, port });
  return tls.connect({ host, port, servername: net.isIP(host) ? undefined : host, ...secure });
}
