//! Tests that RabbitMQ's arguments and fields about durability and retention take effect, or are refused.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_client::{CreateOptions, DeadLetterRoute, QueueSettings, Retention};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    http::Caller,
    security::{ADMIN, basic},
};
use tonic::codegen::http::Request;

#[tokio::test]
async fn a_declaration_gets_what_it_asks_for_or_is_refused() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 1, ..Setup::patient() }.secured()).await?;
    let client = cluster.admin_client().await?;
    let quorum = |key: &str, value: Value| json!({ "arguments": { "x-queue-type": "quorum", key: value } });
    let size = |count: u8| quorum("x-quorum-initial-group-size", count.into());

    put(&cluster, "queues/%2F/log", json!({ "type": "stream" }), "201").await?;
    ensure!(client.get_queue("log").await?.settings.retention == Retention::Limits);
    put(&cluster, "queues/%2F/mine", json!({ "exclusive": true }), "declare it by AMQP").await?;

    let options = CreateOptions::new().dead_letter_route(DeadLetterRoute::new("amq.fanout"));
    client.create_queue_with("native", QueueSettings::default(), options).await?;
    let strategy = |name: &str| quorum("x-dead-letter-strategy", name.into());
    put(&cluster, "queues/%2F/native", strategy("at-most-once"), "204").await?;
    put(&cluster, "queues/%2F/native", strategy("at-least-once"), "inequivalent arg").await?;

    // RabbitMQ would give it three replicas too, until there are more nodes.
    put(&cluster, "queues/%2F/early", size(5), "201").await?;
    let invitation = cluster.invite(None).await?;
    cluster.join(&invitation, "")?;
    cluster.wait_settled(Duration::from_secs(60)).await?;
    put(&cluster, "queues/%2F/early", size(5), "204").await?;
    put(&cluster, "queues/%2F/three", size(3), "201").await?;
    put(&cluster, "queues/%2F/late", size(5), "asks for 5 replicas").await?;
    let policy = json!({ "pattern": ".*", "definition": { "target-group-size": 5 } });
    put(&cluster, "policies/%2F/five", policy, "asks for 5 replicas").await
}

/// Writes through the management API, whose answer must have the expected text.
async fn put(cluster: &Cluster, path: &str, body: Value, expected: &str) -> Result<()> {
    let request = Request::put(format!("http://{}/api/{path}", cluster.http_address(1)?));
    let password = cluster.security().context("the cluster is open")?.admin_password();
    let admin = Caller { authorization: Some(basic(ADMIN, password)), ..cluster.http_caller()? };
    let (status, answer) = admin.send(request, body.to_string().into()).await?;
    let is_refused = status == 400 && answer.contains(expected);
    ensure!(is_refused || status.to_string() == expected, "{path}: {answer}");
    Ok(())
}
