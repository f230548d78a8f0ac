// The policies of a namespace, which give settings to declared queues and topics by name.

import { change, listPolicies } from "./api.js";
import { policyWarning } from "./deletion.js";
import { ask, confirm } from "./dialog.js";
import { fields, input, select, textarea } from "./fields.js";
import { path } from "./http.js";
import { parseJson } from "./json.js";
import { isAdmin } from "./session.js";
import { button, code, heading, panel, row, table } from "./widgets.js";

const TARGETS = [["all"], ["queues"], ["classic_queues"], ["quorum_queues"], ["streams"], ["exchanges"]];

/** @type {import("./page.js").View} */
export async function policiesView() {
  const { policies } = await listPolicies();
  return [
    heading("Policies", {
      about: "Settings for all declared queues or topics whose names match a pattern",
      actions: isAdmin() && button("Set policy", () => edit(), "primary"),
    }),
    panel(table(policies, ({ name }) => name, "There are no policies.", [
      ["Name", (policy) => policy.name],
      ["Pattern", (policy) => code(policy.pattern)],
      ["Applies to", (policy) => policy.apply_to || "all"],
      ["Definition", (policy) => code(JSON.stringify(policy.definition ?? {}))],
      ["#Priority", (policy) => policy.priority],
      ["_Actions", (policy) =>
        isAdmin() && row(button("Edit", () => edit(policy)), button("Delete", () => remove(policy.name), "danger"))],
    ])),
  ];
}

/** @type {(policy?: Policy) => void} */
function edit(policy) {
  const definition = policy ? JSON.stringify(policy.definition ?? {}, null, 2) : "";
  const hint = 'RabbitMQ\'s policy keys, as JSON: {"max-length": 1000}. It applies at once to all that match.';
  const content = [
    !policy && input("Name", "name", { required: true, hint: "A policy with the same name is replaced" }),
    input("Pattern", "pattern", { value: policy?.pattern, required: true, hint: "A regular expression" }),
    fields(
      select("Applies to", "apply_to", TARGETS, policy?.apply_to),
      input("Priority", "priority", { type: "number", value: policy?.priority ?? 0 })),
    textarea("Definition", "definition", definition, { rows: 5, required: true, hint }),
  ];
  ask(policy ? `Edit ${policy.name}` : "Set policy", "Save", content,
    (entered) => change("PUT", path`/policies/${policy?.name ?? entered.text("name")}`, { policy: read(entered) }),
    async (entered) => policyWarning(read(entered), (await listPolicies()).policies));
}

/** @type {(entered: import("./fields.js").Entered) => Omit<Policy, "name">} */
const read = (entered) => ({
  pattern: entered.exact("pattern"),
  apply_to: entered.text("apply_to"),
  priority: entered.number("priority", Number),
  definition: parseDefinition(entered.text("definition")),
});

/** @type {(text: string) => object | null} */
function parseDefinition(text) {
  try {
    return parseJson(text);
  } catch (cause) {
    throw new Error('the definition is not JSON; write it like {"max-length": 1000}', { cause });
  }
}

/** @type {(name: string) => void} */
const remove = (name) =>
  confirm(`Delete the policy ${name}?`, "Delete", "Queues and topics lose the settings that they have from it.",
    () => change("DELETE", path`/policies/${name}`));
