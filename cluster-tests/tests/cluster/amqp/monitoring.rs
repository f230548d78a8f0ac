//! Tests the figures that monitoring agents and autoscalers read from RabbitMQ's management API.

use std::{sync::LazyLock, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use lapin::{
    BasicProperties,
    options::{BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicQosOptions},
    types::FieldTable,
};
use serde_json::{Value, json};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    scenario, wait,
};

use super::migration::{SKEIN, api, column, import, publish};

const LIMIT: Duration = Duration::from_secs(90);
const WAIT: Duration = Duration::from_secs(20);

/// Users with their passwords.
const WATCHER: (&str, &str) = ("watcher", "swans");
const SCALER: (&str, &str) = ("scaler", "ducks");
const UNTAGGED: (&str, &str) = ("untagged", "geese");

#[tokio::test]
async fn agents_and_autoscalers_read_true_figures() {
    LazyLock::force(&SKEIN);
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let (is_imported, steps) = import(cluster, &definitions(), false).await?;
        ensure!(is_imported && steps.contains(&"created management tag scaler".to_owned()), "{steps:?}");

        // The clients are on two nodes, and the API is read on the third.
        let (publishing, consuming) = (amqp::connect(cluster, 1).await?, amqp::connect(cluster, 2).await?);
        let channel = amqp::confirming_channel(&publishing).await?;
        for (exchange, key, count) in [("", "jobs", 5), ("", "mail", 7), ("amq.direct", "nobody", 3)] {
            for _ in 0..count {
                ensure!(publish(&channel, exchange, key, BasicProperties::default()).await?);
            }
        }
        let channel = consuming.create_channel().await?;
        channel.basic_qos(10, BasicQosOptions::default()).await?;
        let consume = async |queue: &str| {
            let (options, arguments) = (BasicConsumeOptions::default(), FieldTable::default());
            channel.basic_consume(queue.into(), "".into(), options, arguments).await
        };
        let (mut worker, _reader) = (consume("jobs").await?, consume("feed").await?);
        for _ in 0..2 {
            worker.next().await.context("no delivery")??.ack(BasicAckOptions::default()).await?;
        }
        wait::until("the figures", WAIT, async || Box::pin(an_agent_reads_figures(cluster)).await).await?;
        Box::pin(the_tag_shows_the_queues_of_its_virtual_hosts(cluster)).await
    })
    .await;
}

fn definitions() -> Value {
    let user = |(name, password): (&str, &str), tags: &str| json!({ "name": name, "password": password, "tags": tags });
    let nothing =
        |user: &str| json!({ "user": user, "vhost": "/", "configure": "^$", "write": "^$", "read": "^$" });
    json!({
        "vhosts": [{ "name": "/" }, { "name": "other" }],
        "users": [user(WATCHER, "monitoring"), user(SCALER, "management"), user(UNTAGGED, "")],
        "permissions": [nothing(SCALER.0), nothing(UNTAGGED.0)],
        "queues": [
            { "name": "feed", "vhost": "/", "durable": true, "arguments": { "x-queue-type": "stream" } },
            { "name": "jobs", "vhost": "/", "durable": true },
            { "name": "mail", "vhost": "/", "durable": true },
            { "name": "secret", "vhost": "other", "durable": true },
        ],
    })
}

async fn an_agent_reads_figures(cluster: &Cluster) -> Result<()> {
    let get = async |path: &str| anyhow::Ok(api(cluster, 3, WATCHER, path).await?.1);
    let (jobs, overview) = (get("queues/%2F/jobs").await?, get("overview").await?);
    ensure!(jobs["message_stats"]["deliver"] == 5 && jobs["message_stats"]["ack"] == 2, "{jobs}");
    let stats = &overview["message_stats"];
    ensure!(stats["ack"] == 2 && stats["drop_unroutable"] == 3, "{stats}");
    ensure!(overview["object_totals"]["consumers"] == 2, "{overview}");
    ensure!(get("queues/%2F/feed").await?["consumers"] == 1);

    let longest = get("queues/%2F?sort=messages&sort_reverse=true").await?;
    ensure!(
        column(&longest, "name") == ["mail", "jobs", "feed"] && longest[2]["consumers"] == 1,
        "{longest}"
    );

    let nodes = get("nodes").await?;
    ensure!(column(&nodes, "name").len() == 3, "{nodes}");
    for node in nodes.as_array().into_iter().flatten() {
        let [uptime_ms, used, limit] = ["uptime", "mem_used", "mem_limit"].map(|key| node[key].as_u64());
        ensure!(uptime_ms > Some(0), "{node}");
        ensure!(!cfg!(target_os = "linux") || used > Some(1 << 20) && limit > used, "{node}");
    }
    ensure!(get("nodes/skein@1/memory").await?["memory"]["total"]["rss"].is_u64());
    Ok(())
}

async fn the_tag_shows_the_queues_of_its_virtual_hosts(cluster: &Cluster) -> Result<()> {
    let (_, page) = api(cluster, 3, SCALER, "queues/%2F?page=1&use_regex=true&name=^ma").await?;
    ensure!(page["items"][0]["messages"] == 7, "{page}");
    ensure!(api(cluster, 3, SCALER, "queues/%2F/mail").await?.1["messages"] == 7);
    ensure!(column(&api(cluster, 3, SCALER, "queues").await?.1, "name") == ["feed", "jobs", "mail"]);
    ensure!(api(cluster, 3, SCALER, "queues/other/secret").await?.0 == 401);
    ensure!(api(cluster, 3, SCALER, "nodes/skein@1").await?.1.get("mem_used").is_none());
    ensure!(api(cluster, 3, UNTAGGED, "queues/%2F/mail").await?.0 == 401);

    let url = format!("amqp://{}:{}@{}/%2f", SCALER.0, SCALER.1, cluster.amqp_address(3)?);
    let connection = amqp::connect_to(&url).await?;
    let got = connection.create_channel().await?.basic_get("mail".into(), BasicGetOptions::default()).await;
    ensure!(got.is_err_and(|error| error.to_string().contains("ACCESS")), "the tag gives no messages");
    Ok(())
}
