//! Tests the configurations that are set for all brokers: the defaults of topics, offsets and transactions.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::{Client, QueueSettings, QueueUpdate};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, ResponseError,
        messages::{
            InitProducerIdRequest, OffsetCommitRequest, offset_commit_request::OffsetCommitRequestTopic,
        },
        text, topic,
    },
    scenario, wait,
};

use super::admin::{BROKER, DEFAULT, DELETE, OWN, SET, TOPIC, alter, config};

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(20);

const ALL_BROKERS: (i8, &str) = (BROKER, "");

/// The source of a value that is set for all brokers.
const SHARED: i8 = 3;

const DAY_MS: i64 = 86_400_000;

#[tokio::test]
async fn topics_offsets_and_transactions_follow_what_is_set_for_all_brokers() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let (cluster, client) = (&scenario.cluster, scenario.client().await?);
        let mut admin = kafka::connect(cluster, 1).await?;
        Box::pin(retention_is_inherited(cluster, &mut admin, &client)).await?;
        Box::pin(larger_records_are_taken(cluster, &mut admin)).await?;
        Box::pin(offsets_and_transactions_last_longer(cluster, &mut admin)).await?;
        for refused in
            [("message.max.bytes", "52428800"), ("log.retention.ms", "soon"), ("log.cleanup.policy", "")]
        {
            let code = alter(&mut admin, ALL_BROKERS, (refused.0, SET, refused.1), false).await?;
            ensure!(code == Some(ResponseError::InvalidRequest), "{refused:?}");
        }
        Ok(())
    })
    .await;
}

async fn retention_is_inherited(cluster: &Cluster, admin: &mut Connection, client: &Client) -> Result<()> {
    kafka::create_topic(cluster, "earlier", 2, &[]).await?;
    kafka::create_topic(cluster, "own", 1, &[("retention.ms", &DAY_MS.to_string())]).await?;
    client.create_queue("a-work-queue", QueueSettings::default()).await?;
    set(admin, "log.retention.hours", "720").await?;
    kafka::create_topic(cluster, "later", 1, &[]).await?;
    retains(admin, client, "later", (30, SHARED)).await?;
    wait::until("the new default", SOON, async || retains(admin, client, "earlier", (30, SHARED)).await)
        .await?;
    retains(admin, client, "own", (1, OWN)).await?;
    ensure!(client.get_queue("a-work-queue").await?.kafka_config.is_empty());
    ensure!(config(admin, (BROKER, "1"), "log.retention.ms").await? == ((30 * DAY_MS).to_string(), SHARED));

    let cleared = client.update_queue("later", QueueUpdate::new().no_kafka_config()).await;
    ensure!(cleared.is_err_and(|error| error.to_string().contains("follows the cluster's default")));

    // MirrorMaker deletes every configuration that has its default in the source.
    for name in ["later", "own"] {
        ensure!(alter(admin, (TOPIC, name), ("retention.ms", DELETE, ""), false).await?.is_none());
        retains(admin, client, name, (30, SHARED)).await?;
    }
    ensure!(alter(admin, ALL_BROKERS, ("log.retention.hours", DELETE, ""), false).await?.is_none());
    wait::until("Kafka's default", SOON, async || retains(admin, client, "earlier", (7, DEFAULT)).await).await
}

async fn larger_records_are_taken(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let large = kafka::batch(&[kafka::record(None, Some(&vec![7; 2 << 20]))], None)?;
    let (_, mut leader) = kafka::leader(cluster, "earlier", 1).await?;
    let refused = leader.produce("earlier", 1, large.clone()).await?.error_code;
    ensure!(refused == ResponseError::MessageTooLarge.code(), "{refused}");
    set(admin, "message.max.bytes", "5242880").await?;
    wait::until("the larger limit", SOON, async || {
        ensure!(leader.produce("earlier", 1, large.clone()).await?.error_code == 0);
        Ok(())
    })
    .await
}

/// The only shard's leader coordinates groups and transactions.
async fn offsets_and_transactions_last_longer(cluster: &Cluster, admin: &mut Connection) -> Result<()> {
    let (_, mut coordinator) = kafka::coordinator(cluster, "monthly").await?;
    let of =
        OffsetCommitRequestTopic::default().with_name(topic("own")).with_partitions(vec![Default::default()]);
    let commit = OffsetCommitRequest::default().with_group_id(text("monthly").into()).with_topics(vec![of]);
    let commit = commit.with_retention_time_ms(60 * DAY_MS);
    let init = InitProducerIdRequest::default().with_transactional_id(Some(text("slow").into()));
    let init = init.with_transaction_timeout_ms(7_200_000);
    let mut codes = async || {
        let committed = coordinator.call(2, &commit).await?.topics[0].partitions[0].error_code;
        anyhow::Ok([committed, coordinator.call(4, &init).await?.error_code])
    };
    let refusals = [ResponseError::PolicyViolation, ResponseError::InvalidTransactionTimeout];
    ensure!(codes().await? == refusals.map(|refusal| refusal.code()));
    set(admin, "offsets.retention.minutes", "86400").await?;
    set(admin, "transaction.max.timeout.ms", "7200000").await?;
    wait::until("the longer times", SOON, async || {
        ensure!(codes().await? == [0, 0]);
        Ok(())
    })
    .await
}

async fn set(admin: &mut Connection, name: &str, value: &str) -> Result<()> {
    ensure!(alter(admin, ALL_BROKERS, (name, SET, value), false).await?.is_none(), "{name}");
    ensure!(config(admin, ALL_BROKERS, name).await? == (value.to_owned(), SHARED));
    Ok(())
}

/// Checks a topic's described `retention.ms` with its source, and its queue's `max_age`.
async fn retains(
    admin: &mut Connection,
    client: &Client,
    name: &str,
    (days, source): (i64, i8),
) -> Result<()> {
    let described = config(admin, (TOPIC, name), "retention.ms").await?;
    ensure!(described == ((days * DAY_MS).to_string(), source), "{name}: {described:?}");
    let max_age = client.get_queue(name).await?.settings.max_age;
    ensure!(max_age == Some(Duration::from_millis((days * DAY_MS).try_into()?)), "{name}: {max_age:?}");
    Ok(())
}
