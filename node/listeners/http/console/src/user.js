// A user's page: role, password, permissions and API tokens. Users without a role see their own.

import { change, getUser } from "./api.js";
import { ask, confirm, show } from "./dialog.js";
import { h } from "./dom.js";
import { checkbox, input, select, textarea } from "./fields.js";
import { dateTime, parseDuration } from "./format.js";
import { basic, call, path } from "./http.js";
import { enteredQuota, quotaFields, quotaText } from "./quota.js";
import { go, href } from "./router.js";
import { isAdmin, session } from "./session.js";
import { roleBadge, roleField } from "./users.js";
import { badge, button, card, code, heading, link, muted, row, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @import { Entered } from "./fields.js" */

/** @type {import("./page.js").View} */
export async function userView(_page, name) {
  const { user } = await getUser(name);
  const mayMakeSecrets = isAdmin() || user.has_password;
  return [
    heading(name, {
      crumbs: isAdmin() && link(href(["users"]), "Users"),
      about: [roleBadge(user), quotaText(user.quota)],
      actions: [
        mayMakeSecrets && button("Set password", () => setPassword(name)),
        isAdmin() && button("Edit role and quota", () => edit(user)),
        isAdmin() && button("Delete", () => remove(name), "danger"),
      ],
    }),
    permissionCard(user),
    card("API tokens", mayMakeSecrets && button("Create token", () => createToken(name)),
      table(user.tokens, (token) => token.name, "There are no tokens.", [
        ["Name", (token) => token.name],
        ["Created", (token) => h("time", {}, dateTime(token.created_at_ms))],
        ["Expires", ({ expires_at_ms: atMs }) =>
          !atMs ? "never" : atMs < Date.now() ? badge("expired") : h("time", {}, dateTime(atMs))],
        ["_Actions", (token) => row(button("Revoke", () => revoke(name, token.name), "danger"))],
      ])),
  ];
}

/** @type {(user: User) => Child} */
function permissionCard({ name, role, permissions }) {
  /** @type {(patterns: string[]) => Child} */
  const list = (patterns) => (patterns.length > 0 ? row(patterns.map(code)) : muted("nothing"));
  const others = session.namespaces.map((space) => space.name)
    .filter((space) => !permissions.some(({ namespace }) => namespace === space));
  const none = role === "ROLE_ADMIN" ? "An administrator needs none." : "None yet, so it cannot publish or consume.";
  return card("Permissions", isAdmin() && others.length > 0 && button("Add permission", () => permit(name, others)),
    table(permissions, ({ namespace }) => namespace, none, [
      ["Namespace", ({ namespace, regex }) => row(namespace, regex && badge("regular expressions"))],
      ["Configure", ({ configure }) => list(configure)],
      ["Publish", ({ publish }) => list(publish)],
      ["Consume", ({ consume }) => list(consume)],
      ["_Actions", (permission) => isAdmin() && row(
        button("Edit", () => permit(name, [permission.namespace], permission)),
        button("Remove", () => forbid(name, permission.namespace), "danger"))],
    ]));
}

/** @type {(user: string, namespaces: string[], current?: Permission) => void} */
function permit(user, namespaces, current) {
  /** @type {(label: string, action: "configure" | "publish" | "consume", hint: string) => Child} */
  const patterns = (label, action, hint) =>
    textarea(label, action, current?.[action].join("\n") ?? "", { rows: 2, hint });
  const content = [
    select("Namespace", "namespace", namespaces.map((name) => [name])),
    h("p", {}, "Names of queues and topics, one a line. ", code("*"), " stands for any text."),
    patterns("Configure", "configure", "Create, change, purge and delete"),
    patterns("Publish", "publish", "Publish, and be the target of bindings and dead letters"),
    patterns("Consume", "consume", "Consume, browse and manage groups"),
    checkbox("These are regular expressions, as in RabbitMQ", "regex", current?.regex ?? false),
  ];
  ask(`Permission of ${user}`, "Save", content, ({ exact, lines, checked }) =>
    change("PUT", path`/users/${user}/permissions/${exact("namespace")}`, {
      permission: {
        configure: lines("configure"), publish: lines("publish"), consume: lines("consume"), regex: checked("regex"),
      },
    }));
}

/** @type {(user: string, namespace: string) => void} */
const forbid = (user, namespace) =>
  confirm(`Remove the permission in ${namespace}?`, "Remove", `The streams that ${user} has open there end.`, () =>
    change("PUT", path`/users/${user}/permissions/${namespace}`, { permission: { consume: [] } }));

/** @type {(user: User) => void} */
const edit = ({ name, role, quota }) =>
  ask(`Edit ${name}`, "Save", [roleField(role), h("h3", {}, "Quota"), quotaFields(quota)], (entered) =>
    change("PATCH", path`/users/${name}`, { role: entered.text("role"), quota: enteredQuota(entered) }));

/** @type {(name: string) => void} */
const remove = (name) =>
  confirm(`Delete the user ${name}?`, "Delete", "Its tokens, permissions and open streams end.", async () => {
    await change("DELETE", path`/users/${name}`);
    go(href(["users"]));
    return `Deleted ${name}`;
  });

/** @type {(user: string) => void} */
function setPassword(user) {
  const secret = { type: "password", autocomplete: "new-password", required: true };
  const content = [proofField(), input("New password", "password", secret), input("Repeat it", "again", secret)];
  ask(`Password of ${user}`, "Save", content, async (entered) => {
    const password = entered.exact("password");
    if (password !== entered.exact("again")) throw new Error("the two passwords differ");
    await call("PUT", path`/users/${user}/password`, { body: { password }, authorization: proof(user, entered) });
    return "Saved the password";
  });
}

/** @type {(user: string) => void} */
function createToken(user) {
  const lifetime = input("Valid for", "ttl", { value: "90d", hint: "Empty: until it is revoked" });
  const content = [input("Name", "name", { required: true }), lifetime, proofField()];
  ask("Create token", "Create", content, async (entered) => {
    const body = { name: entered.text("name"), ttl_ms: entered.number("ttl", parseDuration) };
    /** @type {{ secret: string }} */
    const { secret } = await call("POST", path`/users/${user}/tokens`, { body, authorization: proof(user, entered) });
    show(`The token ${body.name}`, [h("p", {}, "Copy it now. It cannot be shown again."), h("pre", {}, secret)]);
  });
}

/** @type {(user: string, name: string) => void} */
const revoke = (user, name) =>
  confirm(`Revoke the token ${name}?`, "Revoke", "Whoever uses this token is logged out, and their streams end.", () =>
    change("DELETE", path`/users/${user}/tokens/${name}`));

/** The session's token must not make secrets that outlive it, so nodes want the password for those. */
const proofField = () =>
  !isAdmin() &&
  input("Current password", "proof", { type: "password", autocomplete: "current-password", required: true });

/** @type {(user: string, entered: Entered) => string | undefined} */
const proof = (user, entered) => (entered.exact("proof") ? basic(user, entered.exact("proof")) : undefined);
