// The list of users, and whether the cluster requires a login.

import { change, getSecurity, listUsers } from "./api.js";
import { ask, confirm } from "./dialog.js";
import { input, select } from "./fields.js";
import { plural, words } from "./format.js";
import { pager } from "./paging.js";
import { quotaText } from "./quota.js";
import { go, href, parameter } from "./router.js";
import { amount, badge, button, heading, link, muted, notice, panel, table } from "./widgets.js";

const ROLES = [
  ["ROLE_NONE", "None: only what its permissions allow"],
  ["ROLE_MONITOR", "Monitor: also sees everything but messages"],
  ["ROLE_ADMIN", "Admin: everything"],
];

/** @type {import("./page.js").View} */
export async function usersView(page) {
  const [{ users, more }, security] =
    await Promise.all([listUsers({ after: parameter("after") }), page.once(getSecurity)]);
  const isOpen = !security.authentication_required;
  return [
    heading("Users", {
      actions: [isOpen && button("Require login", requireLogin), button("Create user", create, "primary")],
    }),
    isOpen && notice("warn", "No login is required: whoever reaches the cluster may do everything."),
    panel(
      table(users, ({ name }) => name, "There are no users yet.", [
        ["Name", ({ name }) => link(href(["users", name]), name)],
        ["Role", roleBadge],
        ["Namespaces", ({ permissions }) => permissions.map(({ namespace }) => namespace).join(", ") || muted("–")],
        ["Password", (user) => (user.has_password ? "set" : muted("none"))],
        ["Quota", ({ quota }) => quotaText(quota)],
        ["#Tokens", ({ tokens }) => amount(tokens.length)],
      ]),
      pager(plural(users.length, "user"), more && users.at(-1)?.name)),
  ];
}

/** @type {(user: User) => HTMLElement} */
export const roleBadge = ({ role }) =>
  role === "ROLE_NONE" ? badge("no role") : badge(words(role, "ROLE_"), "accent");

/** @type {(role?: string) => HTMLElement} */
export const roleField = (role) => select("Role", "role", ROLES, role);

function create() {
  const hint = "Without one, the user logs in with a token, a JWT or a certificate";
  const content = [
    input("Name", "name", { required: true }),
    input("Password", "password", { type: "password", autocomplete: "new-password", hint }),
    roleField(),
  ];
  ask("Create user", "Create", content, async (entered) => {
    const name = entered.text("name");
    await change("POST", "/users", { name, password: entered.exact("password"), role: entered.text("role") });
    go(href(["users", name]));
  });
}

const requireLogin = () =>
  confirm("Require a login?", "Require login",
    "Anonymous clients are disconnected from every node. You need the password or a token of an administrator.",
    () => change("PATCH", "/security", { required: true }));
