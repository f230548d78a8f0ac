//! Tests a cluster's statistics: why groups wait, totals, connections and traffic counters.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Message, Position, QueueSettings, WaitReason};
use skein_cluster_tests::{
    amqp,
    cluster::Cluster,
    kafka::{self, messages::MetadataRequest},
    wait,
};
use skein_proto::broker::{
    self, GetOverviewRequest, ListConnectionsRequest, ListQueuesRequest, MessageBatch, SendRequest,
    broker_client::BrokerClient, cluster_client::ClusterClient, queues_client::QueuesClient,
};

const LIMIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn waits_sums_connections_and_counters_are_right_on_any_node_and_after_leaders_move() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let client = cluster.admin_client().await?;
    let dedup_window = Some(Duration::from_secs(600));
    client.create_queue("orders", QueueSettings { dedup_window, ..QueueSettings::default() }).await?;
    client.create_queue("clicks", QueueSettings { partitions: Some(2), ..QueueSettings::default() }).await?;
    for queue in ["orders", "clicks"] {
        client.create_group(queue, "mail", Position::First).await?;
    }
    check_discards(&cluster).await?;
    check_waits(&client).await?;
    check_counters(&cluster, &client).await?;
    check_sums(&cluster).await?;
    check_connections(&mut cluster, &client).await
}

/// Leaves two messages in `orders`.
async fn check_discards(cluster: &Cluster) -> Result<()> {
    let message = |id: &'static str| broker::Message { message_id: id.into(), ..Default::default() };
    let batch = Some(MessageBatch { messages: ["a", "a", "b", "a"].map(message).to_vec() });
    let mut follower = BrokerClient::new(cluster.channel(cluster.follower_of("orders").await?)?);
    for (discarded, duplicate) in [(2, false), (4, true)] {
        let request = SendRequest { queue: "orders".into(), batch: batch.clone(), ..Default::default() };
        let confirm = follower.send(request).await?.into_inner().confirm.context("no confirm")?;
        assert_eq!((confirm.count, confirm.discarded_messages, confirm.duplicate), (4, discarded, duplicate));
    }
    Ok(())
}

/// Leaves five messages in `clicks`, and acks those of `orders`.
async fn check_waits(client: &Client) -> Result<()> {
    let expect = async |queue: &str, expected: &[(WaitReason, u64)]| {
        wait::until("the reasons", LIMIT, async || {
            let group = client.get_group(queue, "mail").await?;
            let waits: Vec<_> = group.waits.iter().map(|wait| (wait.reason, wait.message_count)).collect();
            ensure!(waits == expected, "{waits:?}");
            Ok(group)
        })
        .await
    };
    let later = Message::new("later").delay(Duration::from_secs(3_600));
    client.send("clicks/0", vec![Message::new("now"), later.clone()]).await?;
    client.send("clicks/1", vec![Message::new("now"), Message::new("now"), later]).await?;
    let group = expect("clicks", &[(WaitReason::NoConsumer, 3), (WaitReason::Scheduled, 2)]).await?;
    assert_eq!([0, 1].map(|at| group.waits[at].next_due_at.is_some()), [false, true]);

    let mut consumer = client.consumer("orders", "mail").credit_messages(1).build().await?;
    let first = consumer.next().await.context("no first message")??;
    let group = wait::until("the credit to be used up", LIMIT, async || {
        let group = client.get_group("orders", "mail").await?;
        ensure!(group.waits.iter().map(|wait| wait.reason).eq([WaitReason::NoCredit]), "{group:?}");
        Ok(group)
    });
    let only = group.await?.consumers.remove(0);
    assert_eq!((only.leased_count, only.credit_count), (1, 1));
    first.ack().await?;
    consumer.next().await.context("no second message")??.ack().await?;
    Ok(())
}

