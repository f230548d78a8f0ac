//! The failure detector with the fields that it had in the first release.

use std::sync::Arc;

use skein_node_env::clock::Clock;
use skein_node_raft::RaftGroups;
use skein_proto::ids::NodeId;
use tokio::sync::{mpsc, watch};

use super::{Connections, FailureDetector, PeerHealth, RemovalNotice};

/// Watches the other nodes.
#[deprecated(note = "use `FailureDetector`")]
pub struct Presence {
    /// This node.
    pub node: NodeId,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// The time.
    pub clock: Clock,
    /// Receives the shards that the other nodes lead.
    pub groups: Arc<RaftGroups>,
    /// The health of the other nodes.
    pub sightings: watch::Sender<PeerHealth>,
    /// Receives each node whose process has died.
    pub deaths: mpsc::Sender<NodeId>,
    /// Receives each node that reports that this one was removed from the cluster.
    pub removals: mpsc::Sender<NodeId>,
}

impl Presence {
    /// Watches every other node of the cluster, for as long as the future is polled.
    pub async fn attend(self) {
        let Self { node, connections, clock, groups, sightings, deaths, removals } = self;
        let (dismissals, mut dismissed) = mpsc::channel(1);
        let identity = watch::Sender::new(connections.identity());
        let detector =
            FailureDetector { node, connections, clock, groups, sightings, deaths, dismissals, identity };
        let relaying = async {
            while let Some(dismissal) = dismissed.recv().await {
                if let RemovalNotice::Removed { by } = dismissal {
                    // Fails when nobody listens.
                    let _ = removals.send(by).await;
                }
            }
        };
        tokio::join!(detector.run(), relaying);
    }
}
