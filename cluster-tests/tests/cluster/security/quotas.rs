//! Tests the quotas of users and namespaces. Each test gives the quota to one, and then to the other.

use anyhow::{Result, ensure};
use skein_cluster_tests::{cluster::Cluster, wait};
use skein_proto::broker::{
    BindRequest, CreateQueueRequest, CreateTopicRequest, DeleteQueueRequest, ListQueuesRequest,
    PurgeQueueRequest, QueueBatch, QueueSettings, Quota, Reason, ReceiveRequest, Retention, Role,
    SendRequest, SettleRequest, TokenNack, UpdateNamespaceRequest, UpdateUserRequest,
};

use crate::callers::{ANSWER_LIMIT, Caller, answer, permission, refused, run};

/// Names of a user, and of the namespace in which it may do everything.
const TENANTS: [&str; 2] = ["limited-user", "limited-namespace"];

async fn create_tenant(cluster: &Cluster, name: &'static str) -> Result<Caller> {
    let admin = Caller::admin(cluster, name)?;
    admin.create_namespace(name).await?;
    admin.create_user(name, Role::None, permission(name, [&["*"]; 3])).await
}

async fn set_quota(cluster: &Cluster, tenant: &str, quota: Quota) -> Result<()> {
    let (mut access, name, quota) = (Caller::admin(cluster, "")?.access(), tenant.to_owned(), Some(quota));
    match tenant == TENANTS[0] {
        true => drop(access.update_user(UpdateUserRequest { name, role: None, quota }).await?),
        false => drop(access.update_namespace(UpdateNamespaceRequest { name, quota }).await?),
    }
    Ok(())
}

#[tokio::test]
async fn connections_queues_and_the_publish_rate_are_limited() {
    run(3, async |scenario| {
        let cluster = &scenario.cluster;
        let admin = Caller::admin(cluster, "")?.at(cluster, 2)?;
        admin.create_queue("q", QueueSettings::default()).await?;
        for name in TENANTS {
            let tenant = create_tenant(cluster, name).await?.at(cluster, 2)?;
            check_queues(cluster, name, &tenant).await?;
            check_rate(cluster, name, &tenant, &admin).await?;
            check_connections(cluster, name, &tenant).await?;
        }
        Ok(())
    })
    .await;
}

async fn check_queues(cluster: &Cluster, name: &str, tenant: &Caller) -> Result<()> {
    set_quota(cluster, name, Quota { queues: 3, ..Quota::default() }).await?;
    let with = |partitions| QueueSettings { partitions, ..QueueSettings::default() };
    tenant.create_queue("q", with(0)).await?;
    refused(tenant.create_queue("parts", with(3)).await, Reason::QuotaExceeded)?;
    tenant.create_queue("parts", with(2)).await?;
    refused(tenant.create_queue("more", with(0)).await, Reason::QuotaExceeded)?;
    tenant.create_queue("q", with(0)).await?;
    tenant.queues().delete_queue(DeleteQueueRequest { name: "parts".into(), queue_id: 0 }).await?;
    Ok(tenant.create_queue("more", with(0)).await?)
}

/// At a byte a second, the first batch leaves a debt that outlasts the test.
async fn check_rate(cluster: &Cluster, name: &str, tenant: &Caller, other: &Caller) -> Result<()> {
    set_quota(cluster, name, Quota { publish_bytes_per_s: 1, ..Quota::default() }).await?;
    let body = "x".repeat(10_000);
    wait::until("a refusal", ANSWER_LIMIT, async || {
        refused(tenant.send("more", &body).await, Reason::OverBudget)
    })
    .await?;
    let (send, mut confirms) = tenant.publish("q").await?;
    send(&body);
    other.send("q", &body).await?;
    // This call waits for a second behind the stream's batch.
    refused(tenant.send("q", &body).await, Reason::OverBudget)?;
    let listed =
        tenant.queues().list_queues(ListQueuesRequest { prefix: "q".into(), ..Default::default() }).await?;
    ensure!(listed.into_inner().queues[0].counts.clone().unwrap_or_default().next_offset == 0);
    set_quota(cluster, name, Quota::default()).await?;
    let confirms = answer(&mut confirms).await?.confirms;
    ensure!(confirms.len() == 1 && confirms[0].first_offset == 0, "{confirms:?}");
    Ok(())
}

