//! The configuration's `[raft]` section: its timers, and the checks for timers that contradict each other.

use std::time::Duration;

use serde::Deserialize;
use skein_node_raft::Timers;
use toml::Spanned;

use super::values::{Contradiction, refuse, unwritten};

/// The range of `failure_timeout_ms`. Below it, timers are too coarse to measure anything.
const FAILURE_TIMEOUT_MIN_MS: u64 = 40;
const FAILURE_TIMEOUT_MAX_MS: u64 = 600_000;

/// No longer than a deferred ack waits, so that the interval adds nothing to what a crash redelivers.
const ENTRY_INTERVAL_MAX_MS: u64 = 25;

/// A fifth of the election timeout, so that raising that makes the failure detector more patient too. Never less than
/// TCP takes to resend a packet.
pub(super) fn default_failure_timeout(timers: Timers) -> Duration {
    (timers.election_min / 5).clamp(Duration::from_millis(200), Duration::from_millis(FAILURE_TIMEOUT_MAX_MS))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RaftFile {
    heartbeat_ms: Spanned<u64>,
    election_min_ms: Spanned<u64>,
    election_max_ms: Spanned<u64>,
    pub(super) failure_timeout_ms: Option<Spanned<u64>>,
    pub(super) entry_interval_ms: Spanned<u64>,
    pub(super) drain_ms: u64,
    pub(super) grace_ms: u32,
}

/// A second of silence is longer than the pauses of a busy two-core machine. These timers are the fallback:
/// the failure detector notices a failed node sooner.
impl Default for RaftFile {
    fn default() -> Self {
        Self {
            heartbeat_ms: unwritten(200),
            election_min_ms: unwritten(1_000),
            election_max_ms: unwritten(1_500),
            failure_timeout_ms: None,
            entry_interval_ms: unwritten(0),
            drain_ms: 5_000,
            grace_ms: 2_000,
        }
    }
}

impl RaftFile {
    pub(super) fn failure_timeout(&self) -> Result<Option<Duration>, Contradiction> {
        let Some(written) = &self.failure_timeout_ms else { return Ok(None) };
        let ms = *written.get_ref();
        if !(FAILURE_TIMEOUT_MIN_MS..=FAILURE_TIMEOUT_MAX_MS).contains(&ms) {
            let message = format!(
                "raft.failure_timeout_ms is {ms}; write {FAILURE_TIMEOUT_MIN_MS} to {FAILURE_TIMEOUT_MAX_MS}, or leave \
                 it out"
            );
            return refuse(written, message);
        }
        Ok(Some(Duration::from_millis(ms)))
    }

    pub(super) fn entry_interval(&self) -> Result<Duration, Contradiction> {
        let ms = *self.entry_interval_ms.get_ref();
        if ms > ENTRY_INTERVAL_MAX_MS {
            let message = format!("raft.entry_interval_ms is {ms}; write 0 to {ENTRY_INTERVAL_MAX_MS}");
            return refuse(&self.entry_interval_ms, message);
        }
        Ok(Duration::from_millis(ms))
    }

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
