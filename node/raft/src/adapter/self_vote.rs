//! Lets a candidate request votes while its vote for itself is still being fsynced.
//!
//! openraft writes that vote first and asks the others then. So [`LogStore`](super::log_store::LogStore) reports at
//! once that it is written, and openraft learns of no answer, and sends no entry, before it is. Until then peers have
//! seen only this node's vote requests, and it may forget the self-vote without harm.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use skein_node_env::{clock::Clock, watches::ReadWatch as _};
use skein_node_storage::log::LogFailure;
use tokio::sync::watch;

/// The appends and self-votes of a shard that are not durable yet. Clones share it.
#[derive(Clone)]
pub(crate) struct SelfVote {
    clock: Clock,
    /// If it takes longer than this to write a vote, the next one is written before the others are asked: an
    /// election lasts only for a while, and here the answers wait for the vote.
    haste_max: Duration,
    /// How many appends are not on disk yet.
    appends: Arc<AtomicUsize>,
    /// How many votes for this node are not on disk yet, although openraft was told that they are.
    votes: watch::Sender<usize>,
    was_slow: Arc<AtomicBool>,
}

impl SelfVote {
    /// `answer_wait_max` is the shortest time that an election lasts.
    pub(crate) fn new(clock: Clock, answer_wait_max: Duration) -> Self {
        Self {
            clock,
            haste_max: answer_wait_max / 2,
            appends: Arc::default(),
            votes: watch::Sender::default(),
            was_slow: Arc::default(),
        }
    }

    /// Notes that entries are being appended. Call the returned closure with the result.
    pub(crate) fn begin_append(&self) -> impl FnOnce(&Result<(), LogFailure>) + Send + use<> {
        self.appends.fetch_add(1, Ordering::AcqRel);
        let appends = Arc::clone(&self.appends);
        // After a failure nothing is written any more, and the node stops.
        move |appended| {
            if appended.is_ok() {
                appends.fetch_sub(1, Ordering::AcqRel);
            }
        }
    }

    /// Whether everything before is on disk. Otherwise a vote must be waited for: openraft takes a saved vote for a
    /// proof that the entries before it are saved too, and would acknowledge them. And of two votes that are both
    /// forgotten, the other nodes could know the later one.
    pub(crate) fn is_all_written(&self) -> bool {
        self.appends.load(Ordering::Acquire) == 0 && *self.votes.current() == 0
    }

    /// Notes that a vote for this node is being written. Call the returned closure with the result. `None` if the vote
    /// must be waited for.
    pub(crate) fn begin_vote(&self) -> Option<impl FnOnce(Result<(), LogFailure>) + Send + use<>> {
        if !self.is_all_written() || self.was_slow.swap(false, Ordering::Relaxed) {
            return None;
        }
        self.votes.send_modify(|unsaved| *unsaved += 1);
        let (this, begun) = (self.clone(), self.clock.monotonic());
        Some(move |saved: Result<(), LogFailure>| {
            let took = this.clock.monotonic().saturating_sub(begun);
            this.was_slow.store(took > this.haste_max, Ordering::Relaxed);
            if saved.is_ok() {
                this.votes.send_modify(|unsaved| *unsaved -= 1);
            }
        })
    }

