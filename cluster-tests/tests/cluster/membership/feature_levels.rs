//! Tests feature levels: when a cluster raises its level, and what happens to nodes that are too old for it.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use skein_client::{
    Client, Compaction, CreateOptions, NewUser, Policy, QueueDeclaration, QueueSettings, QueueUpdate, Quota,
    Reason, Routing, TopicDeclaration,
};
use skein_cluster_tests::{
    cluster::{Cluster, HOLD_LEVEL, Setup},
    fixture, kafka,
    process::command_line_binary,
    scenario, wait,
};
use skein_proto::{
    broker::{JoinNodeRequest, cluster_client::ClusterClient},
    features::FeatureLevel,
    peer::{AttendRequest, peer_client::PeerClient},
};
use tokio::{net::TcpListener, process::Command};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{
    Code, Request, Status,
    service::{InterceptorLayer, Routes},
    transport::Server,
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Nodes learn of each other's state, and act on it, within this time.
const NOTICE_LIMIT: Duration = Duration::from_secs(20);

const NEWEST: u32 = FeatureLevel::NEWEST.get();

fn small() -> Setup {
    Setup { shards: 1, ..Setup::default() }
}

fn held() -> Setup {
    Setup { variables: vec![HOLD_LEVEL], ..small() }
}

/// Waits until every running node reports this level, and a reason for it that starts with `waits_for`.
async fn wait_level(cluster: &Cluster, level: u32, waits_for: &str) -> Result<()> {
    wait::until(&format!("level {level}, waiting for {waits_for:?}"), NOTICE_LIMIT, async || {
        for node_id in cluster.running() {
            let topology = cluster.topology(node_id).await?;
            let said = (topology.feature_level, topology.feature_level_waits_for);
            ensure!(said.0 == level && said.1.starts_with(waits_for), "node {node_id} says {said:?}");
        }
        Ok(())
    })
    .await
}

/// Runs the command line against one node, and returns what it prints.
async fn skein(cluster: &Cluster, node_id: u64, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(command_line_binary()?);
    let output = command.env("SKEIN_SERVERS", cluster.grpc_address(node_id)?.to_string()).args(arguments);
    let output = output.output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Makes calls that need level 3, and returns why each was refused.
async fn use_users_and_namespaces(client: &Client) -> Vec<Option<Reason>> {
    let results = [
        client.create_user(NewUser::new("ann")).await.map(drop),
        client.create_namespace("shop", Quota::default()).await.map(drop),
        client.create_queue("celery@host.pidbox", QueueSettings::default()).await.map(drop),
        client.create_queue(&"q".repeat(201), QueueSettings::default()).await.map(drop),
    ];
    results.into_iter().map(|result| result.err().map(|error| error.reason())).collect()
}

fn identity_file(cluster: &Cluster, node_id: u64) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(cluster.data_dir(node_id)?.join("node.json"))?)?)
}

#[tokio::test]
async fn a_new_cluster_has_the_newest_level_in_its_first_answer() -> Result<()> {
    let mut cluster = Cluster::prepare(&small()).await?;
    for node_id in cluster.node_ids() {
        cluster.restart(node_id)?;
    }
    let first = |node_id| {
        let cluster = &cluster;
        wait::until("a first answer", NOTICE_LIMIT, async move || cluster.topology(node_id).await)
    };
    for topology in futures::future::try_join_all(cluster.node_ids().into_iter().map(first)).await? {
        ensure!(topology.feature_level == NEWEST, "{topology:?}");
    }
    cluster.wait_ready().await?;
    let status: Value = serde_json::from_str(&skein(&cluster, 2, &["cluster", "status", "--json"]).await?)?;
    ensure!(status["feature_level"] == NEWEST && status["feature_level_waits_for"].is_null(), "{status}");
    let is_current =
        |node: &Value| node["version"] == env!("CARGO_PKG_VERSION") && node["feature_level"] == NEWEST;
    ensure!((0..3).all(|node| is_current(&status["nodes"][node])), "{status}");
    Ok(())
}

