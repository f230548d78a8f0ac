// The connections of clients to all nodes, the busiest first, and the page of one.

import { change, listConnections } from "./api.js";
import { chart } from "./chart.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { Entered, input, select } from "./fields.js";
import { age, count, plural, rate, size, words } from "./format.js";
import { gauge } from "./history.js";
import { ApiError, path } from "./http.js";
import { PAGE_SIZE, PAGE_SIZE_MAX, pager, searchBar } from "./paging.js";
import { go, here, href, parameter, route } from "./router.js";
import { isAdmin, isMonitor } from "./session.js";
import { named } from "./topology.js";
import { badge, button, card, code, heading, link, muted, notice, panel, row, stats, table } from "./widgets.js";

/** @import { Child } from "./dom.js" */

const PROTOCOLS = new Map([
  ["grpc", "gRPC"],
  ["amqp", "AMQP"],
  ["amqp1", "AMQP 1.0"],
  ["kafka", "Kafka"],
  ["http", "HTTP"],
]);
const ORDERS = [["", "Messages per second"], ["bytes", "Bytes per second"]];
const USES = new Map([
  ["USE_KIND_PUBLISH_QUEUE", "publishes to"],
  ["USE_KIND_PUBLISH_TOPIC", "publishes to topic"],
  ["USE_KIND_CONSUME", "consumes"],
  ["USE_KIND_KAFKA_MEMBER", "member of"],
]);
/** In a row of the list. The connection's own page has the rest. */
const USES_SHOWN_MAX = 2;

/** @type {import("./page.js").View} */
export async function connectionsView() {
  const [contains, order, queue, group, consumer] = ["q", "sort", "queue", "group", "consumer"].map(parameter);
  const from = Number(parameter("after")) || 0;
  const limit = Math.min(from + PAGE_SIZE, PAGE_SIZE_MAX);
  const { connections, total, missing_node_ids: missing } =
    await listConnections({ contains, queue, group, consumer, limit, by_bytes: order === "bytes" });
  const subject = consumer || group || queue;
  const hasNext = connections.length === limit && limit < Math.min(total, PAGE_SIZE_MAX);
  const none = contains || subject ? "No connection matches." : "No client is connected.";
  /** @type {(event: Event) => void} */
  const onchange = (event) => go(here({ sort: new Entered(event).text("sort"), after: "" }));
  return [
    heading("Connections", { about: "Clients of all nodes and namespaces, the busiest first" }),
    missing.length > 0 &&
      notice("warn", `The connections of ${named("node", missing)} are missing: no answer, or an older release.`),
    subject && notice("accent", "The connections of ", code(subject), ". ", link(href(["connections"]), "Show all")),
    panel(
      searchBar("Client, user, address or queue contains", select("Sort by", "sort", ORDERS, order, { onchange })),
      table(connections.slice(from), ({ id }) => id, none, [
        ["Client", ({ id, connection }) => [
          h("a", { class: "clip narrow", href: href(["connections", id]), title: connection.client_name },
            clientName(connection)),
          h("div", {}, muted(code(connection.address))),
        ]],
        ["Protocol", (traffic) => row(protocolBadges(traffic))],
        ["User", ({ connection }) => lines(connection.user || "anonymous", connection.namespace)],
        ["Queues and topics", someUses],
        ["#Published", ({ inbound }) => throughput(inbound)],
        ["#Delivered", ({ outbound }) => throughput(outbound)],
        ["#Connected", ({ connection }) => lines(age(connection.connected_at_ms), `node ${connection.node_id}`)],
        ["_Actions", (traffic) => row(closeButton(traffic))],
      ]),
      pager(plural(total, "connection"), hasNext && String(limit))),
    !hasNext && total > connections.length &&
      notice("accent", `The list ends after ${count(connections.length)} of ${count(total)}. Search to find others.`),
  ];
}

