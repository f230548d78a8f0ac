//! Bootstraps a cluster, once: the listed nodes agree on a cluster id before any of them takes part in an election.
//!
//! The node with the lowest id is the founder. Each step is durable before the next one begins:
//!
//! 1. The founder asks every node who it is. If one already belongs to a cluster, the founder's own directory was lost,
//!    and it refuses to go on.
//! 2. The founder writes a new cluster id into its directory, and the number of shards.
//! 3. Every other node with a fresh directory asks the founder, and writes both into its own.
//! 4. When all have it, the founder writes that the cluster is formed; the others learn that and write it too.
//!
//! Only then are shards initialised, each by its founder, or by its other replicas if it has had no leader for 10 s.
//! All begin with the same entry, with replicas on the nodes that formed the cluster. Nodes that the configuration
//! lists later initialise nothing, since a shard whose replicas have moved on would get a second leader.
//!
//! A node with a fresh directory that finds its cluster formed refuses to start: it has lost its log, and an empty one
//! would let a quorum forget confirmed entries.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::FutureExt as _;
use skein_node_config::Config;
use skein_node_peer::{Connections, Identity, says_removed, says_too_old};
use skein_node_planted::{Bug, is_planted};
use skein_proto::{
    ids::NodeId,
    schema::peer::{HelloRequest, HelloResponse, StandingsRequest},
};
use tokio::sync::watch;

use crate::datadir::{DataDir, DataDirError, NodeIdentity};

/// The pause before asking a node again, if it did not answer or has not joined yet.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// How many attempts pass between two log lines that name the node that is waited for.
const LOG_EVERY: u32 = 100;

/// Why a cluster could not be bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The data directory is refused.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// This node's directory is empty, but the others know it.
    #[error(
        "this node's data_dir is empty, but its cluster {cluster_id} is formed and node {node} is one \
        of its members: \
         its log is lost, and starting it empty or on an older copy could lose what the cluster has confirmed. If a \
         disk is only not mounted, mount it; otherwise let a new node take its place: run `skein cluster replace \
         {node}`, and start it with --join-token and the token that it prints"
    )]
    LostDirectory {
        /// The cluster.
        cluster_id: String,
        /// This node.
        node: NodeId,
    },
    /// A node of another cluster answers at a member's address.
    #[error(
        "node {peer} belongs to cluster {theirs}, and this node to {ours}; check cluster.members and \
        data_dir of both. If this node has another cluster's volume, give it its own again"
    )]
    OtherCluster {
        /// The other node.
        peer: NodeId,
        /// Its cluster.
        theirs: String,
        /// This node's cluster.
        ours: String,
    },
    /// Another node answers at a member's address.
    #[error(
        "node {answered} answers at {address}, where cluster.members lists node {listed}; correct the list"
    )]
    OtherNode {
        /// The node that was expected.
        listed: NodeId,
        /// The node that answered.
        answered: u64,
        /// The address where it answered.
        address: String,
    },
    /// The cluster has no node of this id any more.
    #[error(
        "this node's data_dir is empty, and node {node} was removed from the cluster, as node {by} says; to let this \
         machine join again, run `skein cluster add`, and start with --join-token and the token that it prints"
    )]
    Removed {
        /// This node.
        node: NodeId,
        /// The node that says so.
        by: NodeId,
    },
    /// The cluster exists, and has a feature level that this version does not support.
    #[error("node {by} refuses this node: {why}")]
    TooOld {
        /// The node that says so.
        by: NodeId,
        /// Its words.
        why: String,
    },
    /// The nodes are configured differently.
    #[error(
        "node {peer} is configured with other nodes in cluster.members, or other cluster.shards, than this node; \
        make them alike on all nodes"
    )]
    OtherConfiguration {
        /// The other node.
        peer: NodeId,
    },
    /// The configuration was changed while the cluster was being formed.
    #[error(
        "the nodes {founders:?} are forming the cluster; list these in cluster.members until it is formed"
    )]
    OtherFounders {
        /// Their ids.
        founders: BTreeSet<u64>,
    },
}

/// Joins this node's cluster, forming it with the others the first time. `node` is this node, and `owner` is the record
/// in its data directory.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn join(
    config: &Config,
    node: NodeId,
    owner: Option<NodeIdentity>,
    dir: &DataDir,
    connections: &Arc<Connections>,
    identity: &watch::Sender<Identity>,
) -> Result<NodeIdentity, BootstrapError> {
    run(Bootstrap { config, default_shard_count: None, node, dir, connections, identity }, owner).await
}

