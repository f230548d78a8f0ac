//! Rebuilds a replica whose state is damaged, or differs from its quorum's, from a snapshot of the leader's.
//!
//! The replica discards its state and keeps its log. So it votes as before, but does not stand for election, and takes
//! no entries until a snapshot from after its position has arrived.

use std::{sync::Arc, time::Duration};

use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};

use super::{
    group::{GroupFailure, RaftGroup},
    network::Transport,
};

/// How often a replica asks for a snapshot that it can use.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Rebuilds a replica whenever that is necessary, for as long as the node runs.
pub(super) async fn keep_intact(group: Arc<RaftGroup>, transport: Arc<dyn Transport>) {
    let mut is_wrong = group.replica().is_wrong();
    loop {
        if group.replica().is_rebuilding() {
            group.wait_rebuilt(transport.as_ref()).await;
        }
        // Cannot fail: the sender lives as long as the replica.
        let _ = is_wrong.wait_for(|is_wrong| *is_wrong).await;
        group.update_candidacy();
        group.step_down().await;
        if let Err(error) = group.receiver().discard().await {
            // Whatever has failed stops the node.
            tracing::error!(shard = %group.shard(), %error, "a wrong state was not discarded");
            return;
        }
    }
}

impl RaftGroup {
    /// Whether this replica has discarded its state, or is about to, and waits for a snapshot.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        *self.replica().is_wrong().borrow() || (self.replica().is_rebuilding() && !self.is_unwanted())
    }

    /// As leader, works towards a snapshot from after an entry, for a replica that is being rebuilt. That replica asks
    /// again until it has one.
    ///
    /// # Errors
    /// When the group has failed.
    pub async fn renew_snapshot_after(&self, index: u64) -> Result<(), GroupFailure> {
        if !self.is_leader() {
            return Ok(());
        }
        if self.last_log_index() <= index {
            return self.write_without_commands(self.clock().wall_ms()).await;
        }
        let saved = self.raft().metrics().borrow_watched().snapshot.map(|id| id.index());
        if saved <= Some(index) {
            self.checkpoint().await?;
        }
        if let Err(error) = self.let_go_of_first_entry().await {
            tracing::debug!(shard = %self.shard(), %error, "no snapshot can be sent yet");
        }
        Ok(())
    }

    async fn wait_rebuilt(&self, transport: &dyn Transport) {
        tracing::warn!(shard = %self.shard(), "this replica has no state, and waits for a snapshot from the leader");
        while self.replica().is_rebuilding() {
            // An election may have been under way when the state was found wrong.
            self.step_down().await;
            if let Some(leader) = self.announced_leader().filter(|_| !self.is_unwanted()) {
                let index = self.replica().applied().0.map_or(0, |applied| applied.index);
                // If this fails, the leader's next checkpoint does as well.
                let _ = transport.renew_snapshot(leader, self.shard(), index).await;
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        self.update_candidacy();
        tracing::info!(shard = %self.shard(), "this replica has been rebuilt");
    }

    /// Stops leading, or standing for election: by a handover if that is quick, and otherwise all the same.
    async fn step_down(&self) {
        let mut metrics = self.raft().server_metrics();
        let is_active = |state| matches!(state, ServerState::Leader | ServerState::Candidate);
        if self.is_leader() && self.hand_over_at_once().await.is_some() {
            let follows = async {
                while is_active(metrics.borrow_watched().state) && metrics.changed().await.is_ok() {}
            };
            let _ = tokio::time::timeout(self.lease, follows).await;
        }
        let (state, term) = {
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.vote.leader_id.term)
        };
        if is_active(state) {
            self.abstain(term + 1).await;
        }
    }
}
