// Publishes the lines of its input, or prints the messages of a queue, with 20 concurrent handlers.

import { createInterface } from "node:readline";
import { Cluster } from "./cluster.js";
import type { Message } from "./gen/skein/broker/v1/message_pb.js";
import { Producer } from "./producer.js";
import { work } from "./worker.js";

const HANDLERS = 20;

const servers = process.env.SKEIN_SERVERS ?? "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const cluster = new Cluster(servers.split(","));
const [command, queue, group] = process.argv.slice(2);

if (command === "produce" && queue) {
  const producer = new Producer(cluster, queue);
  const lines = createInterface({ input: process.stdin, crlfDelay: Infinity })[Symbol.asyncIterator]();
  await concurrently(async () => {
    for await (const line of lines) await producer.send({ body: Buffer.from(line) });
  });
} else if (command === "work" && group) {
  await concurrently(() => work(cluster, queue, group, handle));
} else {
  console.error("usage: produce QUEUE | work QUEUE GROUP");
  process.exitCode = 1;
}

async function concurrently(task: () => Promise<void>): Promise<void> {
  await Promise.all(Array.from({ length: HANDLERS }, task));
}

function handle(message: Message): void {
  if (message.body.length === 0) throw new Error("the message is empty");
  console.log(JSON.stringify(Buffer.from(message.body).toString()));
}