    /// Waits until every vote for this node is on disk.
    pub(crate) async fn saved(&self) {
        // Fails only when the sender is gone, and this is one.
        let _ = self.votes.subscribe().wait_for(|unsaved| *unsaved == 0).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::{FutureExt as _, stream};
    use openraft::{
        BasicNode,
        entry::RaftEntry as _,
        network::{NetStreamAppend as _, NetVote as _, RPCOption, RaftNetworkFactory as _},
        raft::VoteRequest,
        storage::{IOFlushed, RaftLogStorage as _},
    };
    use skein_node_env::disk::faulty::FaultyDisk;
    use skein_node_storage::log::{EntryId, Log, LogOptions};
    use skein_proto::ids::{NodeId, ShardId};
    use tokio::time;

    use super::*;
    use crate::{
        adapter::log_store::LogStore,
        replication::network::Network,
        snapshot::OutgoingSnapshots,
        state::damage::Repairs,
        testing::peers::FakePeers,
        types::RaftEntry,
        wire::{Vote, VoteResponse, log_id},
    };

    const NODE: NodeId = NodeId::new(1);
    const SHARD: ShardId = ShardId::new(1);

    fn self_vote() -> SelfVote {
        SelfVote::new(Clock::real(), Duration::from_secs(10))
    }

    fn store(disk: &FaultyDisk, self_vote: &SelfVote) -> LogStore {
        let log = Log::open(Arc::new(disk.clone()), Path::new("/log"), LogOptions::default(), drop).unwrap();
        LogStore::new(NODE, self_vote.clone(), log, SHARD, Repairs::default())
    }

    /// Otherwise a node could win an election, or send entries, by a vote that it forgets in a power cut.
    #[tokio::test]
    async fn no_answer_counts_and_no_entry_goes_out_before_the_vote_is_on_disk() {
        let self_vote = self_vote();
        let vote = Vote { term: 3, node: NODE, committed: false };
        let answer = VoteResponse { vote, granted: true, last: None };
        let peers = Arc::new(FakePeers { vote: Some(answer).into(), ..FakePeers::default() });
        let (_quiet, quiet) = watch::channel(false);
        let abandonments = crate::transport::appends::Abandonments::default();
        let snapshots = OutgoingSnapshots::unthrottled();
        let mut network = Network::new(peers, SHARD, snapshots, quiet, abandonments, self_vote.clone());
        let mut peer = network.new_heartbeat_client(2, &BasicNode::default()).await;
        let mut answers = |is_saved: bool| {
            let option = || RPCOption::new(Duration::from_secs(1));
            let voted = peer.vote(VoteRequest::new(vote.into(), None), option()).now_or_never();
            assert_eq!(voted.is_some(), is_saved);
            let appended = peer.stream_append(stream::empty(), option()).now_or_never();
            assert_eq!(appended.is_some(), is_saved);
        };
        let saved = self_vote.begin_vote().unwrap();
        answers(false);
        saved(Ok(()));
        answers(true);
    }

    #[tokio::test]
    async fn votes_for_others_are_on_disk_when_they_are_saved_and_other_news_may_follow() {
        let (disk, self_vote) = (FaultyDisk::new(1), self_vote());
        let mut store = store(&disk, &self_vote);
        let other = NodeId::new(2);
        let vote = |term, node, committed| Vote { term, node, committed };
        let cases = [
            (vote(1, other, false), true),
            (vote(1, other, true), false),
            (vote(2, other, true), true),
            (vote(3, NODE, false), false),
            (vote(3, NODE, true), false),
        ];
        for (vote, must_wait) in cases {
            let goes_on = disk.slow_down(0);
            assert_eq!(waits(&mut store, vote).await, must_wait, "{vote:?}");
            let is_candidate = vote.node == NODE && !vote.committed;
            assert_eq!(self_vote.saved().now_or_never().is_none(), is_candidate, "{vote:?}");
            // The write has begun, and may end.
            goes_on.wait();
            goes_on.wait();
            self_vote.saved().await;
            // The vote that was given up above is saved as well.
            store.save_vote(&vote.into()).await.unwrap();
            self_vote.saved().await;
        }
    }

    /// openraft would acknowledge entries that are not on disk, because it takes them to be saved with the vote.
    #[tokio::test]
    async fn no_vote_is_saved_before_the_entries_that_came_before_it() {
        let disk = FaultyDisk::new(1);
        let mut store = store(&disk, &self_vote());
        let goes_on = disk.slow_down(0);
        let entry = RaftEntry::new_blank(log_id(EntryId { term: 1, index: 0 }));
        store.append([entry], IOFlushed::noop()).await.unwrap();
        let vote = Vote { term: 2, node: NODE, committed: false };
        assert!(waits(&mut store, vote).await);
        goes_on.wait();
        goes_on.wait();
    }

    /// Saves a vote. Returns whether that waits for the disk, which stands still.
    async fn waits(store: &mut LogStore, vote: Vote) -> bool {
        time::timeout(Duration::from_millis(50), store.save_vote(&vote.into())).await.is_err()
    }
}
