// Finds the bindings that lead to a queue. Nodes list bindings only by topic.

import { listBindings, listTopics } from "./api.js";
import { href } from "./router.js";
import { branches } from "./topic.js";
import { card, code, link, notice, table } from "./widgets.js";

/** Bounds what opening a page costs. A call returns up to 1,000 bindings. */
const CALLS_MAX = 10;

/** @type {(page: import("./page.js").Page, queue: string) => Promise<import("./dom.js").Child>} */
export async function bindingsTab(page, queue) {
  const [{ topics, more }, declared] = await page.once(() => Promise.all([listTopics({}), declaredBindings()]));
  const rows = topics.flatMap((topic) => {
    const conditions = branches(topic, declared.bySource.get(topic.name) ?? [])
      .filter(({ target, isTopic }) => target === queue && !isTopic).map(({ condition }) => condition);
    if (topic.alternate_queue === queue) conditions.push("what no bound queue wants");
    return conditions.map((condition) => [topic.name, condition]);
  });
  return [
    (more || declared.more) && notice("accent", "The namespace has too many bindings to read: some may be missing."),
    card("Bindings", false, table(rows, (binding) => href(binding), "No topic routes to this queue.", [
      ["Topic", ([name]) => link(href(["topics", name]), name)],
      ["Messages", ([, condition]) => code(condition)],
    ])),
  ];
}

/** @type {() => Promise<{ bySource: Map<string, DeclaredBinding[]>, more: boolean }>} */
export async function declaredBindings() {
  /** @type {DeclaredBinding[]} */
  const all = [];
  let more = true;
  for (let calls = 0; more && calls < CALLS_MAX; calls++) {
    const answer = await listBindings({ after: JSON.stringify(all.at(-1)) });
    all.push(...answer.bindings);
    more = answer.more;
  }
  return { bySource: Map.groupBy(all, (binding) => binding.source), more };
}
