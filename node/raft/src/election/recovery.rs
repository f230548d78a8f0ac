//! Keeps a replica that may have lost its last write from voting as if it had not.
//!
//! A quorum may have counted on the entries in that write. So the replica neither stands for election nor votes for a
//! shorter log than the one that it may have had, until it has such a log again. If it does not know what the write
//! held, it may have forgotten a vote too, and takes no entries either until it has learned the others' terms and logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use openraft::RaftState;
use skein_node_env::{tasks, watches::ReadWatch as _};
use skein_node_storage::log::{EntryId, Log, ShardLoss};
use skein_proto::ids::NodeId;
use tokio::time::Instant;

use super::{eligibility::Eligibility, leader_hints::LeaderHints};
use crate::{
    adapter::handle::RaftHandle,
    transport::Transport,
    types::TypeConfig,
    wire::{ReplicaStatus, VoteRequest},
};

/// How often a recovering replica checks whether it has recovered, and asks the peers that have not answered yet.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// How often it asks again after that: the longest log may lose entries that are damaged and were never committed.
const ASK_AGAIN_EVERY: Duration = Duration::from_secs(2);

/// Recovers one replica from a lost write.
pub(crate) struct Recovery {
    pub handle: Arc<RaftHandle>,
    pub eligibility: Arc<Eligibility>,
    pub hints: LeaderHints,
}

/// Recovers every replica that a lost write concerns, and then lets the log forget it.
pub(crate) async fn recover_all(replicas: Vec<Recovery>, log: Log, transport: Arc<dyn Transport>) {
    let Some(lost) = log.lost_write() else { return };
    let recovered = replicas.iter().map(|replica| replica.recover(transport.as_ref(), lost.was_durable()));
    if join_all(recovered).await.contains(&false) {
        return;
    }
    let forgotten = tasks::spawn_blocking(move || log.forget_lost_write()).await;
    match forgotten.expect("removing a file does not panic") {
        Ok(()) => tracing::info!("every replica has recovered from the lost write"),
        // The next start asks the others again.
        Err(error) => tracing::warn!(%error, "the log still says that a write was lost"),
    }
}

/// Treats every replica as if it had lost any number of entries and votes. The future completes once all have
/// recovered, with false if the node stops before.
pub(crate) fn distrust_all(
    replicas: Vec<Recovery>,
    transport: Arc<dyn Transport>,
) -> impl Future<Output = bool> {
    for replica in &replicas {
        replica.eligibility.lost.send_replace(Some(ShardLoss::Unknown));
        replica.eligibility.refresh();
    }
    async move {
        let recovered = replicas.iter().map(|replica| replica.recover(transport.as_ref(), true));
        !join_all(recovered).await.contains(&false)
    }
}

