// Runs a real one-node cluster with TLS and logins, and a relay that can break the way to it.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

const PATIENCE_MS = 60_000;
const { SKEIN_NODE_BIN = "skein-node", SKEIN_BIN = "skein", PATH } = process.env;
const run = promisify(execFile);

export async function until(condition) {
  const deadline = Date.now() + PATIENCE_MS;
  while (!(await condition())) {
    assert(Date.now() < deadline, `this did not come true: ${condition}`);
    await sleep(20);
  }
}

export async function startCluster() {
  const parent = await mkdtemp(join(tmpdir(), "skein-"));
  const dir = join(parent, "cluster");
  const holders = await Promise.all([listen(), listen(), listen()]);
  const [port, http, peer] = holders.map((holder) => holder.address().port);
  const layout = `--nodes 1 --amqp-port 0 --kafka-port 0 --port ${port} --http-port ${http} --peer-port ${peer}`;
  await run(SKEIN_NODE_BIN, ["init", "--out", dir, ...layout.split(" ")]);
  const password = (await readFile(join(dir, "admin-password"), "utf8")).trim();
  const options = { servers: `127.0.0.1:${port}`, ca: join(dir, "ca.crt"), user: "admin", password };
  const env = { PATH, SKEIN_CONTEXTS_FILE: join(parent, "none") };
  for (const [name, value] of Object.entries(options)) env[`SKEIN_${name.toUpperCase()}`] = value;

  for (const holder of holders) holder.close();
  const node = spawn(SKEIN_NODE_BIN, ["run", "--config", join(dir, "node-1/node.toml")], { stdio: "ignore" });
  const exited = once(node, "exit");
  process.on("exit", () => node.kill("SIGKILL"));
  const cli = async (line) => (await run(SKEIN_BIN, ["--timeout", "60s", ...line.split(" ")], { env })).stdout.trim();
  async function stop() {
    node.kill("SIGKILL");
    await exited;
    await rm(parent, { recursive: true });
  }
  return { port, options, cli, stop };
}

export async function startRelay(port) {
  const pairs = [];
  const server = await listen((client) => {
    const node = net.connect(port, "127.0.0.1");
    client.on("error", () => {}).pipe(node.on("error", () => {})).pipe(client);
    pairs.push([client, node]);
  });
  return {
    address: `127.0.0.1:${server.address().port}`,
    dropAnswers: () => pairs.forEach(([, node]) => node.unpipe().resume()),
    reset: () => pairs.splice(0).flat().forEach((socket) => socket.resetAndDestroy()),
  };
}

async function listen(onConnection) {
  const server = net.createServer(onConnection).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  return server;
}
