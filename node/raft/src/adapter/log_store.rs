//! Implements openraft's log storage for a raft group, on the node's shared [`Log`].

use std::{
    fmt, io,
    ops::{Bound, Range, RangeBounds},
    time::Duration,
};

use openraft::{
    OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use skein_node_env::{tasks, telemetry::TRACES};
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::log::{Entry, Log, LogFailure, ReadError};
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::{oneshot, watch};

use super::self_vote::SelfVote;
use crate::{
    codec::metadata,
    state::damage::Repairs,
    types::{RaftEntry, RaftLogId, RaftVote, TypeConfig},
    wire::{Vote, entry_id, log_id},
};

/// The most bytes of entries in one AppendEntries, except that one entry always goes. Matches the proposer's entry size
/// limit, so that a follower that keeps up gets entries one by one, and one that lags gets few at a time.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// How often a damaged entry is read again until it is repaired.
const REREAD_EVERY: Duration = Duration::from_secs(1);

/// The log of one shard. Cheap to clone; openraft gives each replication task its own clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    node: NodeId,
    self_vote: SelfVote,
    log: Log,
    shard: ShardId,
    repairs: Repairs,
    /// The last entry that openraft waited for although it will not be repaired.
    unrepairable: watch::Sender<Option<u64>>,
    /// The index after the entries that this clone last read for a follower.
    sent_end: u64,
    /// Whether openraft is to apply the entries that are known to be committed when it starts.
    replays: bool,
    /// Whether openraft learns that its saved vote was for a leader.
    resumes_lease: bool,
}

impl LogStore {
    /// Makes the store for this node's log of one shard. The network must share `self_vote`.
    #[must_use]
    pub(crate) fn new(node: NodeId, self_vote: SelfVote, log: Log, shard: ShardId, repairs: Repairs) -> Self {
        Self {
            node,
            self_vote,
            log,
            shard,
            repairs,
            unrepairable: watch::Sender::new(None),
            sent_end: 0,
            replays: true,
            resumes_lease: true,
        }
    }

    /// Keeps openraft from applying the log when it starts. It then also takes snapshots from before the log's end.
    pub(crate) fn without_replay(self) -> Self {
        Self { replays: false, ..self }
    }

    /// Keeps openraft from granting the last leader a new lease when it starts, which would delay the next election.
    /// That lease protects only reads that rely on it, and Skein has none.
    pub(crate) fn without_lease(self) -> Self {
        Self { resumes_lease: false, ..self }
    }

    /// Waits until openraft waits for an entry that will not be repaired, and returns its index.
    pub(crate) fn blocked_on_lost_entry(&self) -> impl Future<Output = u64> + Send + use<> {
        let mut unrepairable = self.unrepairable.subscribe();
        async move {
            let index = unrepairable.wait_for(Option::is_some).await.ok().and_then(|index| *index);
            match index {
                Some(index) => index,
                // The log store is gone, and its readers with it.
                None => std::future::pending().await,
            }
        }
    }

    /// Reads at least one entry: up to `cached_bytes_max` if they are in memory, else up to `disk_bytes_max`.
    async fn read(
        &self,
        range: Range<u64>,
        cached_bytes_max: usize,
        disk_bytes_max: usize,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        let entries = match self.log.read_cached(self.shard, range.clone(), cached_bytes_max) {
            Some(entries) => entries,
            None => self.read_from_disk(range, disk_bytes_max).await?,
        };
        entries.into_iter().map(metadata::entry_from_log).collect::<Result<_, _>>().map_err(io::Error::other)
    }

