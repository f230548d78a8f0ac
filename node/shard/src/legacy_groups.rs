//! Sweeps a shard for harmful legacy groups that earlier redrives left.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::Shard;
use skein_node_raft::RaftGroup;
use skein_proto::ids::{GroupId, QueueId};
use tokio::time::{self, Instant};

use super::handle::DeliveryHandle;

/// How often a leader looks for harmful legacy groups. It deletes those that it finds twice in a row: an older client
/// creates the group a moment before it subscribes.
const SWEEP_EVERY: Duration = Duration::from_secs(2);

/// How long a queue is left alone whose legacy group could not be deleted: each attempt pauses its deliveries.
const STUCK_PAUSE: Duration = Duration::from_secs(60);

/// Deletes legacy groups that do harm even if nobody redrives again. Runs until aborted.
pub(super) async fn sweep(group: Arc<RaftGroup>, delivery: DeliveryHandle) {
    let mut due: BTreeMap<(QueueId, GroupId), Instant> = BTreeMap::new();
    loop {
        time::sleep(SWEEP_EVERY).await;
        let due_before = std::mem::take(&mut due);
        for found in group.replica().with_messages(Shard::harmful_legacy_groups) {
            let mut due_at = due_before.get(&found).copied();
            if due_at.is_some_and(|due_at| due_at <= Instant::now()) {
                let Some(mut suspension) = delivery.suspend(found.0).await else { return };
                if !suspension.is_legacy_group_in_use {
                    // After an error, this node stops leading, and the next leader finds the group.
                    let _ = suspension.clear_legacy_group(true).await;
                    due_at = Some(Instant::now() + STUCK_PAUSE);
                }
            }
            due.insert(found, due_at.unwrap_or_else(Instant::now));
        }
    }
}
