//! Tests Kafka's consumer groups: a coordinator's failover, offsets and lag, and permissions.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use skein_client::{Client, Message, QueueSettings, Reason};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, ResponseError,
        messages::{
            ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, DeleteGroupsRequest,
            DescribeGroupsRequest, FindCoordinatorRequest, GroupId, HeartbeatRequest, JoinGroupRequest,
            ListGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest,
            SyncGroupRequest,
            join_group_request::JoinGroupRequestProtocol,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
            offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
            offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
            sync_group_request::SyncGroupRequestAssignment,
        },
        text, topic,
    },
    process::command_line_binary,
    scenario, wait,
};
use skein_proto::broker::{ListKafkaGroupsRequest, Permission, kafka_groups_client::KafkaGroupsClient};
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(60);

/// Partitions 0 and 1 of `orders`, as the consumer protocol encodes an assignment.
const ASSIGNMENT: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x02\0\0\0\0\0\0\0\x01\xff\xff\xff\xff";

/// A subscription to `orders`.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff";

/// A member with its generation or epoch, or a client that commits without being one.
pub(crate) struct Member {
    pub(crate) group: &'static str,
    pub(crate) id: String,
    pub(crate) epoch: i32,
}

#[tokio::test]
async fn a_coordinators_death_causes_no_rebalance_and_loses_no_commit() {
    let setup = Setup { shards: 1, variables: Vec::new(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        kafka::create_topic(cluster, "orders", 2, &[]).await?;
        let (first, mut at) = kafka::coordinator(cluster, "classic").await?;
        let classic = Member::join_classic(&mut at, "classic").await?;
        let (modern, assigned) = Member::join_modern(&mut at, "modern", "ord.*").await?;
        ensure!(assigned == 2, "{assigned} partitions");
        for member in [&classic, &modern] {
            for offset in 1..=5 {
                ensure!(member.commit(&mut at, &[("orders", 0, offset), ("orders", 1, 7)]).await? == [0, 0]);
            }
        }
        ensure!(cluster.metric(first, "skein_kafka_rebalances_total").await? >= 2);
        let other = cluster.running().into_iter().find(|node| *node != first).context("one node")?;
        let refused = classic.heartbeat(&mut kafka::connect(cluster, other).await?).await?;
        ensure!(refused == ResponseError::NotCoordinator.code(), "{refused}");

        cluster.kill(first)?;
        let (second, mut at) = kafka::coordinator(cluster, "classic").await?;
        ensure!(classic.heartbeat(&mut at).await? == 0);
        let beat = at.call(1, &modern.modern_heartbeat()).await?;
        ensure!(beat.error_code == 0 && beat.member_epoch == modern.epoch, "{beat:?}");
        ensure!(beat.assignment.is_none() || partitions_in(&beat) == 2, "{beat:?}");
        for member in [&classic, &modern] {
            let offsets = all_offsets(&mut at, member.group).await?;
            ensure!(offsets == [("orders".to_owned(), 0, 5), ("orders".to_owned(), 1, 7)], "{offsets:?}");
            ensure!(member.commit(&mut at, &[("orders", 0, 6)]).await? == [0]);
        }
        let stale = Member { id: classic.id.clone(), epoch: classic.epoch + 1, ..classic };
        ensure!(
            stale.commit(&mut at, &[("orders", 0, 9)]).await? == [ResponseError::IllegalGeneration.code()]
        );
        let request = DescribeGroupsRequest::default().with_groups(vec![id("classic")]);
        let described = at.call(5, &request).await?.groups.pop().context("no group")?;
        ensure!(described.group_state.as_str() == "Stable", "{described:?}");
        ensure!(described.members[0].member_assignment == ASSIGNMENT, "{described:?}");
        ensure!(cluster.metric(second, "skein_kafka_rebalances_total").await? == 0);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn offsets_are_kept_for_their_topic_and_show_as_lag_through_every_node() {
    let setup = Setup { shards: 4, variables: Vec::new(), ..Setup::patient() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        kafka::create_topic(cluster, "orders", 2, &[]).await?;
        client.create_queue("plain", QueueSettings::default()).await?;
        client.send("orders/0", vec![Message::new("m"); 10]).await?;
        client.send("plain", vec![Message::new("m"); 4]).await?;
        ensure!(client.list_kafka_groups(None).await?.is_empty());
        for group in ["a", "b", "c"] {
            let mut at = kafka::coordinator(cluster, group).await?.1;
            ensure!(Member::outside(group).commit(&mut at, &[("plain", 0, 1)]).await? == [0]);
        }
        let mut at = kafka::coordinator(cluster, "mail").await?.1;
        let member = Member::join_classic(&mut at, "mail").await?;
        let codes = member.commit(&mut at, &[("orders", 0, 3), ("orders", 2, 1), ("plain", 0, 2)]).await?;
        ensure!(codes == [0, ResponseError::UnknownTopicOrPartition.code(), 0], "{codes:?}");
        check_native_view(cluster, &client).await?;
        check_command_line(cluster).await?;
        check_offset_requests(&mut at, &member).await?;

        client.delete_queue("orders").await?;
        kafka::create_topic(cluster, "orders", 2, &[]).await?;
        ensure!(all_offsets(&mut at, "mail").await?.is_empty());
        ensure!(delete_group(&mut at, "mail").await? == ResponseError::NonEmptyGroup.code());
        ensure!(client.delete_kafka_group("mail").await.is_err());
        ensure!(client.delete_kafka_group("a").await? && !client.delete_kafka_group("a").await?);
        ensure!(
            client.get_kafka_group("a").await.err().map(|error| error.reason())
                == Some(Reason::GroupNotFound)
        );
        let mut at = kafka::coordinator(cluster, "b").await?.1;
        ensure!(delete_group(&mut at, "b").await? == 0 && all_offsets(&mut at, "b").await?.is_empty());
        ensure!(delete_group(&mut at, "b").await? == ResponseError::GroupIdNotFound.code());
        let mut listed = Vec::new();
        for node_id in cluster.node_ids() {
            listed.extend(list_groups(&mut kafka::connect(cluster, node_id).await?).await?);
        }
        listed.sort();
        ensure!(listed == ["c", "mail"], "{listed:?}");

        let request =
            FindCoordinatorRequest::default().with_key_type(2).with_coordinator_keys(vec![text("t")]);
        let found = at.call(4, &request).await?.coordinators.pop().context("no answer")?;
        ensure!(found.error_code == ResponseError::ClusterAuthorizationFailed.code(), "{found:?}");
        ensure!(found.error_message.unwrap_or_default().contains("share groups"));
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn groups_and_their_topics_each_need_a_permission() {
    let setup = Setup { node_count: 1, shards: 2, ..Setup::patient() }.secured();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let client = cluster.admin_client().await?;
        for queue in ["app.in", "app-secret"] {
            client.create_queue(queue, QueueSettings::default()).await?;
        }
        let consume = vec!["app.*".to_owned()];
        let permission = Permission { namespace: "default".to_owned(), consume, ..Permission::default() };
        cluster.create_user("app", "a long password", &[permission]).await?;
        let (mut app, mut admin) = (kafka::connect(cluster, 1).await?, kafka::connect(cluster, 1).await?);
        app.log_in("app", "a long password").await?;
        let password = cluster.security().context("the cluster is open")?.admin_password();
        admin.log_in(skein_cluster_tests::security::ADMIN, password).await?;
        let [of_group, of_topic] =
            [ResponseError::GroupAuthorizationFailed, ResponseError::TopicAuthorizationFailed]
                .map(|error| error.code());

        let both = [("app.in", 0, 1), ("app-secret", 0, 2)];
        ensure!(Member::outside("app.g").commit(&mut app, &both).await? == [0, of_topic]);
        ensure!(Member::outside("other").commit(&mut app, &both).await? == [of_group, of_group]);
        for group in ["app.g", "other"] {
            ensure!(Member::outside(group).commit(&mut admin, &both).await? == [0, 0]);
        }
        ensure!(all_offsets(&mut app, "app.g").await? == [("app.in".to_owned(), 0, 1)]);
        ensure!(fetch_one(&mut app, 7, "app.g", "app-secret").await? == (of_topic, -1));
        ensure!(fetch_one(&mut app, 1, "other", "app.in").await? == (of_group, -1));
        ensure!(list_groups(&mut app).await? == ["app.g"]);
        let found = app.call(3, &FindCoordinatorRequest::default().with_key(text("other"))).await?;
        ensure!(
            found.error_code == of_group && Member::outside("other").heartbeat(&mut app).await? == of_group
        );
        let forged = Member::outside("\u{1f}shop\u{1f}g").commit(&mut admin, &both[..1]).await?;
        ensure!(forged == [ResponseError::InvalidGroupId.code()]);

        ensure!(
            Member::join_modern(&mut app, "app.regex", "app.*").await?.1 == 1,
            "only app.in may be consumed"
        );
        let joining = Member { group: "app.named", id: "m".to_owned(), epoch: 0 }.modern_heartbeat();
        let joining = joining.with_subscribed_topic_names(Some(vec![topic("app-secret")]));
        ensure!(app.call(1, &joining).await?.error_code == of_topic);

        ensure!(delete_offset(&mut app, "app.g", "app.in").await? == of_group);
        ensure!(delete_group(&mut app, "app.g").await? == of_group);
        ensure!(delete_offset(&mut admin, "app.g", "app.in").await? == 0);
        ensure!(delete_group(&mut admin, "app.g").await? == 0);
        wait::until("the audit log", LIMIT, async || {
            let log = cluster.log_text(1)?;
            let has = |call| log.lines().any(|line| line.contains("change") && line.contains(call));
            ensure!(has("OffsetDelete") && has("DeleteGroups"));
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn subscriptions_are_re2_and_a_costly_one_delays_no_other_group() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let long = (0..40).map(|number| format!("{number:a>240}"));
        for name in long.chain(["prod.eu", "prod-us"].map(str::to_owned)) {
            kafka::create_topic(cluster, &name, 1, &[]).await?;
        }
        let (_, mut at) = kafka::coordinator(cluster, "quoted").await?;
        let refused = at.call(1, &Member::joining("ahead", "(?!prod).*")).await?;
        ensure!(refused.error_code == ResponseError::InvalidRegularExpression.code(), "{refused:?}");

        let (_, mut costly) = kafka::coordinator(cluster, "costly").await?;
        costly.send(1, &Member::joining("costly", "((.?){200}a?){100}x")).await?;
        let (member, assigned) = tokio::select! {
            biased;
            first = costly.receive::<ConsumerGroupHeartbeatRequest>(1) => anyhow::bail!("it came first: {first:?}"),
            joined = Member::join_modern(&mut at, "quoted", r"\Qprod.\E[\w.-]{1,100}") => joined?,
        };
        ensure!(assigned == 1, "{assigned} partitions");
        kafka::create_topic(cluster, "prod.asia", 1, &[]).await?;
        wait::until("the new topic to be assigned", LIMIT, async || {
            let beat = at.call(1, &member.modern_heartbeat()).await?;
            ensure!(partitions_in(&beat) == 2, "{beat:?}");
            Ok(())
        })
        .await
    })
    .await;
}

/// `mail` is 7 behind in `orders` and 2 in `plain`. `a`, `b` and `c` are 3 behind in `plain`.
async fn check_native_view(cluster: &Cluster, client: &Client) -> Result<()> {
    for node_id in cluster.node_ids() {
        let (mut groups, mut lags) = (KafkaGroupsClient::new(cluster.channel(node_id)?), Vec::new());
        for (after, more) in [("", true), ("b", false)] {
            let request =
                ListKafkaGroupsRequest { after: after.to_owned(), page_size: 2, ..Default::default() };
            let page = groups.list_kafka_groups(request).await?.into_inner();
            ensure!(page.more == more, "{page:?}");
            lags.extend(page.groups.into_iter().map(|group| format!("{} {}", group.name, group.lag)));
        }
        ensure!(lags == ["a 3", "b 3", "c 3", "mail 9"], "{lags:?}");
    }
    let of_orders = client.list_kafka_groups(Some("orders")).await?;
    ensure!(of_orders.len() == 1 && (of_orders[0].lag, of_orders[0].member_count) == (7, 1), "{of_orders:?}");
    let mail = client.get_kafka_group("mail").await?;
    let lags: Vec<_> = mail.offsets.iter().map(|of| (of.queue.as_str(), of.partition, of.lag)).collect();
    ensure!(lags == [("orders", 0, Some(7)), ("orders", 1, Some(0)), ("plain", 0, Some(2))], "{mail:?}");
    ensure!(mail.members[0].assignments == BTreeMap::from([("orders".to_owned(), vec![0, 1])]), "{mail:?}");
    wait::until("the lag in the metrics", LIMIT, async || {
        let node_id = mail.group.coordinator.get();
        ensure!(cluster.metric(node_id, "skein_kafka_group_lag_messages{group=\"mail\"}").await? == 9);
        ensure!(cluster.metric(node_id, "skein_kafka_group_members{group=\"mail\"}").await? == 1);
        Ok(())
    })
    .await
}

async fn check_command_line(cluster: &Cluster) -> Result<()> {
    for (arguments, pointer, lag) in [
        ("queue show orders", "/kafka_groups/0/lag", 7),
        ("group list orders", "/lag", 7),
        ("kafka-group show mail", "/offsets/2/lag", 2),
    ] {
        let mut command = Command::new(command_line_binary()?);
        command
            .args(["--json", "--servers", &cluster.grpc_address(1)?.to_string()])
            .args(arguments.split(' '));
        let output = command.kill_on_drop(true).output().await?;
        let value: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        ensure!(value.pointer(pointer) == Some(&lag.into()), "{arguments}: {value}");
    }
    Ok(())
}

/// Leaves `mail` with an offset in `orders` only.
async fn check_offset_requests(at: &mut Connection, member: &Member) -> Result<()> {
    for version in 1..=7 {
        ensure!(fetch_one(at, version, "mail", "orders").await? == (0, 3), "version {version}");
        ensure!(fetch_one(at, version, "mail", "missing").await? == (0, -1), "version {version}");
    }
    let mut commit = member.commit_request(&[("orders", 0, 4)]);
    commit.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4_097)));
    let refused = at.call(8, &commit).await?.topics[0].partitions[0].error_code;
    ensure!(refused == ResponseError::OffsetMetadataTooLarge.code(), "{refused}");
    let refused = Member::outside("mail").commit(at, &[("orders", 0, 4)]).await?;
    ensure!(refused == [ResponseError::UnknownMemberId.code()], "{refused:?}");
    ensure!(delete_offset(at, "mail", "orders").await? == ResponseError::GroupSubscribedToTopic.code());
    ensure!(delete_offset(at, "mail", "plain").await? == 0);
    ensure!(all_offsets(at, "mail").await? == [("orders".to_owned(), 0, 3)]);
    Ok(())
}

impl Member {
    pub(crate) fn outside(group: &'static str) -> Self {
        Self { group, id: String::new(), epoch: -1 }
    }

    /// Joins as the only member, and assigns itself [`ASSIGNMENT`].
    pub(crate) async fn join_classic(at: &mut Connection, group: &'static str) -> Result<Self> {
        let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
        let join = JoinGroupRequest::default()
            .with_group_id(id(group))
            .with_session_timeout_ms(60_000)
            .with_rebalance_timeout_ms(60_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol.with_metadata(Bytes::from_static(SUBSCRIPTION))]);
        let named = at.call(9, &join).await?;
        ensure!(named.error_code == ResponseError::MemberIdRequired.code(), "{named:?}");
        let joined = at.call(9, &join.with_member_id(named.member_id)).await?;
        ensure!(joined.error_code == 0 && joined.leader == joined.member_id, "{joined:?}");
        let own = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
        let sync = SyncGroupRequest::default()
            .with_group_id(id(group))
            .with_generation_id(joined.generation_id)
            .with_member_id(joined.member_id.clone())
            .with_assignments(vec![own.with_assignment(Bytes::from_static(ASSIGNMENT))]);
        let synced = at.call(4, &sync).await?;
        ensure!(synced.error_code == 0 && synced.assignment == ASSIGNMENT, "{synced:?}");
        Ok(Self { group, id: joined.member_id.to_string(), epoch: joined.generation_id })
    }

    /// Joins by KIP-848 as the only member. Returns how many partitions it gets.
    pub(crate) async fn join_modern(
        at: &mut Connection,
        group: &'static str,
        regex: &str,
    ) -> Result<(Self, usize)> {
        let mut member = Self { group, id: "only".to_owned(), epoch: 0 };
        let mut beat = at.call(1, &Self::joining(group, regex)).await?;
        wait::until("an assignment", LIMIT, async || {
            if partitions_in(&beat) == 0 {
                member.epoch = beat.member_epoch;
                beat = at.call(1, &member.modern_heartbeat()).await?;
            }
            ensure!(partitions_in(&beat) > 0, "{beat:?}");
            Ok(())
        })
        .await?;
        Ok((Self { epoch: beat.member_epoch, ..member }, partitions_in(&beat)))
    }

    fn joining(group: &'static str, regex: &str) -> ConsumerGroupHeartbeatRequest {
        let join = Self { group, id: "only".to_owned(), epoch: 0 }.modern_heartbeat();
        let join = join.with_rebalance_timeout_ms(60_000).with_topic_partitions(Some(Vec::new()));
        join.with_subscribed_topic_regex(Some(text(regex)))
    }

    pub(crate) fn modern_heartbeat(&self) -> ConsumerGroupHeartbeatRequest {
        let request = ConsumerGroupHeartbeatRequest::default().with_group_id(id(self.group));
        request.with_member_id(text(&self.id)).with_member_epoch(self.epoch)
    }

    async fn heartbeat(&self, at: &mut Connection) -> Result<i16> {
        let request =
            HeartbeatRequest::default().with_group_id(id(self.group)).with_member_id(text(&self.id));
        Ok(at.call(4, &request.with_generation_id(self.epoch)).await?.error_code)
    }

    /// Returns the error code of each offset.
    pub(crate) async fn commit(&self, at: &mut Connection, offsets: &[(&str, i32, i64)]) -> Result<Vec<i16>> {
        let topics = at.call(9, &self.commit_request(offsets)).await?.topics;
        Ok(topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).collect())
    }

    fn commit_request(&self, offsets: &[(&str, i32, i64)]) -> OffsetCommitRequest {
        let topics = offsets.iter().map(|&(name, partition, offset)| {
            let partition = OffsetCommitRequestPartition::default().with_partition_index(partition);
            let partitions = vec![partition.with_committed_offset(offset)];
            OffsetCommitRequestTopic::default().with_name(topic(name)).with_partitions(partitions)
        });
        let request =
            OffsetCommitRequest::default().with_group_id(id(self.group)).with_member_id(text(&self.id));
        request.with_generation_id_or_member_epoch(self.epoch).with_topics(topics.collect())
    }
}

