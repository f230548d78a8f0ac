//! Follows `docs/operate/recovery.md` on lost quorums and old copies of a directory, with its commands.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties, Channel, ExchangeKind,
    options::{
        BasicGetOptions, BasicPublishOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
    },
    types::FieldTable,
};
use serde_json::Value;
use skein_client::{Client, Position, QueueSettings};
use skein_cluster_tests::{
    amqp,
    by_hand::{send, stored_bodies, take_bodies},
    cluster::{Cluster, Setup},
    faults::kill,
    kafka::{
        self, ResponseError, Sequenced,
        messages::{
            ConsumerGroupHeartbeatRequest, EndTxnRequest, GroupId, InitProducerIdRequest, MetadataRequest,
            OffsetCommitRequest, OffsetForLeaderEpochRequest, TransactionalId,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
            offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
        },
    },
    scenario, wait,
};
use skein_proto::schema::broker::RecoverClusterRequest;
use tonic::codegen::http::Request;

use super::open_transactions::{metric, on_some_node, open_transaction, skein};
use crate::{command_line::says, storage::backup::Shell};

const LIMIT: Duration = Duration::from_secs(240);
const WAIT: Duration = Duration::from_secs(40);

/// Returns the nodes that have a replica of each queue.
async fn replicas(cluster: &Cluster, queues: &[String]) -> Result<BTreeMap<String, Vec<u64>>> {
    let mut replicas = BTreeMap::new();
    for queue in queues {
        replicas.insert(queue.clone(), cluster.replicas_of(queue).await?);
    }
    Ok(replicas)
}

async fn wait_ready(cluster: &Cluster) -> Result<()> {
    wait::until("the running nodes to be ready", WAIT, async || {
        for node_id in cluster.running() {
            let (status, why) = cluster.get(node_id, "/readyz").await?;
            ensure!(status == 200, "node {node_id}: {why}");
        }
        Ok(())
    })
    .await
}

/// Gives each of four shards a queue with 200 messages, of which a group has acked the first 50.
async fn fill(client: &Client) -> Result<(Vec<String>, Vec<String>)> {
    let (queues, bodies): (Vec<_>, Vec<_>) = (
        (1..=4).map(|number| format!("q{number}")).collect(),
        (0..200).map(|number| number.to_string()).collect(),
    );
    for queue in &queues {
        client.create_queue(queue, QueueSettings::default()).await?;
        send(client, queue, &bodies.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        client.create_group(queue, "mail", Position::First).await?;
        client.create_group(queue, "late", Position::First).await?;
        let mut consumer = client.consumer(queue, "mail").build().await?;
        take_bodies(&mut consumer, 50).await?;
        consumer.close().await;
    }
    Ok((queues, bodies))
}

/// Returns the leader epoch with which a Kafka consumer gets the records of `q1`.
async fn served_epoch(cluster: &Cluster) -> Result<i32> {
    on_some_node(cluster, async |at| {
        let records = kafka::records_in(&at.fetch("q1", 0, 0, 0).await?)?;
        let epoch = records.last().context("no records")?.partition_leader_epoch;
        let described = at.call(12, &MetadataRequest::default().with_topics(None)).await?.topics;
        let topic =
            described.iter().find(|topic| topic.name == Some(kafka::topic("q1"))).context("no topic")?;
        ensure!(topic.partitions[0].leader_epoch == epoch, "it is not the current one");
        Ok(epoch)
    })
    .await
}

/// Joins a group whose coordinator is in the shard of `q1`. Returns a commit of that member, without a leader epoch.
async fn bare_commit(cluster: &Cluster) -> Result<OffsetCommitRequest> {
    let shard = cluster.shard_of("q1").await?;
    let group = GroupId(kafka::text(&owners(shard, 4).next().context("no group")?));
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group.clone())
        .with_member_id(kafka::text("old"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![kafka::topic("q1")]))
        .with_topic_partitions(Some(Vec::new()));
    let epoch = on_some_node(cluster, async |at| {
        let joined = at.call(1, &join).await?;
        ensure!(joined.error_code == 0, "{joined:?}");
        Ok(joined.member_epoch)
    })
    .await?;
    let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(201)];
    let topic = OffsetCommitRequestTopic::default().with_name(kafka::topic("q1")).with_partitions(partitions);
    let commit = OffsetCommitRequest::default().with_group_id(group).with_member_id(join.member_id);
    Ok(commit.with_generation_id_or_member_epoch(epoch).with_topics(vec![topic]))
}

