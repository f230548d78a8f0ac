//! Ends the parking of messages whose time is over, and logs what a shard has parked and dropped.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{Command, DropReason, Group, Loss, Queue};
use skein_node_env::{clock::Clock, ticks};
use skein_node_raft::{ProposedCommand, RaftGroup};
use skein_proto::names;

/// How often a leader checks, as often as for other things that queues keep too long.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The least time between two reports of a shard, which bounds its log lines however many messages it drops.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The most queues that are trimmed at a time. Others follow at the next check.
const TRIMS_MAX: usize = 256;

/// Runs until aborted.
pub(super) async fn run(group: Arc<RaftGroup>, clock: Clock) {
    let mut quiet_until = Duration::ZERO;
    loop {
        ticks::next(CHECK_EVERY).await;
        let due = group.replica().with_messages(|shard| shard.parking_due(clock.wall_ms()));
        let trim = |queue| group.proposals().propose(ProposedCommand::for_shard(&Command::Trim { queue }));
        // A queue whose trim fails is still due at the next check.
        future::join_all(due.into_iter().take(TRIMS_MAX).map(trim)).await;
        if clock.monotonic() >= quiet_until && report(&group) {
            quiet_until = clock.monotonic() + REPORT_EVERY;
        }
    }
}

/// Logs what was parked or dropped since the last report. Returns whether there was anything.
pub(super) fn report(group: &RaftGroup) -> bool {
    let (named, others) = group.replica().with_messages(|shard| {
        let losses = shard.take_losses();
        let named = losses.by_source.into_iter().map(|((id, group), loss)| {
            let queue = shard.queue(id);
            let group = queue.zip(group).and_then(|(queue, group)| queue.group(group)).map(Group::name);
            (queue.map_or("(deleted)", Queue::name).to_owned(), group.map(str::to_owned), loss)
        });
        (named.collect::<Vec<_>>(), losses.others)
    });
    for (queue, group, loss) in &named {
        log(queue, group.as_deref(), *loss);
    }
    log(&format!("(others of shard {})", group.shard()), None, others);
    !named.is_empty()
}

fn log(queue: &str, group: Option<&str>, loss: Loss) {
    let (namespace, queue) = (names::namespace(queue), names::local(queue));
    if loss.parked > 0 {
        tracing::warn!(
            namespace,
            queue,
            group,
            count = loss.parked,
            "parked messages that exhausted their attempts; see skein browse --parked, and skein queue redrive --parked"
        );
    }
    for (reason, count) in loss.dropped.by_reason().filter(|(_, count)| *count > 0) {
        if reason == DropReason::Retention {
            // A queue that keeps a window of messages does this all the time.
            tracing::info!(namespace, queue, group, reason = reason.name(), count, "dropped messages");
        } else {
            tracing::warn!(namespace, queue, group, reason = reason.name(), count, "dropped messages");
        }
    }
}
