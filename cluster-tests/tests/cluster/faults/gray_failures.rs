//! Tests that clients and operators are served while a node is silent, sick or partly cut off.
//!
//! No fault is lifted before they have been served. All tests but that of the relay need root.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use lapin::ErrorKind;
use skein_client::{NodeId, Permission, QueueSettings, ShardId};
use skein_cluster_tests::{
    amqp,
    by_hand::{hand_over, send, take_bodies},
    cluster::{Cluster, Setup},
    faults::gray::{self, GrayFault},
    links::Flow,
    probes::Probes,
    scenario, wait,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

const LIMIT: Duration = Duration::from_secs(180);

/// Timeout for each step that must succeed during a fault.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// The node that leads the catalog and all queues when the fault begins. Clients contact it first.
const VICTIM: u64 = 1;
const SURVIVOR: u64 = 2;

/// A queue that stays empty. The probes' queues are in its shard.
const QUEUE: &str = "orders";

const PASSWORD: &str = "two geese in a row";

/// AMQP's reply code that tells a client to connect again.
const CONNECTION_FORCED: u16 = 320;

/// Injects a fault, and checks that all clients are served before and after `meanwhile`, which is given an idle AMQP
/// consumer on the victim.
async fn during(
    fault: GrayFault,
    settings: &str,
    meanwhile: impl AsyncFnOnce(&Cluster, lapin::Consumer) -> Result<()>,
) {
    let mut setup = Setup { shards: 1, ..gray::setup(&[fault]) };
    setup.settings += settings;
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        cluster.admin_client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
        let probes = Probes::start(cluster, &scenario.recorder, QUEUE).await?;
        make_victim_lead(cluster).await?;
        let connection = amqp::connect(cluster, VICTIM).await?;
        let (channel, (options, arguments)) = (connection.create_channel().await?, Default::default());
        let idle = channel.basic_consume(QUEUE.into(), "".into(), options, arguments).await?;

        let _injected = fault.inject(cluster, VICTIM, QUEUE, scenario.seed).await?;
        probes.set_fault(Some((fault, VICTIM)));
        probes.wait_served(STEP_LIMIT).await?;
        meanwhile(cluster, idle).await?;
        probes.wait_served(STEP_LIMIT).await
    })
    .await;
}

async fn make_victim_lead(cluster: &Cluster) -> Result<()> {
    hand_over(&cluster.admin_client().await?, ShardId::CATALOG, VICTIM).await?;
    cluster.make_leader(QUEUE, VICTIM).await
}

async fn wait_victim_leads_nothing(cluster: &Cluster) -> Result<()> {
    wait::until("other nodes to lead all shards", STEP_LIMIT, async || {
        let shards = cluster.topology(SURVIVOR).await?.shards;
        let leaders: Vec<_> = shards.iter().map(|shard| shard.leader_node_id).collect();
        ensure!(leaders.iter().all(|leader| ![0, VICTIM].contains(leader)), "the leaders are {leaders:?}");
        Ok(())
    })
    .await
}

async fn wait_sent_away(mut consumer: lapin::Consumer) -> Result<()> {
    let next = time::timeout(STEP_LIMIT, consumer.next()).await.context("the AMQP connection stays open")?;
    let error = next.and_then(Result::err).context("the consumer got no error")?;
    let is_forced =
        matches!(error.kind(), ErrorKind::ProtocolError(close) if close.get_id() == CONNECTION_FORCED);
    ensure!(is_forced, "it was closed with {error}");
    Ok(())
}

/// Creates and uses a queue, and drains the victim, with a new client as the command line would.
async fn operate(cluster: &Cluster) -> Result<()> {
    wait::until("an operator's calls", STEP_LIMIT, async || {
        let client = cluster.admin_client().await?;
        client.create_queue("new", QueueSettings::default()).await.context("creating a queue")?;
        send(&client, "new", &["goose"]).await?;
        client.drain_node(NodeId::new(VICTIM)).await.context("draining")?;
        Ok(())
    })
    .await
}

