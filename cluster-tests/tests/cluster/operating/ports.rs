//! Tests the peer listener, migrations from one port to two, and that clients cannot use up the peers' connections.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::QueueSettings;
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    faults::kill::kill,
    scenario, wait,
    workload::Plan,
};
use skein_proto::{
    broker::{
        GetClusterRequest, Message, MessageBatch, SendRequest, TransferLeaderRequest,
        broker_client::BrokerClient, cluster_client::ClusterClient,
    },
    peer::{HelloRequest, peer_client::PeerClient},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time};
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

/// Timeout for one step of a test.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// This many confirms show that the cluster makes progress.
const PROGRESS_CONFIRMS: usize = 100;

/// The nodes' limit of connections in the tests that reach it.
const CONNECTIONS_MAX: usize = 30;

/// The connections that a flood keeps open to each node: more than its limit and its reserve for peers.
const FLOOD_CONNECTIONS: usize = 120;

const QUEUE: &str = "orders";

fn small() -> Setup {
    Setup { shards: 2, ..Setup::default() }
}

fn channel(address: SocketAddr) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy())
}

/// Returns a second address for each of these nodes.
fn second_ports(cluster: &Cluster, node_ids: &[u64]) -> Result<BTreeMap<u64, SocketAddr>> {
    let mut held = Vec::new();
    while held.len() < node_ids.len() {
        let listener = TcpListener::bind((cluster.grpc_address(node_ids[held.len()])?.ip(), 0))?;
        // The ports of a node that is not running are free too.
        let quoted = format!("\"{}\"", listener.local_addr()?);
        let is_listed = |node_id| config(cluster, node_id).is_ok_and(|config| config.contains(&quoted));
        if !cluster.node_ids().into_iter().any(is_listed) {
            held.push(listener);
        }
    }
    node_ids.iter().zip(held).map(|(node_id, listener)| Ok((*node_id, listener.local_addr()?))).collect()
}

fn config(cluster: &Cluster, node_id: u64) -> Result<String> {
    Ok(fs::read_to_string(cluster.data_dir(node_id)?.with_file_name("node.toml"))?)
}

fn set_config(cluster: &Cluster, node_id: u64, text: &str) -> Result<()> {
    Ok(fs::write(cluster.data_dir(node_id)?.with_file_name("node.toml"), text)?)
}

/// Configures a node for a cluster whose peers have moved to new ports. Clients stay where they are.
fn move_peers(cluster: &Cluster, node_id: u64, peers: &BTreeMap<u64, SocketAddr>) -> Result<()> {
    let mut text = config(cluster, node_id)?;
    for (id, peer) in peers {
        let old = cluster.grpc_address(*id)?;
        text = text.replace(&format!(", grpc = \"{old}\""), &format!(", grpc = \"{peer}\""));
        let advertise = format!("[advertise]\ngrpc = \"{peer}\"\nclients = \"{old}\"");
        text = text.replace(&format!("[advertise]\ngrpc = \"{old}\""), &advertise);
    }
    set_config(
        cluster,
        node_id,
        &text.replace("[listen]", &format!("[listen]\npeer = \"{}\"", peers[&node_id])),
    )
}

/// Restarts the whole cluster with new ports for peers, and returns those.
async fn restart_with_peer_ports(cluster: &mut Cluster) -> Result<BTreeMap<u64, SocketAddr>> {
    let peers = second_ports(cluster, &cluster.node_ids())?;
    for node_id in cluster.node_ids() {
        cluster.kill(node_id)?;
        move_peers(cluster, node_id, &peers)?;
    }
    cluster.heal().await?;
    Ok(peers)
}

