//! `skein connections`: who is connected to the cluster.

use serde_json::{Value, json};
use skein_client::{Client, ClientConnection};

use crate::output::{Output, age, table, unix_ms};

pub(crate) async fn run(client: &Client, output: &Output) -> anyhow::Result<()> {
    let listed = client.list_connections().await?;
    output.list(&listed.connections, connection_value, || connection_table(&listed.connections))?;
    for node in &listed.missing_nodes {
        output.note(&format!(
            "the connections of node {node} are missing: it is down, or runs an older release"
        ));
    }
    Ok(())
}

fn connection_value(connection: &ClientConnection) -> Value {
    json!({
        "node_id": connection.node.get(),
        "connection_id": connection.id,
        "protocol": connection.protocol,
        "address": connection.address,
        "user": connection.user,
        "namespace": connection.namespace,
        "client_name": connection.client_name,
        "connected_at_ms": unix_ms(connection.connected_at),
        "tls": connection.is_tls,
    })
}

fn connection_table(connections: &[ClientConnection]) -> String {
    let heading = ["NODE", "PROTOCOL", "ADDRESS", "USER", "NAMESPACE", "TLS", "AGE", "CLIENT"];
    let rows = connections.iter().map(|connection| {
        vec![
            connection.node.to_string(),
            connection.protocol.to_owned(),
            connection.address.clone(),
            connection.user.clone().unwrap_or_else(|| "-".to_owned()),
            connection.namespace.clone(),
            if connection.is_tls { "yes" } else { "no" }.to_owned(),
            age(connection.connected_at),
            connection.client_name.clone(),
        ]
    });
    table(&[heading.map(str::to_owned).to_vec()].into_iter().chain(rows).collect::<Vec<_>>())
}
