//! Tests share sessions request by request. `cluster-tests/kafka/shares.py` tests them with Java's clients.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{self, Connection, ResponseError, ShareSession, Transactional, record},
    scenario, wait,
};
use skein_proto::broker::{
    CreateGroupRequest, CreateQueueRequest, GetGroupRequest, Group, Message, MessageBatch, Permission,
    QueueSettings, SendRequest, UpdateQueueRequest, broker_client::BrokerClient, queues_client::QueuesClient,
};

const LIMIT: Duration = Duration::from_secs(60);
const ACCEPT: i8 = ShareSession::ACCEPT;
const RELEASE: i8 = ShareSession::RELEASE;
const REJECT: i8 = 3;

/// A member of the group `g`.
struct Member {
    node: Connection,
    session: ShareSession,
}

#[tokio::test]
async fn share_sessions_lease_the_records_of_native_groups() {
    scenario::run_with(&Setup { node_count: 1, shards: 2, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        Box::pin(members_share_a_work_queue(cluster)).await.context("work queue")?;
        Box::pin(bad_requests_are_refused(cluster)).await.context("bad requests")?;
        Box::pin(locks_expire_until_the_limit(cluster)).await.context("locks")?;
        Box::pin(partitions_share_the_limits(cluster)).await.context("limits")?;
        Box::pin(the_last_attempt_is_alone(cluster)).await.context("poison")?;
        Box::pin(holes_are_skipped(cluster)).await.context("holes")?;
        Box::pin(nothing_stalls_a_topic(cluster)).await.context("stalls")
    })
    .await;
}

#[tokio::test]
async fn a_share_session_needs_the_group_and_the_topic() {
    scenario::run_with(
        &Setup { node_count: 1, shards: 1, ..Setup::patient() }.secured(),
        LIMIT,
        async |scenario| {
            let cluster = &scenario.cluster;
            let (consume, publish) = (vec!["app.*".to_owned()], vec!["out".to_owned()]);
            let permission =
                Permission { namespace: "default".to_owned(), consume, publish, ..Permission::default() };
            cluster.create_user("app", "a long password", &[permission]).await?;
            let (client, mut app) = (cluster.admin_client().await?, kafka::connect(cluster, 1).await?);
            app.log_in("app", "a long password").await?;
            for (group, queue, code) in [
                ("app.g", "app.in", 0),
                ("app.g", "out", ResponseError::TopicAuthorizationFailed.code()),
                ("other", "app.in", ResponseError::GroupAuthorizationFailed.code()),
            ] {
                client.create_queue(queue, skein_client::QueueSettings::default()).await?;
                ensure!(
                    ShareSession::new(group, "m", queue, 1).fetch(&mut app, &[], 1, 0).await?.0 == code,
                    "{queue}"
                );
            }
            Ok(())
        },
    )
    .await;
}

async fn members_share_a_work_queue(cluster: &Cluster) -> Result<()> {
    fill(cluster, "work", 600_000, 6).await?;
    let (mut one, mut two) = (Member::of(cluster, "work", 1).await?, Member::of(cluster, "work", 1).await?);
    ensure!(one.fetch(&[], 3).await? == [(0, 1), (1, 1), (2, 1)]);
    ensure!(two.fetch(&[], 2).await? == [(3, 1), (4, 1)]);
    ensure!(two.refusal(&[(0, ACCEPT)]).await? == Some(ResponseError::InvalidRecordState));
    ensure!(one.fetch(&[(0, ACCEPT), (1, RELEASE)], 9).await? == [(1, 2), (5, 1)]);
    let shown = group(cluster, "work").await?;
    ensure!((shown.consumers, shown.leased_messages, shown.acked_floor) == (2, 5, 1), "{shown:?}");
    drop(two);
    ensure!(one.fetch(&[], 9).await? == [(3, 2), (4, 2)], "a closed connection releases its records");
    one.session.request.share_session_epoch = -1;
    one.fetch(&[(1, ACCEPT), (2, ACCEPT), (3, ACCEPT)], 0).await?;
    ensure!(Member::of(cluster, "work", 1).await?.fetch(&[], 9).await? == [(4, 3), (5, 2)]);
    Ok(())
}

