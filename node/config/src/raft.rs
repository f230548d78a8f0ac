//! The configuration's `[raft]` section: its timers, and the checks for timers that contradict each other.

use std::time::Duration;

use serde::Deserialize;
use skein_node_raft::Timers;
use toml::Spanned;

use super::values::{Contradiction, refuse, unwritten};

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RaftFile {
    heartbeat_ms: Spanned<u64>,
    election_min_ms: Spanned<u64>,
    election_max_ms: Spanned<u64>,
    pub(super) drain_ms: u64,
    pub(super) grace_ms: u32,
}

/// A second of silence is longer than the pauses of a busy two-core machine; a dead process is noticed by its
/// connections, not by these timers.
impl Default for RaftFile {
    fn default() -> Self {
        Self {
            heartbeat_ms: unwritten(200),
            election_min_ms: unwritten(1_000),
            election_max_ms: unwritten(1_500),
            drain_ms: 5_000,
            grace_ms: 2_000,
        }
    }
}

impl RaftFile {
    pub(super) fn check(&self) -> Result<Timers, Contradiction> {
        let heartbeat_ms = *self.heartbeat_ms.get_ref();
        let (min_ms, max_ms) = (*self.election_min_ms.get_ref(), *self.election_max_ms.get_ref());
        if heartbeat_ms == 0 {
            return refuse(
                &self.heartbeat_ms,
                "raft.heartbeat_ms is 0; write 200, or what suits your network",
            );
        }
        if min_ms < 3 * heartbeat_ms {
            let why = "one late heartbeat would depose a leader";
            // If the file has only one of the two, the message is about that one.
            if self.election_min_ms.span().is_empty() {
                let message = format!(
                    "raft.heartbeat_ms is {heartbeat_ms}, more than a third of raft.election_min_ms, {min_ms} unless \
                     written: {why}; write at most {}, or raise raft.election_min_ms as well",
                    min_ms / 3
                );
                return refuse(&self.heartbeat_ms, message);
            }
            let message = format!(
                "raft.election_min_ms is {min_ms}, less than three heartbeats of {heartbeat_ms}: {why}; write at least \
                 {}",
                3 * heartbeat_ms
            );
            return refuse(&self.election_min_ms, message);
        }
        if max_ms < min_ms + min_ms / 2 {
            let why = "nodes would stand for election together again and again";
            if self.election_max_ms.span().is_empty() {
                let message = format!(
                    "raft.election_min_ms is {min_ms}, too close to raft.election_max_ms, {max_ms} unless written: \
                     {why}; write raft.election_max_ms as well, at least {}",
                    min_ms + min_ms / 2
                );
                return refuse(&self.election_min_ms, message);
            }
            let message = format!(
                "raft.election_max_ms is {max_ms}, too close to raft.election_min_ms, {min_ms}: {why}; write at least \
                 {}",
                min_ms + min_ms / 2
            );
            return refuse(&self.election_max_ms, message);
        }
        Ok(Timers {
            heartbeat: Duration::from_millis(heartbeat_ms),
            election_min: Duration::from_millis(min_ms),
            election_max: Duration::from_millis(max_ms),
        })
    }
}
