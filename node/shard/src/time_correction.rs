//! Sets the time of a shard back if it lies in the future, where nothing would expire.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::Command;
use skein_node_env::clock::Clock;
use skein_node_raft::{ProposedCommand, RaftGroup};
use skein_proto::features::FeatureLevel;
use tokio::time;

/// How often a leader checks, and takes a step of a correction.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A shard's time may be this far ahead of its leader's clock. That corrects itself before anybody would notice.
const AHEAD_MS_MAX: u64 = 10_000;

/// How many checks in a row must find it further ahead. A correction changes the timestamps of messages, so clocks that
/// are behind until they are first synchronised should not cause one.
const CHECKS_MIN: u32 = 30;

/// The start of 2025. A clock that shows an earlier time has certainly not been set yet.
const PLAUSIBLE_FROM_MS: u64 = 1_735_689_600_000;

/// Steps begin this long before the clocks reach a shard's former time. After a long idle time, the first entry beyond
/// it would look like a jump.
const LEAD_MS: u64 = 5_000;

/// Runs until aborted.
pub(super) async fn run(group: Arc<RaftGroup>, clock: Clock) {
    let mut checks_ahead = 0;
    loop {
        let now_ms = clock.wall_ms();
        let (time_ms, is_awaited) = group
            .replica()
            .with_messages(|shard| (shard.time_ms(), shard.awaits_time_correction(now_ms + LEAD_MS)));
        let ahead_ms = time_ms.saturating_sub(now_ms);
        let can_correct = ahead_ms > AHEAD_MS_MAX
            && now_ms >= PLAUSIBLE_FROM_MS
            && group.feature_level() >= FeatureLevel::TIME_CORRECTION;
        checks_ahead = if can_correct { checks_ahead + 1 } else { 0 };
        if checks_ahead == CHECKS_MIN {
            tracing::warn!(
                shard = %group.shard(), ahead_s = ahead_ms / 1_000,
                "the shard's time is ahead of the clocks, and is set back so that its messages expire again"
            );
        }
        if checks_ahead >= CHECKS_MIN || is_awaited {
            // A step that fails is still due at the next check.
            let _ = group.proposals().propose(ProposedCommand::for_shard(&Command::CorrectTime)).await;
        }
        time::sleep(CHECK_EVERY).await;
    }
}