async fn bad_requests_are_refused(cluster: &Cluster) -> Result<()> {
    fill(cluster, "bad", 600_000, 2).await?;
    let mut member = Member::of(cluster, "bad", 1).await?;
    ensure!(member.refusal(&[(0, ACCEPT)]).await? == Some(ResponseError::InvalidRequest));
    member.fetch(&[], 2).await?;
    for acks in [&[(0, 9)][..], &[(-1, ACCEPT)], &[(1, ACCEPT), (0, ACCEPT)]] {
        ensure!(member.refusal(acks).await? == Some(ResponseError::InvalidRequest), "{acks:?}");
    }
    ensure!(member.refusal(&[(i64::MAX, ACCEPT)]).await? == Some(ResponseError::InvalidRecordState));
    ensure!(group(cluster, "bad").await?.leased_messages == 2);
    member.session.request.share_session_epoch += 1;
    ensure!(member.refusal(&[]).await? == Some(ResponseError::InvalidShareSessionEpoch));
    member.node = kafka::connect(cluster, 1).await?;
    ensure!(member.refusal(&[]).await? == Some(ResponseError::ShareSessionNotFound));
    let mut wide = Member::of(cluster, "bad", 9_000).await?;
    ensure!(wide.refusal(&[]).await? == Some(ResponseError::ShareSessionLimitReached));
    Ok(())
}

async fn locks_expire_until_the_limit(cluster: &Cluster) -> Result<()> {
    fill(cluster, "slow", 100, 1).await?;
    let mut member = Member::of(cluster, "slow", 1).await?;
    while group(cluster, "slow").await.map_or(0, |group| group.parked_messages) == 0 {
        member.session.fetch(&mut member.node, &[], 1, 50).await?;
    }
    ensure!(group(cluster, "slow").await?.delivered_total == 5);
    Ok(())
}

async fn the_last_attempt_is_alone(cluster: &Cluster) -> Result<()> {
    fill(cluster, "poison", 600_000, 3).await?;
    for count in 1..5 {
        ensure!(
            Member::of(cluster, "poison", 1).await?.fetch(&[], 9).await?
                == [(0, count), (1, count), (2, count)]
        );
    }
    let mut member = Member::of(cluster, "poison", 1).await?;
    for offset in 0..3 {
        ensure!(member.fetch(&[], 9).await? == [(offset, 5)]);
    }
    Ok(())
}

/// Scattered dead records stop neither the group nor retention, and an added partition is read from its start.
async fn nothing_stalls_a_topic(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "many", 1, &[]).await?;
    let update = async |settings, field: &str| {
        let request = UpdateQueueRequest {
            name: "many".to_owned(),
            settings: Some(settings),
            update_fields: vec![field.to_owned()],
        };
        anyhow::Ok(QueuesClient::new(cluster.channel(1)?).update_queue(request).await?)
    };
    update(QueueSettings { max_deliveries: 1, ..QueueSettings::default() }, "max_deliveries").await?;
    let mut member = Member::of(cluster, "many", 1).await?;
    member.session.fetch(&mut member.node, &[], 1, 0).await?;
    let (batch, mut acks) = (kafka::batch(&vec![record(None, None); 2_000], None)?, Vec::new());
    for _ in 0..16 {
        member.node.produce("many", 0, batch.clone()).await?;
        let fetched = member.fetch(&acks, 2_000).await?;
        ensure!(fetched.len() == 2_000);
        acks = fetched.iter().map(|(offset, _)| *offset).zip([RELEASE, REJECT].into_iter().cycle()).collect();
    }
    ensure!(group(cluster, "many").await?.parked_messages > 0);
    update(QueueSettings { partitions: 2, ..QueueSettings::default() }, "partitions").await?;
    ensure!(member.node.produce("many", 1, batch).await?.error_code == 0);
    ensure!(Member::of(cluster, "many", 2).await?.fetch(&[], 1).await? == [(0, 1)]);
    update(QueueSettings { max_age_ms: 1_000, ..QueueSettings::default() }, "max_age_ms").await?;
    wait::until("retention", LIMIT, async || {
        ensure!(group(cluster, "many").await?.parked_messages == 0);
        Ok(())
    })
    .await
}