impl Recovery {
    /// Returns true once the replica has recovered, and false if the group stops before.
    async fn recover(&self, transport: &dyn Transport, was_durable: bool) -> bool {
        let Some(lost) = *self.eligibility.lost.current() else { return true };
        let Some(voter_sets) = self.voter_sets().await else { return false };
        let is_only_voter = voter_sets == [BTreeSet::from([self.handle.node])];
        let awaits_operator = is_only_voter && was_durable;
        if awaits_operator {
            tracing::error!(
                shard = %self.handle.shard,
                "the log may have lost confirmed entries, and knows no other replica. Restore the data directory, \
                 or accept the loss with `skein cluster recover`"
            );
        }
        // A peer may reveal an old copy of the directory only after an election.
        if self.handle.is_leader() {
            self.handle.abstain(self.handle.vote().leader_id.term + 1).await;
        }
        if lost == ShardLoss::Unknown && !is_only_voter {
            // An election that had this replica's lost vote is over by then.
            tokio::time::sleep(self.handle.lease).await;
        }
        // Without entries that it has given up, it may not know the voters whose answers it needs.
        let lost_write = self.handle.store.log.lost_write();
        let needs_leader =
            awaits_operator || lost_write.is_some_and(|lost| lost.is_given_up(self.handle.shard));
        let mut answers = BTreeMap::new();
        let mut ask_at = Instant::now();
        loop {
            let Some(own) = self.handle.status().await else { return false };
            let is_made_up_for = |lost: EntryId| own.last >= Some(lost) || self.has_no_part(own);
            let still_lost = *self.eligibility.lost.current();
            match still_lost {
                None => break,
                Some(ShardLoss::EntriesUpTo(lost)) if is_made_up_for(lost) => break,
                Some(_) => {}
            }
            if Instant::now() >= ask_at
                && let Some(most) = self.ask_others(transport, &mut answers, needs_leader).await
            {
                ask_at = Instant::now() + ASK_AGAIN_EVERY;
                answers.clear();
                self.learn(own, most).await;
                continue;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        self.eligibility.lost.send_replace(None);
        self.eligibility.refresh();
        self.handle.store.wait_durable().await.is_ok()
    }

    /// Gives up the lost entries after `last`, as if the others had answered with this term and this log.
    pub(crate) async fn accept_loss(&self, term: u64, last: Option<EntryId>) {
        if let Some(own) = self.handle.status().await.filter(|_| self.eligibility.is_recovering()) {
            tracing::warn!(shard = %self.handle.shard, ?last, "a recovery gives up the lost write");
            self.learn(own, (term, last)).await;
        }
    }

    /// Whether the leader says that this node has no replica, and it has nothing of one.
    fn has_no_part(&self, own: ReplicaStatus) -> bool {
        self.hints.excludes_this_node() && (own.last.is_none() || self.handle.replica().is_hollow())
    }

    /// Asks the other nodes. Once the answers suffice, returns the highest term and the longest
    /// log that this replica can have been counted on for. With `needs_leader`, only another leader's answer suffices.
    async fn ask_others(
        &self,
        transport: &dyn Transport,
        answers: &mut BTreeMap<NodeId, ReplicaStatus>,
        needs_leader: bool,
    ) -> Option<(u64, Option<EntryId>)> {
        let mut voter_sets = self.voter_sets().await?;
        let mut others: BTreeSet<_> = voter_sets.iter().flatten().copied().chain(transport.peers()).collect();
        others.remove(&self.handle.node);
        let question = VoteRequest::status_query(self.handle.shard, self.handle.node);
        let asked =
            others.iter().map(async |node| Some((*node, transport.vote(*node, question).await.ok()?)));
        let mut leader = None;
        for (node, answer) in join_all(asked).await.into_iter().flatten() {
            answers.insert(node, ReplicaStatus { vote: answer.vote, last: answer.last });
            leader = leader.or((answer.vote.committed && answer.vote.node == node).then_some(node));
        }
        let unanswered = &others - &answers.keys().copied().collect();
        voter_sets.retain(|voters| !voters.is_empty());
        // Membership may have changed while this node was away. A leader that a quorum confirms has everything.
        let is_enough = !needs_leader && cover_all_quorums(self.handle.node, &voter_sets, &unanswered)
            || match leader {
                Some(leader) => transport.read_index(leader, self.handle.shard).await.is_ok(),
                None => false,
            };
        let term = answers.values().map(|answer| answer.vote.term).max().unwrap_or(0);
        is_enough.then(|| (term, answers.values().filter_map(|answer| answer.last).max()))
    }

    /// Bounds the loss by the highest term and the longest log of the other replicas.
    async fn learn(&self, own: ReplicaStatus, (term, last): (u64, Option<EntryId>)) {
        if self.eligibility.may_have_lost_vote() && term > own.vote.term {
            self.handle.abstain(term).await;
        }
        self.eligibility.lost.send_modify(|lost| {
            *lost = match *lost {
                Some(ShardLoss::EntriesUpTo(lost)) => last.min(Some(lost)),
                Some(ShardLoss::Unknown) => last,
                // An operator has ended the recovery meanwhile.
                None => None,
            }
            .map(ShardLoss::EntriesUpTo);
        });
    }

    /// The voters: one set, two while they change, or none if this node has never had a replica.
    async fn voter_sets(&self) -> Option<Vec<BTreeSet<NodeId>>> {
        let read = |state: &RaftState<TypeConfig>| {
            let sets = state.membership_state.effective().membership().get_joint_config();
            sets.iter().map(|voters| voters.iter().copied().map(NodeId::new).collect()).collect()
        };
        self.handle.raft.with_raft_state(read).await.ok()
    }
}

/// Whether every quorum that `node` may have been part of has another member that has answered. With no voters known,
/// that takes everybody.
fn cover_all_quorums(node: NodeId, voter_sets: &[BTreeSet<NodeId>], unanswered: &BTreeSet<NodeId>) -> bool {
    let is_covered = |voters: &BTreeSet<NodeId>| {
        let silent = voters.intersection(unanswered).count();
        silent == 0 || silent + usize::from(voters.contains(&node)) <= voters.len() / 2
    };
    if voter_sets.is_empty() { unanswered.is_empty() } else { voter_sets.iter().all(is_covered) }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use skein_node_env::disk::{self, faulty::FaultyDisk};
    use skein_node_storage::log::LogOptions;

    use super::*;
    use crate::{
        RaftGroups, RegistryDeps,
        testing::{damaged::SHARD, parts, peers::FakePeers},
    };

    #[tokio::test]
    async fn a_replica_stops_waiting_for_entries_that_the_others_have_dropped() {
        let (files, dir) = (FaultyDisk::new(1), Path::new("log"));
        let open = || Log::open_witnessed(Arc::new(files.clone()), dir, LogOptions::default(), drop).unwrap();
        open().close();
        disk::replace_text(&files, dir, "lost-write.json", r#"{"was_durable":false,"shards":{"1":[1,9]}}"#)
            .unwrap();
        let (peers, theirs) = (Arc::new(FakePeers::default()), EntryId { term: 1, index: 5 });
        peers.end_logs_at(Some(theirs));
        let deps =
            RegistryDeps { transport: Arc::clone(&peers) as _, ..parts(&open(), FakePeers::default()) };
        let checkpoints = tempfile::tempdir().unwrap();
        let groups = RaftGroups::open(deps, checkpoints.path()).await.unwrap();
        let mut lost = groups.get(SHARD).unwrap().eligibility.lost();
        let recovered = async {
            lost.wait_for(|lost| *lost == Some(ShardLoss::EntriesUpTo(theirs))).await.unwrap();
            peers.end_logs_at(None);
            lost.wait_for(Option::is_none).await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), recovered).await.unwrap();
        groups.shutdown().await;
    }

    fn enough(voter_sets: &[&[u64]], unanswered: &[u64]) -> bool {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect();
        let voter_sets: Vec<_> = voter_sets.iter().map(|voters| set(voters)).collect();
        cover_all_quorums(NodeId::new(1), &voter_sets, &set(unanswered))
    }

    #[test]
    fn answers_suffice_when_the_silent_nodes_and_this_one_are_no_quorum() {
        assert!(enough(&[&[1]], &[7]));
        assert!(enough(&[&[1, 2, 3]], &[4]));
        assert!(!enough(&[&[1, 2, 3]], &[3]));
        assert!(enough(&[&[1, 2, 3, 4, 5]], &[5]));
        assert!(!enough(&[&[1, 2, 3, 4, 5]], &[4, 5]));
        assert!(!enough(&[&[2, 3, 4], &[1, 2, 4]], &[4]), "both sets count while voters change");
        assert!(enough(&[&[2, 3, 4]], &[4]));
        assert!(enough(&[], &[]) && !enough(&[], &[2]));
    }
}
