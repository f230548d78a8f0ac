//! Rebuilds a replica whose state is damaged, or differs from its quorum's, from a snapshot of the leader's.
//!
//! The replica discards its state and keeps its log. So it votes as before, but does not stand for election, and takes
//! no entries until a snapshot from after its position has arrived.

use std::{sync::Arc, time::Duration};

use crate::{group::RaftGroup, transport::Transport};

/// How often a replica asks for a snapshot that it can use.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Rebuilds a replica whenever that is necessary, for as long as the node runs.
pub(crate) async fn keep_intact(group: Arc<RaftGroup>, transport: Arc<dyn Transport>) {
    let mut is_wrong = group.replica().is_wrong();
    loop {
        if group.replica().is_rebuilding() {
            wait_rebuilt(&group, transport.as_ref()).await;
        }
        // Cannot fail: the sender lives as long as the replica.
        let _ = is_wrong.wait_for(|is_wrong| *is_wrong).await;
        group.eligibility.refresh();
        group.transfer.step_down().await;
        if let Err(error) = group.receiver.discard().await {
            // The underlying failure stops the node.
            tracing::error!(shard = %group.shard(), %error, "a wrong state was not discarded");
            return;
        }
    }
}

async fn wait_rebuilt(group: &RaftGroup, transport: &dyn Transport) {
    tracing::warn!(shard = %group.shard(), "this replica has no state, and waits for a snapshot from the leader");
    while group.replica().is_rebuilding() {
        // An election may have been under way when the state was found wrong.
        group.transfer.step_down().await;
        if let Some(leader) = group.hints.leader().filter(|_| !group.hints.excludes_this_node()) {
            let index = group.replica().applied().0.map_or(0, |applied| applied.index);
            // If this fails, the leader's next checkpoint does as well.
            let _ = transport.renew_snapshot(leader, group.shard(), index).await;
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
    group.eligibility.refresh();
    tracing::info!(shard = %group.shard(), "this replica has been rebuilt");
}