/// No election timer runs out within [`STEP_LIMIT`].
#[tokio::test(flavor = "multi_thread")]
async fn the_failure_detector_alone_replaces_a_leader_whose_host_vanishes() {
    let timers = "[raft]\nelection_min_ms = 40000\nelection_max_ms = 60000\nfailure_timeout_ms = 200\n";
    during(GrayFault::Vanish, timers, async |cluster, _| operate(cluster).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_stalls_gives_up_its_shards_and_its_clients() {
    during(GrayFault::StalledDisk, "", async |cluster, idle| {
        wait_victim_leads_nothing(cluster).await?;
        wait_sent_away(idle).await?;
        operate(cluster).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_hears_no_peer_sends_its_clients_away() {
    during(GrayFault::CutIn, "", async |cluster, idle| {
        wait_sent_away(idle).await?;
        operate(cluster).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_loses_packets_gives_up_its_shards() {
    during(GrayFault::Loss, "", async |cluster, _| wait_victim_leads_nothing(cluster).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_on_both_ends_of_a_broken_link_are_served() {
    during(GrayFault::BrokenLink, "", async |cluster, _| {
        cluster.wait_whole().await?;
        operate(cluster).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_third_node_relays_tls_across_a_broken_link() {
    let setup = Setup { shards: 1, links: true, ..Setup::secure() }.with_default_timers();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let cluster = &scenario.cluster;
        let security = cluster.security().context("the cluster is open")?;
        let builder = skein_client::Client::builder().servers([cluster.grpc_address(SURVIVOR)?.to_string()]);
        let builder = builder.only_given_servers(true).tls(security.tls()?).request_timeout(STEP_LIMIT);
        let client = builder.password("admin", security.admin_password()).connect().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        make_victim_lead(cluster).await?;

        cluster.links()?.set_both(VICTIM, SURVIVOR, Flow::CUT);
        send(&client, QUEUE, &["goose"]).await?;
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        ensure!(take_bodies(&mut consumer, 1).await? == ["goose"]);
        client.create_queue("new", QueueSettings::default()).await?;
        cluster.wait_whole().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_stalls_does_not_serve_a_user_that_was_deleted_meanwhile() {
    let setup = Setup { shards: 1, ..gray::setup(&[GrayFault::StalledDisk]) }.secured();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, scenario.cluster.admin_client().await?);
        admin.create_queue(QUEUE, QueueSettings::default()).await?;
        cluster.create_user("ann", PASSWORD, &[Permission::new("default").publish([QUEUE]).into()]).await?;
        make_victim_lead(cluster).await?;
        let tls = cluster.security().context("the cluster is open")?.tls()?;
        let builder = skein_client::Client::builder().servers([cluster.grpc_address(VICTIM)?.to_string()]);
        let ann = builder.only_given_servers(true).tls(tls).password("ann", PASSWORD).connect().await?;

        cluster.freeze_disk(VICTIM)?;
        send(&admin, QUEUE, &["shows the stall"]).await?;
        wait_victim_leads_nothing(cluster).await?;
        send(&ann, QUEUE, &["is forwarded"]).await?;
        admin.delete_user("ann").await?;
        let refusal = send(&ann, QUEUE, &["is refused"]).await.err().context("the user still publishes")?;
        ensure!(format!("{refusal:#}").contains("is stalled"), "{refusal:#}");
        Ok(())
    })
    .await;
}

/// A lossy network may drop a reset, and TCP does not send it again.
#[tokio::test(flavor = "multi_thread")]
async fn a_sick_node_closes_connections_without_a_reset() {
    let setup = Setup { shards: 1, ..gray::setup(&[GrayFault::StalledDisk]) };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (cluster, admin) = (&scenario.cluster, scenario.cluster.admin_client().await?);
        admin.create_queue(QUEUE, QueueSettings::default()).await?;
        let address = cluster.http_address(VICTIM)?;
        let mut socket = TcpStream::connect(address).await?;
        socket
            .write_all(format!("GET /api/v1/queues HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes())
            .await?;
        socket.read_u8().await?;

        cluster.freeze_disk(VICTIM)?;
        send(&admin, QUEUE, &["shows the stall"]).await?;
        time::timeout(STEP_LIMIT, socket.read_to_end(&mut Vec::new())).await??;
        Ok(())
    })
    .await;
}
