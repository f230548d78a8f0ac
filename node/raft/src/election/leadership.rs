//! Tracks who leads a shard, as far as this node knows, and does Raft's check-quorum.
//!
//! A leader that no quorum has answered for the length of a lease steps down: the others may have elected another. But
//! they do not while its heartbeats reach them, even if their answers are lost or late (an asymmetric partition). So it
//! also goes quiet: it sends no entries and no heartbeats. It waits longer while the nodes are overloaded, and not at
//! all once the failure detector reports the others silent.
//!
//! A node that wins an election does not act as leader before it has compared its clock with another node's.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::{ServerState, async_runtime::watch::WatchReceiver as _, errors::Fatal};
use skein_node_env::{clock::Trust, ticks, watches::UpdateWatch as _};
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::NodeId;
use tokio::sync::watch;

use super::{
    leader_hints::{LeaderHint, has_replica},
    role::Role,
};
use crate::{
    adapter::handle::RaftHandle,
    topology::{LeaderChanges, Leadership},
    transport::appends::Abandonments,
};

/// How many times in a lease a leader checks its quorum.
const CHECKS_PER_LEASE: u32 = 4;

/// How many leases a leader without a quorum stays quiet: more than the others need to elect a leader. Then it sends
/// again until its next check, because the partition may have healed, and perhaps no other node has a quorum.
const QUIET_LEASES: u32 = 3;

/// How many leases a leader waits for answers from a quorum that the failure detector reports alive, before it goes
/// quiet.
const ANSWER_LEASES: u32 = 1;

/// The task that tracks who leads a group.
pub(crate) struct LeadershipWatch {
    pub handle: Arc<RaftHandle>,
    /// Set while this node must send no entries and no heartbeats.
    pub quiet: watch::Sender<bool>,
    pub abandonments: Abandonments,
    /// The newest term for which any leader has announced itself.
    pub newest_hinted_term: u64,
    /// The newest leader hint.
    pub hint: watch::Receiver<Option<LeaderHint>>,
    /// Updated whenever the shard's leader changes.
    pub leader_changes: watch::Sender<LeaderChanges>,
}

impl LeadershipWatch {
    /// Runs until the group ends. Reports a failure if the group was not asked to stop.
    pub(crate) async fn run(mut self, leadership: watch::Sender<Leadership>) {
        let mut metrics = self.handle.raft.server_metrics();
        let mut checks = ticks::interval(self.handle.lease / CHECKS_PER_LEASE);
        // The term in which this node leads, and since when.
        let mut leads: Option<(u64, Duration)> = None;
        let mut quorum_loss = QuorumLoss::default();
        let mut role = Role::of(&metrics.borrow_watched());
        loop {
            let earlier = std::mem::replace(&mut role, Role::of(&metrics.borrow_watched()));
            if role != earlier {
                self.abandonments.abandon(&role.no_longer_led(&earlier));
            }
            let conditions_changed = self.handle.transport.conditions_changed();
            let Leadership { term, leader } = self.known_leader();
            leads = match leads {
                _ if leader != Some(self.handle.node) => None,
                Some((led, since)) if led == term => Some((led, since)),
                _ => Some((term, self.handle.clock.monotonic())),
            };
            let is_cut_off = leads.is_some_and(|(_, since)| self.is_cut_off(since));
            let now = self.handle.clock.monotonic();
            quorum_loss.note(now, is_cut_off, || self.is_quorum_alive());
            let is_quiet = quorum_loss.keeps_quiet(now, self.handle.lease);
            self.quiet.send_if_modified(|quiet| std::mem::replace(quiet, is_quiet) != is_quiet);
            let awaited_trust = leads.and_then(|_| self.handle.awaited_trust());
            let now = Leadership { term, leader: leader.filter(|_| !is_cut_off && awaited_trust.is_none()) };
            let changed = leadership.send_if_modified(|known| std::mem::replace(known, now) != now);
            if changed {
                self.leader_changes
                    .send_modify(|changes| *changes.entry(self.handle.shard).or_default() += 1);
            }
            if changed && is_cut_off {
                tracing::warn!(shard = %self.handle.shard, term, "no quorum answers; this node steps down as leader");
            }
            let trusted = self.handle.clock.trusted(awaited_trust.unwrap_or(Trust::Confirmed));
            tokio::select! {
                is_running = role.wait_changed(&mut metrics) => if !is_running { break },
                // An error means that the group is stopping, which the metrics tell.
                Ok(()) = self.hint.changed() => {}
                _ = checks.tick(), if leads.is_some() => {}
                () = conditions_changed, if leads.is_some() => {}
                () = trusted, if awaited_trust.is_some() => {}
            }
        }
        let ended = self.handle.raft.metrics().borrow_watched().running_state.clone();
        // openraft also reports a stop if it finds that its state machine has failed.
        if let Err(fatal) = ended
            && !(matches!(fatal, Fatal::Stopped) && self.handle.is_stopping.load(Ordering::Acquire))
        {
            // The node may be gone already, and with it the receiver.
            let _ = self.handle.failures.send(self.handle.failure(&fatal));
        }
    }

