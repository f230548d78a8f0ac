//! Drives a group's timers: its heartbeats as leader, and openraft's election timer as follower.

use std::sync::Arc;

use futures::FutureExt as _;
use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};
use skein_node_env::watches::ReadWatch as _;

use crate::{adapter::handle::RaftHandle, replication::follower::LeaderContact};

/// Ticks one group.
pub(crate) struct Ticker {
    pub handle: Arc<RaftHandle>,
    pub leader_contact: LeaderContact,
}

impl Ticker {
    /// Called at every heartbeat interval. As leader, sends heartbeats; does not wait if the group is busy.
    ///
    /// openraft checks its election timer 25 times a second, which is most of an idle shard's cost. So that is switched
    /// off while no election can be due soon: in a leader, without a vote, and in a follower that has just had a
    /// heartbeat. Under overload it stays off for longer: an election would only add work.
    pub(crate) fn tick(&self) {
        let RaftHandle { node, raft, lease, transport, leadership, .. } = &*self.handle;
        let (is_leader, has_vote) = {
            let metrics = raft.server_metrics();
            let metrics = metrics.borrow_watched();
            // Until its removal is committed, a voter may be the only one that can be elected.
            let mut voters =
                metrics.membership_config.voter_ids().chain(metrics.committed_membership_config.voter_ids());
            (metrics.state == ServerState::Leader, voters.any(|voter| voter == node.get()))
        };
        // openraft stays leader without a quorum, and needs heartbeats to learn that it has one again.
        if is_leader {
            // An error means that the group has failed or is stopping.
            let _ = raft.trigger().heartbeat().now_or_never();
        }
        if is_leader || !has_vote {
            return raft.runtime_config().tick(false);
        }
        let leader = leadership.current().leader;
        let grace = leader.map(|leader| transport.condition(leader).grace).unwrap_or_default();
        let has_leader = self.leader_contact.is_within(*lease / 2 + grace);
        raft.runtime_config().tick(!has_leader);
    }
}
