//! Tests that the command line and HTTP answer the questions of an incident. `permissions.rs` tests who may ask.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lapin::{BasicProperties, ConnectionProperties, options::BasicPublishOptions};
use serde_json::{Value, json};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka::{
        self,
        messages::{
            GroupId, OffsetCommitRequest,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        },
    },
    process::command_line_binary,
    wait,
};
use skein_proto::broker::{SendRequest, broker_client::BrokerClient};
use tokio::{
    io::{self, AsyncWriteExt as _},
    net::TcpStream,
    time,
};
use tonic::transport::Endpoint;

use crate::{callers::batch, operating::administering::Skein};

const WAIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_flooder_of_each_protocol_is_found_and_closed_through_another_node() -> Result<()> {
    let (cluster, mut skein) = start().await?;
    skein.succeed("queue create flood", "").await?;
    let (node_id, of_kafka) = kafka::leader(&cluster, "flood", 0).await?;
    skein.servers = cluster.grpc_address(node_id % 3 + 1)?.to_string();
    let quiet = amqp::connect(&cluster, node_id).await?;

    let mut of_kafka = of_kafka.with_client_id("kafka-flooder");
    let records = kafka::batch(&[kafka::record(None, Some(b"m"))], None)?;
    find_and_close(&skein, "kafka", async || of_kafka.produce("flood", 0, records.clone()).await.map(drop))
        .await?;
    ensure!(time::timeout(WAIT, of_kafka.receive_frame()).await?.is_err());

    let url = format!("amqp://guest:guest@{}/%2f", cluster.amqp_address(node_id)?);
    let named = ConnectionProperties::default().with_connection_name("amqp-flooder".into());
    let of_amqp = Box::pin(lapin::Connection::connect(&url, named)).await?;
    let channel = amqp::confirming_channel(&of_amqp).await?;
    find_and_close(&skein, "amqp", async || publish(&channel, "flood", BasicProperties::default()).await)
        .await?;
    ensure!(publish(&channel, "flood", BasicProperties::default()).await.is_err());

    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.grpc_address(node_id)?))?;
    let mut of_grpc = BrokerClient::new(endpoint.user_agent("grpc-flooder")?.connect().await?);
    let send = SendRequest { queue: "flood".into(), batch: Some(batch("m")), ..Default::default() };
    find_and_close(&skein, "grpc", async || Ok(of_grpc.send(send.clone()).await.map(drop)?)).await?;

    let address = cluster.http_address(node_id)?;
    let mut of_http = TcpStream::connect(address).await?;
    let post = format!(
        "POST /api/v1/queues/flood/messages HTTP/1.1\r\nhost: {address}\r\nuser-agent: http-flooder\r\n\
         content-length: 1\r\n\r\nm"
    );
    find_and_close(&skein, "http", async || Ok(of_http.write_all(post.as_bytes()).await?)).await?;
    // A reset ends the connection too.
    let _ = time::timeout(WAIT, io::copy(&mut of_http, &mut io::sink())).await?;

    quiet.create_channel().await?;
    ensure!(skein.succeed("connections", "").await?.contains("skein skein-rust/"));
    Ok(())
}

/// Publishes until the connection is the busiest, and closes it.
async fn find_and_close(
    skein: &Skein,
    protocol: &str,
    mut publish: impl AsyncFnMut() -> Result<()>,
) -> Result<()> {
    let mut sent = 0;
    let busiest = wait::until(protocol, WAIT, async || {
        publish().await?;
        sent += 1;
        let busiest = first(skein, "connections --count 1").await?;
        ensure!(busiest["protocol"] == protocol && busiest["inbound"]["message_count"] == sent, "{busiest}");
        ensure!(busiest["inbound"]["bytes_per_s"].as_f64() > Some(0.0), "{busiest}");
        Ok(busiest)
    })
    .await?;
    ensure!(busiest["uses"][0]["name"] == "flood", "{busiest}");
    let close =
        format!("--only-given-servers connections close {}", busiest["id"].as_str().context("no id")?);
    let said = skein.succeed(&close, "").await?;
    ensure!(said.contains(&format!("{protocol}-flooder")), "{said}");
    wait::until("the connection to end", WAIT, async || {
        let said = skein.succeed("--json connections --contains flooder", "").await?;
        ensure!(said.is_empty(), "{said}");
        Ok(())
    })
    .await?;
    ensure!(!skein.run(&close, "").await?.0, "it was closed twice");
    Ok(())
}

#[tokio::test]
async fn the_commands_show_backlogs_find_messages_and_tell_what_has_happened() -> Result<()> {
    let (mut cluster, skein) = start().await?;
    skein.succeed("queue create orders", "").await?;
    skein.succeed("group create orders mail", "").await?;
    skein.succeed("publish orders", "A-1\nA-2\n").await?;
    check_search(&cluster, &skein).await?;
    check_stuck_group(&cluster, &skein).await?;
    check_kafka_group(&cluster, &skein).await?;

    shows(&skein, "history orders --group mail", "/unacked_count", 3).await?;
    check_history_is_private(&cluster, &skein).await?;
    cluster.kill(3)?;
    shows(&skein, "events", "/text", "Node 3 became unreachable").await
}

