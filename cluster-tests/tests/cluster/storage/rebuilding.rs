//! Tests replicas whose checkpoints are damaged, or whose state differs from that of the others: they are rebuilt.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use skein_client::{Client, Position, QueueSettings, ShardId};
use skein_cluster_tests::{
    by_hand::{hand_over, send, stored_bodies, take_bodies},
    checkpoints,
    cluster::{Cluster, READY_LIMIT, Setup},
    faults::files::{copy_files, files_in},
    process::node_binary,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::storage::{CatalogQueueRecord, GroupRecord, OffsetRange, PositionRecord};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

const QUEUE: &str = "orders";
const GROUP: &str = "mail";
const BODIES: [&str; 3] = ["one", "two", "three"];

/// Enough batches for so many pages that a start reads only their heads.
const BACKLOG_BATCHES: usize = 130 * 256;

const CATALOG: u32 = 0;
const SHARD: u32 = 1;
const VICTIM: u64 = 2;

// The keys of checkpoint records, as `docs/contribute/log-format.md` describes them.
const POSITION_KEY: &[u8] = b"";
const GROUP_KEY: &[u8] = &[2, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 1];
const PAGE_KEY: &[u8] = &[2, 0, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0, 0, 0, 0, 0, 100];
const CATALOG_QUEUE_KEY: &[u8] = &[4, 0, 0, 0, 0, 0, 0, 0, 1];

fn one_shard() -> Setup {
    Setup { shards: 1, ..Setup::default() }
}

/// Fills a queue, and makes every node depend on its checkpoints for that.
async fn fill(scenario: &Scenario) -> Result<()> {
    let client = scenario.client().await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    client.create_group(QUEUE, GROUP, Position::First).await?;
    send(&client, QUEUE, &BODIES).await?;
    checkpoints::purge(&scenario.cluster, CATALOG).await?;
    checkpoints::purge(&scenario.cluster, SHARD).await
}

/// Changes the checkpoint of a shard behind the back of a node that is down.
fn tamper(data_dir: &Path, shard_id: u32, change: impl FnOnce(&sled::Tree) -> Result<()>) -> Result<()> {
    // Work on a copy, since sled's threads keep its lock for a while.
    let (store, copy) = (data_dir.join("checkpoint"), tempfile::tempdir()?);
    ensure!(!store.join("copies").exists(), "sled's writes do not call the hooks in this program");
    copy_files(&store, copy.path())?;
    let db = sled::Config::new().path(copy.path()).flush_every_ms(None).open()?;
    change(&db.open_tree(format!("shard-{shard_id}-a"))?)?;
    db.flush()?;
    drop(db);
    copy_files(copy.path(), &store)
}

/// Changes a record so that the node itself cannot detect it: the checkpoint is left without a digest, as those of
/// format 1 are.
fn falsify<R>(tree: &sled::Tree, key: &[u8], change: impl FnOnce(&mut R)) -> Result<()>
where
    R: prost::Message + Default,
{
    let value = tree.get(key)?.context("there is no such record")?;
    let mut record = R::decode(&value[1..])?;
    change(&mut record);
    tree.insert(key, [&value[..1], &record.encode_to_vec()].concat())?;
    let position = PositionRecord::decode(&*tree.get(POSITION_KEY)?.context("there is no position")?)?;
    tree.insert(POSITION_KEY, PositionRecord { digest: None, ..position }.encode_to_vec())?;
    Ok(())
}

fn lose_group(data_dir: &Path) -> Result<()> {
    tamper(data_dir, SHARD, |tree| tree.remove(GROUP_KEY)?.map(drop).context("there is no group"))
}

/// Returns the problems that `dump` reports.
fn dump_complaint(data_dir: &Path) -> Result<String> {
    let output = Command::new(node_binary()?).arg("dump").arg(data_dir).output()?;
    let said = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(1) && !said.contains("panicked"), "{}: {said}", output.status);
    Ok(said)
}

/// Makes the victim lead, and checks that it knows the queue, the group and the messages.
async fn the_victim_is_right(scenario: &Scenario) -> Result<()> {
    scenario.cluster.make_leader(QUEUE, VICTIM).await?;
    let client = Client::connect([scenario.cluster.grpc_address(VICTIM)?.to_string()]).await?;
    ensure!(client.get_group(QUEUE, GROUP).await?.unacked_count == 3, "it has lost messages");
    let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
    ensure!(take_bodies(&mut consumer, BODIES.len()).await? == BODIES, "it has other messages");
    Ok(())
}

