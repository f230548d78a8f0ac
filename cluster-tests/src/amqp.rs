//! Connects to nodes by AMQP, with a client that we did not write.

use anyhow::{Context as _, Result};
use lapin::{Channel, Connection, ConnectionProperties, options::ConfirmSelectOptions};

use crate::cluster::Cluster;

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

/// Opens a channel whose publishes are confirmed.
///
/// # Errors
/// When the connection is closed.
pub async fn confirming_channel(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    Ok(channel)
}
