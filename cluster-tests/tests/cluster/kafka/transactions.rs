//! Tests Kafka's transaction coordinator, with both generations of the protocol.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Permission, Quota};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    fixture,
    kafka::{
        self, Connection, Record, ResponseError as Code, Sequenced,
        messages::{
            AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, ApiVersionsRequest, DescribeProducersRequest,
            DescribeTransactionsRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest,
            ListTransactionsRequest, OffsetFetchRequest, ProduceRequest, TxnOffsetCommitRequest,
            WriteTxnMarkersRequest,
            add_partitions_to_txn_request::AddPartitionsToTxnTopic,
            describe_producers_request::TopicRequest,
            describe_transactions_response::TransactionState,
            offset_fetch_request::OffsetFetchRequestTopic,
            produce_request::{PartitionProduceData, TopicProduceData},
            txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
            write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
        },
        text, topic,
    },
    scenario, security, wait,
};

use crate::kafka::groups::Member;

const LIMIT: Duration = Duration::from_secs(60);
const HOUR_MS: i32 = 3_600_000;
const TOPIC: &str = "orders";

/// The versions of EndTxn and TxnOffsetCommit in the two generations.
const OLD: i16 = 3;
const NEW: i16 = 5;

/// An instance of a transactional producer. Its calls fail with the error code of their response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Producer {
    name: &'static str,
    id: i64,
    epoch: i16,
}

#[tokio::test]
async fn producers_are_fenced_retried_described_and_aborted_as_in_kafka() {
    scenario::run_with(&Setup { node_count: 1, shards: 3, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        kafka::create_topic(cluster, TOPIC, 2, &[]).await?;
        let at = &mut kafka::connect(cluster, 1).await?;
        check_fencing_and_timeout(at).await?;
        check_repeated_and_delayed_ends(cluster, at).await?;
        check_offsets(at).await?;
        check_administration(at).await
    })
    .await;
}

#[tokio::test]
async fn a_transaction_outlives_its_coordinator_with_only_retriable_errors() {
    scenario::run_with(&Setup { shards: 3, ..Setup::default() }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        kafka::create_topic(cluster, TOPIC, 1, &[]).await?;
        let (name, member) = ("survivor", Member::outside("mail"));
        let producer =
            retried(cluster, (1, name), async |at| Producer::new(name).init(at, HOUR_MS).await).await?;
        retried(cluster, (0, "mail"), async |at| producer.commit_offset(at, NEW, &member, 7).await).await?;
        let first = retried(cluster, (1, name), async |at| find(at, (1, name)).await).await?;
        cluster.kill(first)?;
        retried(cluster, (1, name), async |at| producer.end(at, OLD, true).await).await?;
        ensure!(retried(cluster, (0, "mail"), async |at| stable_offset(at, "mail").await).await? == 7);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_transactional_id_needs_a_permission_and_belongs_to_its_namespace() {
    let setup = Setup { node_count: 1, shards: 2, ..Setup::patient() }.secured();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        scenario.client().await?.create_namespace("shop", Quota::default()).await?;
        let permission = Permission::new("shop").publish(["app", TOPIC]).consume(["mail"]);
        cluster.create_user("ann", "a long password", &[permission.into()]).await?;
        let connect = async || kafka::connect(cluster, 1).await;
        let (ann, admin, outside) = (&mut connect().await?, &mut connect().await?, &mut connect().await?);
        let password = cluster.security().context("the cluster is open")?.admin_password();
        ann.log_in("ann:shop", "a long password").await?;
        admin.log_in(&format!("{}:shop", security::ADMIN), password).await?;
        outside.log_in(security::ADMIN, password).await?;
        check(admin.create_topic(TOPIC, 1, &[]).await?.error_code)?;

        let (own, member) = (Producer::new("app").init(ann, HOUR_MS).await?, Member::outside("mail"));
        let other = Producer::new("other").init(admin, HOUR_MS).await?;
        let denied = Code::TransactionalIdAuthorizationFailed;
        refused(find(ann, (1, other.name)).await, denied);
        refused(other.init(ann, HOUR_MS).await, denied);
        refused(other.add(ann, &[TOPIC]).await, denied);
        refused(other.produce(ann).await, denied);
        refused(other.commit_offset(ann, NEW, &member, 1).await, denied);
        refused(other.end(ann, NEW, false).await, denied);
        refused(other.describe(ann).await, denied);
        refused(own.add(ann, &["payroll"]).await, Code::TopicAuthorizationFailed);
        refused(own.add_offsets(ann, "payroll").await, Code::GroupAuthorizationFailed);
        refused(own.commit_offset(ann, NEW, &member, 1).await, Code::TopicAuthorizationFailed);
        refused(own.open_since(ann).await, Code::TopicAuthorizationFailed);
        own.produce(ann).await?;
        refused(own.write_marker(ann, false).await, Code::ClusterAuthorizationFailed);

        refused(Producer::new("\u{1f}shop\u{1f}app").init(outside, HOUR_MS).await, Code::InvalidRequest);
        ensure!(Producer::new("app").init(outside, HOUR_MS).await?.id != own.id);
        ensure!(list(ann, ListTransactionsRequest::default()).await? == ["app Ongoing"]);
        ensure!(list(outside, ListTransactionsRequest::default()).await? == ["app Empty"]);
        own.end(ann, NEW, true).await.map(drop)
    })
    .await;
}

