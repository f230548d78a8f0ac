//! Adds nodes to a running cluster, replaces nodes, and removes them.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_proto::{
    REASON_TRAILER,
    broker::{AddNodeRequest, NodeStanding, RemoveNodeRequest, Topology, cluster_client::ClusterClient},
    features::FeatureLevel,
    limits::SHARD_REPLICAS_DEFAULT,
};
use tonic::Status;

use super::{Cluster, DATA_DIR, Node, addresses::free_addresses, channels::Channels, data_dir};
use crate::{machine::Machine, wait};

/// An invitation is given within this time: the catalog may have to find a leader first.
const INVITE_LIMIT: Duration = Duration::from_secs(15);

/// The id and the token with which a node joins.
#[derive(Debug, Clone)]
pub struct Invitation {
    /// The id that it will have.
    pub node_id: u64,
    /// The token that lets it join.
    pub token: String,
}

impl Cluster {
    /// Invites a node, optionally as the replacement of another one.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn invite(&self, replaces: Option<u64>) -> Result<Invitation> {
        let request = AddNodeRequest { replaces_node_id: replaces.unwrap_or_default() };
        let answer = wait::until("an invitation", INVITE_LIMIT, async || {
            let any = *self.running().first().context("no node is running")?;
            match ClusterClient::new(self.admin_channel(any)?).add_node(request).await {
                Ok(answer) => Ok(Ok(answer.into_inner())),
                Err(refused) if is_not_done(&refused) => Err(refused.into()),
                // The invitation may have been issued, and its token lost with the response: then no node can use it.
                Err(refused) if replaces.is_some() => {
                    self.take_back(request.replaces_node_id).await?;
                    Err(refused.into())
                }
                Err(refused) => Ok(Err(refused)),
            }
        })
        .await??;
        Ok(Invitation { node_id: answer.node_id, token: answer.join_token })
    }

    /// Revokes the invitation to replace a node, if there is one.
    async fn take_back(&self, replaced: u64) -> Result<()> {
        for topology in self.topologies().await {
            let invited = topology
                .nodes
                .iter()
                .find(|node| node.standing() == NodeStanding::Invited && node.replaces_node_id == replaced);
            if let Some(invited) = invited {
                return self.remove(invited.node_id).await;
            }
        }
        Ok(())
    }

    /// Starts an invited node in a new directory. Its configuration lists the nodes that the cluster has now, and
    /// has neither `[tls]` nor `[auth]`: the token is all that it needs.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn join(&mut self, invitation: &Invitation, settings: &str) -> Result<()> {
        self.prepare_to_join(invitation.node_id, settings)?;
        self.start_with_token(invitation.node_id, &invitation.token)
    }

    /// Makes the directory and the configuration of an invited node, and does not start it.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn prepare_to_join(&mut self, node_id: u64, settings: &str) -> Result<()> {
        let addresses = free_addresses(4)?;
        let [grpc, http, amqp, kafka] = [0, 1, 2, 3].map(|place| addresses[place]);
        let node_dir = self.dir.path().join(format!("node-{node_id}"));
        fs::create_dir(&node_dir).context("cannot make a node's directory")?;
        let (config, log) = (node_dir.join("node.toml"), node_dir.join("log"));
        let members = self.members(node_id);
        let data_dir = node_dir.join(DATA_DIR);
        let settings = self.settings_of(node_id, settings);
        let text = format!(
            "data_dir = {data_dir:?}\n\n[listen]\ngrpc = \"{grpc}\"\nhttp = \"{http}\"\namqp = \"{amqp}\"\n\
             kafka = \"{kafka}\"\n\n\
             [advertise]\ngrpc = \"{grpc}\"\nhttp = \"{http}\"\n\n[cluster]\nmembers = [\n{members}]\n\n{settings}"
        );
        fs::write(&config, text).context("cannot configure")?;
        let channels = Channels::new(node_id, grpc, self.security())?;
        let has_machines = self.nodes.values().any(|node| node.machine.is_some());
        let node = Node {
            grpc,
            http,
            amqp,
            kafka,
            config,
            log,
            log_start: 0,
            channels,
            process: None,
            host: None,
            machine: has_machines.then(|| Machine::new(&node_dir)).transpose()?,
            variables: Vec::new(),
            program: None,
            mount: None,
        };
        self.nodes.insert(node_id, node);
        Ok(())
    }

    /// Starts an invited node with the configuration of a node that is not running, and deletes the old node's data.
    ///
    /// # Errors
    /// When the old node is running, or the new one cannot be started.
    pub fn join_where_was(&mut self, gone: u64, invitation: &Invitation) -> Result<()> {
        let mut node = self.forget(gone)?;
        node.channels = Channels::new(invitation.node_id, node.grpc, self.security())?;
        fs::remove_dir_all(data_dir(&node.config)).context("cannot delete a node's data")?;
        self.nodes.insert(invitation.node_id, node);
        // The old certificate names the old node. The new node gets its own certificate with the token.
        self.set_section(invitation.node_id, "tls", None)?;
        if let Some(network) = &mut self.network {
            network.hand_on(gone, invitation.node_id);
        }
        self.start_with_token(invitation.node_id, &invitation.token)
    }

    /// Starts a node that is not running, with a token.
    ///
    /// # Errors
    /// When it cannot be started, or is already running.
    pub fn start_with_token(&mut self, node_id: u64, token: &str) -> Result<()> {
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        node.start(Some(token)).with_context(|| format!("node {node_id}"))
    }

    /// Removes a node from the cluster. Its process ends by itself later.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn remove(&self, node_id: u64) -> Result<()> {
        let asked = self.running().into_iter().find(|running| *running != node_id);
        let channel = self.admin_channel(asked.context("no other node is running")?)?;
        ClusterClient::new(channel).remove_node(RemoveNodeRequest { node_id, undo: false }).await?;
        Ok(())
    }

    /// Waits until a removed node has exited, checks that it cannot rejoin, and drops it from this cluster's nodes.
    ///
    /// # Errors
    /// When it still runs after `limit`, exits without the expected error, or rejoins.
    pub async fn wait_removed(&mut self, node_id: u64, limit: Duration) -> Result<()> {
        let status = self.wait_ended(node_id, limit).await?;
        let log = self.log_text(node_id)?;
        ensure!(
            !status.success() && log.contains("was removed from the cluster"),
            "it ended with {status}: {log}"
        );
        // A restart does not bring it back, either.
        self.restart(node_id)?;
        let status = self.wait_ended(node_id, limit).await?;
        let log = self.log_text(node_id)?;
        ensure!(!status.success() && log.contains("cannot come back"), "it came back with {status}: {log}");
        self.forget(node_id).map(drop)
    }

    /// Returns the nodes that have a replica of a queue's shard.
    ///
    /// # Errors
    /// When no node that knows the shard answers.
    pub async fn replicas_of(&self, queue: &str) -> Result<Vec<u64>> {
        let shard_id = self.shard_of(queue).await?;
        let topologies = self.topologies().await;
        let mut shards = topologies.into_iter().flat_map(|topology| topology.shards);
        let shard = shards.find(|shard| shard.shard_id == shard_id).context("nobody knows the shard")?;
        Ok(shard.replica_node_ids)
    }

    /// Returns a running node that does not lead a queue.
    ///
    /// # Errors
    /// When there is no leader, or no other node.
    pub async fn follower_of(&self, queue: &str) -> Result<u64> {
        let leader = self.leader_of(queue).await?;
        self.running().into_iter().find(|node_id| *node_id != leader).context("no follower runs")
    }

    /// Waits until every running node reports that each shard has the default number of replicas, all on running nodes.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_settled(&self, limit: Duration) -> Result<()> {
        self.wait_replicas(SHARD_REPLICAS_DEFAULT, limit).await
    }

    /// Waits until every running node reports that each shard has this many replicas, all on running nodes.
    ///
    /// # Errors
    /// When that takes longer than `limit`.
    pub async fn wait_replicas(&self, replicas: u32, limit: Duration) -> Result<()> {
        let members = self.running();
        wait::until(&format!("replicas on the nodes {members:?}"), limit, async || {
            for node_id in &members {
                is_settled(
                    &self.topology(*node_id).await?,
                    &members,
                    replicas,
                    self.zone(*node_id).is_some(),
                )?;
            }
            Ok(())
        })
        .await
    }

    /// Forgets a node that is not running.
    fn forget(&mut self, node_id: u64) -> Result<Node> {
        ensure!(self.node(node_id)?.process.is_none(), "node {node_id} is running");
        self.nodes.remove(&node_id).context("no such node")
    }
}

