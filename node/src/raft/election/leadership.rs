//! Follows who leads a shard, as far as this node knows.
//!
//! A leader that no majority has answered for the length of a lease does not count as leader any more: the others may
//! have elected another. But they do not do that while they hear this leader, even if it does not hear them, or hears
//! them too late. So it keeps quiet.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver as _, errors::Fatal};
use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{mpsc, watch},
    time::{self, Interval, MissedTickBehavior},
};

use super::leader_hints::{LeaderHint, has_replica};
use crate::{
    clock::Clock,
    planted::{Bug, is_planted},
    raft::{
        adapter::state_machine::Raft,
        error::GroupFailure,
        state::replica::Replica,
        topology::{LeaderChanges, Leadership},
        transport::Transport,
    },
};

/// How many times in a lease a leader looks whether a majority still answers.
const LOOKS_PER_LEASE: u32 = 4;

/// How many leases a leader that is cut off keeps quiet: more than the others need to elect a leader. Then it makes
/// itself heard until its next look, because all may be well again, and perhaps no other node has a majority.
const QUIET_LEASES: u32 = 3;

/// How many leases a leader that is cut off waits for answers from a majority that it hears, before it keeps quiet.
const ANSWER_LEASES: u32 = 1;

/// Follows who leads a group.
pub(crate) struct LeadershipWatch {
    pub node: NodeId,
    pub shard: ShardId,
    pub raft: Raft,
    pub replica: Arc<Replica>,
    pub clock: Clock,
    /// After this long without an answer from a majority, followers may elect another leader.
    pub lease: Duration,
    /// Set while this node must send no entries and no heartbeats.
    pub quiet: watch::Sender<bool>,
    /// Knows when each node was last heard.
    pub transport: Arc<dyn Transport>,
    /// The announcement of the shard's leader to nodes without a replica.
    pub hint: watch::Receiver<Option<LeaderHint>>,
    /// Updated whenever the shard's leader changes.
    pub leader_changes: watch::Sender<LeaderChanges>,
}

impl LeadershipWatch {
    /// Runs until the group ends. Reports a failure if the group was not asked to stop.
    pub(crate) async fn run(
        mut self,
        leadership: watch::Sender<Leadership>,
        failures: mpsc::UnboundedSender<GroupFailure>,
    ) {
        let mut metrics = self.raft.server_metrics();
        let mut looks = self.looks();
        // The term in which this node leads, and since when.
        let mut leads: Option<(u64, Duration)> = None;
        let mut trouble = Trouble::default();
        loop {
            let (term, leader) = {
                let metrics = metrics.borrow_watched();
                let hint = self.hint.borrow_and_update();
                // openraft takes the leader from the vote. A restarted leader still has it, but no longer leads.
                let leads_itself = metrics.state == ServerState::Leader && !self.replica.is_hollow();
                let leader = metrics.current_leader.map(NodeId::new);
                if has_replica(self.node, &metrics, hint.as_ref()) {
                    (
                        metrics.vote.leader_id.term,
                        leader.filter(|leader| *leader != self.node || leads_itself),
                    )
                } else {
                    // The vote that this node had as a replica, if it was one, means nothing any more.
                    hint.as_ref().map_or((0, None), |hint| (hint.announced.term, Some(hint.leader)))
                }
            };
            leads = match leads {
                _ if leader != Some(self.node) => None,
                Some((led, since)) if led == term => Some((led, since)),
                _ => Some((term, self.clock.monotonic())),
            };
            let is_cut_off = leads.is_some_and(|(_, since)| self.is_cut_off(since));
            let now = self.clock.monotonic();
            trouble.note(now, is_cut_off, || self.hears_majority());
            let is_quiet = trouble.keeps_quiet(now, self.lease);
            self.quiet.send_if_modified(|quiet| std::mem::replace(quiet, is_quiet) != is_quiet);
            let now = Leadership { term, leader: leader.filter(|_| !is_cut_off) };
            let changed = leadership.send_if_modified(|known| std::mem::replace(known, now) != now);
            if changed {
                self.leader_changes.send_modify(|changes| *changes.entry(self.shard).or_default() += 1);
            }
            if changed && is_cut_off {
                tracing::warn!(shard = %self.shard, term, "no majority answers; this node stops serving as leader");
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { break },
                // An error means that the group is stopping, which the metrics tell.
                Ok(()) = self.hint.changed() => {}
                _ = looks.tick(), if leads.is_some() => {}
            }
        }
        let ended = self.raft.metrics().borrow_watched().running_state.clone();
        if let Err(fatal) = ended
            && !matches!(fatal, Fatal::Stopped)
        {
            // The node may be gone already, and with it the receiver.
            let _ = failures.send(GroupFailure { shard: self.shard, reason: fatal.to_string() });
        }
    }