    /// Reads entries. Waits until damaged ones are repaired: an error would end the node, and nothing else can be done.
    async fn read_from_disk(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, io::Error> {
        loop {
            let (log, shard, range) = (self.log.clone(), self.shard, range.clone());
            let read = tasks::spawn_blocking(move || log.read(shard, range, bytes_max)).await;
            let error = match read.map_err(io::Error::other)? {
                Ok(entries) => return Ok(entries),
                // openraft asks for ranges that a truncation or purge has just taken, and expects them to be empty.
                Err(ReadError::Purged { .. } | ReadError::NotFound { .. }) => return Ok(Vec::new()),
                Err(error) => error,
            };
            let Some(index) = error.damaged_index() else { return Err(io::Error::other(error)) };
            self.repairs.report(self.shard, index);
            let is_repaired = tokio::select! {
                biased;
                entry = self.repairs.wait_substitute(&self.log, self.shard, index) => return Ok(vec![entry]),
                is_repaired = self.repairs.wait(self.shard, index) => is_repaired,
            };
            if !is_repaired {
                if self.repairs.is_unrepairable(self.shard, index) {
                    self.unrepairable.send_replace(Some(index));
                }
                tokio::time::sleep(REREAD_EVERY).await;
            }
        }
    }

    /// Limits a range to the indexes that exist.
    fn clamp(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let live = self.log.shard_state(self.shard).live;
        let from = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        from.max(live.start)..to.min(live.end)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<RaftEntry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let mut requested = self.clamp(&range);
        let mut entries = Vec::new();
        while requested.start < requested.end {
            let read = self.read(requested.clone(), usize::MAX, usize::MAX).await?;
            if read.is_empty() {
                break;
            }
            requested.start += read.len() as u64;
            entries.extend(read);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let requested = self.clamp(&(start..end));
        // If the first entries were purged meanwhile, the rest would be sent as if it directly followed the entry
        // before `start`. openraft sends a heartbeat if it gets no entries.
        if requested.is_empty() || requested.start != start {
            return Ok(Vec::new());
        }
        // openraft bisects the log to find a follower's match index. One entry is enough for each probe.
        let disk_bytes_max = if start == self.sent_end { APPEND_BYTES_MAX } else { 0 };
        let entries = self.read(requested, APPEND_BYTES_MAX, disk_bytes_max).await?;
        self.sent_end = start + entries.len() as u64;
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        let vote = self.log.shard_state(self.shard).vote;
        let vote = vote.map(|bytes| metadata::decode_vote(&bytes)).transpose().map_err(io::Error::other)?;
        Ok(vote.map(|vote| Vote { committed: vote.committed && self.resumes_lease, ..vote }.into()))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.shard_state(self.shard);
        Ok(LogState { last_purged_log_id: state.purged.map(log_id), last_log_id: state.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        if is_planted(Bug::VoteForgotten) {
            return Ok(());
        }
        let vote = Vote::from(*vote);
        let encoded = metadata::encode_vote(vote);
        if vote.node == self.node
            && !vote.committed
            && let Some(saved) = self.self_vote.begin_vote()
        {
            self.log.save_vote(self.shard, encoded, Box::new(saved));
            return Ok(());
        }
        // The committed flag of a known vote means nothing after a restart, and entries are written after it.
        let is_informational = vote.committed
            && self.self_vote.is_all_written()
            && self.read_vote().await?.is_some_and(|known| Vote { committed: true, ..known.into() } == vote);
        let (done, saved) = oneshot::channel();
        self.log.save_vote(self.shard, encoded, Box::new(move |result| drop(done.send(result))));
        if is_informational {
            return Ok(());
        }
        saved.await.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.log.save_committed(self.shard, metadata::encode_log_id(entry_id(&committed)));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        let state = self.log.shard_state(self.shard);
        let Some(bytes) = state.committed.filter(|_| self.replays) else { return Ok(None) };
        let committed = metadata::decode_log_id(&bytes).map_err(io::Error::other)?;
        // The commit position may have reached the disk with a write that lost the entries it refers to.
        let durable = state.last.filter(|last| last.index < committed.index).unwrap_or(committed);
        Ok(state.last.map(|_| log_id(durable)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(metadata::entry_to_log).collect();
        let followed: Vec<_> = entries.iter().filter_map(|entry| TRACES.append(&entry.payload)).collect();
        let appended = self.self_vote.begin_append();
        let done = move |result: Result<(), LogFailure>| {
            drop(followed);
            appended(&result);
            callback.io_completed(result.map_err(io::Error::other));
        };
        self.log.append_after_turn(self.shard, entries, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last_retained: Option<RaftLogId>) -> Result<(), io::Error> {
        self.log.truncate_after(self.shard, last_retained.map(|id| id.index()));
        Ok(())
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        self.log.purge(self.shard, entry_id(&upto));
        Ok(())
    }
}
