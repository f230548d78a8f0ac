//! Tests Kafka clients that keep running while their topic is recreated or restored.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::{BackupFile, BackupWriter, Client};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, ResponseError, Sequenced, batch,
        messages::{
            GroupId, InitProducerIdRequest, ListOffsetsRequest, MetadataRequest, OffsetCommitRequest,
            OffsetFetchRequest,
            list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
            metadata_request::MetadataRequestTopic,
            metadata_response::MetadataResponseTopic,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
            offset_fetch_request::OffsetFetchRequestTopic,
        },
        record, text, topic,
    },
    links::Flow,
    wait,
};
use skein_proto::broker::{TransferLeaderRequest, cluster_client::ClusterClient};
use tokio::sync::Notify;

const LIMIT: Duration = Duration::from_secs(30);

const TOPIC: &str = "orders";

/// A group whose coordinator is the second of two shards.
const GROUP: &str = "readers";

/// Every batch has this many records.
const BATCH_RECORDS: i32 = 10;

/// Restored queues are opened in the order of their names, so these come after [`BULK`]. Each is read by another kind
/// of call.
const WATCHED: [&str; 4] = ["x-fetched", "x-listed", "x-shown", "x-counted"];
const BULK: [&str; 4] = ["a", "b", "c", "d"];

#[tokio::test]
async fn a_topic_that_is_created_again_has_a_higher_epoch_and_lets_producers_go_on_in_order() -> Result<()> {
    let cluster =
        Cluster::start_with(&Setup { shards: 2, variables: Vec::new(), ..Setup::patient() }).await?;
    kafka::create_topic(&cluster, TOPIC, 1, &[]).await?;
    for node_id in [1, 2, 3, 1, 2, 3] {
        cluster.make_leader("orders/0", node_id).await?;
    }
    let mut at = kafka::leader(&cluster, TOPIC, 0).await?.1;
    let (idle, busy) = (new_producer(&mut at).await?, new_producer(&mut at).await?);
    ensure!(produce(&mut at, idle, 0).await? == (0, 0) && produce(&mut at, busy, 0).await? == (0, 10));
    let epoch = metadata(&mut at, TOPIC).await?.partitions[0].leader_epoch;

    cluster.admin_client().await?.delete_queue(TOPIC).await?;
    for node_id in cluster.running() {
        let refused = produce(&mut kafka::connect(&cluster, node_id).await?, busy, 10).await?;
        ensure!(refused.0 == ResponseError::UnknownTopicOrPartition.code(), "{refused:?}");
    }
    // This topic takes the shard with the higher term.
    kafka::create_topic(&cluster, "other", 1, &[]).await?;
    kafka::create_topic(&cluster, TOPIC, 1, &[]).await?;
    let mut at = kafka::leader(&cluster, TOPIC, 0).await?.1;
    // The batch before this one is still on its way to the leader of the deleted topic.
    let overtaking = produce(&mut at, idle, 20).await?;
    ensure!(overtaking.0 == ResponseError::NotLeaderOrFollower.code(), "{overtaking:?}");
    let stored = produce(&mut at, idle, 10).await?;
    ensure!(stored == (0, 0), "{stored:?}");
    let new_epoch = metadata(&mut at, TOPIC).await?.partitions[0].leader_epoch;
    ensure!(new_epoch > epoch, "the epoch went from {epoch} to {new_epoch}");

    let overtaking = produce(&mut at, busy, 20).await?;
    ensure!(overtaking.0 == ResponseError::NotLeaderOrFollower.code(), "{overtaking:?}");
    ensure!(produce(&mut at, busy, 10).await? == (0, 10) && produce(&mut at, busy, 20).await? == (0, 20));
    ensure!(produce(&mut at, busy, 40).await?.0 == ResponseError::OutOfOrderSequenceNumber.code());
    Ok(())
}