async fn is_accepted(cluster: &Cluster, commit: &OffsetCommitRequest) -> Result<bool> {
    on_some_node(cluster, async |at| {
        let code = at.call(9, commit).await?.topics[0].partitions[0].error_code;
        ensure!([0, ResponseError::UnknownMemberId.code()].contains(&code), "error {code}");
        Ok(code == 0)
    })
    .await
}

/// Returns where a Kafka consumer goes on that has read `q1` up to 201 in an epoch: at once, and after a commit.
async fn resumed_at(cluster: &Cluster, epoch: i32) -> Result<[i64; 2]> {
    let partitions = vec![OffsetForLeaderPartition::default().with_leader_epoch(epoch)];
    let topic = OffsetForLeaderTopic::default().with_topic(kafka::topic("q1")).with_partitions(partitions);
    let check = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
    let checked = on_some_node(cluster, async |at| {
        let end = at.call(4, &check).await?.topics.remove(0).partitions.remove(0);
        ensure!(end.error_code == 0, "{end:?}");
        Ok(end.end_offset)
    })
    .await?;
    let position = OffsetCommitRequestPartition::default().with_committed_offset(201);
    let partitions = vec![position.with_committed_leader_epoch(epoch)];
    let topic = OffsetCommitRequestTopic::default().with_name(kafka::topic("q1")).with_partitions(partitions);
    let commit =
        OffsetCommitRequest::default().with_group_id(GroupId(kafka::text("audit"))).with_topics(vec![topic]);
    on_some_node(cluster, async |at| {
        ensure!(at.call(8, &commit).await?.topics[0].partitions[0].error_code == 0);
        let (error_code, committed) = at.committed("audit", "q1", 0).await?;
        ensure!(error_code == 0);
        Ok([checked, committed])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_lose_two_and_go_on_in_place() {
    let setup = Setup { node_count: 5, shards: 4, ..Setup::secure() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, shell) = (&mut scenario.cluster, Shell(tempfile::tempdir()?));
        let client = cluster.admin_client().await?;
        let (queues, bodies) = fill(&client).await?;
        let commit = bare_commit(cluster).await?;
        cluster.wait_replicated().await?;
        let lost_epoch = served_epoch(cluster).await?;
        let placed = replicas(cluster, &queues).await?;
        let [a, b] = [placed["q1"][0], placed["q1"][1]];
        says(cluster, &format!("cluster recover {a}"), false, &["is running"]).await?;
        cluster.kill(a)?;
        says(cluster, &format!("cluster recover {a}"), true, &["replace or remove"]).await?;
        cluster.kill(b)?;
        says(cluster, "cluster recover --dry-run", true, &["continue from node", "publishes and acks after"])
            .await?;

        // The offline backup needs all three directories.
        let survivors = cluster.running();
        survivors.iter().try_for_each(|node_id| cluster.kill(*node_id))?;
        let report = shell.run(cluster, &offline_backup(cluster, &survivors)?).await?;
        ensure!(report.contains("wrote 4 queues and 800 messages"), "{report}");
        survivors.iter().try_for_each(|node_id| cluster.restart(*node_id))?;

        says(cluster, &format!("cluster recover {a} {b}"), true, &["the recovered shards have leaders"])
            .await?;
        cluster.restart(a)?;
        cluster.restart(b)?;
        says(cluster, "cluster wait", true, &[]).await?;
        for node_id in [a, b] {
            cluster.wait_removed(node_id, WAIT).await?;
        }
        for queue in &queues {
            ensure!(
                stored_bodies(&client, queue).await? == bodies
                    && cluster.replicas_of(queue).await? == survivors
            );
            ensure!(client.send(queue, vec!["next".into()]).await?.get() == 200);
            let mut consumer = client.consumer(queue, "mail").build().await?;
            ensure!(take_bodies(&mut consumer, 1).await? == ["50"], "the group has lost its position");
        }
        ensure!(!is_accepted(cluster, &commit).await?, "a member has outlasted the loss");
        ensure!(resumed_at(cluster, lost_epoch).await? == [200; 2], "a Kafka consumer skips the new record");
        ensure!(resumed_at(cluster, served_epoch(cluster).await?).await? == [201; 2]);
        says(cluster, "cluster wait --healthy", true, &[]).await
    })
    .await;
}

/// Declares an exchange and a bound queue, as clients do on each connection, and passes a message through them.
async fn use_amqp(cluster: &Cluster, node_id: u64, queue: &str) -> Result<()> {
    let connection = amqp::connect(cluster, node_id).await?;
    let (channel, none) = (amqp::confirming_channel(&connection).await?, FieldTable::default);
    channel
        .exchange_declare("orders".into(), ExchangeKind::Direct, ExchangeDeclareOptions::default(), none())
        .await?;
    channel.queue_declare(queue.into(), QueueDeclareOptions::durable(), none()).await?;
    channel
        .queue_bind(queue.into(), "orders".into(), queue.into(), QueueBindOptions::default(), none())
        .await?;
    publish(&channel, queue).await?;
    let got = channel.basic_get(queue.into(), BasicGetOptions { no_ack: true }).await?;
    ensure!(got.is_some_and(|got| got.delivery.data == b"goose"), "the message does not come");
    Ok(connection.close(200, "done".into()).await?)
}

async fn publish(channel: &Channel, key: &str) -> Result<()> {
    let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
    let confirm = channel.basic_publish("orders".into(), key.into(), options, b"goose", properties).await?;
    ensure!(confirm.await?.is_ack(), "the message for {key} is refused");
    Ok(())
}

/// Starts an idempotent producer, which needs an id, and reads its record.
async fn use_kafka(cluster: &Cluster, topic: &str) -> Result<()> {
    let (_, mut leader) = kafka::leader(cluster, topic, 0).await?;
    let id = leader.call(4, &InitProducerIdRequest::default().with_transactional_id(None)).await?;
    ensure!(id.error_code == 0, "{id:?}");
    let sequenced = Sequenced { producer: id.producer_id.0, epoch: id.producer_epoch, sequence: 0 };
    let stored = leader
        .produce(topic, 0, kafka::batch(&[kafka::record(None, Some(b"goose"))], Some(sequenced))?)
        .await?;
    ensure!(stored.error_code == 0, "{stored:?}");
    ensure!(kafka::records_in(&leader.fetch(topic, 0, stored.base_offset, 1_000).await?)?.len() == 1);
    Ok(())
}

/// Publishes with new connections, and reads both messages.
async fn use_grpc_and_http(cluster: &Cluster, node_id: u64, queue: &str) -> Result<()> {
    let client = Client::connect([cluster.grpc_address(node_id)?.to_string()]).await?;
    send(&client, queue, &["swan"]).await?;
    let uri = format!("http://{}/api/v1/queues/{queue}/messages", cluster.http_address(node_id)?);
    let (status, answer) = cluster.http_caller()?.send(Request::post(uri), "duck".into()).await?;
    ensure!(status == 200, "{answer}");
    let bodies = stored_bodies(&client, &format!("{queue}/0")).await?;
    ensure!(bodies.ends_with(&["swan", "duck"].map(String::from)), "{bodies:?}");
    Ok(())
}

async fn listed_broker_count(cluster: &Cluster) -> Result<usize> {
    let request = MetadataRequest::default().with_topics(Some(Vec::new()));
    Ok(kafka::connect(cluster, cluster.running()[0]).await?.call(12, &request).await?.brokers.len())
}

/// Prepares a cluster of five nodes and one shard. Returns two of the shard's nodes, and the other three.
async fn split_from_catalog(cluster: &Cluster) -> Result<(Vec<u64>, Vec<u64>)> {
    use_amqp(cluster, 1, "jobs").await?;
    kafka::create_topic(cluster, "events", 1, &[]).await?;
    says(cluster, "cluster wait", true, &[]).await?;
    let survivors = cluster.replicas_of("jobs").await?[..2].to_vec();
    wait::until("the survivors to have producer ids", WAIT, async || {
        for node_id in &survivors {
            ensure!(cluster.log_text(*node_id)?.contains("ids for Kafka's producers in stock"));
        }
        Ok(())
    })
    .await?;
    let lost = cluster.node_ids().into_iter().filter(|node_id| !survivors.contains(node_id)).collect();
    Ok((survivors, lost))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_with_a_quorum_serves_every_protocol_without_the_catalog() {
    let mut setup = Setup { node_count: 5, shards: 1, ..Setup::default() };
    setup.variables.push(("SKEIN_HTTP_API", "true"));
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let (survivors, lost) = split_from_catalog(cluster).await?;
        lost.iter().try_for_each(|node_id| cluster.kill(*node_id))?;
        ensure!(listed_broker_count(cluster).await? == 5, "librdkafka would drop a broker that restarts");
        // That takes longer than nodes without any quorum keep their clients.
        wait::until("the dead brokers to leave Metadata", WAIT, async || {
            ensure!(listed_broker_count(cluster).await? == 2);
            Ok(())
        })
        .await?;
        wait_ready(cluster).await?;
        for node_id in &survivors {
            use_amqp(cluster, *node_id, "jobs").await?;
        }
        use_kafka(cluster, "events").await?;
        use_grpc_and_http(cluster, survivors[0], "events").await?;
        let connection = amqp::connect(cluster, survivors[0]).await?;
        publish(&amqp::confirming_channel(&connection).await?, "unbound").await?;

        cluster.kill(survivors[0])?;
        cluster.restart(survivors[0])?;
        wait_ready(cluster).await?;
        let recover = format!("cluster recover {} {} {}", lost[0], lost[1], lost[2]);
        says(cluster, &recover, true, &["the latest changes of queues, bindings and users"]).await?;
        says(cluster, "cluster wait", true, &[]).await?;
        use_amqp(cluster, survivors[0], "new").await
    })
    .await;
}