/// Leaves two messages in `orders`, each stored under another leader.
async fn check_counters(cluster: &Cluster, client: &Client) -> Result<()> {
    let first = cluster.leader_of("orders").await?;
    for leader in [cluster.follower_of("orders").await?, first] {
        cluster.make_leader("orders", leader).await?;
        client.send("orders", vec![Message::new("more")]).await?;
    }
    let mut text = String::new();
    for node_id in cluster.node_ids() {
        text += &cluster.metrics(node_id).await?;
    }
    for (series, expected) in [
        ("skein_messages_published_total{", 9),
        ("skein_messages_delivered_total{", 2),
        ("skein_messages_acked_total{", 2),
        // Only the leader reports these, and it has not counted the messages that the other leader stored.
        (r#"skein_queue_published_total{queue="orders"}"#, 3),
        (r#"skein_group_acked_total{queue="orders",group="mail"}"#, 2),
    ] {
        let lines = text.lines().filter(|line| line.starts_with(series));
        let sum: u64 = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        assert_eq!(sum, expected, "{series}");
    }
    Ok(())
}

async fn check_sums(cluster: &Cluster) -> Result<()> {
    for node_id in cluster.node_ids() {
        let mut node = ClusterClient::new(cluster.channel(node_id)?);
        let sums = wait::until("whole sums with rates", LIMIT, async || {
            let sums = node.get_overview(GetOverviewRequest {}).await?.into_inner();
            ensure!(sums.missing_shard_ids.is_empty() && sums.rates.is_some(), "{sums:?}");
            Ok(sums)
        });
        let sums = sums.await?;
        assert_eq!((sums.queues, sums.groups, sums.unacked_messages), (2, 2, 7));
        let deepest = sums.deepest_queues.iter().map(|queue| (queue.name.as_str(), queue.backlog_messages));
        assert_eq!(deepest.collect::<Vec<_>>(), [("clicks/1", 3), ("clicks/0", 2), ("orders", 2)]);
    }
    let request = ListQueuesRequest { contains: "der".into(), ..Default::default() };
    let listed = QueuesClient::new(cluster.channel(1)?).list_queues(request).await?.into_inner().queues;
    assert_eq!(listed.iter().map(|queue| queue.name.as_str()).collect::<Vec<_>>(), ["orders"]);
    assert!(cluster.topology(1).await?.nodes.iter().all(|node| !node.peer_address.is_empty()));
    Ok(())
}

async fn check_connections(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let _amqp = amqp::connect(cluster, 2).await?;
    let mut of_kafka = kafka::connect(cluster, 1).await?;
    of_kafka.call(9, &MetadataRequest::default()).await?;
    let expect = async |protocols: &[(u64, &str)], missing: &[u64]| {
        wait::until("the connections", LIMIT, async || {
            let listed = client.list_connections().await?;
            let others = listed.connections.iter().filter(|each| each.protocol != "grpc");
            let others: Vec<_> = others.map(|each| (each.node.get(), each.protocol)).collect();
            ensure!(others == protocols && listed.connections.len() > others.len(), "{listed:?}");
            ensure!(
                listed.missing_nodes.iter().map(|node| node.get()).eq(missing.iter().copied()),
                "{listed:?}"
            );
            Ok(())
        })
        .await
    };
    expect(&[(1, "kafka"), (2, "amqp")], &[]).await?;

    let (mut node, mut paged) = (ClusterClient::new(cluster.channel(3)?), Vec::new());
    loop {
        let (after_node_id, after_connection_id) = paged.last().copied().unwrap_or((0, 0));
        let request = ListConnectionsRequest { after_node_id, after_connection_id, page_size: 1 };
        let page = node.list_connections(request).await?.into_inner();
        paged.extend(page.connections.iter().map(|each| (each.node_id, each.connection_id)));
        if !page.more {
            break;
        }
    }
    assert!(paged.is_sorted_by(|one, next| one < next), "{paged:?}");
    assert!((1..=3).all(|node_id| paged.iter().any(|(of, _)| *of == node_id)), "{paged:?}");

    drop(of_kafka);
    cluster.kill(2)?;
    expect(&[], &[2]).await
}
