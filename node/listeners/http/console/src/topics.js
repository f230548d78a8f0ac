// The list of topics.

import { change, listTopics } from "./api.js";
import { declaredBindings } from "./bindings.js";
import { ask } from "./dialog.js";
import { input } from "./fields.js";
import { plural, words } from "./format.js";
import { PAGE_SIZE, pager, searchBar } from "./paging.js";
import { go, href, may, parameter } from "./router.js";
import { amount, badge, button, heading, link, muted, panel, table } from "./widgets.js";

/** @type {import("./page.js").View} */
export async function topicsView(page) {
  const prefix = parameter("q");
  const { topics, more } = await listTopics({ prefix, after: parameter("after"), page_size: PAGE_SIZE });
  const declared = await page.once(declaredBindings);
  /** @type {(topic: Topic) => number} */
  const bindings = (topic) => topic.bindings.length + (declared.bySource.get(topic.name)?.length ?? 0);
  return [
    heading("Topics", {
      about: "A topic copies each message into the queues that are bound to it and want it",
      actions: may("configure") && button("Create topic", createTopic, "primary"),
    }),
    panel(
      searchBar("Name starts with"),
      table(topics, ({ name }) => name, prefix ? "No topic has such a name." : "There are no topics yet.", [
        ["Name", ({ name }) => link(href(["topics", name]), name)],
        ["Routing", routing],
        ["Alternate queue", ({ alternate_queue: name }) => (name ? link(href(["queues", name]), name) : muted("–"))],
        [declared.more ? "#Bindings, at least" : "#Bindings", (topic) => amount(bindings(topic))],
      ]),
      pager(plural(topics.length, "topic"), more && topics.at(-1)?.name)),
  ];
}

/** @type {(topic: Topic) => HTMLElement} */
export const routing = ({ declaration }) =>
  badge(declaration ? `${words(declaration.routing, "ROUTING_")} exchange` : "by filters");

/** @type {(value: string) => HTMLElement} */
export const alternateField = (value) =>
  input("Alternate queue", "alternate", { value, hint: "Gets the messages that no bound queue wants" });

function createTopic() {
  ask("Create topic", "Create", [input("Name", "name", { required: true }), alternateField("")], async (entered) => {
    const name = entered.text("name");
    await change("POST", "/topics", { name, alternate_queue: entered.text("alternate") });
    go(href(["topics", name]));
  });
}