#[tokio::test]
async fn a_connection_gains_transactions_when_the_level_rises() -> Result<()> {
    let cluster = fixture::open_held(&fixture::directory().join("level-7")).await?;
    let (client, at) = (cluster.admin_client().await?, &mut kafka::connect(&cluster, 1).await?);
    let before = at.call(3, &ApiVersionsRequest::default()).await?;
    refused(find(at, (1, "early")).await, Code::ClusterAuthorizationFailed);
    refused(Producer::new("early").init(at, HOUR_MS).await, Code::TransactionalIdAuthorizationFailed);

    client.raise_feature_level().await?;
    Producer::new("early").init(at, HOUR_MS).await?;
    let after = at.call(3, &ApiVersionsRequest::default()).await?;
    ensure!(before.api_keys == after.api_keys && before.finalized_features.is_empty());
    ensure!(before.finalized_features_epoch < after.finalized_features_epoch);
    let feature = &after.finalized_features[0];
    ensure!((feature.name.as_str(), feature.max_version_level) == ("transaction.version", 2));
    Ok(())
}

async fn check_fencing_and_timeout(at: &mut Connection) -> Result<()> {
    let new = Producer::new("fenced");
    for timeout_ms in [-1, 0, HOUR_MS + 1] {
        refused(new.init(at, timeout_ms).await, Code::InvalidTransactionTimeout);
    }
    let first = new.init(at, HOUR_MS).await?;
    ensure!(first.epoch == 0);
    refused(first.add(at, &[TOPIC, "missing"]).await, Code::OperationNotAttempted);
    refused(first.end(at, OLD, true).await, Code::InvalidTxnState);
    refused(Producer { id: first.id + 1, ..first }.add(at, &[TOPIC]).await, Code::InvalidProducerIdMapping);
    first.produce(at).await?;
    let second = new.init(at, HOUR_MS).await?;
    ensure!(second == Producer { epoch: 1, ..first } && first.open_since(at).await? == -1);
    refused(first.init(at, HOUR_MS).await, Code::ProducerFenced);
    refused(first.add(at, &[TOPIC]).await, Code::ProducerFenced);
    refused(first.end(at, OLD, true).await, Code::ProducerFenced);
    refused(first.end(at, 1, true).await, Code::InvalidProducerEpoch);
    refused(first.commit_offset(at, NEW, &Member::outside("mail"), 1).await, Code::InvalidProducerEpoch);

    let hasty = second.init(at, 50).await?;
    ensure!(second.init(at, 50).await? == hasty, "a retry gets the same epoch");
    hasty.add(at, &[TOPIC]).await?;
    hasty.wait_for(at, "CompleteAbort").await?;
    refused(hasty.end(at, OLD, true).await, Code::ProducerFenced);
    hasty.init(at, HOUR_MS).await.map(drop)
}