    /// Returns the moments at which a leader looks whether a majority answers. They are the same for all shards of a
    /// node: waking up costs an idle node far more than the look itself.
    fn looks(&self) -> Interval {
        let every = self.lease / LOOKS_PER_LEASE;
        let since_last = every.mul_f64(self.clock.monotonic().div_duration_f64(every).fract());
        let mut looks = time::interval_at(time::Instant::now() + every.saturating_sub(since_last), every);
        looks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        looks
    }

    /// Whether this node hears enough others for a majority. It will then get answers, if the others hear it too.
    fn hears_majority(&self) -> bool {
        let metrics = self.raft.metrics();
        let voters: Vec<_> =
            metrics.borrow_watched().membership_config.voter_ids().map(NodeId::new).collect();
        let now = self.clock.monotonic();
        let is_heard = |voter: &&NodeId| {
            let heard_at = self.transport.heard_at(**voter);
            **voter == self.node || heard_at.is_some_and(|at| now.saturating_sub(at) <= self.lease)
        };
        voters.iter().filter(is_heard).count() > voters.len() / 2
    }

    /// Whether a majority has stopped answering this node, which has led since `since`.
    fn is_cut_off(&self, since: Duration) -> bool {
        if is_planted(Bug::CutOffLeaderStays) {
            return false;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let unanswered = match &metrics.last_quorum_acked {
            // A single voter is its own majority, and needs no answers.
            _ if metrics.membership_config.voter_ids().count() <= 1 => return false,
            Some(acked) => acked.elapsed(),
            None => self.clock.monotonic().saturating_sub(since),
        };
        unanswered > self.lease
    }
}

/// The situation of a leader that is cut off. All times are of the monotonic clock.
#[derive(Debug, Default)]
struct Trouble {
    cut_off_since: Option<Duration>,
    /// Since when it has nevertheless heard a majority.
    hears_since: Option<Duration>,
}

impl Trouble {
    fn note(&mut self, now: Duration, is_cut_off: bool, hears_majority: impl FnOnce() -> bool) {
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or(now));
        let hears = is_cut_off && hears_majority();
        self.hears_since = hears.then(|| self.hears_since.unwrap_or(now));
    }

    /// Whether the leader must keep quiet. It does not do so at once while it hears a majority: the trouble may pass,
    /// and then it leads on. But the majority's answers may always come too late, so in the end it keeps quiet all the
    /// same.
    fn keeps_quiet(&self, now: Duration, lease: Duration) -> bool {
        let Some(cut_off_since) = self.cut_off_since else { return false };
        let begun = self.hears_since.map_or(cut_off_since, |hears_since| hears_since + lease * ANSWER_LEASES);
        let quiet = lease * QUIET_LEASES;
        let round = quiet + lease / LOOKS_PER_LEASE;
        now.checked_sub(begun)
            .is_some_and(|since| since.as_nanos() % round.as_nanos().max(1) < quiet.as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(1_000);

    /// Returns the looks at which the leader keeps quiet, by what it hears then. Looks are a quarter of a lease apart.
    fn quiet(looks: u32, is_cut_off: impl Fn(u32) -> bool, hears: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut trouble = Trouble::default();
        let keeps_quiet = |look: &u32| {
            let now = LEASE / LOOKS_PER_LEASE * *look;
            trouble.note(now, is_cut_off(*look), || hears(*look));
            trouble.keeps_quiet(now, LEASE)
        };
        (0..looks).filter(keeps_quiet).collect()
    }

    #[test]
    fn a_leader_that_hears_nobody_keeps_quiet_and_speaks_now_and_then() {
        let expected: Vec<_> = (3..15).chain(16..20).collect();
        assert_eq!(quiet(20, |look| look >= 3, |_| false), expected);
        assert_eq!(quiet(20, |_| false, |_| false), [0; 0]);
    }

    #[test]
    fn a_leader_that_hears_a_majority_again_speaks_at_once() {
        assert_eq!(quiet(12, |look| (3..9).contains(&look), |look| look >= 7), [3, 4, 5, 6]);
    }

    #[test]
    fn a_leader_that_is_answered_too_late_keeps_quiet_in_the_end() {
        let expected: Vec<_> = (7..19).chain(20..24).collect();
        assert_eq!(quiet(24, |look| look >= 3, |_| true), expected);
    }
}