/// The survivors cannot tell that from a partition, and first send their clients away.
#[tokio::test(flavor = "multi_thread")]
async fn a_shard_with_a_quorum_serves_again_after_most_nodes_fall_silent() {
    scenario::run_with(&Setup { node_count: 5, shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let (survivors, lost) = split_from_catalog(cluster).await?;
        lost.iter().try_for_each(|node_id| kill::pause(cluster, &scenario.recorder, *node_id))?;
        for expected in [503, 200] {
            wait::until(&format!("/readyz to answer {expected}"), WAIT, async || {
                for node_id in &survivors {
                    let (status, why) = cluster.get(*node_id, "/readyz").await?;
                    ensure!(status == expected && (status == 200 || why.contains("no quorum")), "{why}");
                }
                Ok(())
            })
            .await?;
        }
        wait::until("AMQP to be served", WAIT, async || use_amqp(cluster, survivors[0], "jobs").await)
            .await?;
        lost.iter().try_for_each(|node_id| kill::resume(cluster, &scenario.recorder, *node_id))
    })
    .await;
}

/// Each shard has one replica. One participant's node dies before the commit reaches it.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_stopped_nodes_completes_a_commit_that_reached_only_one_shard() {
    scenario::run_with(&Setup { shards: 3, ..Setup::secure() }, LIMIT, async |scenario| {
        let (cluster, shell) = (&mut scenario.cluster, Shell(tempfile::tempdir()?));
        let client = cluster.admin_client().await?;
        keep_one_replica(cluster, &client).await?;
        for queue in ["left", "right"] {
            says(cluster, &format!("queue create {queue} --retention limits --partitions 1"), true, &[])
                .await?;
        }
        let (home, lost) = (cluster.shard_of("left/0").await?, cluster.replicas_of("right/0").await?[0]);
        ensure!(cluster.replicas_of("left/0").await? != [lost], "one node has both queues");
        let owner = owners(home, 3).next().context("no owner")?;
        let producer = open_transaction(cluster, &owner, &["left", "right"]).await?;
        open_transaction(cluster, "undecided", &["right"]).await?;
        cluster.kill(lost)?;
        let commit = EndTxnRequest::default()
            .with_transactional_id(TransactionalId(kafka::text(&owner)))
            .with_producer_id(producer.producer.into())
            .with_producer_epoch(producer.epoch)
            .with_committed(true);
        on_some_node(cluster, async |at| {
            let answer = at.call(4, &commit).await?;
            ensure!(stored_bodies(&client, "left/0").await?.len() == 2, "{answer:?}");
            Ok(())
        })
        .await?;

        cluster.running().into_iter().try_for_each(|node_id| cluster.kill(node_id))?;
        let report = shell.run(cluster, &offline_backup(cluster, &cluster.node_ids())?).await?;
        ensure!(report.contains("wrote 2 queues and 4 messages"), "{report}");
        cluster.heal().await
    })
    .await;
}

