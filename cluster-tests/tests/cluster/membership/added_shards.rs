//! Tests shards that are added to a running cluster: with clients, in backups, and on nodes that miss or forget them.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use lapin::{
    BasicProperties,
    options::{BasicGetOptions, BasicPublishOptions},
};
use skein_client::{Client, Message, QueueSettings};
use skein_cluster_tests::{
    amqp,
    by_hand::{next, send, stored_bodies},
    checkpoints,
    cluster::{Cluster, Setup},
    kafka, wait,
};
use skein_proto::broker::{
    PrepareBackupRequest, ReadShardRequest, SetShardCountRequest, backups_client::BackupsClient,
};

use crate::storage::backup::Shell;

/// Limit for one wait.
const LIMIT: Duration = Duration::from_secs(45);

/// Raises the shard count, and waits until all running nodes list the new shards.
async fn grow(cluster: &Cluster, shard_count: u32) -> Result<()> {
    cluster.admin_client().await?.set_shard_count(&SetShardCountRequest { shard_count }).await?;
    wait_for_shards(cluster, shard_count).await
}

async fn wait_for_shards(cluster: &Cluster, shard_count: u32) -> Result<()> {
    wait::until("the shards to be formed", LIMIT, async || {
        for node_id in cluster.running() {
            let shards = cluster.topology(node_id).await?.shards;
            ensure!(shards.len() == 1 + shard_count as usize, "{shards:?}");
        }
        Ok(())
    })
    .await
}

