//! Detects divergence: compares the digests of a shard's replicas while they run.
//!
//! Every entry without commands is a mark, at which each replica takes the digest of its state. Each replica asks the
//! others for theirs. One that differs from a quorum is wrong, and is rebuilt ([`super::rebuild`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use skein_node_env::{telemetry::events, ticks};
use skein_proto::ids::{NodeId, ShardId};

use crate::{group::RaftGroup, shard_table::ShardTable, transport::Transport, wire::StateDigest};

/// How often digests are asked for, while some are not compared yet.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The digests that other nodes have, by shard and index.
type Answers = BTreeMap<(ShardId, u64), BTreeMap<NodeId, u64>>;

/// The results of digest comparisons since the node started.
#[derive(Debug, Default)]
pub struct Comparisons {
    agreed: AtomicU64,
    mismatched: AtomicU64,
}

/// The other voters' verdict on a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// A quorum has the same, this replica included.
    Agreed,
    /// A quorum has another one.
    Wrong,
    /// Some have another one, and no quorum has the same.
    Disputed,
    /// Too few have answered, and none of them differs.
    Open,
}

/// Compares the replicas of this node with the others.
pub(crate) struct Comparer {
    pub groups: ShardTable<Arc<RaftGroup>>,
    pub transport: Arc<dyn Transport>,
    pub comparisons: Arc<Comparisons>,
}

/// How far a shard's marks have been dealt with.
#[derive(Debug, Default)]
struct Progress {
    decided_index: u64,
    reported_index: u64,
}

impl Comparisons {
    /// How often a quorum had the same state as a replica on this node.
    pub fn agreed_count(&self) -> u64 {
        self.agreed.load(Ordering::Relaxed)
    }

    /// How often other replicas had another state, and no quorum had this node's.
    pub fn mismatched_count(&self) -> u64 {
        self.mismatched.load(Ordering::Relaxed)
    }
}

impl Comparer {
    /// Runs for the node's life.
    pub(crate) async fn run(self) {
        let mut progress = Vec::new();
        loop {
            ticks::next(ASK_EVERY).await;
            progress.resize_with(self.groups.iter().count(), Progress::default);
            let is_due = |(group, progress): &(&Arc<RaftGroup>, &mut Progress)| {
                group.replica().digests().last().is_some_and(|newest| newest.index > progress.decided_index)
            };
            let due: Vec<_> = self.groups.iter().zip(&mut progress).filter(is_due).collect();
            let answers = self.ask(due.iter().map(|(group, _)| *group)).await;
            for (group, progress) in due {
                self.compare(group, progress, &answers);
            }
        }
    }

    async fn ask(&self, groups: impl Iterator<Item = &Arc<RaftGroup>>) -> Answers {
        let mut questions: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for group in groups {
            for voter in group.voters().into_iter().filter(|voter| *voter != group.node()) {
                questions.entry(voter).or_default().push(group.shard());
            }
        }
        let asked = questions.into_iter().map(async |(node, shards)| {
            // Nodes that are away, or too old to have digests, have no say.
            (node, self.transport.digests(node, shards).await.unwrap_or_default())
        });
        let mut answers = Answers::new();
        for (node, digests) in join_all(asked).await {
            for StateDigest { shard, index, digest } in digests {
                answers.entry((shard, index)).or_default().insert(node, digest);
            }
        }
        answers
    }

    fn compare(&self, group: &RaftGroup, progress: &mut Progress, answers: &Answers) {
        let voters: BTreeSet<_> = group.voters().into_iter().collect();
        for StateDigest { shard, index, digest } in group.replica().digests() {
            if index <= progress.decided_index {
                continue;
            }
            let mut digests = answers.get(&(shard, index)).cloned().unwrap_or_default();
            digests.insert(group.node(), digest);
            let verdict = verdict(digest, &digests, &voters);
            if verdict == Verdict::Agreed {
                progress.decided_index = index;
                self.comparisons.agreed.fetch_add(1, Ordering::Relaxed);
            } else if verdict != Verdict::Open && index > progress.reported_index {
                progress.reported_index = index;
                self.comparisons.mismatched.fetch_add(1, Ordering::Relaxed);
                tracing::error!(
                    name: events::STATES_DIFFER, %shard, index, ?digests,
                    "the replicas of a shard have different states"
                );
            }
            if verdict == Verdict::Wrong {
                progress.decided_index = index;
                tracing::error!(
                    name: events::STATES_DIFFER, %shard, index,
                    "this replica differs from its quorum; it stops serving and is rebuilt"
                );
                return group.replica().declare_wrong();
            }
        }
    }
}

fn verdict(own: u64, digests: &BTreeMap<NodeId, u64>, voters: &BTreeSet<NodeId>) -> Verdict {
    let counted: Vec<_> = voters.iter().filter_map(|voter| digests.get(voter).copied()).collect();
    let has_quorum =
        |digest: u64| counted.iter().filter(|other| **other == digest).count() > voters.len() / 2;
    match counted.iter().copied().find(|digest| has_quorum(*digest)) {
        Some(digest) if digest == own => Verdict::Agreed,
        Some(_) => Verdict::Wrong,
        None if counted.iter().any(|digest| *digest != own) => Verdict::Disputed,
        None => Verdict::Open,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges digest 7, given the digests of nodes 1, 2, 3 and so on. Only the first three vote.
    fn judge(digests: &[u64]) -> Verdict {
        let digests = (1..).map(NodeId::new).zip(digests.iter().copied()).collect();
        verdict(7, &digests, &[1, 2, 3].map(NodeId::new).into())
    }

    #[test]
    fn only_a_quorum_of_voters_marks_a_replica_as_diverged() {
        assert_eq!(judge(&[7]), Verdict::Open);
        assert_eq!(judge(&[7, 7]), Verdict::Agreed);
        assert_eq!(judge(&[7, 8, 7]), Verdict::Agreed);
        assert_eq!(judge(&[7, 8]), Verdict::Disputed);
        assert_eq!(judge(&[7, 8, 9, 8]), Verdict::Disputed);
        assert_eq!(judge(&[7, 8, 8]), Verdict::Wrong);
    }
}