/// Also waits until the other replicas are discarded, since a recovery would use them.
async fn keep_one_replica(cluster: &Cluster, client: &Client) -> Result<()> {
    says(cluster, "cluster replicas 1", true, &[]).await?;
    wait::until("the removed replicas to be discarded", WAIT, async || {
        let plan = client.recover_cluster(&RecoverClusterRequest::default()).await?;
        ensure!(plan.shards.iter().skip(1).all(|shard| shard.surviving_node_ids.len() == 1), "{plan:?}");
        Ok(())
    })
    .await
}

fn offline_backup(cluster: &Cluster, node_ids: &[u64]) -> Result<String> {
    let dirs = node_ids.iter().map(|node_id| Ok(cluster.data_dir(*node_id)?.display().to_string()));
    Ok(format!("skein-node backup {} rescue", dirs.collect::<Result<Vec<_>>>()?.join(" ")))
}

/// Returns transactional ids or groups whose home is this shard.
fn owners(home: u32, shard_count: u32) -> impl Iterator<Item = String> {
    let all = (0..).map(|number| format!("payer-{number}"));
    all.filter(move |owner| 1 + crc32c::crc32c(owner.as_bytes()) % shard_count == home)
}

/// Each shard has one replica. Two transactions have their home on the lost node, and block a queue on another one.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_shard_holds_up_no_other_and_restarts_empty() {
    scenario::run_with(&Setup { shards: 3, ..Setup::secure() }, LIMIT, async |scenario| {
        let (cluster, shell) = (&mut scenario.cluster, Shell(tempfile::tempdir()?));
        let client = cluster.admin_client().await?;
        keep_one_replica(cluster, &client).await?;
        says(cluster, "queue create ledger --retention limits --partitions 1", true, &[]).await?;
        let (home, lost) = open_two_transactions_elsewhere(cluster, "ledger").await?;
        send(&client, "ledger", &["behind"]).await?;
        cluster.kill(lost)?;
        wait_ready(cluster).await?;

        wait::until("new queues to avoid the dead shard", WAIT, async || {
            let logs: String =
                cluster.running().into_iter().map(|id| cluster.log_text(id)).collect::<Result<_>>()?;
            ensure!(logs.contains("they get no new queues"));
            Ok(())
        })
        .await?;
        for queue in ["a", "b", "c", "d"] {
            client.create_queue(queue, QueueSettings::default()).await?;
            ensure!(cluster.shard_of(queue).await? != home, "queue {queue} is in the dead shard");
            send(&client, queue, &["kept"]).await?;
        }
        let said = shell
            .run(cluster, "skein backup --skip-unavailable healthy 2>&1 && skein backup --verify healthy")
            .await?;
        ensure!(
            said.contains("the backup lacks shards") && said.contains("is intact: 5 queues with 5 messages"),
            "{said}"
        );

        let listed = skein(cluster, "--json transaction list --queue ledger").await?;
        let ids: Vec<_> = in_doubt(&listed).collect();
        ensure!(ids.len() == 2 && metric(cluster, "skein_transactions_open").await? >= 2, "{listed}");
        says(cluster, &format!("transaction abort {}", ids[0]), false, &["has no quorum"]).await?;
        says(cluster, &format!("transaction abort --force {}", ids[0]), true, &["aborted"]).await?;
        let listed = skein(cluster, "--json transaction list --queue ledger").await?;
        ensure!(in_doubt(&listed).eq([ids[1].clone()]), "{listed}");

        says(cluster, &format!("cluster recover {lost}"), true, &["restart empty"]).await?;
        wait::until("the forgotten transaction to be aborted", WAIT, async || {
            ensure!(stored_bodies(&client, "ledger/0").await? == ["behind"], "it still blocks the queue");
            Ok(())
        })
        .await
    })
    .await;
}