/// Whether a refused call certainly did nothing, and may succeed a moment later.
fn is_not_done(refused: &Status) -> bool {
    let reason = refused.metadata().get(REASON_TRAILER).and_then(|reason| reason.to_str().ok());
    reason.is_some_and(|reason| ["BUSY", "NO_LEADER", "NOT_LEADER"].contains(&reason))
}

fn is_settled(topology: &Topology, members: &[u64], replicas: u32, has_zones: bool) -> Result<()> {
    let node_ids: Vec<_> = topology.nodes.iter().map(|node| node.node_id).collect();
    ensure!(node_ids == members, "node {} knows the nodes {node_ids:?}", topology.answering_node_id);
    if let Some(node) = topology.nodes.iter().find(|node| node.standing() != NodeStanding::Member) {
        bail!("node {} is {}", node.node_id, node.standing().as_str_name());
    }
    for shard in &topology.shards {
        let (voters, learners) = (&shard.replica_node_ids, &shard.learner_node_ids);
        let wanted = &shard.wanted_node_ids;
        let counts: &[u32] = match (shard.shard_id, members.len()) {
            (0, _) if topology.feature_level < FeatureLevel::PLACEMENT.get() => &[u32::MAX],
            (0, ..5) => &[3],
            // Three voters may survive the loss of a zone where five would not.
            (0, _) if has_zones => &[3, 5],
            (0, _) => &[5],
            _ => &[replicas],
        };
        let has_count = |count: &u32| wanted.len() == members.len().min(replicas.max(*count) as usize);
        ensure!(
            shard.shard_id != 0 || shard.applied_index > 0,
            "node {} has no catalog",
            topology.answering_node_id
        );
        ensure!(
            counts.iter().any(has_count) && wanted.iter().all(|node| members.contains(node)),
            "shard {} is to have replicas on {wanted:?}",
            shard.shard_id
        );
        ensure!(
            shard.leader_node_id != 0 && learners.is_empty() && voters == wanted,
            "shard {}: leader {}, replicas {voters:?}, learners {learners:?}; {}",
            shard.shard_id,
            shard.leader_node_id,
            shard.activity
        );
    }
    Ok(())
}