/// Like [`join`], also for a node that leaves the number of shards to the cluster.
pub(crate) async fn run(
    bootstrap: Bootstrap<'_>,
    mut owner: Option<NodeIdentity>,
) -> Result<NodeIdentity, BootstrapError> {
    let Bootstrap { config, node, dir, .. } = bootstrap;
    if let Some(owner) = &owner {
        bootstrap.announce(owner);
        if owner.formed {
            return Ok(owner.clone());
        }
    }
    let founder = *config.members.keys().next().expect("a checked configuration lists at least this node");
    let mut owner = match owner.take() {
        Some(owner) => resume(owner, config)?,
        None if founder == node => bootstrap.found().await?,
        None => bootstrap.adopt(founder).await?,
    };
    if founder == node {
        bootstrap.wait_for_all(&owner).await?;
    } else {
        bootstrap.wait_formed(&owner).await?;
    }
    owner.formed = true;
    dir.claim(&owner)?;
    bootstrap.announce(&owner);
    tracing::info!(cluster_id = owner.cluster_id, "the cluster is formed");
    Ok(owner)
}

/// Continues where the node was stopped while it formed the cluster. All nodes initialise shards with the same
/// replicas, so all must list the same nodes.
fn resume(mut owner: NodeIdentity, config: &Config) -> Result<NodeIdentity, BootstrapError> {
    let configured = founders(config);
    if owner.founders.is_empty() {
        // An older version did not record them.
        owner.founders = configured;
    } else if owner.founders != configured {
        return Err(BootstrapError::OtherFounders { founders: owner.founders });
    }
    Ok(owner)
}

fn founders(config: &Config) -> BTreeSet<u64> {
    config.members.keys().map(|node| node.get()).collect()
}

pub(crate) struct Bootstrap<'a> {
    pub config: &'a Config,
    /// Replaces the count of `config` if every founder has one. Older releases have none.
    pub default_shard_count: Option<u32>,
    pub node: NodeId,
    pub dir: &'a DataDir,
    pub connections: &'a Arc<Connections>,
    pub identity: &'a watch::Sender<Identity>,
}