/// Leaves two transactions open in a topic, whose home is on another node than the topic. Returns it and that node.
async fn open_two_transactions_elsewhere(cluster: &Cluster, topic: &str) -> Result<(u32, u64)> {
    let own = cluster.replicas_of(&format!("{topic}/0")).await?;
    let shards = cluster.topology(1).await?.shards;
    let home = shards
        .iter()
        .skip(1)
        .find(|shard| shard.replica_node_ids != own)
        .context("one node has all shards")?;
    for owner in owners(home.shard_id, 3).take(2) {
        open_transaction(cluster, &owner, &[topic]).await?;
    }
    Ok((home.shard_id, home.replica_node_ids[0]))
}

fn in_doubt(listed: &str) -> impl Iterator<Item = String> {
    let transactions = listed.lines().filter_map(|line| line.parse::<Value>().ok());
    transactions
        .filter(|found| found["state"] == "in-doubt")
        .filter_map(|found| Some(found["id"].as_str()?.to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_an_old_copy_of_its_directory_waits_for_the_newer_replica() {
    scenario::run_with(&Setup { shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let (cluster, shell) = (&mut scenario.cluster, Shell(tempfile::tempdir()?));
        client.create_queue("orders", QueueSettings::default()).await?;
        send(&client, "orders", &["old"]).await?;
        cluster.terminate(2).await?;
        let (dir, copy) = (cluster.data_dir(2)?, shell.0.path().join("copy"));
        shell.run(cluster, &format!("cp -a {} copy", dir.display())).await?;
        let read = |node_id, field: &str, peer: &str| {
            let file: Value =
                fs::read_to_string(cluster.data_dir(node_id)?.join("generations.json"))?.parse()?;
            anyhow::Ok(file[field][peer].as_u64().unwrap_or_default())
        };
        let (copied, witness) = (read(2, "sent", "3")?, cluster.data_dir(3)?.join("generations.json"));
        cluster.heal().await?;
        wait::until("node 3 to know the newer directory", WAIT, async || {
            ensure!(fs::read_to_string(&witness)?.parse::<Value>()?["received"]["2"].as_u64() > Some(copied));
            Ok(())
        })
        .await?;
        cluster.terminate(3).await?;
        send(&client, "orders", &["confirmed by nodes 1 and 2"]).await?;
        cluster.kill(1)?;
        cluster.kill(2)?;
        fs::remove_dir_all(&dir)?;
        shell.run(cluster, &format!("cp -a {} {}", copy.display(), dir.display())).await?;
        cluster.restart(2)?;
        cluster.restart(3)?;
        says(cluster, "cluster recover --dry-run", true, &["give up a lost write"]).await?;
        ensure!(cluster.log_text(2)?.contains("this data directory is an old copy"));
        cluster.heal().await?;
        ensure!(stored_bodies(&client, "orders").await? == ["old", "confirmed by nodes 1 and 2"]);
        Ok(())
    })
    .await;
}
