//! A replica's role in its group: the part of openraft's server metrics that does not change with every append.

use std::collections::BTreeSet;

use openraft::{
    ServerState,
    alias::{LogIdOf, WatchReceiverOf},
    async_runtime::watch::WatchReceiver as _,
    metrics::RaftServerMetrics,
};
use skein_proto::ids::NodeId;

use crate::types::{RaftVote, TypeConfig};

type Metrics = RaftServerMetrics<TypeConfig>;

/// The vote, state, leader and membership ids of a replica. Comparing them detects a new role without an allocation.
#[derive(Debug, PartialEq)]
struct Version {
    vote: RaftVote,
    state: ServerState,
    leader: Option<u64>,
    /// The ids of the effective and the committed membership.
    memberships: [Option<LogIdOf<TypeConfig>>; 2],
}

/// A replica's role at one moment.
#[derive(Debug, PartialEq)]
pub(super) struct Role {
    version: Version,
    /// The nodes to which a leader replicates.
    replicas: BTreeSet<NodeId>,
}

impl Version {
    fn of(metrics: &Metrics) -> Self {
        let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
        Self {
            vote: metrics.vote,
            state: metrics.state,
            leader: metrics.current_leader,
            memberships: memberships.map(|membership| *membership.log_id()),
        }
    }
}

impl Role {
    pub(super) fn of(metrics: &Metrics) -> Self {
        let replicas = metrics.membership_config.nodes().map(|(node, _)| NodeId::new(*node)).collect();
        Self { version: Version::of(metrics), replicas }
    }

    /// Waits until the role has changed. Returns false if the group has stopped.
    pub(super) async fn wait_changed(&self, metrics: &mut WatchReceiverOf<TypeConfig, Metrics>) -> bool {
        while Version::of(&metrics.borrow_watched()) == self.version {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns the nodes whose streams of entries openraft may have closed since the `earlier` role.
    ///
    /// Those streams must be ended. Until then openraft waits for their reads of the log, which may never end, and
    /// holds back its next purge and every command behind that.
    pub(super) fn no_longer_led(&self, earlier: &Self) -> BTreeSet<NodeId> {
        let leads = |role: &Self| role.version.state == ServerState::Leader;
        match (leads(earlier), leads(self)) {
            // It may also have led for a moment between the two.
            (_, false) => &earlier.replicas | &self.replicas,
            (false, true) => BTreeSet::new(),
            // A new leader's vote is reported as committed only once that is saved.
            (true, true) if earlier.version.vote.leader_id == self.version.vote.leader_id => {
                &earlier.replicas - &self.replicas
            }
            (true, true) => earlier.replicas.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Vote;

    #[test]
    fn streams_end_with_the_leadership_or_the_replica_that_they_belong_to() {
        let role = |state, term, replicas: &[u64]| {
            let vote = Vote { term, node: NodeId::new(1), committed: true }.into();
            let version = Version { vote, state, leader: None, memberships: [None; 2] };
            Role { version, replicas: replicas.iter().copied().map(NodeId::new).collect() }
        };
        let leader = role(ServerState::Leader, 2, &[1, 2, 3]);
        let ended =
            |later: Role| later.no_longer_led(&leader).iter().map(|node| node.get()).collect::<Vec<_>>();
        assert_eq!(ended(role(ServerState::Leader, 2, &[1, 2, 4])), [3]);
        assert_eq!(ended(role(ServerState::Leader, 3, &[1, 2, 3])), [1, 2, 3]);
        assert_eq!(ended(role(ServerState::Follower, 3, &[1, 2, 4])), [1, 2, 3, 4]);
        assert!(leader.no_longer_led(&role(ServerState::Candidate, 2, &[1, 2, 3])).is_empty());
    }
}
