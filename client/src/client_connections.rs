//! Lists the connections of clients to the nodes of a cluster.

use std::time::SystemTime;

use skein_proto::{
    ids::NodeId,
    schema::broker::{self, ClientProtocol, cluster_client::ClusterClient},
};

use crate::{
    client::{Client, Repeat},
    error::Error,
    wire_time::wall_time,
};

/// The connections of clients to a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientConnections {
    /// Sorted by node, and then oldest first.
    pub connections: Vec<ClientConnection>,
    /// The nodes whose connections are missing, because they did not answer or run an older release.
    pub missing_nodes: Vec<NodeId>,
}

/// The connection of a client to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientConnection {
    /// The node that the client is connected to.
    pub node: NodeId,
    /// An id that is unique on the node until the node restarts.
    pub id: u64,
    /// `grpc`, `amqp` (0-9-1), `amqp1` (1.0) or `kafka`; `other` for a protocol that this release does not know.
    pub protocol: &'static str,
    /// The `host:port` that the client connects from.
    pub address: String,
    /// The user, for gRPC that of the latest call; `None` for an anonymous client.
    pub user: Option<String>,
    /// The namespace, for gRPC that of the latest call.
    pub namespace: String,
    /// gRPC's user agent, AMQP's connection name or product, or Kafka's client id.
    pub client_name: String,
    /// When the client logged in or made its first call.
    pub connected_at: SystemTime,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
}

impl Client {
    /// Lists the gRPC, AMQP and Kafka connections of all namespaces to all nodes that answer.
    ///
    /// # Errors
    /// When the caller has neither the role monitor nor admin, or the cluster does not answer or is too old.
    pub async fn list_connections(&self) -> Result<ClientConnections, Error> {
        let mut all = ClientConnections::default();
        loop {
            let (after_node_id, after_connection_id) =
                all.connections.last().map_or((0, 0), |last| (last.node.get(), last.id));
            let request = broker::ListConnectionsRequest { after_node_id, after_connection_id, page_size: 0 };
            let page = self.call(Repeat::Reads, None, |channel| async move {
                ClusterClient::new(channel).list_connections(request).await
            });
            let page = page.await?;
            let is_last = !page.more || page.connections.is_empty();
            all.connections.extend(page.connections.into_iter().map(ClientConnection::from));
            all.missing_nodes.extend(page.missing_node_ids.into_iter().map(NodeId::new));
            if is_last {
                all.missing_nodes.sort_unstable();
                all.missing_nodes.dedup();
                return Ok(all);
            }
        }
    }
}

impl From<skein_proto::broker::ClientConnection> for ClientConnection {
    fn from(released: skein_proto::broker::ClientConnection) -> Self {
        broker::ClientConnection::from(released).into()
    }
}

#[doc(hidden)]
impl From<broker::ClientConnection> for ClientConnection {
    fn from(wire: broker::ClientConnection) -> Self {
        Self {
            node: NodeId::new(wire.node_id),
            id: wire.connection_id,
            protocol: match wire.protocol() {
                ClientProtocol::Grpc => "grpc",
                ClientProtocol::Amqp => "amqp",
                ClientProtocol::Amqp1 => "amqp1",
                ClientProtocol::Kafka => "kafka",
                ClientProtocol::Unspecified => "other",
            },
            address: wire.address,
            user: Some(wire.user).filter(|user| !user.is_empty()),
            namespace: wire.namespace,
            client_name: wire.client_name,
            connected_at: wall_time(wire.connected_at_ms),
            is_tls: wire.tls,
        }
    }
}
