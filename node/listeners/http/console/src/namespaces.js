// The list of namespaces, with their quotas.

import { change, listDefaultQueueTypes } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { h } from "./dom.js";
import { input, select } from "./fields.js";
import { path } from "./http.js";
import { enteredQuota, quotaFields, quotaText } from "./quota.js";
import { go, href, namespace } from "./router.js";
import { describe, isAdmin, session } from "./session.js";
import { amount, button, heading, link, panel, row, table } from "./widgets.js";

const QUEUE_TYPES = [["QUEUE_TYPE_CLASSIC", "classic"], ["QUEUE_TYPE_QUORUM", "quorum"]];

/** @type {import("./page.js").View} */
export async function namespacesView() {
  await describe();
  const { namespaces: types } = await listDefaultQueueTypes();
  const typeOf = new Map(types.map(({ name, default_queue_type: type }) => [name, type]));
  return [
    heading("Namespaces", { actions: isAdmin() && button("Create namespace", create, "primary") }),
    panel(table(session.namespaces, ({ name }) => name, "You have no permission in any namespace.", [
      ["Name", ({ name }) => link(href(["queues"], { ns: name }), name)],
      ["Quota", ({ quota }) => quotaText(quota)],
      ["Default queue type", ({ name }) => QUEUE_TYPES.find(([type]) => type === typeOf.get(name))?.[1]],
      ["#Queues and partitions", ({ queues }) => amount(queues)],
      ["_Actions", (space) => isAdmin() && row(
        space.name !== "default" && button("Delete", () => remove(space.name), "danger"),
        button("Set queue type", () => setQueueType(space.name, typeOf.get(space.name) ?? "")),
        button("Set quota", () => setQuota(space)))],
    ])),
  ];
}

function create() {
  const content = [input("Name", "name", { required: true }), h("h3", {}, "Quota"), quotaFields(null)];
  ask("Create namespace", "Create", content, async (entered) => {
    const name = entered.text("name");
    /** @type {{ created: boolean }} */
    const { created } = await change("POST", "/namespaces", { name, quota: enteredQuota(entered) });
    if (!created) throw new Error(`a namespace named "${name}" exists already`);
  });
}

/** @type {(namespace: Namespace) => void} */
const setQuota = ({ name, quota }) =>
  ask(`Quota of ${name}`, "Save", quotaFields(quota), (entered) =>
    change("PATCH", path`/namespaces/${name}`, { quota: enteredQuota(entered) }));

/** @type {(name: string, current: string) => void} */
function setQueueType(name, current) {
  const hint = "For declarations without x-queue-type. Queues that exist keep their type, and must name it.";
  ask(`Default queue type of ${name}`, "Save", select("Type", "type", QUEUE_TYPES, current, { hint }), (entered) =>
    change("PUT", path`/namespaces/${name}/default-queue-type`, { default_queue_type: entered.text("type") }));
}

/** @type {(name: string) => void} */
const remove = (name) =>
  confirm(`Delete the namespace ${name}?`, "Delete", "It must be empty. All permissions in it go too.", async () => {
    await change("DELETE", path`/namespaces/${name}`);
    if (name === namespace()) go(href(["namespaces"], { ns: "default" }));
  });
