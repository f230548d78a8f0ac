// Runs real nodes on free ports, and talks to them as clients other than the console.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const built = (name) => fileURLToPath(new URL(`../../target/debug/${name}`, import.meta.url));
const NODE_BIN = process.env.SKEIN_NODE_BIN ?? built("skein-node");
const SKEIN_BIN = process.env.SKEIN_BIN ?? built("skein");
export const WAIT_MS_MAX = 20_000;

/** Repeats a check until it no longer throws. */
export async function eventually(check) {
  for (const deadline = Date.now() + WAIT_MS_MAX; ; await sleep(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export class Cluster {
  #dir = mkdtempSync(join(tmpdir(), "skein-console-"));
  #children = new Set();
  nodes = [];
  authorization;

  async start() {
    process.once("exit", () => this.#children.forEach((child) => child.kill("SIGKILL")));
    const servers = Array.from({ length: 9 }, () => createServer().listen(0, "127.0.0.1"));
    await Promise.all(servers.map((server) => once(server, "listening")));
    const addresses = servers.map((server) => `127.0.0.1:${server.address().port}`);
    await Promise.all(servers.map((server) => once(server.close(), "close")));
    this.nodes = [1, 2, 3].map((id) => {
      const [grpc, http, kafka] = addresses.splice(0, 3);
      return { id, grpc, http, kafka, origin: `http://${http}`, config: join(this.#dir, `node-${id}.toml`) };
    });
    const members = this.nodes.map(({ id, grpc, http }) => `{ node_id = ${id}, grpc = "${grpc}", http = "${http}" }`);
    for (const { id, grpc, http, kafka, config } of this.nodes) {
      writeFileSync(config, [
        `node_id = ${id}\ndata_dir = ${JSON.stringify(join(this.#dir, `node-${id}`))}`,
        `[listen]\ngrpc = "${grpc}"\nhttp = "${http}"\nkafka = "${kafka}"`,
        `[node]\nzone = "${"abc"[id - 1]}"`,
        `[cluster]\nshards = 8\ndead_node_after_s = 3\nmembers = [${members.join(", ")}]`,
        "[http]\napi = true",
      ].join("\n"));
      this.revive(id);
    }
    await eventually(async () => {
      const { topology } = await this.api("GET", "/cluster");
      assert.ok(topology.feature_level >= 5 && topology.shards.every((shard) => shard.leader_node_id));
    });
  }

  revive(id) {
    const node = this.nodes[id - 1];
    const log = openSync(join(this.#dir, `node-${id}.log`), "a");
    node.process = this.#spawn(NODE_BIN, ["run", "--config", node.config], ["ignore", log, log]);
  }

  async kill(id) {
    const { process } = this.nodes[id - 1];
    process.kill("SIGKILL");
    await once(process, "exit");
  }

  async stop() {
    await Promise.all([...this.#children].map((child) => child.kill("SIGKILL") && once(child, "exit")));
    rmSync(this.#dir, { recursive: true, force: true, maxRetries: 5 });
  }

  async api(method, route, body) {
    const headers = { "content-type": "application/json" };
    if (this.authorization) headers.authorization = this.authorization;
    const url = `${this.nodes[0].origin}/api/v1${route}`;
    const response = await fetch(url, { method, headers, body: body && JSON.stringify(body) });
    const answer = await response.json();
    assert.ok(response.ok, `${method} ${route}: ${JSON.stringify(answer)}`);
    return answer;
  }

  /** Runs the command line, and returns what it prints. */
  async skein(...args) {
    return (await promisify(execFile)(SKEIN_BIN, this.#withServers(args))).stdout;
  }

  /** Starts the command line with nobody reading its output, so that it hangs once the pipe is full. */
  blocked(...args) {
    return this.#spawn(SKEIN_BIN, this.#withServers(args), ["ignore", "pipe", "ignore"]);
  }

  /** Sends Kafka's OffsetCommit, version 2. */
  async commitKafkaOffset(group, queue, offset) {
    const withoutMember = [text(group), int(4, -1), text(""), int(8, -1)];
    const partitionZero = [int(4, 1), text(queue), int(4, 1), int(4, 0), int(8, offset), text("")];
    await this.#callKafka(8, 2, [withoutMember, partitionZero]);
  }

  /** Sends Kafka's InitProducerId and AddPartitionsToTxn, both in version 1. */
  async openKafkaTransaction(id, queue) {
    const producerAndEpoch = await this.#callKafka(22, 1, [text(id), int(4, 600_000)], 10);
    await this.#callKafka(24, 1, [text(id), producerAndEpoch, int(4, 1), text(queue), int(4, 1), int(4, 0)]);
  }

  /** Tries each node until the coordinator accepts. Returns the last bytes of its answer, after the error code. */
  async #callKafka(key, version, fields, tailBytes = 0) {
    const request = Buffer.concat([int(2, key), int(2, version), int(4, 1), text("test"), fields].flat(3));
    const codes = [];
    for (const { kafka } of this.nodes) {
      const socket = connect(Number(kafka.split(":")[1]), "127.0.0.1");
      socket.write(Buffer.concat([int(4, request.length), request]));
      const [answer] = await once(socket, "data", { signal: AbortSignal.timeout(WAIT_MS_MAX) });
      socket.destroy();
      codes.push(answer.readInt16BE(answer.length - tailBytes - 2));
      if (codes.includes(0)) return answer.subarray(answer.length - tailBytes);
    }
    throw new Error(`Kafka's error codes: ${codes}`);
  }

  #withServers(args) {
    return ["--servers", this.nodes.map(({ grpc }) => grpc).join(","), ...args];
  }

  #spawn(program, args, stdio) {
    const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("SKEIN_")));
    const child = spawn(program, args, { stdio, env });
    this.#children.add(child);
    child.once("exit", () => this.#children.delete(child));
    return child;
  }
}

/** Kafka's encodings of an integer and a string. */
const int = (bytes, value) =>
  Buffer.from(BigInt.asUintN(8 * bytes, BigInt(value)).toString(16).padStart(2 * bytes, "0"), "hex");
const text = (value) => [int(2, Buffer.byteLength(value)), Buffer.from(value)];
