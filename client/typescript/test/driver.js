// The driver for the scenarios that all libraries share. cluster-tests/libraries/README.md describes it.

import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, ErrorReply, Reject, RetryAfter } from "skein-client";

const commands = {
  async publish(client, queue) {
    await client.ensureQueue(queue);
    await client.producer(queue).sendAll(input());
  },

  async process(client, queue, group, output, concurrency, stopMs) {
    const options = { concurrency: Number(concurrency), stopTimeoutMs: Number(stopMs) };
    await client.process(queue, group, async ({ message: { text }, attempt, signal }, transaction) => {
      console.log(`${text} ${attempt}`);
      while (text.startsWith("wait") && !existsSync(process.env.GATE)) await sleep(20, undefined, { signal });
      if (text.startsWith("fail")) throw new Error("no such customer");
      if (text.startsWith("reject")) throw new Reject("not an order");
      if (text.startsWith("later") && attempt !== 2) throw new RetryAfter(100, "not yet");
      transaction.publish(output, text);
    }, options);
  },

  async serve(client, queue) {
    await client.serve(queue, ({ message }) => {
      if (message.text === "refuse") throw new ErrorReply("unknown-product", "we do not sell that");
      return message.text.toUpperCase();
    });
  },

  async request(client, queue, body) {
    try {
      console.log((await client.request(queue, body)).text);
    } catch (error) {
      if (!(error instanceof ErrorReply)) throw error;
      console.log(`error ${error.kind}`);
    }
  },
};

async function* input() {
  for await (const body of createInterface({ input: process.stdin })) {
    yield { body, key: body.includes(":") ? body.split(":")[0] : "" };
  }
}

try {
  const [command, ...rest] = process.argv.slice(2);
  const client = await connect();
  await commands[command](client, ...rest).finally(() => client.close());
} catch (error) {
  console.error(`${error.reason ?? error.name}: ${error.message}`);
  process.exitCode = 1;
}