/// Records that do not fit a response spend no attempt.
async fn partitions_share_the_limits(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "wide", 3, &[]).await?;
    let mut member = Member::of(cluster, "wide", 3).await?;
    let batch = kafka::batch(&vec![record(None, Some(&[7; 100])); 4], None)?;
    member.node.produce("wide", 0, batch.clone()).await?;
    ensure!(
        member.session.fetch(&mut member.node, &[], 5, 0).await? == (0, Vec::new()),
        "it starts at the end"
    );
    for partition in [0, 1, 2, 0, 1, 2] {
        member.node.produce("wide", partition, batch.clone()).await?;
    }
    let mut all = member.fetch(&[], 10).await?;
    ensure!(all.len() == 10);
    member.session.request.max_bytes = i32::try_from(batch.len())? * 3 / 2;
    while all.len() < 24 {
        let more = member.fetch(&[], 10).await?;
        ensure!(more.len() <= 4, "{more:?}");
        all.extend(more);
    }
    ensure!(all.len() == 24 && all.iter().all(|(_, count)| *count == 1), "{all:?}");
    Ok(())
}

/// Neither aborted, undecided nor compacted records are delivered, and they leave no lag.
async fn holes_are_skipped(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "holes", 1, &[("cleanup.policy", "compact"), ("segment.ms", "1")]).await?;
    let create = CreateGroupRequest {
        queue: "holes".to_owned(),
        group: "g".to_owned(),
        ..CreateGroupRequest::default()
    };
    QueuesClient::new(cluster.channel(1)?).create_group(create).await?;
    let (mut member, mut node) = (Member::of(cluster, "holes", 1).await?, kafka::connect(cluster, 1).await?);
    let producer = Transactional { name: "t", topic: "holes", bumps_epoch: true, id: -1, epoch: -1 };
    let mut producer = producer.init(&mut node, 60_000).await?.1;
    for is_commit in [false, true] {
        for sequence in 0..3 {
            ensure!(producer.produce(&mut node, 0, sequence, record(Some(b"k"), Some(b"v"))).await? == 0);
        }
        ensure!(member.session.fetch(&mut member.node, &[], 9, 0).await? == (0, Vec::new()));
        producer = producer.end(&mut node, is_commit).await?.1;
    }
    wait::until("compaction", LIMIT, async || {
        ensure!(group(cluster, "holes").await?.unacked_messages == 1);
        Ok(())
    })
    .await?;
    ensure!(member.fetch(&[], 9).await? == [(6, 1)]);
    member.fetch(&[(6, ACCEPT)], 0).await?;
    ensure!(group(cluster, "holes").await?.unacked_messages == 0);
    Ok(())
}

impl Member {
    async fn of(cluster: &Cluster, topic: &str, partitions: i32) -> Result<Self> {
        let session = ShareSession::new("g", &rand::random::<u64>().to_string(), topic, partitions);
        Ok(Self { node: kafka::connect(cluster, 1).await?, session })
    }

    /// Waits for records, unless it asks for none. Returns their offsets and delivery counts.
    async fn fetch(&mut self, mut acks: &[(i64, i8)], records_max: i32) -> Result<Vec<(i64, i16)>> {
        loop {
            let (code, records) =
                self.session.fetch(&mut self.node, std::mem::take(&mut acks), records_max, 5_000).await?;
            ensure!(code == 0, "error {code}");
            if records_max == 0 || !records.is_empty() {
                return Ok(records.into_iter().map(|(record, count)| (record.offset, count)).collect());
            }
        }
    }

    async fn refusal(&mut self, acks: &[(i64, i8)]) -> Result<Option<ResponseError>> {
        Ok(ResponseError::try_from_code(self.session.fetch(&mut self.node, acks, 0, 0).await?.0))
    }
}

/// Creates a work queue with native messages.
async fn fill(cluster: &Cluster, queue: &str, lease_ms: u32, count: usize) -> Result<()> {
    let settings = Some(QueueSettings { lease_ms, ..QueueSettings::default() });
    let create = CreateQueueRequest { name: queue.to_owned(), settings, ..CreateQueueRequest::default() };
    QueuesClient::new(cluster.channel(1)?).create_queue(create).await?;
    let batch = Some(MessageBatch { messages: vec![Message::default(); count] });
    let send = SendRequest { queue: queue.to_owned(), batch, ..SendRequest::default() };
    BrokerClient::new(cluster.channel(1)?).send(send).await?;
    Ok(())
}

async fn group(cluster: &Cluster, queue: &str) -> Result<Group> {
    let request = GetGroupRequest { queue: queue.to_owned(), group: "g".to_owned() };
    QueuesClient::new(cluster.channel(1)?).get_group(request).await?.into_inner().group.context("no group")
}