async fn check_repeated_and_delayed_ends(cluster: &Cluster, at: &mut Connection) -> Result<()> {
    let first = Producer::new("delayed").init(at, HOUR_MS).await?;
    first.produce(at).await?;
    let second = first.end(at, NEW, true).await?;
    ensure!(second.epoch == 1 && first.end(at, NEW, true).await? == second);
    // A restored Flink job repeats its commit like this.
    first.end(at, OLD, true).await?;
    second.produce(at).await?;
    refused(first.end(at, NEW, true).await, Code::ProducerFenced);

    let older = &mut kafka::connect(cluster, 1).await?;
    second.add(older, &[TOPIC]).await?;
    let newer = &mut kafka::connect(cluster, 1).await?;
    second.end(newer, OLD, false).await?;
    ensure!(second.open_since(at).await? == -1, "the old protocol is answered after the resolution");
    second.end(newer, OLD, false).await?;
    refused(second.end(newer, OLD, true).await, Code::InvalidTxnState);
    second.add(newer, &[TOPIC]).await?;
    ensure!(second.end(older, OLD, false).await.is_err_and(|error| error.to_string().contains("closed")));
    second.end(newer, OLD, true).await.map(drop)
}

async fn check_offsets(at: &mut Connection) -> Result<()> {
    let producer = Producer::new("offsets").init(at, HOUR_MS).await?;
    for member in
        [Member::join_classic(at, "classic").await?, Member::join_modern(at, "modern", TOPIC).await?.0]
    {
        let group = member.group;
        refused(producer.commit_offset(at, OLD, &member, 1).await, Code::InvalidTxnState);
        producer.add_offsets(at, group).await?;
        let stale = Member { id: member.id.clone(), epoch: member.epoch - 1, group };
        refused(producer.commit_offset(at, OLD, &stale, 1).await, Code::IllegalGeneration);
        let stranger = Member { id: "stranger".to_owned(), ..member };
        refused(producer.commit_offset(at, OLD, &stranger, 1).await, Code::UnknownMemberId);
        producer.commit_offset(at, OLD, &member, 2).await?;
        refused(stable_offset(at, group).await, Code::UnstableOffsetCommit);
        ensure!(at.committed(group, TOPIC, 0).await? == (0, -1));
        producer.end(at, OLD, true).await?;
        ensure!(stable_offset(at, group).await? == 2);

        producer.commit_offset(at, NEW, &Member::outside(group), 3).await?;
        producer.end(at, OLD, false).await?;
        ensure!(stable_offset(at, group).await? == 2);

        producer.commit_offset(at, NEW, &member, 4).await?;
        ensure!(member.commit(at, &[(TOPIC, 0, 5)]).await? == [0]);
        producer.end(at, OLD, true).await?;
        ensure!(stable_offset(at, group).await? == 5, "the later commit wins");
    }
    Ok(())
}

async fn check_administration(at: &mut Connection) -> Result<()> {
    refused(Producer::new("stuck").describe(at).await, Code::TransactionalIdNotFound);
    let stuck = Producer::new("stuck").init(at, HOUR_MS).await?;
    ensure!(stuck.produce(at).await? == stuck.open_since(at).await?);
    let state = stuck.describe(at).await?;
    ensure!(state.transaction_timeout_ms == HOUR_MS && state.transaction_start_time_ms > 0, "{state:?}");
    ensure!(state.topics[0].topic == topic(TOPIC) && state.topics[0].partitions == [0], "{state:?}");
    let all = ListTransactionsRequest::default;
    let matching = |pattern| all().with_transactional_id_pattern(Some(text(pattern)));
    let ongoing = all().with_state_filters(vec![text("Ongoing")]);
    for request in [ongoing, all().with_producer_id_filters(vec![stuck.id.into()]), matching("s.*")] {
        ensure!(list(at, request).await? == ["stuck Ongoing"]);
    }
    ensure!(list(at, all().with_duration_filter(HOUR_MS.into())).await?.is_empty());
    refused(list(at, matching("(")).await, Code::InvalidRegularExpression);

    refused(stuck.write_marker(at, true).await, Code::InvalidRequest);
    refused(Producer { epoch: 9, ..stuck }.write_marker(at, false).await, Code::InvalidProducerEpoch);
    stuck.write_marker(at, false).await?;
    stuck.wait_for(at, "CompleteAbort").await?;
    refused(stuck.write_marker(at, false).await, Code::InvalidTxnState);
    refused(stuck.end(at, NEW, true).await, Code::ProducerFenced);
    Ok(())
}

