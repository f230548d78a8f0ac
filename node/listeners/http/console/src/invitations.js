// Join tokens: making and renewing them, what has become of them, and which nodes have the CA's key.

import { change } from "./api.js";
import { ask, show } from "./dialog.js";
import { h } from "./dom.js";
import { checkbox, select } from "./fields.js";
import { dateTime, words } from "./format.js";
import { path } from "./http.js";
import { isAdmin } from "./session.js";
import { named } from "./topology.js";
import { badge, button, card, code, muted, notice, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */
/** @typedef {Invitations["ca_key"] | undefined} KeyHolders */

/** The join token of a secure cluster says where that cluster is, so the new node needs no configuration. */
const SELF_CONTAINED_TOKEN_PREFIX = "skein1_";

const NO_KEY_ADVICE =
  "a new node needs a certificate of its own, unless the key is copied to a member's tls.ca_key.";

/** @type {(invitation: Invitation) => boolean} */
const isPending = ({ state }) => !["INVITATION_STATE_JOINED", "INVITATION_STATE_REMOVED"].includes(state);

/** @type {(list: Invitations) => Child} */
export function invitationCards({ invitations, ca_key: holders }) {
  const shown = invitations.filter((invitation) => isPending(invitation) || invitation.ca_key_sent);
  return [
    holders?.node_ids.length === 0 && notice("warn", `No node is known to have the CA's key: ${NO_KEY_ADVICE}`),
    shown.length > 0 && card("Invitations", false, table(shown, (invitation) => invitation.node_id, "", [
      ["Node", (invitation) => h("strong", {}, `Node ${invitation.node_id}`)],
      ["State", ({ state }) =>
        badge(words(state, "INVITATION_STATE_"), state === "INVITATION_STATE_EXPIRED" ? "warn" : undefined)],
      ["Expires", (invitation) =>
        isPending(invitation) && invitation.expires_at_ms ? dateTime(invitation.expires_at_ms) : muted("–")],
      ["Used", ({ used_at_ms: atMs, used_from: from }) => (atMs ? [dateTime(atMs), " from ", code(from)] : muted("–"))],
      ["CA's key", ({ ca_key_sent: isSent, with_ca_key: isGranted }) =>
        isSent ? badge("sent", "warn") : isGranted ? "granted" : muted("–")],
      ["_Actions", (invitation) =>
        isAdmin() && isPending(invitation) && button("New token", () => renew(invitation.node_id, holders))],
    ])),
  ];
}

/** @type {(holders: KeyHolders, leaving: number) => Child} */
export function lastHolderWarning(holders, leaving) {
  if (!holders || ![...holders.node_ids, ...holders.unknown_node_ids].includes(leaving)) return false;
  return holders.node_ids.every((id) => id === leaving) &&
    ` No other node is known to have the CA's key: afterwards, ${NO_KEY_ADVICE}`;
}

/** @type {(nodes: ClusterNode[], holders: KeyHolders) => void} */
export function addNode(nodes, holders) {
  const choices = [["0", "No node"], ...nodes.map(({ node_id: id }) => [String(id), `Node ${id}`])];
  const hint = "A node that is replaced leaves the cluster as the new one takes over its replicas.";
  const content = [
    h("p", {}, "You get a command with a join token, which starts the new node."),
    select("Replaces", "replaces", choices, "0", { hint }),
    keyChoice(holders),
  ];
  ask("Add node", "Invite", content, async (entered) => showToken(await change("POST", "/invitations", {
    replaces_node_id: Number(entered.text("replaces")),
    with_ca_key: entered.checked("with_ca_key"),
  })), (entered) =>
    entered.text("replaces") !== "0" && `Node ${entered.text("replaces")} leaves the cluster for good.`);
}

/** @type {(id: number, holders: KeyHolders) => void} */
function renew(id, holders) {
  const effect = "The old token stops working. If it has obtained a certificate, the node gets a new id.";
  ask(`New token for node ${id}`, "Renew", [h("p", {}, effect), keyChoice(holders)], async (entered) =>
    showToken(await change("POST", path`/invitations/${id}/renew`, { with_ca_key: entered.checked("with_ca_key") })));
}

/** @type {(holders: KeyHolders) => Child} */
const keyChoice = (holders) =>
  holders && holders.node_ids.length > 0 && checkbox("Send it the CA's key", "with_ca_key", false,
    `The key is on ${named("node", holders.node_ids)}. It signs for any node and any user, and cannot be taken back.`);

/** @type {(invited: { node_id: number, join_token: string }) => void} */
function showToken({ node_id: id, join_token: token }) {
  const needsConfig = !token.startsWith(SELF_CONTAINED_TOKEN_PREFIX);
  const option = needsConfig ? "--config FILE" : "--data-dir DIR";
  show(`Node ${id} is invited`, [
    h("p", {}, "Start it within an hour, with an empty data directory. The token is shown only now."),
    h("pre", {}, `skein-node run ${option} --join-token ${token}`),
    needsConfig && h("p", {}, "Its configuration has no ", code("node_id"), ", lists running nodes in ",
      code("cluster.members"), ", and gives its own addresses in ", code("[advertise]"), "."),
  ]);
}