/// Sends the n-th message through a node, and returns its offset.
async fn send(channel: &Channel, sequence: u64) -> Result<u64> {
    let batch = Some(MessageBatch { messages: vec![Message::default()] });
    let request =
        SendRequest { queue: QUEUE.to_owned(), producer_id: 1, sequence, batch, ..Default::default() };
    wait::until("a confirm", STEP_LIMIT, async || {
        let answer = BrokerClient::new(channel.clone()).send(request.clone()).await?;
        Ok(answer.into_inner().confirm.context("no confirm")?.first_offset)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_two_ports_nodes_forward_fail_over_and_join_and_clients_get_no_peer_service() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let mut peers = restart_with_peer_ports(&mut scenario.cluster).await?;
        for (node_id, peer) in &peers {
            let hello = async |channel| PeerClient::new(channel).hello(HelloRequest::default()).await;
            let refused = hello(scenario.cluster.channel(*node_id)?).await.err().context("it answers")?;
            ensure!(
                refused.code() == Code::Unimplemented && refused.message().contains("listen.peer"),
                "{refused}"
            );
            ensure!(hello(channel(*peer)?).await?.into_inner().node_id == *node_id);
            let answer = ClusterClient::new(channel(*peer)?).get_cluster(GetClusterRequest {}).await?;
            let nodes = answer.into_inner().topology.context("no topology")?.nodes;
            let told: Vec<_> = nodes.into_iter().map(|node| node.grpc_address).collect();
            ensure!(told == scenario.cluster.addresses(), "clients are told {told:?}");
        }
        scenario.client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
        for node_id in 1..=3 {
            ensure!(send(&scenario.cluster.channel(node_id)?, node_id).await? == node_id - 1);
        }

        let plan = Plan { queues: vec!["invoices".to_owned()], ..Plan::default() };
        let mut load = scenario.start(&plan).await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, STEP_LIMIT).await?;
        scenario.lose_leader("invoices").await?;
        scenario.wait_confirmed(PROGRESS_CONFIRMS, STEP_LIMIT).await?;
        scenario.cluster.heal().await?;

        let cluster = &mut scenario.cluster;
        let invitation = cluster.invite(None).await?;
        cluster.prepare_to_join(invitation.node_id, "")?;
        peers.extend(second_ports(cluster, &[invitation.node_id])?);
        move_peers(cluster, invitation.node_id, &peers)?;
        cluster.start_with_token(invitation.node_id, &invitation.token)?;
        load.1.add(cluster.channel(invitation.node_id)?);
        cluster.wait_settled(LIMIT).await?;
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_leaves_the_old_port_to_peers_and_gives_clients_a_new_one() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let load = scenario.start(&Plan::default()).await?;
        let clients = second_ports(&scenario.cluster, &[1, 2, 3])?;
        // One node after the other first opens its new port, and later advertises all new ports to clients.
        for (tells_all, node_id) in [false, true].into_iter().flat_map(|all| [1, 2, 3].map(|id| (all, id))) {
            let cluster = &mut scenario.cluster;
            let (old, new) = (cluster.grpc_address(node_id)?, clients[&node_id]);
            let mut text = config(cluster, node_id)?;
            text =
                text.replace(&format!("[listen]\ngrpc = \"{old}\""), &format!("[listen]\ngrpc = \"{new}\""));
            for (id, new) in clients.iter().filter(|(id, _)| tells_all || **id == node_id) {
                let old = cluster.grpc_address(*id)?;
                text = text.replace(&format!("clients = \"{old}\""), &format!("clients = \"{new}\""));
            }
            set_config(cluster, node_id, &text)?;
            cluster.set_variables(node_id, &[("SKEIN_LISTEN_PEER", old.to_string().leak())])?;
            kill(cluster, &scenario.recorder, node_id)?;
            cluster.heal().await?;
            scenario.wait_confirmed(PROGRESS_CONFIRMS, STEP_LIMIT).await?;
        }
        for new in clients.values() {
            let answer = ClusterClient::new(channel(*new)?).get_cluster(GetClusterRequest {}).await?;
            let nodes = answer.into_inner().topology.context("no topology")?.nodes;
            ensure!(
                nodes.iter().all(|node| node.grpc_address == clients[&node.node_id].to_string()),
                "{nodes:?}"
            );
        }
        scenario.finish(load).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_start_if_clients_or_peers_would_be_sent_to_the_wrong_port() {
    scenario::run_with(&Setup { node_count: 1, ..small() }, LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        let invitation = cluster.invite(None).await?;
        cluster.join(&invitation, "")?;
        cluster.wait_settled(LIMIT).await?;
        let peers = second_ports(cluster, &[2])?;
        cluster.terminate(2).await?;
        let refusal = async |cluster: &mut Cluster| {
            cluster.restart(2)?;
            ensure!(!cluster.wait_ended(2, STEP_LIMIT).await?.success());
            cluster.log_text(2)
        };

        cluster.set_variables(2, &[("SKEIN_LISTEN_PEER", peers[&2].to_string().leak())])?;
        let said = refusal(cluster).await?;
        ensure!(said.contains("SKEIN_LISTEN_PEER") && said.contains("peers would be sent to"), "{said}");

        // The configuration is consistent, but the catalog has the address that the node joined with.
        cluster.set_variables(2, &[("SKEIN_LISTEN_PEER", "")])?;
        move_peers(cluster, 2, &peers)?;
        let said = refusal(cluster).await?;
        ensure!(said.contains(&format!("it joined as {}", cluster.grpc_address(2)?)), "{said}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_catches_up_and_leads_while_clients_fill_the_client_port() {
    catch_up_during_a_flood(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_peer_catches_up_and_leads_while_clients_fill_the_only_port() {
    catch_up_during_a_flood(false).await;
}

async fn catch_up_during_a_flood(has_peer_ports: bool) {
    let setup = Setup { settings: format!("[limits]\nconnections_max = {CONNECTIONS_MAX}\n"), ..small() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        if has_peer_ports {
            restart_with_peer_ports(&mut scenario.cluster).await?;
        }
        scenario.client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
        let cluster = &mut scenario.cluster;
        cluster.kill(3)?;
        ensure!(send(&cluster.channel(1)?, 1).await? == 0);
        let full = [cluster.grpc_address(1)?, cluster.grpc_address(2)?];
        tokio::select! {
            failed = flood(full) => failed,
            done = restart_and_lead(cluster, full) => done,
        }
    })
    .await;
}

/// Keeps opening connections that make no call. The first ones stay, and the others are replaced in turn.
async fn flood(addresses: [SocketAddr; 2]) -> Result<()> {
    let mut held = VecDeque::new();
    loop {
        for address in addresses {
            let mut stream = TcpStream::connect(address).await?;
            // A connection that sends nothing takes no slot.
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
            held.push_back(stream);
            if held.len() > addresses.len() * FLOOD_CONNECTIONS {
                held.remove(addresses.len() * CONNECTIONS_MAX);
            }
        }
        time::sleep(Duration::from_millis(5)).await;
    }
}

/// Restarts node 3 once the others are at their connection limit. To reach them and to lead, it has to connect to them.
async fn restart_and_lead(cluster: &mut Cluster, full: [SocketAddr; 2]) -> Result<()> {
    let wait_refused = async || {
        for address in full {
            wait::until("a new client to be refused", STEP_LIMIT, async || {
                let answer = ClusterClient::new(channel(address)?).get_cluster(GetClusterRequest {}).await;
                ensure!(answer.is_err(), "it is served");
                Ok(())
            })
            .await?;
        }
        anyhow::Ok(())
    };
    wait_refused().await?;
    cluster.heal().await?;
    wait::until("node 3 to lead", STEP_LIMIT, async || {
        let mut all = true;
        for shard in cluster.topology(3).await?.shards.iter().filter(|shard| shard.leader_node_id != 3) {
            let request = TransferLeaderRequest { shard_id: shard.shard_id, node_id: 3 };
            ClusterClient::new(cluster.channel(shard.leader_node_id)?).transfer_leader(request).await?;
            all = false;
        }
        ensure!(all, "it does not lead every shard");
        Ok(())
    })
    .await?;
    ensure!(send(&cluster.channel(3)?, 2).await? == 1, "it has the message that it missed");
    wait_refused().await
}
