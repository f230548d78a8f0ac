//! Records which heartbeats the followers have acknowledged, so that a read counts only those sent after it began.
//!
//! openraft's own check is not enough: under overload, the network tells it that late heartbeats were answered, so that
//! it keeps accepting proposals.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use skein_node_env::watches::ReadWatch as _;
use skein_proto::ids::NodeId;
use tokio::{sync::watch, time::Instant};

use crate::{topology::ReplicaSet, wire::AppendResult};

/// The newest acknowledged heartbeat of each follower of one shard, and when its answer came if the logs matched.
/// Clones share it.
#[derive(Clone, Default)]
pub(crate) struct HeartbeatAcks {
    round: Arc<AtomicU64>,
    acks: watch::Sender<BTreeMap<NodeId, (Stamp, Option<Instant>)>>,
}

/// When a heartbeat was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    pub term: u64,
    pub round: u64,
}

impl HeartbeatAcks {
    /// Starts a round. Only heartbeats that are sent from now on belong to it, or to a later one.
    pub(crate) fn start_round(&self) -> u64 {
        self.round.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Stamps a heartbeat that is about to be sent.
    pub(crate) fn stamp(&self, term: u64) -> Stamp {
        Stamp { term, round: self.round.load(Ordering::SeqCst) }
    }

    /// Records a follower's answer to a heartbeat. A follower whose log conflicts still accepts the leader.
    pub(crate) fn record(&self, follower: NodeId, sent: Stamp, answer: AppendResult) {
        if matches!(answer, AppendResult::HigherVote(_)) {
            return;
        }
        self.acks.send_if_modified(|acks| {
            let known = acks.get(&follower).map(|(known, _)| *known);
            if known <= Some(sent) {
                acks.insert(follower, (sent, matches!(answer, AppendResult::Matched(_)).then(Instant::now)));
            }
            known < Some(sent)
        });
    }

    /// Whether a follower's last answer was a match in this term, and came within this time.
    pub(crate) fn has_answered(&self, follower: NodeId, term: u64, within: Duration) -> bool {
        self.acks
            .current()
            .get(&follower)
            .is_some_and(|(sent, at)| sent.term == term && at.is_some_and(|at| at.elapsed() < within))
    }

    /// Waits until a quorum has acknowledged `leader` in the term of `since`, and in its round or a later one.
    pub(crate) async fn wait_for_quorum(&self, leader: NodeId, replicas: &ReplicaSet, since: Stamp) {
        let is_confirmed = |acks: &BTreeMap<NodeId, (Stamp, Option<Instant>)>| {
            let is_fresh =
                |(ack, _): &(Stamp, Option<Instant>)| ack.term == since.term && ack.round >= since.round;
            let has_acked = |voter: &&NodeId| **voter == leader || acks.get(*voter).is_some_and(is_fresh);
            let has_quorum =
                |voters: &BTreeSet<NodeId>| voters.iter().filter(has_acked).count() > voters.len() / 2;
            has_quorum(&replicas.voters) && (!replicas.is_changing || has_quorum(&replicas.old_voters))
        };
        // Cannot fail: the sender is in `self`.
        let _ = self.acks.subscribe().wait_for(is_confirmed).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::wire::Vote;

    const TERM: u64 = 4;
    const MATCHED: AppendResult = AppendResult::Matched(None);

    fn replicas(voters: &[u64], old_voters: &[u64]) -> ReplicaSet {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect();
        let is_changing = !old_voters.is_empty();
        ReplicaSet { voters: ids(voters), learners: ids(&[9]), old_voters: ids(old_voters), is_changing }
    }

    fn confirms(acks: &HeartbeatAcks, replicas: &ReplicaSet, round: u64) -> bool {
        acks.wait_for_quorum(NodeId::new(1), replicas, Stamp { term: TERM, round }).now_or_never().is_some()
    }

    #[test]
    fn only_an_accepted_heartbeat_of_the_same_term_that_was_sent_after_the_read_counts() {
        let (acks, three, follower) = (HeartbeatAcks::default(), replicas(&[1, 2, 3], &[]), NodeId::new(2));
        let early = acks.stamp(TERM);
        let round = acks.start_round();
        let higher = Vote { term: TERM + 1, node: NodeId::new(3), committed: true };
        acks.record(follower, acks.stamp(TERM - 1), MATCHED);
        acks.record(follower, early, MATCHED);
        acks.record(follower, acks.stamp(TERM), AppendResult::HigherVote(higher));
        acks.record(NodeId::new(9), acks.stamp(TERM), MATCHED);
        assert!(!confirms(&acks, &three, round));
        acks.record(follower, acks.stamp(TERM), MATCHED);
        acks.record(follower, early, MATCHED);
        assert!(confirms(&acks, &three, round));
        assert!(!confirms(&acks, &three, acks.start_round()));
    }

    #[test]
    fn both_sets_of_voters_need_a_quorum_while_they_change() {
        let (acks, changing) = (HeartbeatAcks::default(), replicas(&[3, 4, 5], &[1, 2, 3]));
        let round = acks.start_round();
        assert!(confirms(&acks, &replicas(&[1], &[]), round));
        for (follower, is_enough) in [(4, false), (5, false), (2, true)] {
            acks.record(NodeId::new(follower), acks.stamp(TERM), MATCHED);
            assert_eq!(confirms(&acks, &changing, round), is_enough, "after node {follower}");
        }
    }
}