impl Producer {
    const fn new(name: &'static str) -> Self {
        Self { name, id: -1, epoch: -1 }
    }

    async fn init(self, at: &mut Connection, timeout_ms: i32) -> Result<Self> {
        let request = InitProducerIdRequest::default().with_transactional_id(Some(text(self.name).into()));
        let request = request.with_producer_id(self.id.into()).with_producer_epoch(self.epoch);
        let answer = at.call(5, &request.with_transaction_timeout_ms(timeout_ms)).await?;
        check(answer.error_code).map(|()| Self {
            id: answer.producer_id.0,
            epoch: answer.producer_epoch,
            ..self
        })
    }

    /// Adds the first partition of each topic, and checks the first topic's answer.
    async fn add(self, at: &mut Connection, topics: &[&str]) -> Result<()> {
        let first =
            |name: &&str| AddPartitionsToTxnTopic::default().with_name(topic(name)).with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text(self.name).into())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(topics.iter().map(first).collect());
        let topics = at.call(3, &request).await?.results_by_topic_v3_and_below;
        check(topics[0].results_by_partition[0].partition_error_code)
    }

    async fn add_offsets(self, at: &mut Connection, group: &str) -> Result<()> {
        let request = AddOffsetsToTxnRequest::default().with_transactional_id(text(self.name).into());
        let request = request.with_producer_id(self.id.into()).with_producer_epoch(self.epoch);
        check(at.call(3, &request.with_group_id(text(group).into())).await?.error_code)
    }

    /// Sends the first record of its epoch with the new protocol, and returns its offset.
    async fn produce(self, at: &mut Connection) -> Result<i64> {
        let record = Record { transactional: true, ..kafka::record(None, Some(b"value")) };
        let sequenced = Sequenced { producer: self.id, epoch: self.epoch, sequence: 0 };
        let data =
            PartitionProduceData::default().with_records(Some(kafka::batch(&[record], Some(sequenced))?));
        let data = TopicProduceData::default().with_name(topic(TOPIC)).with_partition_data(vec![data]);
        let request = ProduceRequest::default().with_transactional_id(Some(text(self.name).into()));
        let answer = at.call(12, &request.with_acks(-1).with_topic_data(vec![data])).await?;
        let answer = &answer.responses[0].partition_responses[0];
        check(answer.error_code).map(|()| answer.base_offset)
    }

    async fn commit_offset(
        self,
        at: &mut Connection,
        version: i16,
        member: &Member,
        offset: i64,
    ) -> Result<()> {
        let first = vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(offset)];
        let offsets = TxnOffsetCommitRequestTopic::default().with_name(topic(TOPIC)).with_partitions(first);
        let request = TxnOffsetCommitRequest::default().with_transactional_id(text(self.name).into());
        let request = request.with_producer_id(self.id.into()).with_producer_epoch(self.epoch);
        let request = request.with_group_id(text(member.group).into()).with_member_id(text(&member.id));
        let request = request.with_generation_id(member.epoch).with_topics(vec![offsets]);
        check(at.call(version, &request).await?.topics[0].partitions[0].error_code)
    }

    /// Returns the next instance, which only the new protocol names.
    async fn end(self, at: &mut Connection, version: i16, is_commit: bool) -> Result<Self> {
        let request = EndTxnRequest::default().with_transactional_id(text(self.name).into());
        let request = request.with_producer_id(self.id.into()).with_producer_epoch(self.epoch);
        let answer = at.call(version, &request.with_committed(is_commit)).await?;
        check(answer.error_code).map(|()| Self {
            id: answer.producer_id.0,
            epoch: answer.producer_epoch,
            ..self
        })
    }

    async fn describe(self, at: &mut Connection) -> Result<TransactionState> {
        let request =
            DescribeTransactionsRequest::default().with_transactional_ids(vec![text(self.name).into()]);
        let state = at.call(0, &request).await?.transaction_states.remove(0);
        check(state.error_code).map(|()| state)
    }

    async fn wait_for(self, at: &mut Connection, state: &str) -> Result<()> {
        wait::until(state, LIMIT, async || {
            ensure!(self.describe(at).await?.transaction_state.as_str() == state);
            Ok(())
        })
        .await
    }

    /// Returns the first offset of its open transaction, or -1.
    async fn open_since(self, at: &mut Connection) -> Result<i64> {
        let first = TopicRequest::default().with_name(topic(TOPIC)).with_partition_indexes(vec![0]);
        let answer = at.call(0, &DescribeProducersRequest::default().with_topics(vec![first])).await?;
        let partition = &answer.topics[0].partitions[0];
        check(partition.error_code)?;
        let own = partition.active_producers.iter().find(|state| state.producer_id == self.id);
        Ok(own.context("the partition does not know the producer")?.current_txn_start_offset)
    }

    async fn write_marker(self, at: &mut Connection, is_commit: bool) -> Result<()> {
        let first = WritableTxnMarkerTopic::default().with_name(topic(TOPIC)).with_partition_indexes(vec![0]);
        let marker = WritableTxnMarker::default().with_transaction_result(is_commit).with_topics(vec![first]);
        let marker = marker.with_producer_id(self.id.into()).with_producer_epoch(self.epoch);
        let answer = at.call(1, &WriteTxnMarkersRequest::default().with_markers(vec![marker])).await?;
        check(answer.markers[0].topics[0].partitions[0].error_code)
    }
}

