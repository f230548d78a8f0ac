//! Connects to nodes over AMQP, with a third-party client.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use lapin::{Channel, Connection, ConnectionProperties, options::ConfirmSelectOptions};
use tokio::{io, net::TcpListener, task::JoinSet};

use crate::{cluster::Cluster, tls::Connector};

/// Lets `guest` log in from any host: for nodes on their own network, the AMQP clients are remote.
pub(crate) const ADMITS_GUEST: &str = "[amqp]\nguest = \"anywhere\"\n";

/// Connects to a node of an open cluster as `guest`.
///
/// # Errors
/// When the node refuses.
pub async fn connect(cluster: &Cluster, node_id: u64) -> Result<Connection> {
    connect_to(&format!("amqp://guest:guest@{}/%2f", cluster.amqp_address(node_id)?)).await
}

/// Connects to a URL in plain text.
///
/// # Errors
/// When the broker refuses.
pub async fn connect_to(url: &str) -> Result<Connection> {
    Box::pin(Connection::connect(url, ConnectionProperties::default()))
        .await
        .context("cannot connect by AMQP")
}

/// Returns a local address that tunnels connections to `node` over TLS, since the client is built without TLS. The
/// tunnel lasts as long as `tasks`.
///
/// # Errors
/// When no port is free.
pub async fn tls_tunnel(
    connector: Connector,
    node: SocketAddr,
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    tasks.spawn(async move {
        let mut relays = JoinSet::new();
        while let Ok((mut plain, _)) = listener.accept().await {
            let connector = connector.clone();
            relays.spawn(async move {
                plain.set_nodelay(true)?;
                let mut secure = connector.connect(&node.ip().to_string(), node.port()).await?;
                anyhow::Ok(io::copy_bidirectional(&mut plain, &mut secure).await?)
            });
            // A relay's result can be ignored: the client sees how its connection ended.
            while relays.try_join_next().is_some() {}
        }
    });
    Ok(address)
}

/// Opens a channel whose publishes are confirmed.
///
/// # Errors
/// When the connection is closed.
pub async fn confirming_channel(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok(channel)
}
