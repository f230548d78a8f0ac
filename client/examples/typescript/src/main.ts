// Publishes the lines of its input, or prints the messages of a queue with 20 concurrent handlers until SIGTERM.

import { createInterface } from "node:readline";
import { connect, type Job } from "skein-client";

const [command, queue, group] = process.argv.slice(2);

if (command === "produce" && queue) {
  const client = await connect();
  await client.producer(queue).sendAll(createInterface({ input: process.stdin, crlfDelay: Infinity }));
  await client.close();
} else if (command === "work" && group) {
  const client = await connect();
  await client.process(queue, group, handle, { concurrency: 20 });
  await client.close();
} else {
  console.error("usage: produce QUEUE | work QUEUE GROUP");
  process.exitCode = 1;
}

function handle({ message }: Job): void {
  if (message.body.length === 0) throw new Error("the message is empty");
  console.log(JSON.stringify(message.text));
}