fn id(group: &str) -> GroupId {
    GroupId(text(group))
}

fn partitions_in(beat: &ConsumerGroupHeartbeatResponse) -> usize {
    let topics = beat.assignment.iter().flat_map(|assignment| &assignment.topic_partitions);
    topics.map(|topic| topic.partitions.len()).sum()
}

pub(crate) async fn all_offsets(at: &mut Connection, group: &str) -> Result<Vec<(String, i32, i64)>> {
    let all = OffsetFetchRequestGroup::default().with_group_id(id(group)).with_topics(None);
    let fetched = at.call(9, &OffsetFetchRequest::default().with_groups(vec![all])).await?.groups.pop();
    let fetched = fetched.context("no group")?;
    ensure!(fetched.error_code == 0, "{fetched:?}");
    let offsets = fetched.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|of| (topic.name.to_string(), of.partition_index, of.committed_offset))
    });
    Ok(offsets.collect())
}

/// Returns the error code and the offset of a topic's first partition.
async fn fetch_one(at: &mut Connection, version: i16, group: &str, name: &str) -> Result<(i16, i64)> {
    let first = OffsetFetchRequestTopic::default().with_name(topic(name)).with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default().with_group_id(id(group)).with_topics(Some(vec![first]));
    let fetched = at.call(version, &request).await?;
    let partition = &fetched.topics.first().with_context(|| format!("{fetched:?}"))?.partitions[0];
    Ok((partition.error_code, partition.committed_offset))
}

/// Deletes the offset of a topic's first partition. Returns the error code of the group, or else of the partition.
async fn delete_offset(at: &mut Connection, group: &str, name: &str) -> Result<i16> {
    let first = vec![OffsetDeleteRequestPartition::default()];
    let topics = vec![OffsetDeleteRequestTopic::default().with_name(topic(name)).with_partitions(first)];
    let deleted =
        at.call(0, &OffsetDeleteRequest::default().with_group_id(id(group)).with_topics(topics)).await?;
    Ok(deleted.topics.first().map_or(deleted.error_code, |topic| topic.partitions[0].error_code))
}

async fn delete_group(at: &mut Connection, group: &str) -> Result<i16> {
    let deleted = at.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![id(group)])).await?;
    Ok(deleted.results.first().context("no result")?.error_code)
}

async fn list_groups(at: &mut Connection) -> Result<Vec<String>> {
    let listed = at.call(5, &ListGroupsRequest::default()).await?;
    ensure!(listed.error_code == 0, "{listed:?}");
    Ok(listed.groups.iter().map(|group| group.group_id.to_string()).collect())
}
