// A topic's page, with a drawing of its bindings.

import { change, getTopic, listBindings } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { h, svg } from "./dom.js";
import { input } from "./fields.js";
import { plural } from "./format.js";
import { filterField } from "./group.js";
import { path } from "./http.js";
import { icon } from "./icons.js";
import { asText } from "./message.js";
import { pager } from "./paging.js";
import { publish } from "./publish.js";
import { go, href, may, parameter } from "./router.js";
import { alternateField, routing } from "./topics.js";
import { button, card, empty, heading, link, muted, notice } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/**
 * @typedef {object} Branch One way from a topic.
 * @property {string} condition
 * @property {string} target
 * @property {boolean} [isTopic]
 * @property {() => Promise<unknown>} [unbind] Absent for the alternate queue.
 */

/** More lines from one point cannot be told apart. */
const BRANCHES_SHOWN_MAX = 25;

/** @type {import("./page.js").View} */
export async function topicView(_page, name) {
  const [{ topic }, declared] = await Promise.all([getTopic(name), listBindings({ source: name })]);
  const all = branches(topic, declared.bindings);
  const from = Number(parameter("after")) || 0;
  const to = from + BRANCHES_SHOWN_MAX;
  const otherwise = topic.alternate_queue ? [{ condition: "otherwise", target: topic.alternate_queue }] : [];
  const shown = [...all.slice(from, to), ...otherwise];
  return [
    heading(name, {
      crumbs: link(href(["topics"]), "Topics"),
      about: ["Topic", routing(topic)],
      actions: [
        may("configure", name) && button("Set alternate queue", () => setAlternate(topic)),
        may("configure", name) && button("Delete", () => remove(name), "danger"),
        may("publish", name) && button("Publish", () => publish("topics", name), "primary"),
      ],
    }),
    declared.more &&
      notice("accent", `Only the first ${plural(declared.bindings.length, "declared binding")} are shown.`),
    card("Bindings", may("consume", name) && button("Bind a queue", () => bind(topic)),
      shown.length > 0 ? drawing(name, shown) : empty("No queue is bound, so the topic's messages go nowhere."),
      pager(plural(all.length, "binding"), to < all.length && String(to))),
  ];
}

/** @type {(topic: Topic, declared: DeclaredBinding[]) => Branch[]} */
export const branches = ({ name, bindings }, declared) => [
  ...bindings.map(({ queue, filter }) => ({
    condition: filter || "all messages",
    target: queue,
    unbind: () => change("DELETE", path`/topics/${name}/bindings/${queue}`, undefined, { filter }),
  })),
  ...declared.map((binding) => {
    const headers = Object.keys(binding.arguments ?? {}).length > 0 ? JSON.stringify(binding.arguments) : "";
    return {
      condition: `key "${asText(binding.key)}" ${headers}`.trim(),
      target: binding.destination,
      isTopic: binding.to_topic,
      unbind: () => change("POST", "/declarations/bindings/remove", { binding }),
    };
  }),
];

/** @type {(name: string, shown: Branch[]) => Child} */
function drawing(name, shown) {
  const middle = shown.length / 2;
  const curves = shown.map(({ unbind }, at) =>
    svg("path", { class: !unbind && "otherwise", d: `M0 ${middle}C.5 ${middle} .5 ${at + 0.5} 1 ${at + 0.5}` }));
  const ends = shown.map(({ condition, target, isTopic, unbind }) => {
    const consequence = `It no longer gets these messages of ${name}: ${condition}`;
    const onclick = unbind && (() => confirm(`Unbind ${target}?`, "Unbind", consequence, unbind));
    return h("li", { class: !unbind && "otherwise", "data-key": JSON.stringify([target, condition]) },
      h("code", { class: "clip", title: condition }, unbind ? condition : muted(condition)),
      h("span", { class: "arrow" }),
      h("a", { class: "box", href: href([isTopic ? "topics" : "queues", target]), title: target },
        icon(isTopic ? "topic" : "queue"), h("span", { class: "clip" }, target)),
      h("span", { class: "end" }, onclick && may("consume", name) && button("Unbind", onclick, "danger")));
  });
  return h("div", { class: "scroll" }, h("div", { class: "bindings", "--rows": shown.length },
    h("div", { class: "box" }, icon("topic"), h("span", { class: "clip" }, name)),
    svg("svg", { viewBox: `0 0 1 ${shown.length}`, preserveAspectRatio: "none", "aria-hidden": "true" }, curves),
    h("ul", {}, ends)));
}

/**
 * An exchange gets a declared binding, which its AMQP clients can see and remove.
 * @type {(topic: Topic) => void}
 */
function bind({ name, declaration }) {
  const byKey = declaration !== null && declaration.routing !== "ROUTING_HEADERS";
  const content = [input("Queue", "queue", { required: true }), byKey ? input("Binding key", "key") : filterField()];
  ask(`Bind a queue to ${name}`, "Bind", content, (entered) => {
    const queue = entered.text("queue");
    if (!byKey) return change("POST", path`/topics/${name}/bindings`, { queue, filter: entered.text("filter") });
    const binding = { source: name, destination: queue, key: entered.exact("key") };
    return change("POST", "/declarations/bindings", { binding });
  });
}

/** @type {(topic: Topic) => void} */
const setAlternate = ({ name, alternate_queue: current }) =>
  ask(`Alternate queue of ${name}`, "Save", alternateField(current), (entered) =>
    change("PATCH", path`/topics/${name}`, { alternate_queue: entered.text("alternate") }));

/** @type {(name: string) => void} */
const remove = (name) =>
  confirm(`Delete the topic ${name}?`, "Delete", "Its bindings go too. Queues and messages stay.", async () => {
    await change("DELETE", path`/topics/${name}`);
    go(href(["topics"]));
    return `Deleted ${name}`;
  });