/** @type {import("./page.js").View} */
export async function connectionView(_page, id) {
  const { connections: [traffic], missing_node_ids: missing } = await listConnections({ id });
  if (!traffic) {
    throw new ApiError(404, "", `the connection is closed${missing.length > 0 ? ", or its node does not answer" : ""}`);
  }
  const { connection, inbound, outbound, uses } = traffic;
  return [
    heading(clientName(connection), {
      crumbs: link(href(["connections"]), "Connections"),
      about: [code(connection.address), protocolBadges(traffic), connection.user || "anonymous"],
      actions: closeButton(traffic),
    }),
    stats([
      ["Published", rate(inbound.messages_per_second), `${count(inbound.messages)} in all`],
      ["Delivered", rate(outbound.messages_per_second), `${count(outbound.messages)} in all`],
      ["From the client", `${size(inbound.bytes_per_second)}/s`, `${size(inbound.bytes)} in all`],
      ["To the client", `${size(outbound.bytes_per_second)}/s`, `${size(outbound.bytes)} in all`],
      ["Connected for", age(connection.connected_at_ms), `to node ${connection.node_id}`],
    ]),
    chart("Messages per second", [
      ["Published", gauge([id, "inbound"], inbound.messages_per_second)],
      ["Delivered", gauge([id, "outbound"], outbound.messages_per_second)],
    ]),
    card("Queues and topics", traffic.more_uses && muted("and others"),
      table(uses, (use) => JSON.stringify(use), "It has used none lately.", [
        ["Use", useLink],
        ["Namespace", (use) => use.namespace],
        ["Group", (use) => use.group || muted("–")],
        ["Consumer", (use) => (use.consumer ? code(use.consumer) : muted("–"))],
      ])),
  ];
}

/**
 * Links to the connections of a queue or a consumer, for users who may see them.
 * @type {(label: Child, of: { queue?: string, group?: string, consumer?: string }) => Child}
 */
export const connectionsLink = (label, of) => (isMonitor() ? link(href(["connections"], of), label) : label);

/** @type {(connection: Connection) => string} */
const clientName = (connection) => connection.client_name || "Unnamed client";

/** @type {(traffic: ConnectionTraffic) => Child} */
const protocolBadges = ({ protocol, connection }) =>
  [badge(PROTOCOLS.get(protocol) ?? protocol), connection.tls && badge("TLS", "good")];

/** @type {(first: string, second: string) => Child} */
const lines = (first, second) => [h("div", {}, first), h("div", { class: "muted" }, second)];

/** @type {(flow: Throughput) => Child} */
const throughput = (flow) => lines(rate(flow.messages_per_second), `${size(flow.bytes_per_second)}/s`);

/** @type {(traffic: ConnectionTraffic) => Child} */
const someUses = ({ uses }) => [
  uses.slice(0, USES_SHOWN_MAX).map((use) => h("div", { class: "clip narrow" }, useLink(use))),
  uses.length === 0 ? muted("–") : uses.length > USES_SHOWN_MAX && muted("and others"),
];

/** @type {(use: ConnectionUse) => Child} */
function useLink({ kind, namespace: ns, name, group }) {
  const [section, target] = kind === "USE_KIND_KAFKA_MEMBER"
    ? ["kafka", group]
    : [kind === "USE_KIND_PUBLISH_TOPIC" ? "topics" : "queues", name];
  return [muted(`${USES.get(kind) ?? words(kind, "USE_KIND_")} `), link(href([section, target], { ns }), target)];
}

/** @type {(traffic: ConnectionTraffic) => Child} */
const closeButton = (traffic) => isAdmin() && button("Close", () => close(traffic), "danger");

/** @type {(traffic: ConnectionTraffic) => void} */
function close({ id, connection }) {
  const content = [
    h("p", {}, h("strong", {}, clientName(connection)), " at ", code(connection.address), " is disconnected. ",
      "Its unacked messages are delivered again, and its exclusive queues are deleted. Most clients reconnect."),
    // Required, so that a second Enter does no harm.
    input("Reason", "reason", { required: true, maxlength: 200, hint: "For the audit log, and for an AMQP client" }),
  ];
  ask("Close the connection?", "Close connection", content, async (entered) => {
    await change("POST", path`/connections/${id}/close`, { reason: entered.text("reason") });
    if (route().parts[1] === id) go(href(["connections"]));
    return `Closed the connection from ${connection.address}`;
  });
}