    /// Returns the leader according to this replica, or to the hint where that is newer.
    fn known_leader(&mut self) -> Leadership {
        let metrics = self.handle.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let hint = self.hint.current_and_update();
        let hinted = hint.as_ref().map_or(Leadership { term: 0, leader: None }, |hint| Leadership {
            term: hint.announced.term,
            leader: Some(hint.leader),
        });
        self.newest_hinted_term = self.newest_hinted_term.max(hinted.term);
        if !has_replica(self.handle.node, &metrics, hint.as_ref()) {
            // The vote that this node had as a replica, if it was one, means nothing any more.
            return hinted;
        }
        // openraft takes the leader from the vote. A restarted leader still has it, but no longer leads.
        let leads_itself = metrics.state == ServerState::Leader && !self.handle.replica().is_hollow();
        let leader = metrics
            .current_leader
            .map(NodeId::new)
            .filter(|leader| *leader != self.handle.node || leads_itself);
        // openraft learns of a leader only once it has written its vote, which a stalled disk prevents.
        let own = Leadership { term: metrics.vote.leader_id.term, leader };
        let term = own.term.max(self.newest_hinted_term);
        Leadership {
            term,
            leader: [own, hinted].iter().filter(|known| known.term == term).find_map(|known| known.leader),
        }
    }

    /// Whether the failure detector reports a quorum alive. It will then answer, unless the partition is asymmetric.
    fn is_quorum_alive(&self) -> bool {
        let metrics = self.handle.raft.metrics();
        let voters: Vec<_> =
            metrics.borrow_watched().membership_config.voter_ids().map(NodeId::new).collect();
        let now = self.handle.clock.monotonic();
        let is_alive = |voter: &&NodeId| {
            let heard_at = self.handle.transport.heard_at(**voter);
            **voter == self.handle.node
                || heard_at.is_some_and(|at| now.saturating_sub(at) <= self.handle.lease)
        };
        voters.iter().filter(is_alive).count() > voters.len() / 2
    }

    /// Whether a quorum has stopped answering this node, which has led since `since`.
    fn is_cut_off(&self, since: Duration) -> bool {
        if is_planted(Bug::CutOffLeaderStays) {
            return false;
        }
        let peers = self.handle.voter_conditions();
        // A single voter is its own quorum, and needs no answers.
        if self.handle.voters().len() <= 1 {
            return false;
        }
        let unanswered = self
            .handle
            .quorum_ack_age()
            .unwrap_or_else(|| self.handle.clock.monotonic().saturating_sub(since));
        // While the voters change, two sets have a quorum each, and only openraft counts those.
        let is_isolated = peers.iter().filter(|peer| peer.is_silent).count() > peers.len() / 2;
        is_isolated && !self.handle.replica_set().is_changing || unanswered > self.handle.stretched_lease()
    }
}

/// How long a leader has been without a quorum. All times are of the monotonic clock.
#[derive(Debug, Default)]
struct QuorumLoss {
    cut_off_since: Option<Duration>,
    /// Since when the failure detector has nevertheless reported a quorum alive.
    alive_since: Option<Duration>,
}

impl QuorumLoss {
    fn note(&mut self, now: Duration, is_cut_off: bool, is_quorum_alive: impl FnOnce() -> bool) {
        self.cut_off_since = is_cut_off.then(|| self.cut_off_since.unwrap_or(now));
        let is_alive = is_cut_off && is_quorum_alive();
        self.alive_since = is_alive.then(|| self.alive_since.unwrap_or(now));
    }

    /// Whether the leader must be quiet. Not at once while a quorum is alive: the partition may heal, and then it leads
    /// on. But the quorum's answers may always come too late, so in the end it goes quiet all the same.
    fn keeps_quiet(&self, now: Duration, lease: Duration) -> bool {
        let Some(cut_off_since) = self.cut_off_since else { return false };
        let begun = self.alive_since.map_or(cut_off_since, |alive_since| alive_since + lease * ANSWER_LEASES);
        let quiet = lease * QUIET_LEASES;
        let round = quiet + lease / CHECKS_PER_LEASE;
        now.checked_sub(begun)
            .is_some_and(|since| since.as_nanos() % round.as_nanos().max(1) < quiet.as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(1_000);

    /// Returns the checks at which the leader is quiet, by who is alive then. They are a quarter of a lease apart.
    fn quiet(checks: u32, is_cut_off: impl Fn(u32) -> bool, is_alive: impl Fn(u32) -> bool) -> Vec<u32> {
        let mut quorum_loss = QuorumLoss::default();
        let keeps_quiet = |check: &u32| {
            let now = LEASE / CHECKS_PER_LEASE * *check;
            quorum_loss.note(now, is_cut_off(*check), || is_alive(*check));
            quorum_loss.keeps_quiet(now, LEASE)
        };
        (0..checks).filter(keeps_quiet).collect()
    }

    #[test]
    fn an_isolated_leader_goes_quiet_and_retries_periodically() {
        let expected: Vec<_> = (3..15).chain(16..20).collect();
        assert_eq!(quiet(20, |check| check >= 3, |_| false), expected);
        assert_eq!(quiet(20, |_| false, |_| false), [0; 0]);
    }

    #[test]
    fn a_leader_that_regains_its_quorum_resumes_at_once() {
        assert_eq!(quiet(12, |check| (3..9).contains(&check), |check| check >= 7), [3, 4, 5, 6]);
    }

    #[test]
    fn a_leader_that_is_answered_too_late_keeps_quiet_in_the_end() {
        let expected: Vec<_> = (7..19).chain(20..24).collect();
        assert_eq!(quiet(24, |check| check >= 3, |_| true), expected);
    }
}
