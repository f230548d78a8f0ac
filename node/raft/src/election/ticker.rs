//! Drives a group's timers: its heartbeats as leader, and openraft's election timer as follower.

use std::sync::Arc;

use futures::FutureExt as _;
use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};
use skein_node_env::watches::ReadWatch as _;

use super::eligibility::Eligibility;
use crate::{adapter::handle::RaftHandle, replication::follower::LeaderContact};

/// Ticks one group.
pub(crate) struct Ticker {
    pub handle: Arc<RaftHandle>,
    pub leader_contact: LeaderContact,
    pub eligibility: Arc<Eligibility>,
}

impl Ticker {
    /// Called at every heartbeat interval. As leader, sends heartbeats; does not wait if the group is busy.
    ///
    /// As follower, postpones elections under overload, where one would only add work.
    pub(crate) fn tick(&self) {
        let RaftHandle { raft, lease, transport, leadership, .. } = &*self.handle;
        // openraft stays leader without a quorum, and needs heartbeats to learn that it has one again.
        let is_leader = raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if is_leader {
            // An error means that the group has failed or is stopping.
            let _ = raft.trigger().heartbeat().now_or_never();
        }
        let leader = leadership.current().leader;
        let grace = leader.map(|leader| transport.condition(leader).grace).unwrap_or_default();
        self.eligibility.note_leader(!is_leader && self.leader_contact.is_within(*lease / 2 + grace));
    }
}
