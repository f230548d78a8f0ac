// Lets the test call the functions of a script: one JSON array on stdin, and one JSON answer on stdout.

import { createInterface } from "node:readline";

export async function serve(commands) {
  for await (const line of createInterface(process.stdin)) {
    const [name, ...values] = JSON.parse(line);
    process.stdout.write(`${JSON.stringify((await commands[name](...values)) ?? null)}\n`);
  }
  process.exit();
}