#[tokio::test]
async fn the_level_rises_by_itself_once_no_node_holds_it_and_none_is_away() {
    scenario::run_with(&held(), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        wait_level(cluster, 1, "nodes 1, 2, 3 have automatic raising turned off").await?;
        for node_id in [1, 2] {
            cluster.terminate(node_id).await?;
            cluster.set_variables(node_id, &[])?;
            cluster.heal().await?;
        }
        wait_level(cluster, 1, "node 3 has automatic raising turned off").await?;
        // The level that node 3 reported no longer counts: it may come back with any version.
        cluster.terminate(3).await?;
        wait_level(cluster, 1, "node 3 does not answer").await?;
        cluster.wait_ready().await?;
        let status = skein(cluster, 1, &["cluster", "status"]).await?;
        ensure!(status.contains("the feature level stays at 1: node 3 does not answer"), "{status}");
        ensure!(identity_file(cluster, 1)?["format"] == 1, "the first release would refuse the directory");

        cluster.set_variables(3, &[])?;
        cluster.heal().await?;
        wait_level(cluster, NEWEST, "").await?;
        wait::until("the directories to record the level", NOTICE_LIMIT, async || {
            for node_id in cluster.node_ids() {
                let file = identity_file(cluster, node_id)?;
                ensure!(file["feature_level"] == NEWEST && file["format"] != 1, "{file}");
            }
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn a_command_raises_a_held_level_unless_a_node_is_silent() {
    scenario::run_with(&held(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let cluster = &mut scenario.cluster;
        client.create_queue("plain", QueueSettings::default()).await?;
        let reasons = use_users_and_namespaces(&client).await;
        ensure!(reasons.iter().all(|reason| *reason == Some(Reason::FeatureLevelTooLow)), "{reasons:?}");
        cluster.terminate(3).await?;
        wait_level(cluster, 1, "node 3 does not answer").await?;
        let refused = client.raise_feature_level().await.err().context("it was raised")?;
        ensure!(refused.reason() == Reason::NodeTooOld, "{refused}");
        ensure!(refused.to_string().contains("node 3 does not answer"), "{refused}");

        cluster.heal().await?;
        // Node 3 has just come back, and leads nothing. The second call finds nothing to do.
        for _ in 0..2 {
            let said = skein(cluster, 3, &["cluster", "raise-level"]).await?;
            ensure!(said == format!("the cluster has feature level {NEWEST}\n"), "{said}");
        }
        wait_level(cluster, NEWEST, "").await?;
        let reasons = use_users_and_namespaces(&client).await;
        ensure!(reasons.iter().all(Option::is_none), "{reasons:?}");
        for node_id in cluster.node_ids() {
            cluster.kill(node_id)?;
        }
        cluster.heal().await?;
        client.get_user("ann").await?;
        wait_level(cluster, NEWEST, "").await
    })
    .await;
}

#[tokio::test]
async fn kafka_and_compaction_are_refused_with_a_sentence_until_level_5() -> Result<()> {
    let cluster = fixture::open_held(&fixture::directory().join("level-4")).await?;
    let client = cluster.admin_client().await?;
    let create = async || {
        let options = CreateOptions::new().compaction(Compaction::new());
        let settings =
            QueueSettings { retention: skein_client::Retention::Limits, ..QueueSettings::default() };
        client.create_queue_with("prices", settings, options).await
    };
    let log_in = async || kafka::connect(&cluster, 1).await?.log_in("moved", "moved").await;
    let updated =
        client.update_queue("history", QueueUpdate::new().compaction(Some(Compaction::new()))).await;
    for refused in [create().await.err(), updated.err()] {
        let refused = refused.context("compaction was turned on")?;
        ensure!(refused.reason() == Reason::FeatureLevelTooLow, "{refused}");
        ensure!(refused.to_string().contains("need feature level 5, and the cluster is at 4"), "{refused}");
    }

    // Only a login can be answered with an error message. Other clients are disconnected, and the reason is logged.
    let sentence = "Kafka's protocol needs feature level 5, and the cluster has 4";
    ensure!(kafka::create_topic(&cluster, "stock", 1, &[]).await.is_err(), "a topic was created");
    wait::until("the reason in the log", NOTICE_LIMIT, async || {
        ensure!(cluster.log_text(1)?.contains(sentence));
        Ok(())
    })
    .await?;
    let refused = log_in().await.err().context("it has logged in")?;
    ensure!(refused.to_string().contains(sentence), "{refused}");

    client.raise_feature_level().await?;
    log_in().await?;
    create().await?;
    kafka::create_topic(&cluster, "stock", 1, &[]).await
}

#[tokio::test]
async fn consistent_hashing_and_reject_publish_dlx_need_level_10() -> Result<()> {
    let cluster = fixture::open_held(&fixture::directory().join("level-9")).await?;
    let client = cluster.admin_client().await?;
    let reasons = async || {
        let queue = QueueDeclaration::new().argument("x-overflow", "reject-publish-dlx");
        let errors = [
            client.declare_topic("hashed", TopicDeclaration::new(Routing::ConsistentHash)).await.err(),
            client.declare_queue("refusing", queue).await.err(),
            client
                .set_policy(Policy::new("refuse", "^refusing$").set("overflow", "reject-publish-dlx"))
                .await
                .err(),
        ];
        errors.map(|error| error.map(|error| error.reason()))
    };
    assert_eq!(reasons().await, [Some(Reason::FeatureLevelTooLow); 3]);
    client.raise_feature_level().await?;
    assert_eq!(reasons().await, [None; 3]);
    Ok(())
}

#[tokio::test]
async fn calls_as_the_first_release_makes_them_neither_join_nor_reach_a_cluster_of_a_later_level() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let mut attend = Request::new(AttendRequest {});
        attend.metadata_mut().insert("skein-source-node-id", 3.into());
        attend.metadata_mut().insert("skein-target-node-id", 1.into());
        let refused =
            PeerClient::new(cluster.channel(1)?).attend(attend).await.err().context("it is heard")?;
        ensure!(refused.message().starts_with("node 3 is too old"), "{refused}");
        ensure!(!refused.metadata().contains_key("skein-node-removed"), "it would give up its data");

        let invitation = cluster.invite(None).await?;
        let nowhere = TcpListener::bind("127.0.0.1:0").await?;
        let address = nowhere.local_addr()?.to_string();
        let join = JoinNodeRequest {
            join_token: invitation.token.clone(),
            directory: "old".to_owned(),
            grpc_address: address.clone(),
            http_address: address.clone(),
            client_address: address,
            ..JoinNodeRequest::default()
        };
        let refused =
            ClusterClient::new(cluster.channel(2)?).join_node(join).await.err().context("it joined")?;
        ensure!(
            refused.code() == Code::FailedPrecondition && refused.message().contains("too old"),
            "{refused}"
        );

        // The token is still good for a node that is new enough.
        cluster.join(&invitation, "")?;
        cluster.wait_ready().await?;
        wait_level(cluster, NEWEST, "").await
    })
    .await;
}

#[tokio::test]
async fn a_node_stops_with_a_sentence_if_its_directory_or_a_peer_names_a_later_level() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let (cluster, later) = (&mut scenario.cluster, NEWEST + 1);
        cluster.kill(3)?;
        let mut file = identity_file(cluster, 3)?;
        file["feature_level"] = later.into();
        fs::write(cluster.data_dir(3)?.join("node.json"), file.to_string())?;
        cluster.restart(3)?;
        let (status, said) = (cluster.wait_ended(3, NOTICE_LIMIT).await?, cluster.log_text(3)?);
        let sentence = format!("levels up to {NEWEST}, and its cluster has level {later}; upgrade it");
        ensure!(status.code() == Some(1) && said.contains(&sentence), "{status}: {said}");

        // No later version exists, so this server stands in for one at node 3's address.
        let refuse = move |_: Request<()>| {
            let mut refusal = Status::permission_denied("too old");
            refusal.metadata_mut().insert("skein-node-too-old", later.into());
            Err(refusal)
        };
        let incoming = TcpListenerStream::new(TcpListener::bind(cluster.grpc_address(3)?).await?);
        let mut server = Server::builder().layer(InterceptorLayer::new(refuse));
        let status = tokio::select! {
            status = cluster.wait_ended(1, NOTICE_LIMIT) => status?,
            ended = server.add_routes(Routes::default()).serve_with_incoming(incoming) => anyhow::bail!("{ended:?}"),
        };
        let (said, sentence) = (cluster.log_text(1)?, format!("has level {later}, as node 3 says; upgrade it"));
        ensure!(status.code() == Some(1) && said.contains(&sentence), "{status}: {said}");
        ensure!(identity_file(cluster, 1)?["removed"] == false, "an upgrade must bring it back");
        Ok(())
    })
    .await;
}
