//! Rejects publishes unless the leader and a quorum are above the free-space watermark. Nothing else is rejected: acks,
//! purges and deletions free space.

use skein_node_env::{free_space::DiskState, watches::ReadWatch as _};
use skein_node_peer::PeerHealth;
use skein_node_raft::RaftGroup;
use skein_proto::{ids::NodeId, schema::node::Reason};
use tokio::sync::watch;

use crate::{Error, ErrorKind, NodeHandles, health::Pauses};

/// There is too little free space to store another publish.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DiskFull {
    /// The leader's own disk is nearly full.
    #[error(
        "the disk of node {node}, which leads the queue's shard, is nearly full: {} bytes are free, and publishing \
         resumes at {}; consume, purge or delete what is kept, or free space on the disk, and publish again",
        disk.free_bytes, disk.resume_bytes()
    )]
    Here { node: NodeId, disk: DiskState },
    /// The disks of too many other replicas are nearly full.
    #[error(
        "the disks of {} are nearly full, and too few other nodes of the queue's shard are left; consume, purge or \
         delete what is kept, or free space on those disks, and publish again",
        names(low)
    )]
    OnTooMany { low: Vec<NodeId> },
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<_> = nodes.iter().map(|node| format!("node {node}")).collect();
    names.join(" and ")
}

/// The free space of this node and its peers.
pub struct DiskWatermark {
    node: NodeId,
    disk: watch::Receiver<DiskState>,
    health: watch::Receiver<PeerHealth>,
    pauses: Pauses,
}

impl DiskWatermark {
    pub fn new(handles: &NodeHandles) -> Self {
        Self {
            node: handles.node,
            disk: handles.disk.clone(),
            health: handles.sightings.clone(),
            pauses: Pauses::new(handles),
        }
    }

    /// Makes sure that there is free space for a publish to a shard that this node leads.
    pub fn admit(&self, group: &RaftGroup) -> Result<(), Error> {
        let disk = *self.disk.current();
        let mut health =
            PeerHealth { low_on_disk: self.health.current().low_on_disk.clone(), ..PeerHealth::default() };
        if !health.low_on_disk.is_empty() {
            // A follower's pause must not turn into refusals.
            health.reachable = self.pauses.present();
        }
        check(self.node, disk, &health, || group.voters()).map_err(|error| from_disk_full(&error))
    }

    /// Whether a node's disk is nearly full, as far as this node knows.
    pub fn is_low(&self, node: NodeId) -> bool {
        if node == self.node {
            self.disk.current().is_low
        } else {
            self.health.current().low_on_disk.contains(&node)
        }
    }
}

/// Checks that a quorum has free space. A follower cannot refuse its leader's entries, and one with a full disk stops
/// for good. A node that does not answer is not counted on while others are low.
fn check(
    node: NodeId,
    disk: DiskState,
    health: &PeerHealth,
    voters: impl FnOnce() -> Vec<NodeId>,
) -> Result<(), DiskFull> {
    if disk.is_low {
        return Err(DiskFull::Here { node, disk });
    }
    if health.low_on_disk.is_empty() {
        return Ok(());
    }
    let voters = voters();
    let low: Vec<_> = voters.iter().filter(|voter| health.low_on_disk.contains(voter)).copied().collect();
    let has_free_space = |voter: &&NodeId| health.reachable.contains(voter) && !low.contains(voter);
    let is_quorum = voters.iter().filter(has_free_space).count() > voters.len() / 2;
    if low.is_empty() || is_quorum { Ok(()) } else { Err(DiskFull::OnTooMany { low }) }
}

fn from_disk_full(error: &DiskFull) -> Error {
    Error::new(ErrorKind::ResourceExhausted, Reason::DiskFull, error.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the refusal of node 1 of three when the nodes in `low` are low on disk and those in `reachable` answer.
    fn refused(low: &[u64], reachable: &[u64]) -> Option<String> {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect::<BTreeSet<_>>();
        let disk = DiskState { free_bytes: 700, mark_bytes: 800, is_low: low.contains(&1) };
        let others: Vec<_> = low.iter().copied().filter(|id| *id != 1).collect();
        let health =
            PeerHealth { reachable: nodes(reachable), low_on_disk: nodes(&others), ..PeerHealth::default() };
        let voters = || (1..=3).map(NodeId::new).collect();
        check(NodeId::new(1), disk, &health, voters).err().map(|error| error.to_string())
    }

    #[test]
    fn publishes_are_accepted_while_a_quorum_has_free_space() {
        assert_eq!(refused(&[], &[1, 2, 3]), None);
        assert_eq!(refused(&[3], &[1, 2, 3]), None);
        assert_eq!(refused(&[], &[1]), None, "raft says what a leader that is alone may do");
    }

    #[test]
    fn a_leader_that_is_low_refuses() {
        let sentence = refused(&[1], &[1, 2, 3]).unwrap();
        assert!(
            sentence.contains("node 1, which leads") && sentence.contains("resumes at 900"),
            "{sentence}"
        );
    }

    #[test]
    fn a_leader_refuses_publishes_if_too_few_replicas_have_free_space() {
        let sentence = refused(&[2, 3], &[1, 2, 3]).unwrap();
        assert!(sentence.starts_with("the disks of node 2 and node 3 are"), "{sentence}");
        assert!(refused(&[3], &[1, 3]).is_some(), "node 2 is down, and node 3 would be filled up");
    }
}
