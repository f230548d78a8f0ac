//! Tests how Kafka clients find, create, configure and delete topics, and that native publishers hash keys as they do.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use skein_client::{
    Client, CreateOptions, KeyHash, Message, QueueDeclaration, QueueSettings, QueueUpdate, Reason,
};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection,
        ResponseError::{self, *},
        messages::{
            AlterConfigsRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest,
            DescribeClusterRequest, DescribeConfigsRequest, DescribeLogDirsRequest, DescribeQuorumRequest,
            ElectLeadersRequest, IncrementalAlterConfigsRequest, ListConfigResourcesRequest,
            ListPartitionReassignmentsRequest, MetadataRequest, OffsetCommitRequest, alter_configs_request,
            create_partitions_request::CreatePartitionsTopic,
            create_topics_request::{CreatableTopic, CreatableTopicConfig},
            delete_topics_request::DeleteTopicState,
            describe_configs_request::DescribeConfigsResource,
            describe_quorum_request::TopicData,
            incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
            metadata_request::MetadataRequestTopic,
            metadata_response::MetadataResponseTopic,
            offset_commit_request::OffsetCommitRequestTopic,
        },
        records_in, text, topic,
    },
    scenario, wait,
};
use skein_proto::broker::{self, broker_client::BrokerClient};

use crate::callers;

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(20);

// The types of resources.
pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
const GROUP: i8 = 32;

// The operations on configurations.
pub(super) const SET: i8 = 0;
pub(super) const DELETE: i8 = 1;
const APPEND: i8 = 2;

// The sources of a configuration value.
pub(super) const OWN: i8 = 1;
pub(super) const DEFAULT: i8 = 5;

/// The error of an answer, if it has one.
type Code = Option<ResponseError>;

#[tokio::test]
async fn topics_are_administered_as_in_kafka() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let client = cluster.admin_client().await?;
        let (mut one, mut other) = (kafka::connect(cluster, 1).await?, kafka::connect(cluster, 2).await?);
        Box::pin(a_topic_comes_grows_and_goes(&mut one, &mut other)).await.context("a topic's life")?;
        Box::pin(wrong_topics_are_refused(&mut one, &client)).await.context("refusals")?;
        Box::pin(internal_topics_are_refused(&mut one, &client)).await.context("internal topics")?;
        Box::pin(values_without_effect_are_refused(&mut one, &client)).await.context("values")?;
        Box::pin(offsets_are_not_promised_for_longer(cluster)).await.context("offsets")?;
        Box::pin(configurations_are_settings(&mut one, &client)).await.context("configurations")?;
        Box::pin(a_low_factor_outlasts_a_new_configuration(&mut one)).await.context("factor 1")?;
        Box::pin(native_publishers_hash_as_java_does(cluster, &client)).await.context("keys")
    })
    .await;
}

#[tokio::test]
async fn topics_are_changed_through_a_failover_and_known_without_a_quorum() {
    scenario::run(LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let described = kafka::connect(cluster, 1).await?.call(1, &DescribeClusterRequest::default()).await?;
        let controller = u64::try_from(described.controller_id.0)?;
        let (home, third) = (controller % 3 + 1, (controller + 1) % 3 + 1);
        let mut connection = kafka::connect(cluster, home).await?;
        ensure!(create(&mut connection, new_topic("before", 2, &[]), false).await?.is_none());

        cluster.kill(controller)?;
        ensure!(create(&mut connection, new_topic("during", 2, &[]), false).await?.is_none());
        ensure!(grow(&mut connection, "during", 3).await?.is_none());

        cluster.kill(third)?;
        // A node without a quorum may close its connections, but must not report a topic as missing when it cannot
        // know.
        let request = MetadataRequest::default().with_topics(Some(vec![named("before"), named("never")]));
        if let Ok(answer) = connection.call(12, &request).await {
            let topics: Vec<_> =
                answer.topics.iter().map(|of| (code(of.error_code), of.partitions.len())).collect();
            ensure!(topics == [(None, 2), (Some(LeaderNotAvailable), 0)], "{topics:?}");
        }
        cluster.restart(controller)?;
        cluster.restart(third)
    })
    .await;
}