async fn create_in(cluster: &Cluster, client: &Client, queue: &str, shard_id: u32) -> Result<()> {
    client.create_queue(queue, QueueSettings::default()).await?;
    let chosen = cluster.shard_of(queue).await?;
    ensure!(chosen == shard_id, "{queue} is in shard {chosen}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_clients_of_all_protocols_use_added_shards() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let cluster = Cluster::start_with(&Setup { shards: 2, ..Setup::patient() }).await?;
    let (client, amqp) = (cluster.admin_client().await?, amqp::connect(&cluster, 1).await?);
    let channel = amqp::confirming_channel(&amqp).await?;
    let mut broker = kafka::connect(&cluster, 2).await?;
    create_in(&cluster, &client, "old", 1).await?;
    kafka::create_topic(&cluster, "before", 9, &[]).await?;
    let groups = ["a", "b", "c", "d", "e", "f"];
    for group in groups {
        let (_, mut coordinator) = kafka::coordinator(&cluster, group).await?;
        ensure!(coordinator.commit(group, ("", -1), "before", &[(0, 7)].into()).await? == 0);
    }

    grow(&cluster, 4).await?;
    create_in(&cluster, &client, "new", 3).await?;
    cluster.make_leader("new", 2).await?;
    let mut consumer = client.consumer("new", "workers").build().await?;
    let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
    let confirm = channel.basic_publish("".into(), "new".into(), options, b"amqp", properties).await?;
    ensure!(confirm.await?.is_ack());
    channel.basic_get("new".into(), BasicGetOptions::default()).await?.context("nothing is ready")?;
    ensure!(broker.leader_of("new", 0).await? == 2);
    let batch = kafka::batch(&[kafka::record(None, Some(b"kafka"))], None)?;
    ensure!(broker.produce("new", 0, batch).await?.error_code == 0);
    let transaction = client.transaction().ack(&next(&mut consumer).await?);
    transaction.publish("old", Message::new("both")).publish("new", Message::new("both")).commit().await?;
    ensure!(stored_bodies(&client, "new").await? == ["amqp", "kafka", "both"]);
    ensure!(stored_bodies(&client, "old").await? == ["both"]);
    for group in groups {
        let (_, mut coordinator) = kafka::coordinator(&cluster, group).await?;
        ensure!(coordinator.committed(group, "before", 0).await? == (0, 7), "{group} has lost its offset");
    }

    // By their number of queues alone, the added shards would get all of these.
    shell
        .run(&cluster, "skein queue create after --partitions 3 && skein queue update after --partitions 4")
        .await?;
    let mut shards = BTreeSet::new();
    for partition in 0..4 {
        shards.insert(cluster.shard_of(&skein_proto::partitions::name("after", partition)).await?);
    }
    ensure!(shards.len() == 4, "the partitions are in the shards {shards:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_have_the_added_shards_or_are_refused() -> Result<()> {
    let shell = Shell(tempfile::tempdir()?);
    let mut source = Cluster::start_with(&Setup { shards: 1, ..Setup::patient() }).await?;
    shell.run(&source, "skein queue create q1 && skein publish q1 1").await?;
    tokio::try_join!(grow(&source, 10), shell.run(&source, "for n in 1 2 3; do skein backup $n; done"))?;
    shell.run(&source, "for n in $(seq 2 10); do skein queue create q$n; skein publish q$n $n; done").await?;
    ensure!(source.shard_of("q10").await? == 10);

    // A client that counted the shards before they were added.
    let mut stale = BackupsClient::new(source.admin_channel(1)?);
    for shard_id in [0, 1] {
        stale.prepare_backup(PrepareBackupRequest { shard_id, ticket: 7 }).await?;
    }
    let refusal = stale.read_shard(ReadShardRequest { shard_id: 0, ticket: 7 }).await.err();
    ensure!(
        refusal.as_ref().is_some_and(|status| status.message().contains("shard 10 was added")),
        "{refusal:?}"
    );

    shell.run(&source, "skein backup running").await?;
    source.wait_replicated().await?;
    source.kill(1)?;
    let dir = source.data_dir(1)?.display().to_string();
    shell.run(&source, &format!("skein-node dump {dir} && skein-node backup {dir} stopped")).await?;
    shell.expect(&source, &[(&format!("skein-node export {dir} q10 | wc -l"), "1")]).await?;
    drop(source);
    for file in ["running", "stopped"] {
        let target = Cluster::start_with(&Setup { node_count: 1, shards: 8, ..Setup::default() }).await?;
        let script = format!("skein restore {file} >&2; for n in $(seq 10); do skein browse q$n; done");
        shell.expect(&target, &[(&script, "1 2 3 4 5 6 7 8 9 10")]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_were_away_or_have_lost_their_catalog_serve_added_shards() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 1, ..Setup::default() }).await?;
    let client = cluster.admin_client().await?;
    create_in(&cluster, &client, "old", 1).await?;
    grow(&cluster, 2).await?;
    create_in(&cluster, &client, "new", 2).await?;
    send(&client, "new", &["one"]).await?;
    checkpoints::purge(&cluster, 0).await?;
    checkpoints::purge(&cluster, 2).await?;
    cluster.kill(2)?;
    fs::remove_dir_all(cluster.data_dir(2)?.join("checkpoint"))?;
    cluster.restart(2)?;
    cluster.wait_ready().await?;
    cluster.make_leader("new", 2).await?;
    ensure!(stored_bodies(&client, "new").await? == ["one"]);

    let invitation = cluster.invite(None).await?;
    cluster.join(&invitation, "")?;
    cluster.wait_settled(LIMIT).await?;
    cluster.kill(1)?;
    grow(&cluster, 3).await?;
    create_in(&cluster, &client, "newest", 3).await?;
    cluster.restart(1)?;
    cluster.wait_ready().await?;
    // Node 1 must take over every replica of the node that leaves.
    cluster.remove(2).await?;
    cluster.wait_removed(2, LIMIT).await?;
    for (queue, bodies) in [("new", &["one", "two"][..]), ("newest", &["two"])] {
        cluster.make_leader(queue, 1).await?;
        send(&client, queue, &["two"]).await?;
        ensure!(stored_bodies(&client, queue).await? == bodies);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_machines_get_more_shards_and_profile_their_work() -> Result<()> {
    let settings = Setup::patient().settings + "[runtime]\nthreads = 8\n";
    let setup = Setup { shards: 0, settings, variables: vec![("SKEIN_PROFILE", "1")], ..Setup::default() };
    let cluster = Cluster::start_with(&setup).await?;
    wait_for_shards(&cluster, 12).await?;
    let client = cluster.admin_client().await?;
    for shard_id in 1..=12 {
        let queue = format!("q{shard_id}");
        create_in(&cluster, &client, &queue, shard_id).await?;
        send(&client, &queue, &["stored"]).await?;
    }
    wait::until("samples of tasks and locks", LIMIT, async || {
        send(&client, "q12", &["more"]).await?;
        let metrics = cluster.metrics(1).await?;
        for part in ["lock=\"log\"", "lock=\"shard\"", "peer/src/connections.rs", "sm/worker.rs"] {
            ensure!(metrics.contains(part), "the profile lacks {part}");
        }
        Ok(())
    })
    .await
}
