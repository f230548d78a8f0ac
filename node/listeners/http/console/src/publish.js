// Publishes one message to a queue or a topic.

import { change } from "./api.js";
import { ask } from "./dialog.js";
import { fields, folded, input, textarea } from "./fields.js";
import { parseCount, parseDuration, plural } from "./format.js";
import { path } from "./http.js";

/** @type {(kind: "queues" | "topics", name: string) => void} */
export function publish(kind, name) {
  const content = [
    textarea("Body", "body", "", { rows: 7 }),
    fields(input("Key", "key"), input("Content type", "content_type", { placeholder: "application/json" })),
    textarea("Headers", "headers", "", { rows: 2, hint: "One a line: name=value" }),
    folded("More properties", fields(
      input("Message id", "message_id"),
      input("Priority", "priority", { placeholder: "0" }),
      input("Delay", "delay_ms", { placeholder: "such as 30s" }),
      input("Time to live", "ttl_ms", { placeholder: "such as 1h" }),
      input("Reply to", "reply_to"),
      input("Correlation id", "correlation_id"))),
  ];
  ask(`Publish to ${name}`, "Publish", content, async (entered) => {
    const texts = ["key", "content_type", "message_id", "reply_to", "correlation_id"];
    const properties = [
      ...texts.map((field) => [field, entered.exact(field)]),
      ...["delay_ms", "ttl_ms"].map((field) => [field, entered.number(field, parseDuration)]),
      ["priority", entered.number("priority", parseCount)],
    ];
    const message = {
      body: entered.exact("body"),
      headers: parseHeaders(entered.lines("headers")),
      ...Object.fromEntries(properties.filter(([, value]) => value)),
    };
    // A message that no queue wants is refused instead of dropped.
    const body = { batch: [message], mandatory: kind === "topics" };
    /** @type {{ confirm: { first_offset: number, routed_copies: number, discarded_messages: number } }} */
    const { confirm } = await change("POST", path`/${kind}/${name}/messages`, body);
    if (confirm.discarded_messages > 0) throw new Error("not stored: the queue has had a message with this id");
    if (kind === "topics") return `Published to ${plural(confirm.routed_copies, "queue")}`;
    return `Published at offset ${confirm.first_offset}`;
  });
}

/** @type {(lines: string[]) => Record<string, string>} */
function parseHeaders(lines) {
  const pairs = lines.map((line) => {
    const [, name, value] = /^\s*([^=]*[^=\s])\s*=\s*(.*)$/s.exec(line) ?? [];
    if (!name) throw new Error(`the header "${line}" is not written as name=value`);
    return [name, value];
  });
  const headers = Object.fromEntries(pairs);
  if (Object.keys(headers).length < pairs.length) throw new Error("two headers have the same name");
  return headers;
}
