// The list of namespaces, with their quotas.

import { change } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { h } from "./dom.js";
import { input } from "./fields.js";
import { path } from "./http.js";
import { enteredQuota, quotaFields, quotaText } from "./quota.js";
import { go, href, namespace } from "./router.js";
import { describe, isAdmin, session } from "./session.js";
import { amount, button, heading, link, panel, row, table } from "./widgets.js";

/** @type {import("./page.js").View} */
export async function namespacesView() {
  await describe();
  return [
    heading("Namespaces", { actions: isAdmin() && button("Create namespace", create, "primary") }),
    panel(table(session.namespaces, ({ name }) => name, "You have no permission in any namespace.", [
      ["Name", ({ name }) => link(href(["queues"], { ns: name }), name)],
      ["Quota", ({ quota }) => quotaText(quota)],
      ["#Queues and partitions", ({ queues }) => amount(queues)],
      ["_Actions", (space) => isAdmin() && row(
        space.name !== "default" && button("Delete", () => remove(space.name), "danger"),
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

/** @type {(name: string) => void} */
const remove = (name) =>
  confirm(`Delete the namespace ${name}?`, "Delete", "It must be empty. All permissions in it go too.", async () => {
    await change("DELETE", path`/namespaces/${name}`);
    if (name === namespace()) go(href(["namespaces"], { ns: "default" }));
  });
