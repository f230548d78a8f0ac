//! Tests Kafka connections: the order of responses, bad requests, logins and namespaces.

use std::time::Duration;

use anyhow::{Result, ensure};
use skein_client::{Permission, Quota};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self, Connection, ResponseError,
        messages::{
            ApiVersionsRequest, FetchRequest, MetadataRequest, SaslHandshakeRequest,
            fetch_request::{FetchPartition, FetchTopic},
            metadata_request::MetadataRequestTopic,
        },
        text, topic,
    },
    wait,
};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(20);
const PASSWORD: &str = "a long password";

async fn is_closed(connection: &mut Connection) -> bool {
    timeout(LIMIT, connection.receive_frame()).await.is_ok_and(|read| read.is_err())
}

fn all_topics() -> MetadataRequest {
    MetadataRequest::default().with_topics(None)
}

#[tokio::test]
async fn bad_requests_end_only_their_connection_and_a_node_without_quorum_ends_all() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    kafka::create_topic(&cluster, "orders", 1, &[]).await?;
    let (leader, mut good) = kafka::leader(&cluster, "orders", 0).await?;

    let header = |key: u8, version: u8| vec![0, key, 0, version, 0, 0, 0, 9, 0xff, 0xff];
    let countless_topics = [header(3, 1), vec![0x7f, 0xff, 0xff, 0xff]].concat();
    let share_fetch = header(78, 1);
    for frame in [countless_topics, share_fetch, header(3, 99), vec![0, 3]] {
        let mut bad = kafka::connect(&cluster, leader).await?;
        bad.send_frame(&frame).await?;
        assert!(is_closed(&mut bad).await, "{frame:?}");
    }
    let mut bad = kafka::connect(&cluster, leader).await?;
    bad.send_bytes(b"GET / HTTP/1.1\r\n\r\n").await?;
    assert!(is_closed(&mut bad).await);
    wait::until("five errors", LIMIT, async || {
        ensure!(cluster.metric(leader, "skein_kafka_connection_errors_total").await? == 5);
        Ok(())
    })
    .await?;

    good.send_frame(&header(18, 99)).await?;
    let too_new = good.receive_frame().await?;
    assert_eq!(too_new[..6], [0, 0, 0, 9, 0, 35], "UNSUPPORTED_VERSION, in version 0");

    // The Fetch would wait for an hour, and is answered first all the same.
    let requested = vec![FetchPartition::default().with_partition_max_bytes(1_000)];
    let requested = vec![FetchTopic::default().with_topic(topic("orders")).with_partitions(requested)];
    good.send(
        12,
        &FetchRequest::default().with_max_wait_ms(3_600_000).with_min_bytes(1).with_topics(requested),
    )
    .await?;
    good.send(12, &all_topics()).await?;
    let fetched = timeout(LIMIT, good.receive::<FetchRequest>(12)).await??;
    assert_eq!(fetched.responses[0].partitions[0].error_code, 0);
    let brokers = good.receive::<MetadataRequest>(12).await?.brokers;
    let told: Vec<_> = brokers.iter().map(|broker| format!("{}:{}", broker.host, broker.port)).collect();
    assert_eq!(told, [1, 2, 3].map(|node_id| cluster.kafka_address(node_id).unwrap().to_string()));

    // The very first answer after a death names another leader.
    let others: Vec<_> = cluster.node_ids().into_iter().filter(|node_id| *node_id != leader).collect();
    let mut survivor = kafka::connect(&cluster, others[0]).await?;
    survivor.call(3, &ApiVersionsRequest::default()).await?;
    cluster.kill(leader)?;
    assert_ne!(survivor.leader_of("orders", 0).await.ok(), Some(leader));
    cluster.kill(others[1])?;
    assert!(is_closed(&mut survivor).await);
    Ok(())
}

async fn visible_topics(connection: &mut Connection) -> Result<Vec<String>> {
    let topics = connection.call(12, &all_topics()).await?.topics;
    Ok(topics.into_iter().filter_map(|topic| Some(topic.name?.to_string())).collect())
}

#[tokio::test]
async fn users_log_in_over_tls_choose_a_namespace_and_are_closed_when_they_lose_their_rights() -> Result<()> {
    let cluster = Cluster::start_with(&Setup::secure()).await?;
    let admin = cluster.admin_client().await?;
    admin.create_namespace("shop", Quota::default()).await?;
    cluster.create_user("ann", PASSWORD, &[Permission::new("shop").configure(["orders"]).into()]).await?;
    let connect = async || kafka::connect(&cluster, 2).await.unwrap();

    let mut plain_text = Connection::open(cluster.kafka_address(2)?, None).await?;
    assert!(plain_text.call(3, &ApiVersionsRequest::default()).await.is_err());
    let mut anonymous = connect().await;
    anonymous.call(3, &ApiVersionsRequest::default()).await?;
    assert!(anonymous.call(12, &all_topics()).await.is_err());
    let unknown =
        connect().await.call(1, &SaslHandshakeRequest::default().with_mechanism(text("GSSAPI"))).await?;
    assert_eq!(
        (unknown.error_code, unknown.mechanisms.len()),
        (ResponseError::UnsupportedSaslMechanism.code(), 4)
    );
    let refusals = [
        connect().await.log_in("ann:shop", "wrong").await,
        connect().await.log_in_by_scram("ann:shop", "wrong").await,
        connect().await.log_in_by_scram("nobody", "wrong").await,
    ];
    for refusal in refusals {
        assert_eq!(refusal.unwrap_err().to_string(), "the user name or the password is wrong");
    }
    let elsewhere = connect().await.log_in("ann", PASSWORD).await.unwrap_err().to_string();
    assert!(elsewhere.contains("has no permission in namespace \"default\""), "{elsewhere}");

    let mut ann = connect().await;
    ann.log_in_by_scram("ann:shop", PASSWORD).await?;
    let requested =
        ["orders", "payroll"].map(|name| MetadataRequestTopic::default().with_name(Some(topic(name))));
    let asked = ann.call(12, &MetadataRequest::default().with_topics(Some(requested.to_vec()))).await?;
    assert_eq!(asked.topics[1].error_code, ResponseError::TopicAuthorizationFailed.code());
    wait::until("the new topic", LIMIT, async || {
        ensure!(visible_topics(&mut ann).await? == ["orders"]);
        Ok(())
    })
    .await?;

    // The first version of the SASL handshake sends bare tokens, which are not wrapped in requests.
    let mut bare = connect().await;
    bare.call(0, &SaslHandshakeRequest::default().with_mechanism(text("PLAIN"))).await?;
    bare.send_frame(format!("\0admin\0{}", cluster.security().unwrap().admin_password()).as_bytes()).await?;
    assert!(bare.receive_frame().await?.is_empty());
    assert!(visible_topics(&mut bare).await?.is_empty(), "the topic is in another namespace");

    admin.delete_user("ann").await?;
    assert!(is_closed(&mut ann).await);
    Ok(())
}