/// Adds a third message to `orders`.
async fn check_search(cluster: &Cluster, skein: &Skein) -> Result<()> {
    let connection = amqp::connect(cluster, 2).await?;
    let properties = BasicProperties::default().with_message_id("m-333".into()).with_app_id("shop".into());
    publish(&amqp::confirming_channel(&connection).await?, "orders", properties).await?;
    let said = skein.succeed("search orders A-10333", "").await?;
    ensure!(said.starts_with("offset 2, ") && said.contains("app_id=shop"), "{said}");
    ensure!(said.ends_with("found 1 in 3 messages\n"), "{said}");
    let found = first(skein, "search orders --message-id m-333").await?;
    ensure!(found["amqp"] == json!({ "app_id": "shop", "message_id": "m-333" }), "{found}");
    let (_, answer) = cluster.get(3, "/api/v1/queues/orders/search?message_id=m-333").await?;
    ensure!(answer.contains(&format!("\"messages\":[{found}]")), "{answer}");
    skein.succeed("queue create copies", "").await?;
    skein.succeed("publish copies --format json", &found.to_string()).await.map(drop)
}

async fn check_stuck_group(cluster: &Cluster, skein: &Skein) -> Result<()> {
    shows(skein, "group list --stuck", "/stuck", "no-consumer").await?;
    let client = cluster.admin_client().await?;
    let mut consumer = client.consumer("orders", "mail").credit_messages(1).build().await?;
    let _unacked = consumer.next().await.context("no message")??;
    shows(skein, "group list orders --stuck-after 1ms", "/stuck", "not-acking").await?;
    wait::until("the consumer's connection", WAIT, async || {
        let connection = first(skein, "connections --queue orders --group mail").await?;
        let group = first(skein, "group show orders mail").await?;
        ensure!(
            group["consumers"][0]["connections"] == json!([connection["id"]]),
            "{group} and {connection}"
        );
        Ok(())
    })
    .await
}

async fn check_kafka_group(cluster: &Cluster, skein: &Skein) -> Result<()> {
    kafka::create_topic(cluster, "clicks", 2, &[]).await?;
    skein.succeed("publish clicks/0", "a\nb\nc\n").await?;
    skein.succeed("publish clicks/1", "d\ne\n").await?;
    let offsets = vec![OffsetCommitRequestPartition::default().with_committed_offset(1)];
    let topics =
        vec![OffsetCommitRequestTopic::default().with_name(kafka::topic("clicks")).with_partitions(offsets)];
    let commit =
        OffsetCommitRequest::default().with_group_id(GroupId(kafka::text("stats"))).with_topics(topics);
    wait::until("the commit", WAIT, async || {
        let answer = kafka::coordinator(cluster, "stats").await?.1.call(8, &commit).await?;
        ensure!(answer.topics[0].partitions[0].error_code == 0, "{answer:?}");
        Ok(())
    })
    .await?;
    let (has_succeeded, said) = skein.on_terminal("group seek clicks stats --to first", "n\n").await?;
    ensure!(!has_succeeded && said.contains("It will have 5 unacked there. [y/N]"), "{said}");
    let top = "top --count 1 --interval 100ms --by backlog";
    shows(skein, top, "/queues/0/kafka_groups/0/unacked_count", 4).await?;
    let moved = first(skein, "group seek clicks stats --to next").await?;
    assert_eq!(
        moved["offsets"][0],
        json!({ "partition": 0, "previous_offset": 1, "offset": 3, "end_offset": 3 })
    );
    shows(skein, "queue list clicks", "/queue_backlog_count", 0).await?;
    shows(skein, top, "/queues/0/queue", "orders").await
}

/// The guard admits every user of the namespace to this call, so the table of permissions cannot test this.
async fn check_history_is_private(cluster: &Cluster, skein: &Skein) -> Result<()> {
    skein.succeed("user create ann --password-stdin", "geese").await?;
    skein.succeed("permission set ann --consume copies", "").await?;
    let password = cluster.dir().join("password");
    std::fs::write(&password, "geese")?;
    let history = format!("--user ann --password-file {} history", password.display());
    shows(skein, &format!("{history} copies"), "/message_count", 1).await?;
    for subject in ["", " orders", " orders --group mail"] {
        let said = skein.succeed(&format!("{history}{subject}"), "").await?;
        ensure!(said.contains("nothing is recorded"), "{said}");
    }
    Ok(())
}

async fn start() -> Result<(Cluster, Skein)> {
    let setup = Setup { shards: 2, variables: vec![("SKEIN_HTTP_API", "true")], ..Setup::patient() };
    let cluster = Cluster::start_with(&setup).await?;
    let skein = Skein { program: command_line_binary()?, servers: cluster.addresses().join(",") };
    Ok((cluster, skein))
}

async fn publish(channel: &lapin::Channel, queue: &str, properties: BasicProperties) -> Result<()> {
    let options = BasicPublishOptions::default();
    channel.basic_publish("".into(), queue.into(), options, b"order A-10333", properties).await?.await?;
    Ok(())
}

/// Returns the first value that a command prints.
async fn first(skein: &Skein, line: &str) -> Result<Value> {
    let said = skein.succeed(&format!("--json {line}"), "").await?;
    serde_json::from_str(said.lines().next().unwrap_or_default()).with_context(|| format!("{line}: {said}"))
}

/// Repeats a command until one of the JSON values that it prints has `expected` at `pointer`.
async fn shows(skein: &Skein, line: &str, pointer: &str, expected: impl Into<Value>) -> Result<()> {
    let expected = expected.into();
    wait::until(line, WAIT, async || {
        let said = skein.succeed(&format!("--json {line}"), "").await?;
        let mut values = said.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        ensure!(values.any(|value| value.pointer(pointer) == Some(&expected)), "{said}");
        Ok(())
    })
    .await
}