impl Bootstrap<'_> {
    async fn found(&self) -> Result<NodeIdentity, BootstrapError> {
        let asked = self.ask_all(async |peer| {
            let HelloResponse { cluster_id, has_default_shards, .. } = self.ask(peer, |_| true).await?;
            if cluster_id.is_empty() || is_planted(Bug::EmptyDirectoryTaken) {
                return Ok(has_default_shards);
            }
            Err(BootstrapError::LostDirectory { cluster_id, node: self.node })
        });
        let all_have_default = !asked.await?.contains(&false);
        let shard_count = self.default_shard_count.filter(|_| all_have_default);
        let cluster_id = self.connections.env().random().name();
        self.join_as(cluster_id, shard_count.unwrap_or(self.config.shard_count))
    }

    async fn adopt(&self, founder: NodeId) -> Result<NodeIdentity, BootstrapError> {
        // Asks all nodes: if the cluster is already formed, the founder may be gone, or another node may have its
        // address.
        let tells = |peer| {
            move |hello: &HelloResponse| hello.formed || peer == founder && !hello.cluster_id.is_empty()
        };
        let others = self.config.members.keys().filter(|node| **node != self.node);
        let asked = others.map(|peer| self.ask(*peer, tells(*peer)).boxed());
        let (hello, _, _) = futures::future::select_all(asked).await;
        let HelloResponse { cluster_id, formed, shard_count, .. } = hello?;
        if formed {
            return Err(BootstrapError::LostDirectory { cluster_id, node: self.node });
        }
        self.join_as(cluster_id, shard_count)
    }

    fn join_as(&self, cluster_id: String, shard_count: u32) -> Result<NodeIdentity, BootstrapError> {
        let owner = NodeIdentity::new(self.node, cluster_id, shard_count, founders(self.config));
        self.dir.claim(&owner)?;
        self.announce(&owner);
        Ok(owner)
    }

    async fn wait_for_all(&self, owner: &NodeIdentity) -> Result<(), BootstrapError> {
        self.ask_all(async |peer| {
            let hello = self.ask(peer, |hello| !hello.cluster_id.is_empty()).await?;
            self.check_cluster(peer, &hello, owner)
        })
        .await
        .map(drop)
    }

    /// Waits until any other node says that the cluster is formed. Once it is, the founder may be gone.
    async fn wait_formed(&self, owner: &NodeIdentity) -> Result<(), BootstrapError> {
        let others = self.config.members.keys().filter(|node| **node != self.node);
        let asked = others.map(|peer| {
            async move {
                let hello = self.ask(*peer, |hello| hello.formed).await?;
                self.check_cluster(*peer, &hello, owner)
            }
            .boxed()
        });
        futures::future::select_all(asked).await.0
    }

    fn check_cluster(
        &self,
        peer: NodeId,
        hello: &HelloResponse,
        owner: &NodeIdentity,
    ) -> Result<(), BootstrapError> {
        if hello.cluster_id == owner.cluster_id {
            return Ok(());
        }
        let (theirs, ours) = (hello.cluster_id.clone(), owner.cluster_id.clone());
        Err(BootstrapError::OtherCluster { peer, theirs, ours })
    }

    fn announce(&self, owner: &NodeIdentity) {
        self.identity.send_modify(|identity| {
            identity.cluster_id = Some(owner.cluster_id.clone());
            identity.formed = owner.formed;
            identity.shard_count = owner.shards;
        });
    }

    /// Asks every other node at the same time. Returns the first error.
    async fn ask_all<T>(
        &self,
        ask: impl AsyncFn(NodeId) -> Result<T, BootstrapError>,
    ) -> Result<Vec<T>, BootstrapError> {
        let others = self.config.members.keys().filter(|node| **node != self.node);
        futures::future::try_join_all(others.map(|node| ask(*node))).await
    }

    /// Asks a node until its answer is `enough`.
    async fn ask(
        &self,
        node: NodeId,
        enough: impl Fn(&HelloResponse) -> bool,
    ) -> Result<HelloResponse, BootstrapError> {
        let address = &self.config.members[&node].grpc;
        for attempt in 0_u32.. {
            let reason = match self.hello(node).await? {
                Ok(hello) if hello.node_id != node.get() => {
                    let address = address.clone();
                    return Err(BootstrapError::OtherNode { listed: node, answered: hello.node_id, address });
                }
                Ok(hello) => {
                    self.check_configuration(node, &hello)?;
                    if enough(&hello) {
                        return Ok(hello);
                    }
                    "it has not finished this step of the bootstrap".to_owned()
                }
                Err(reason) => reason,
            };
            if attempt % LOG_EVERY == LOG_EVERY - 1 {
                tracing::info!(%node, address, reason, "waiting for a node, to form the cluster with it");
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
        unreachable!("a node is asked until it answers")
    }

    /// Asks a node once. If it does not answer or refuses, the caller asks again, since the node may be starting: the
    /// inner error is the reason. It is a real error if the node says that this one was removed, or is too old.
    async fn hello(&self, node: NodeId) -> Result<Result<HelloResponse, String>, BootstrapError> {
        let request = HelloRequest { node_id: self.node.get(), ..HelloRequest::default() };
        let Some(mut peer) = self.connections.peer(node) else {
            return Ok(Err("it is not listed".to_owned()));
        };
        match peer.hello(request).await {
            Ok(answer) => Ok(Ok(answer.into_inner())),
            Err(refused) if says_removed(&refused) => {
                Err(BootstrapError::Removed { node: self.node, by: node })
            }
            Err(refused) if says_too_old(&refused).is_some() => {
                Err(BootstrapError::TooOld { by: node, why: refused.message().to_owned() })
            }
            Err(refused) => Ok(Err(refused.message().to_owned())),
        }
    }

    fn check_configuration(&self, peer: NodeId, hello: &HelloResponse) -> Result<(), BootstrapError> {
        // Addresses may differ: nodes may reach each other by different ones.
        let theirs: BTreeSet<_> = hello.members.iter().map(|member| NodeId::new(member.node_id)).collect();
        let ours: BTreeSet<_> = self.config.members.keys().copied().collect();
        let both_have_default = hello.has_default_shards && self.default_shard_count.is_some();
        if theirs == ours && (both_have_default || hello.shard_count == self.config.shard_count) {
            Ok(())
        } else {
            Err(BootstrapError::OtherConfiguration { peer })
        }
    }
}

/// Makes a call that every peer of this node's cluster answers. `None` if the node is no member.
pub(crate) async fn greet(connections: &Connections, node: NodeId) -> Option<Result<(), tonic::Status>> {
    Some(connections.peer(node)?.hello(HelloRequest::default()).await.map(drop))
}

/// Whether a peer refuses this node because it was removed.
pub(crate) async fn is_removed_by(connections: &Connections, node: NodeId) -> bool {
    let Some(mut peer) = connections.peer(node) else { return false };
    peer.standings(StandingsRequest::default()).await.is_err_and(|refusal| says_removed(&refusal))
}