async fn wait_metric(cluster: &Cluster, node_id: u64, name: &str, least: u64) -> Result<()> {
    wait::until(&format!("{name} of node {node_id} to be {least}"), READY_LIMIT, async || {
        let value = cluster.metric(node_id, name).await?;
        ensure!(value >= least, "it is {value}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_checkpoint_that_has_silently_lost_a_record_is_rebuilt_from_peers() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        fill(scenario).await?;
        let cluster = &mut scenario.cluster;
        cluster.terminate(VICTIM).await?;
        let dir = cluster.data_dir(VICTIM)?;
        lose_group(&dir)?;
        let said = dump_complaint(&dir)?;
        ensure!(said.contains("the checkpoint of shard 1 is damaged"), "{said}");
        // The leader and the victim's vote suffice.
        cluster.terminate(3).await?;
        cluster.restart(VICTIM)?;
        cluster.wait_ready().await?;
        ensure!(cluster.metric(VICTIM, "skein_checkpoints_damaged").await? == 1, "it raises no alert");
        ensure!(cluster.metric(VICTIM, "skein_snapshots_installed_total").await? >= 2, "it was not rebuilt");
        ensure!(dir.join("checkpoint.damaged/db").exists(), "the evidence is gone");
        the_victim_is_right(scenario).await
    })
    .await;
}

#[tokio::test]
async fn a_lost_page_that_a_start_does_not_read_is_found_by_scrubbing_and_rebuilt() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        fill(scenario).await?;
        let client = scenario.client().await?;
        client.create_queue("backlog", QueueSettings::default()).await?;
        let producer = client.producer("backlog").batch_messages(1).build().await?;
        for _ in 0..BACKLOG_BATCHES {
            drop(producer.send("message").await?);
        }
        producer.close().await?;
        let cluster = &mut scenario.cluster;
        checkpoints::purge(cluster, SHARD).await?;
        cluster.terminate(VICTIM).await?;
        tamper(&cluster.data_dir(VICTIM)?, SHARD, |tree| {
            tree.remove(PAGE_KEY)?.map(drop).context("there is no page")
        })?;
        cluster.restart(VICTIM)?;
        cluster.wait_ended(VICTIM, READY_LIMIT).await?;
        let said = cluster.log_text(VICTIM)?;
        ensure!(said.contains("a page in the checkpoint of shard 1 is damaged"), "{said}");
        cluster.heal().await?;
        ensure!(cluster.metric(VICTIM, "skein_checkpoints_damaged").await? == 1, "it raises no alert");
        the_victim_is_right(scenario).await
    })
    .await;
}

#[tokio::test]
async fn a_node_that_waits_for_its_catalog_reports_the_clusters_feature_level() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        fill(scenario).await?;
        let level = scenario.client().await?.topology().await?.feature_level;
        let cluster = &mut scenario.cluster;
        for node_id in cluster.node_ids() {
            cluster.terminate(node_id).await?;
        }
        lose_group(&cluster.data_dir(VICTIM)?)?;
        cluster.restart(VICTIM)?;
        let address = cluster.grpc_address(VICTIM)?.to_string();
        let asking = async || Ok(Client::connect([address.clone()]).await?.topology().await?);
        let reported = wait::until("the node to answer", READY_LIMIT, asking).await?.feature_level;
        ensure!(level > 1 && reported == level, "it reports {reported}, and the cluster has {level}");
        cluster.heal().await
    })
    .await;
}

#[tokio::test]
async fn a_lone_node_replays_its_log_or_refuses_a_damaged_checkpoint_with_a_sentence() {
    scenario::run_with(&Setup { node_count: 1, ..one_shard() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("other", QueueSettings::default()).await?;
        send(&client, "other", &BODIES).await?;
        checkpoints::mark(&scenario.cluster, SHARD).await?;
        scenario.cluster.terminate(1).await?;
        let dir = scenario.cluster.data_dir(1)?;
        fs::write(dir.join("checkpoint/conf"), "nonsense, and long enough to have a checksum")?;
        scenario.cluster.heal().await?;
        ensure!(stored_bodies(&client, "other").await? == BODIES, "the whole log was there");

        client.create_group("other", GROUP, Position::First).await?;
        checkpoints::purge(&scenario.cluster, SHARD).await?;
        let cluster = &mut scenario.cluster;
        cluster.terminate(1).await?;
        lose_group(&dir)?;
        cluster.restart(1)?;
        let (status, said) = (cluster.wait_ended(1, READY_LIMIT).await?, cluster.log_text(1)?);
        let is_told = said.contains("are damaged, and there is no other node to rebuild them from");
        ensure!(status.code() == Some(1) && is_told, "it ended with {status}:\n{said}");
        ensure!(files_in(&dir)?.contains(&"checkpoint/db".into()), "the checkpoints were touched");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_replica_that_differs_from_its_quorum_stops_serving_and_is_rebuilt() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        fill(scenario).await?;
        let cluster = &mut scenario.cluster;
        for node_id in cluster.node_ids() {
            wait_metric(cluster, node_id, "skein_state_digests_agreed_total", 2).await?;
        }
        cluster.terminate(VICTIM).await?;
        let dir = cluster.data_dir(VICTIM)?;
        tamper(&dir, SHARD, |tree| {
            falsify(tree, GROUP_KEY, |group: &mut GroupRecord| {
                group.acked.push(OffsetRange { first: 1, count: 1 });
            })
        })?;
        tamper(&dir, CATALOG, |tree| {
            falsify(tree, CATALOG_QUEUE_KEY, |queue: &mut CatalogQueueRecord| queue.name = "odres".to_owned())
        })?;
        cluster.heal().await?;
        // One of the victim's falsified replicas becomes leader. Its catalog does not know the queue by name.
        hand_over(&Client::connect(cluster.addresses()).await?, ShardId::new(SHARD), VICTIM).await?;
        for (count, shard_id) in (1..).zip([SHARD, CATALOG]) {
            checkpoints::ask_for_mark(cluster, shard_id).await?;
            wait_metric(cluster, VICTIM, "skein_state_digests_mismatched_total", count).await?;
            wait_metric(cluster, VICTIM, "skein_snapshots_installed_total", count).await?;
        }
        cluster.wait_ready().await?;
        for node_id in [1, 3] {
            let installed = cluster.metric(node_id, "skein_snapshots_installed_total").await?;
            ensure!(installed == 0, "node {node_id} was rebuilt too");
        }
        the_victim_is_right(scenario).await
    })
    .await;
}
