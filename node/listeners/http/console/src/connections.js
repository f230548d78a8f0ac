// The list of clients' connections to all nodes.

import { listConnections } from "./api.js";
import { age, plural } from "./format.js";
import { PAGE_SIZE, pager } from "./paging.js";
import { parameter } from "./router.js";
import { named } from "./topology.js";
import { badge, code, heading, muted, notice, panel, row, table } from "./widgets.js";

const PROTOCOLS = new Map([
  ["CLIENT_PROTOCOL_GRPC", "gRPC"],
  ["CLIENT_PROTOCOL_AMQP", "AMQP"],
  ["CLIENT_PROTOCOL_KAFKA", "Kafka"],
]);

/** @type {import("./page.js").View} */
export async function connectionsView() {
  const [after_node_id, after_connection_id] = parameter("after").split(".");
  const { connections, more, missing_node_ids: missing } =
    await listConnections({ after_node_id, after_connection_id, page_size: PAGE_SIZE });
  /** @type {(connection: Connection) => string} */
  const key = (connection) => `${connection.node_id}.${connection.connection_id}`;
  return [
    heading("Connections", { about: "Clients of all nodes and namespaces" }),
    missing.length > 0 && notice("warn", `The connections of ${named("node", missing)} are missing: no answer.`),
    panel(
      table(connections, key, "No client is connected.", [
        ["Client", (connection) => connection.client_name || muted("unnamed")],
        ["Protocol", ({ protocol, tls }) =>
          row(badge(PROTOCOLS.get(protocol) ?? protocol), tls && badge("TLS", "good"))],
        ["Address", (connection) => code(connection.address)],
        ["User", (connection) => connection.user || muted("anonymous")],
        ["Namespace", (connection) => connection.namespace],
        ["#Node", (connection) => connection.node_id],
        ["#Connected for", (connection) => age(connection.connected_at_ms)],
      ]),
      pager(plural(connections.length, "connection"), more && connections.map(key).at(-1))),
  ];
}