/// Returns the coordinator of a group (type 0) or a transactional id (type 1).
async fn find(at: &mut Connection, (key_type, key): (i8, &str)) -> Result<u64> {
    let request = FindCoordinatorRequest::default().with_key_type(key_type).with_key(text(key));
    let found = at.call(3, &request).await?;
    check(found.error_code)?;
    Ok(found.node_id.0.try_into()?)
}

/// Calls a coordinator, and retries only after errors that all clients retry.
async fn retried<T>(
    cluster: &Cluster,
    key: (i8, &str),
    call: impl AsyncFn(&mut Connection) -> Result<T>,
) -> Result<T> {
    let retriable = [Code::NotCoordinator, Code::CoordinatorLoadInProgress, Code::ConcurrentTransactions];
    wait::until("a final answer", LIMIT, async || {
        let node_id = find(&mut kafka::connect(cluster, cluster.running()[0]).await?, key).await?;
        match call(&mut kafka::connect(cluster, node_id).await?).await {
            Err(error) if error.downcast_ref().is_none_or(|code| retriable.contains(code)) => Err(error),
            answer => Ok(answer),
        }
    })
    .await?
}

async fn stable_offset(at: &mut Connection, group: &str) -> Result<i64> {
    let first = OffsetFetchRequestTopic::default().with_name(topic(TOPIC)).with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default().with_group_id(text(group).into()).with_require_stable(true);
    let answer = at.call(7, &request.with_topics(Some(vec![first]))).await?;
    check(answer.error_code)?;
    let partition = &answer.topics[0].partitions[0];
    check(partition.error_code).map(|()| partition.committed_offset)
}

async fn list(at: &mut Connection, request: ListTransactionsRequest) -> Result<Vec<String>> {
    let answer = at.call(2, &request).await?;
    check(answer.error_code)?;
    let states = answer.transaction_states.iter();
    Ok(states.map(|of| format!("{} {}", of.transactional_id.0, of.transaction_state)).collect())
}

fn check(code: i16) -> Result<()> {
    Code::try_from_code(code).map_or(Ok(()), |error| Err(error.into()))
}

#[track_caller]
fn refused<T>(answer: Result<T>, expected: Code) {
    assert_eq!(answer.err().map(|error| error.to_string()), Some(expected.to_string()));
}