async fn check_connections(cluster: &Cluster, name: &str, tenant: &Caller) -> Result<()> {
    set_quota(cluster, name, Quota { connections: 2, ..Quota::default() }).await?;
    let connect = || anyhow::Ok(Caller { channel: cluster.channel_with(3, None)?, ..tenant.clone() });
    let (first, second, third) = (connect()?, connect()?, connect()?);
    for caller in [&first, &second, &first] {
        caller.send("q", "m").await?;
    }
    let sentence = refused(third.send("q", "m").await, Reason::QuotaExceeded)?;
    ensure!(sentence.contains(name), "{sentence}");
    drop(first);
    wait::until("a free connection", ANSWER_LIMIT, async || Ok(connect()?.send("q", "m").await?)).await
}

/// With five nodes, no node has a replica of every shard.
#[tokio::test]
async fn stored_bytes_are_added_up_over_all_shards() {
    run(5, async |scenario| {
        let cluster = &scenario.cluster;
        cluster.wait_settled(ANSWER_LIMIT * 3).await?;
        let admin = Caller::admin(cluster, "")?;
        admin.create_queue("q", QueueSettings::default()).await?;
        let queues = ["a", "b", "c", "d"];
        for name in TENANTS {
            let tenant = create_tenant(cluster, name).await?;
            // Exceeded only by all four together.
            set_quota(cluster, name, Quota { stored_bytes: 35_000, ..Quota::default() }).await?;
            for queue in queues {
                tenant.create_queue(queue, QueueSettings::default()).await?;
                tenant.send(queue, &"x".repeat(10_000)).await?;
            }
            tenant
                .topics()
                .create_topic(CreateTopicRequest { name: "t".into(), ..Default::default() })
                .await?;
            tenant.topics().bind(BindRequest { topic: "t".into(), queue: "a".into(), filter: None }).await?;
            for queue in queues.into_iter().chain(["t"]) {
                let is_refused = async || refused(tenant.send(queue, "").await, Reason::QuotaExceeded);
                wait::until("a refusal", ANSWER_LIMIT, is_refused).await?;
            }
            // The quota comes before the check of the batches, which are empty here.
            let colocated =
                CreateQueueRequest { name: "e".into(), settings: None, colocated_with: "a".into() };
            tenant.queues().create_queue(colocated).await?;
            let also = vec![QueueBatch { queue: "e".into(), batch: None }];
            let atomic = SendRequest { queue: "a".into(), also, ..Default::default() };
            let is_refused =
                async || refused(tenant.broker().send(atomic.clone()).await, Reason::QuotaExceeded);
            wait::until("a refusal of an atomic publish", ANSWER_LIMIT, is_refused).await?;
            admin.send("q", "m").await?;
            tenant.queues().purge_queue(PurgeQueueRequest { name: "b".into() }).await?;
            wait::until("room", ANSWER_LIMIT, async || Ok(tenant.send("a", "m").await?)).await?;
        }
        Ok(())
    })
    .await;
}

/// Each group makes its own copy of a message that it dead-letters.
#[tokio::test]
async fn dead_letters_do_not_multiply_stored_bytes_without_bound() {
    run(1, async |scenario| {
        let (cluster, name) = (&scenario.cluster, TENANTS[1]);
        let tenant = create_tenant(cluster, name).await?;
        tenant.create_queue("dead", QueueSettings::default()).await?;
        let retention = Retention::Limits.into();
        let settings = QueueSettings {
            dead_letter_queue: "dead".into(),
            retention,
            max_messages: 9,
            ..Default::default()
        };
        tenant.create_queue("q", settings).await?;
        tenant.send("q", &"x".repeat(10_000)).await?;
        set_quota(cluster, name, Quota { stored_bytes: 8_000, ..Quota::default() }).await?;
        for (group, stored) in [("first", "store 10"), ("second", "store 20")] {
            wait::until("a measurement", ANSWER_LIMIT, async || {
                let sentence = refused(tenant.send("dead", "").await, Reason::QuotaExceeded)?;
                ensure!(sentence.contains(stored), "{sentence}");
                Ok(())
            })
            .await?;
            let (queue, group) = ("q".to_owned(), group.to_owned());
            let request = ReceiveRequest {
                queue: queue.clone(),
                group: group.clone(),
                wait_ms: 9_000,
                ..Default::default()
            };
            let lease_token =
                tenant.broker().receive(request).await?.into_inner().messages.remove(0).lease_token;
            let nacks = vec![TokenNack { lease_token, reject: true, delay_ms: None }];
            tenant.broker().settle(SettleRequest { queue, group, nacks, ..Default::default() }).await?;
        }
        wait::until("a refusal of the second copy", ANSWER_LIMIT, async || {
            let is_refusal =
                |line: &str| line.contains("dead letters could not be moved") && line.contains("quota");
            ensure!(cluster.log_text(1)?.lines().any(is_refusal));
            Ok(())
        })
        .await
    })
    .await;
}