#[tokio::test]
async fn a_fourth_node_observes_the_quorum_and_only_replicas_have_sizes() -> Result<()> {
    let mut cluster = Cluster::start_with(&Setup { shards: 1, ..Setup::patient() }).await?;
    let invitation = cluster.invite(None).await?;
    cluster.join(&invitation, "")?;
    cluster.wait_settled(LIMIT).await?;
    kafka::create_topic(&cluster, "orders", 1, &[]).await?;
    let (_, mut leader) = kafka::leader(&cluster, "orders", 0).await?;
    let on_all = new_topic("everywhere", 1, &[]).with_replication_factor(4);
    ensure!(create(&mut leader, on_all, false).await? == Some(InvalidReplicationFactor));
    let catalog = TopicData::default().with_topic_name(topic("__cluster_metadata"));
    let describe = DescribeQuorumRequest::default().with_topics(vec![catalog]);
    let list = ListPartitionReassignmentsRequest::default().with_topics(None);
    wait::until("three replicas, and three voters with an observer", SOON, async || {
        let quorum = leader.call(2, &describe).await?.topics.remove(0).partitions.remove(0);
        ensure!((quorum.current_voters.len(), quorum.observers.len()) == (3, 1), "{quorum:?}");
        ensure!(quorum.observers[0].log_end_offset >= quorum.high_watermark, "{quorum:?}");
        ensure!(leader.call(0, &list).await?.topics.is_empty());
        let replicas = look_up(&mut leader, named("orders"), false).await?.partitions.remove(0).replica_nodes;
        for node in 1..=4_u8 {
            let all = DescribeLogDirsRequest::default().with_topics(None);
            let stored = kafka::connect(&cluster, node.into()).await?.call(4, &all).await?.results.remove(0);
            ensure!(stored.topics.is_empty() != replicas.contains(&i32::from(node).into()), "{stored:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_user_sees_and_changes_only_what_its_permissions_name() {
    callers::run(1, async |scenario| {
        let cluster = &scenario.cluster;
        let client = cluster.admin_client().await?;
        for name in ["secret", "shared"] {
            client.create_queue(name, QueueSettings::default()).await?;
        }
        let permission = callers::permission("default", [&["own.*"], &[], &["shared*"]]);
        cluster.create_user("ann", "a long password", permission.as_slice()).await?;
        let mut ann = kafka::connect(cluster, 1).await?;
        ann.log_in("ann", "a long password").await?;

        let denied = Some(TopicAuthorizationFailed);
        for (name, expected) in [("own.a", None), ("shared.b", denied), ("secret", denied), ("none", denied)]
        {
            ensure!(code(look_up(&mut ann, named(name), true).await?.error_code) == expected, "{name}");
        }
        let all = MetadataRequest::default().with_topics(None).with_include_topic_authorized_operations(true);
        let all = ann.call(12, &all).await?.topics;
        let seen: Vec<_> = all.iter().map(|of| (of.name.clone(), of.topic_authorized_operations)).collect();
        let (may_configure, may_read) = (0b1101_1110_0000, 0b0101_0000_1000);
        ensure!(
            seen == [(Some(topic("own.a")), may_configure), (Some(topic("shared")), may_read)],
            "{seen:?}"
        );

        ensure!(create(&mut ann, new_topic("other", 1, &[]), true).await? == denied);
        ensure!(alter(&mut ann, (TOPIC, "shared"), ("flush.ms", SET, "1"), false).await? == denied);
        ensure!(
            delete(&mut ann, DeleteTopicState::default().with_topic_id(all[1].topic_id)).await? == denied
        );
        let directories = ann.call(4, &DescribeLogDirsRequest::default().with_topics(None)).await?.results;
        ensure!(directories[0].topics.iter().map(|of| of.name.as_str()).eq(["own.a", "shared"]));
        let listed =
            ann.call(1, &ListConfigResourcesRequest::default().with_resource_types(vec![TOPIC])).await?;
        ensure!(listed.config_resources.iter().map(|of| of.resource_name.as_str()).eq(["own.a", "shared"]));
        let elected = ann.call(2, &ElectLeadersRequest::default()).await?;
        ensure!(code(elected.error_code) == Some(ClusterAuthorizationFailed));
        let change = ("num.partitions", SET, "9");
        ensure!(alter(&mut ann, (BROKER, "1"), change, false).await? == Some(ClusterAuthorizationFailed));
        ensure!(alter(&mut ann, (GROUP, "others"), change, false).await? == Some(GroupAuthorizationFailed));
        Ok(())
    })
    .await;
}

async fn a_topic_comes_grows_and_goes(one: &mut Connection, other: &mut Connection) -> Result<()> {
    let name = &"_".repeat(249);
    ensure!(code(look_up(one, named(name), false).await?.error_code) == Some(UnknownTopicOrPartition));
    ensure!(create(one, new_topic(name, 2, &[]), true).await?.is_none(), "only validated");
    ensure!(create(one, new_topic(name, 2, &[]), false).await?.is_none());
    ensure!(create(other, new_topic(name, 2, &[]), false).await? == Some(TopicAlreadyExists));
    ensure!(grow(one, name, 2).await? == Some(InvalidPartitions));
    ensure!(grow(one, name, 11).await?.is_none());

    let found = look_up(other, named(name), false).await?;
    ensure!(found.partitions.len() == 11, "{found:?}");
    ensure!(
        found
            .partitions
            .iter()
            .all(|of| of.replica_nodes.len() == 3 && of.replica_nodes.contains(&of.leader_id))
    );
    let by_id = MetadataRequestTopic::default().with_name(None).with_topic_id(found.topic_id);
    ensure!(look_up(other, by_id.clone(), false).await?.name == found.name);

    ensure!(delete(other, DeleteTopicState::default().with_topic_id(found.topic_id)).await?.is_none());
    ensure!(
        delete(one, DeleteTopicState::default().with_name(found.name)).await?
            == Some(UnknownTopicOrPartition)
    );
    let anew = look_up(one, named(name), true).await?;
    ensure!(anew.error_code == 0 && anew.topic_id != found.topic_id, "{anew:?}");
    ensure!(code(look_up(other, by_id, true).await?.error_code) == Some(UnknownTopicId));
    Ok(())
}

async fn wrong_topics_are_refused(connection: &mut Connection, client: &Client) -> Result<()> {
    client.create_topic("exchange", None).await?;
    for (new, expected) in [
        (new_topic("a/0", 1, &[]), InvalidTopicException),
        (new_topic("exchange", 1, &[]), TopicAlreadyExists),
        (new_topic("wrong", 0, &[]), InvalidPartitions),
        (new_topic("wrong", 4_097, &[]), InvalidPartitions),
        (new_topic("wrong", 1, &[]).with_replication_factor(4), InvalidReplicationFactor),
        (new_topic("wrong", 1, &[("colour", "red")]), InvalidConfig),
        (new_topic("wrong", 1, &[("retention.ms", "soon")]), InvalidConfig),
    ] {
        let refused = create(connection, new, false).await?;
        ensure!(refused == Some(expected), "{refused:?} instead of {expected:?}");
    }
    ensure!(client.list_queues_with_prefix("wrong").await?.is_empty());
    for name in ["a b", "exchange"] {
        ensure!(
            code(look_up(connection, named(name), true).await?.error_code) == Some(InvalidTopicException)
        );
    }
    client.create_queue("jobs", QueueSettings::default()).await?;
    ensure!(grow(connection, "jobs", 2).await? == Some(InvalidPartitions));
    let refused = alter(connection, (TOPIC, "jobs"), ("retention.ms", SET, "1"), true).await?;
    ensure!(refused == Some(InvalidConfig), "a work queue has no age limit");
    Ok(())
}

async fn internal_topics_are_refused(connection: &mut Connection, client: &Client) -> Result<()> {
    for name in ["__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"] {
        ensure!(
            code(look_up(connection, named(name), true).await?.error_code) == Some(InvalidTopicException)
        );
        ensure!(create(connection, new_topic(name, 1, &[]), false).await? == Some(InvalidTopicException));
        let created = client.create_queue(name, QueueSettings::default()).await.err();
        let declared = client.declare_queue(name, QueueDeclaration::new()).await.err();
        ensure!(
            [created, declared].map(|error| Some(error?.reason())) == [Some(Reason::Reserved); 2],
            "{name}"
        );
        let forged = kafka::batch(&[kafka::record(None, Some(b"forged"))], None)?;
        ensure!(code(connection.produce(name, 0, forged).await?.error_code) == Some(UnknownTopicOrPartition));
    }
    ensure!(create(connection, new_topic("__debezium-heartbeat", 1, &[]), true).await?.is_none());
    Ok(())
}

async fn values_without_effect_are_refused(connection: &mut Connection, client: &Client) -> Result<()> {
    let met =
        [("max.message.bytes", "16777216"), ("min.insync.replicas", "2"), ("remote.storage.enable", "false")];
    ensure!(create(connection, new_topic("met", 1, &met), false).await?.is_none());
    let natively = async |name: &str, value: &str| {
        client.update_queue("met", QueueUpdate::new().kafka_config(name, Some(value.to_owned()))).await
    };
    for (name, value) in
        [("max.message.bytes", "16777217"), ("min.insync.replicas", "3"), ("remote.storage.enable", "TRUE")]
    {
        for validate_only in [true, false] {
            let created = create(connection, new_topic("unmet", 1, &[(name, value)]), validate_only).await?;
            let altered = alter(connection, (TOPIC, "met"), (name, SET, value), validate_only).await?;
            ensure!([created, altered] == [Some(InvalidConfig); 2], "{name}: {created:?}, {altered:?}");
        }
        ensure!(natively(name, value).await.is_err_and(|error| error.to_string().contains(name)), "{name}");
    }
    for (name, value) in [("retention.ms", "-1"), ("retention.bytes", "9"), ("cleanup.policy", "compact")] {
        let options = CreateOptions::new().kafka_config(name, value.replace('-', ""));
        let created = client.create_queue_with("unmet", QueueSettings::default(), options).await;
        for refusal in [created.err(), natively(name, value).await.err()] {
            ensure!(
                refusal.is_some_and(|error| error.to_string().contains("would have no effect")),
                "{name}"
            );
        }
    }
    Ok(())
}

async fn offsets_are_not_promised_for_longer(cluster: &Cluster) -> Result<()> {
    const WEEK_MS: i64 = 7 * 24 * 3_600_000;
    let of =
        OffsetCommitRequestTopic::default().with_name(topic("met")).with_partitions(vec![Default::default()]);
    let request = OffsetCommitRequest::default().with_group_id(text("rare").into()).with_topics(vec![of]);
    let (_, mut coordinator) = kafka::coordinator(cluster, "rare").await?;
    for (retention_ms, expected) in [(-1, None), (WEEK_MS, None), (WEEK_MS + 1, Some(PolicyViolation))] {
        let answer = coordinator.call(2, &request.clone().with_retention_time_ms(retention_ms)).await?;
        ensure!(code(answer.topics[0].partitions[0].error_code) == expected, "{answer:?}");
    }
    Ok(())
}

async fn configurations_are_settings(connection: &mut Connection, client: &Client) -> Result<()> {
    let (name, forever) = ("changelog", i64::MAX.to_string());
    let resource = (TOPIC, name);
    let given =
        [("cleanup.policy", "compact"), ("retention.ms", forever.as_str()), ("segment.bytes", "52428800")];
    ensure!(create(connection, new_topic(name, 1, &given), false).await?.is_none());
    let queue = client.get_queue(name).await?;
    ensure!(queue.compaction.is_some() && queue.settings.max_age.is_none(), "{queue:?}");
    ensure!(config(connection, resource, "segment.bytes").await? == ("52428800".to_owned(), OWN));

    // Changes that MirrorMaker sends when it mirrors Kafka 3, or another vendor's broker.
    for change in [("confluent.tier.enable", DELETE, ""), ("message.format.version", SET, "2.8-IV1")] {
        ensure!(alter(connection, resource, change, false).await?.is_none(), "{change:?}");
    }
    ensure!(config(connection, resource, "message.format.version").await? == ("2.8-IV1".to_owned(), OWN));

    for (validate_only, policy) in [(true, "compact"), (false, "compact,delete")] {
        ensure!(
            alter(connection, resource, ("cleanup.policy", APPEND, "delete"), validate_only).await?.is_none()
        );
        ensure!(config(connection, resource, "cleanup.policy").await? == (policy.to_owned(), OWN));
    }
    ensure!(client.get_queue(name).await?.settings.max_age == Some(Duration::from_millis(forever.parse()?)));
    client.update_queue(name, QueueUpdate::new().max_age(Duration::from_secs(60))).await?;
    ensure!(config(connection, resource, "retention.ms").await? == ("60000".to_owned(), OWN));

    let nothing = alter_configs_request::AlterConfigsResource::default().with_resource_type(TOPIC);
    let request = AlterConfigsRequest::default().with_resources(vec![nothing.with_resource_name(text(name))]);
    ensure!(connection.call(2, &request).await?.responses[0].error_code == 0);
    ensure!(config(connection, resource, "retention.ms").await? == ("604800000".to_owned(), DEFAULT));
    let queue = client.get_queue(name).await?;
    ensure!(queue.compaction.is_none() && queue.kafka_config.is_empty(), "{queue:?}");

    ensure!(config(connection, (BROKER, "1"), "log.cleanup.policy").await? == ("delete".to_owned(), DEFAULT));
    groups_are_configured_before_they_exist(connection).await?;
    ensure!(
        alter(connection, (BROKER, "1"), ("log.retention.ms", SET, "1"), false).await?
            == Some(InvalidRequest)
    );
    Ok(())
}

async fn groups_are_configured_before_they_exist(connection: &mut Connection) -> Result<()> {
    let (group, session, start) = ((GROUP, "g"), "consumer.session.timeout.ms", "share.auto.offset.reset");
    for (operation, validate_only, value, source) in
        [(SET, true, "45000", DEFAULT), (SET, false, "50000", 8), (DELETE, false, "45000", DEFAULT)]
    {
        ensure!(alter(connection, group, (session, operation, "50000"), validate_only).await?.is_none());
        ensure!(config(connection, group, session).await? == (value.to_owned(), source));
    }
    ensure!(alter(connection, group, (start, SET, "by_duration:P1DT0.5S"), false).await?.is_none());
    for refused in [
        (session, SET, "1500"),
        (session, APPEND, "50000"),
        (start, SET, "by_duration:P1M"),
        ("share.isolation.level", SET, "read_uncommitted"),
        ("streams.num.standby.replicas", SET, "1"),
    ] {
        ensure!(alter(connection, group, refused, false).await? == Some(InvalidConfig), "{refused:?}");
    }
    Ok(())
}

/// Terraform replaces the whole configuration, and then waits until it reads back its replication factor.
async fn a_low_factor_outlasts_a_new_configuration(connection: &mut Connection) -> Result<()> {
    let new = new_topic("single", 1, &[("flush.ms", "1")]).with_replication_factor(1);
    ensure!(create(connection, new, false).await?.is_none());
    let emptied = alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(TOPIC)
        .with_resource_name(text("single"));
    connection.call(1, &AlterConfigsRequest::default().with_resources(vec![emptied])).await?;
    ensure!(config(connection, (TOPIC, "single"), "flush.ms").await?.1 == DEFAULT);
    let partition = look_up(connection, named("single"), false).await?.partitions.remove(0);
    ensure!(partition.replica_nodes == [partition.leader_id], "{partition:?}");
    Ok(())
}

/// Publishes one key in each way that chooses a partition. Java's client puts it into partition 1 of 5, and 6 of 10.
async fn native_publishers_hash_as_java_does(cluster: &Cluster, client: &Client) -> Result<()> {
    let (name, key) = ("clicks", "foobar");
    kafka::create_topic(cluster, name, 5, &[]).await?;
    ensure!(client.get_queue(name).await?.partitioner == KeyHash::Murmur2);
    ensure!([5, 10].map(|count| KeyHash::Jump.partition(key.as_bytes(), count)) != [1, 6]);
    client.bind("exchange", name, None).await?;
    let producer = client.producer(name).build().await?;
    for partition in [1, 6] {
        if partition == 6 {
            client.update_queue(name, QueueUpdate::new().partitions(10)).await?;
        }
        client.send(name, vec![Message::new("call").key(key)]).await?;
        client.publish_to_topic("exchange", vec![Message::new("routed").key(key)]).await?;
        let messages = vec![broker::Message { body: "plain".into(), key: key.into(), ..Default::default() }];
        let batch = Some(broker::MessageBatch { messages });
        let request = broker::SendRequest { queue: name.to_owned(), batch, ..Default::default() };
        BrokerClient::new(cluster.channel(1)?).send(request).await?;
        producer.send_tombstone(key).await?.await?;

        let expected =
            [Some("call"), Some("routed"), Some("plain"), None].map(|value| value.map(Bytes::from));
        wait::until("the records", SOON, async || {
            let (_, mut leader) = kafka::leader(cluster, name, partition).await?;
            let records = records_in(&leader.fetch(name, partition, 0, 0).await?)?;
            let values: Vec<_> = records.into_iter().map(|record| record.value).collect();
            ensure!(values == expected, "partition {partition} has {values:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn code(error_code: i16) -> Code {
    ResponseError::try_from_code(error_code)
}

fn named(name: &str) -> MetadataRequestTopic {
    MetadataRequestTopic::default().with_name(Some(topic(name)))
}

fn new_topic(name: &str, partitions: i32, configs: &[(&str, &str)]) -> CreatableTopic {
    let config = |(name, value): &(&str, &str)| {
        CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
    };
    let new = CreatableTopic::default().with_name(topic(name)).with_num_partitions(partitions);
    new.with_replication_factor(3).with_configs(configs.iter().map(config).collect())
}

async fn look_up(
    connection: &mut Connection,
    requested: MetadataRequestTopic,
    creates: bool,
) -> Result<MetadataResponseTopic> {
    let request =
        MetadataRequest::default().with_topics(Some(vec![requested])).with_allow_auto_topic_creation(creates);
    connection.call(12, &request).await?.topics.pop().context("the topic has no answer")
}

async fn create(connection: &mut Connection, new: CreatableTopic, validate_only: bool) -> Result<Code> {
    let request = CreateTopicsRequest::default().with_topics(vec![new]).with_validate_only(validate_only);
    Ok(code(connection.call(7, &request).await?.topics[0].error_code))
}

async fn grow(connection: &mut Connection, name: &str, count: i32) -> Result<Code> {
    let requested =
        CreatePartitionsTopic::default().with_name(topic(name)).with_count(count).with_assignments(None);
    let request = CreatePartitionsRequest::default().with_topics(vec![requested]);
    Ok(code(connection.call(3, &request).await?.results[0].error_code))
}

async fn delete(connection: &mut Connection, doomed: DeleteTopicState) -> Result<Code> {
    let request = DeleteTopicsRequest::default().with_topics(vec![doomed]);
    Ok(code(connection.call(6, &request).await?.responses[0].error_code))
}

pub(super) async fn alter(
    connection: &mut Connection,
    (resource_type, resource): (i8, &str),
    (name, operation, value): (&str, i8, &str),
    validate_only: bool,
) -> Result<Code> {
    let change = AlterableConfig::default().with_name(text(name)).with_config_operation(operation);
    let of =
        AlterConfigsResource::default().with_resource_type(resource_type).with_resource_name(text(resource));
    let of = of.with_configs(vec![change.with_value(Some(text(value)))]);
    let request =
        IncrementalAlterConfigsRequest::default().with_resources(vec![of]).with_validate_only(validate_only);
    Ok(code(connection.call(1, &request).await?.responses[0].error_code))
}

/// Returns the value of one configuration, and its source.
pub(super) async fn config(
    connection: &mut Connection,
    (resource_type, resource): (i8, &str),
    name: &str,
) -> Result<(String, i8)> {
    let of = DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(text(resource));
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![of.with_configuration_keys(Some(vec![text(name)]))]);
    let result = connection.call(4, &request).await?.results.pop().context("the resource has no answer")?;
    let [entry] = &result.configs[..] else { anyhow::bail!("{result:?}") };
    Ok((entry.value.clone().unwrap_or_default().to_string(), entry.config_source))
}