#[tokio::test]
async fn a_coordinator_whose_catalog_lags_keeps_the_offsets_of_two_topics_of_one_name_apart() -> Result<()> {
    let setup = Setup { shards: 2, links: true, variables: Vec::new(), ..Setup::patient() };
    let cluster = Cluster::start_with(&setup.without_failure_timeout()).await?;
    kafka::create_topic(&cluster, TOPIC, 1, &[]).await?;
    kafka::create_topic(&cluster, "other", 1, &[]).await?;
    cluster.make_leader("orders/0", 3).await?;
    cluster.make_leader("other/0", 2).await?;
    wait::until("node 1 to lead the catalog", LIMIT, async || {
        let request = TransferLeaderRequest { shard_id: 0, node_id: 1 };
        Ok(ClusterClient::new(cluster.admin_channel(1)?).transfer_leader(request).await.map(drop)?)
    })
    .await?;
    let mut at = kafka::connect(&cluster, 2).await?;
    commit_patiently(&mut at, 7).await?;

    let client = cluster.admin_client().await?;
    cluster.links()?.set_both(1, 2, Flow::CUT);
    client.delete_queue(TOPIC).await?;
    let (error, offset) = committed(&mut at).await?;
    ensure!(error != 0 || offset == -1, "the deleted topic has offset {offset}");
    ensure!(commit(&mut at, 3).await? != 0, "an offset was committed for the deleted topic");

    cluster.links()?.heal();
    kafka::create_topic(&cluster, TOPIC, 1, &[]).await?;
    let mut at = kafka::coordinator(&cluster, GROUP).await?.1;
    commit_patiently(&mut at, 3).await?;
    ensure!(committed(&mut at).await? == (0, 3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_run_through_a_restore_see_nothing_or_everything_and_go_on() -> Result<()> {
    let setup = Setup { node_count: 1, shards: 1, variables: Vec::new(), ..Setup::default() };
    let (source, target) =
        tokio::try_join!(Box::pin(Cluster::start_with(&setup)), Box::pin(Cluster::start_with(&setup)))?;
    let mut at = kafka::connect(&source, 1).await?;
    let (behind, ahead) = (new_producer(&mut at).await?, new_producer(&mut at).await?);
    for name in BULK {
        kafka::create_topic(&source, name, 256, &[]).await?;
    }
    for name in WATCHED {
        kafka::create_topic(&source, name, 1, &[]).await?;
        ensure!(at.produce(name, 0, records(None)?).await?.error_code == 0);
    }
    kafka::create_topic(&source, TOPIC, 1, &[]).await?;
    ensure!(produce(&mut at, behind, 0).await? == (0, 0) && produce(&mut at, ahead, 0).await? == (0, 10));
    commit_patiently(&mut at, 5).await?;
    let epoch = metadata(&mut at, TOPIC).await?.partitions[0].leader_epoch;
    let path = source.dir().join("backup");
    source.admin_client().await?.backup(BackupWriter::create(&path)?, drop).await?;
    let (file, client) = (BackupFile::open(path, drop)?, target.admin_client().await?);

    let mut at = kafka::connect(&target, 1).await?;
    let early = new_producer(&mut at).await?;
    ensure!(early != behind && early != ahead, "two clusters have handed out the id {early}");
    let begun = Notify::new();
    tokio::select! {
        biased;
        () = begun.notified() => {}
        ended = Box::pin(client.restore(&file, |_| begun.notify_one())) => anyhow::bail!("it ended: {ended:?}"),
    }
    let created = metadata(&mut at, TOPIC).await?.error_code;
    ensure!(created == ResponseError::LeaderNotAvailable.code(), "creating a topic gets error {created}");
    let fetched = committed(&mut at).await?;
    ensure!(fetched.0 == ResponseError::CoordinatorLoadInProgress.code(), "{fetched:?}");
    Box::pin(restore_while_reading(&target, &client, &file)).await?;

    ensure!(committed(&mut at).await? == (0, 5));
    let new_epoch = metadata(&mut at, TOPIC).await?.partitions[0].leader_epoch;
    ensure!(new_epoch > epoch, "the epoch went from {epoch} to {new_epoch}");
    ensure!(produce(&mut at, behind, 0).await? == (0, 0), "a resent batch is stored again");
    ensure!(produce(&mut at, ahead, 50).await?.0 == ResponseError::NotLeaderOrFollower.code());
    let stored = produce(&mut at, ahead, 50).await?;
    ensure!(stored == (0, 20), "a producer that went on after the backup gets {stored:?}");
    ensure!(produce(&mut at, ahead, 70).await?.0 == ResponseError::OutOfOrderSequenceNumber.code());
    Ok(())
}

/// Finishes the restore while each topic of [`WATCHED`] is read in another way, without a pause.
async fn restore_while_reading(target: &Cluster, client: &Client, file: &BackupFile) -> Result<()> {
    let (mut fetching, mut listing) = (kafka::connect(target, 1).await?, kafka::connect(target, 1).await?);
    let is_restored = Cell::new(false);
    let restore = async {
        Box::pin(client.restore(file, drop)).await?;
        is_restored.set(true);
        anyhow::Ok(())
    };
    let fetch = async || {
        let fetched = fetching.fetch(WATCHED[0], 0, 5, 0).await?;
        end_unless_missing(fetched.error_code, fetched.high_watermark)
    };
    let list = async || {
        let latest = vec![ListOffsetsPartition::default().with_timestamp(-1)];
        let topics = vec![ListOffsetsTopic::default().with_name(topic(WATCHED[1])).with_partitions(latest)];
        let listed = listing.call(8, &ListOffsetsRequest::default().with_topics(topics)).await?;
        end_unless_missing(listed.topics[0].partitions[0].error_code, listed.topics[0].partitions[0].offset)
    };
    let show = async || anyhow::Ok(client.get_queue(WATCHED[2]).await.ok().map(|queue| queue.message_count));
    let count = async || {
        anyhow::Ok(client.list_queues_with_prefix(WATCHED[3]).await?.first().map(|queue| queue.message_count))
    };
    tokio::try_join!(
        restore,
        Box::pin(watch("Fetch", &is_restored, fetch)),
        Box::pin(watch("ListOffsets", &is_restored, list)),
        Box::pin(watch("GetQueue", &is_restored, show)),
        Box::pin(watch("ListQueues", &is_restored, count)),
    )?;
    Ok(())
}

/// Repeats a read until it returns a count of records, which must be the full count.
async fn watch(
    call: &str,
    is_restored: &Cell<bool>,
    mut read: impl AsyncFnMut() -> Result<Option<u64>>,
) -> Result<()> {
    loop {
        let was_restored = is_restored.get();
        match read().await.with_context(|| call.to_owned())? {
            Some(count) if count == BATCH_RECORDS as u64 => return Ok(()),
            Some(count) => anyhow::bail!("{call} shows {count} records"),
            None => ensure!(!was_restored, "{call} finds nothing after the restore"),
        }
    }
}

fn end_unless_missing(code: i16, end: i64) -> Result<Option<u64>> {
    match ResponseError::try_from_code(code) {
        None => Ok(Some(end.try_into()?)),
        Some(ResponseError::UnknownTopicOrPartition | ResponseError::NotLeaderOrFollower) => Ok(None),
        Some(error) => anyhow::bail!("{error:?}"),
    }
}

async fn new_producer(at: &mut Connection) -> Result<i64> {
    let given = at.call(4, &InitProducerIdRequest::default().with_transactional_id(None)).await?;
    ensure!(given.error_code == 0, "{given:?}");
    Ok(given.producer_id.0)
}

fn records(sequenced: Option<Sequenced>) -> Result<bytes::Bytes> {
    batch(&vec![record(None, Some(b"geese")); BATCH_RECORDS as usize], sequenced)
}

/// Returns the error code and the offset.
async fn produce(at: &mut Connection, producer: i64, sequence: i32) -> Result<(i16, i64)> {
    let answer = at.produce(TOPIC, 0, records(Some(Sequenced { producer, epoch: 0, sequence }))?).await?;
    Ok((answer.error_code, answer.base_offset))
}

/// Requests a topic's metadata as a producer does, with automatic creation allowed.
async fn metadata(at: &mut Connection, name: &str) -> Result<MetadataResponseTopic> {
    let requested = vec![MetadataRequestTopic::default().with_name(Some(topic(name)))];
    let request =
        MetadataRequest::default().with_topics(Some(requested)).with_allow_auto_topic_creation(true);
    at.call(12, &request).await?.topics.pop().context("the topic has no answer")
}

/// Returns the error code.
async fn commit(at: &mut Connection, offset: i64) -> Result<i16> {
    let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
    let topics =
        vec![OffsetCommitRequestTopic::default().with_name(topic(TOPIC)).with_partitions(partitions)];
    let request = OffsetCommitRequest::default().with_group_id(GroupId(text(GROUP)));
    let answer = at.call(8, &request.with_generation_id_or_member_epoch(-1).with_topics(topics)).await?;
    Ok(answer.topics[0].partitions[0].error_code)
}

async fn commit_patiently(at: &mut Connection, offset: i64) -> Result<()> {
    wait::until("the offset to be committed", LIMIT, async || {
        let code = commit(at, offset).await?;
        ensure!(code == 0, "error {code}");
        Ok(())
    })
    .await
}

/// Returns the error code and the offset.
async fn committed(at: &mut Connection) -> Result<(i16, i64)> {
    let first = OffsetFetchRequestTopic::default().with_name(topic(TOPIC)).with_partition_indexes(vec![0]);
    let request =
        OffsetFetchRequest::default().with_group_id(GroupId(text(GROUP))).with_topics(Some(vec![first]));
    let fetched = at.call(7, &request).await?;
    let partition = fetched.topics.first().and_then(|topic| topic.partitions.first());
    Ok((fetched.error_code, partition.map_or(-1, |partition| partition.committed_offset)))
}
