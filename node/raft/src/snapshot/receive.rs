//! Receives a snapshot: writes its entries into the log as they come, and its records beside the checkpoint. When
//! everything is on disk, openraft installs it.

#[cfg(test)]
mod tests;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt as _, stream::BoxStream};
use openraft::{async_runtime::watch::WatchReceiver as _, storage::Snapshot};
use skein_node_env::{free_space::DiskState, tasks, watches::ReadWatch as _};
use skein_node_storage::{
    checkpoint::{CheckpointError, Staged, StoredRecord},
    log::{LogFailure, RetainedEntry, Staging},
};
use tokio::sync::{OwnedMutexGuard, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::{offer, record_bytes, resume::ResumePoint};
use crate::{
    adapter::{
        handle::RaftHandle,
        state_machine::{Raft, snapshot_meta},
    },
    codec::{
        digest::Tally,
        metadata::{self, Position, RecordError},
    },
    error::GroupFailure,
    intake::{Floors, Intake},
    state::{
        replica::Replica,
        store::{ShardStore, SnapshotData},
    },
    wire::{SnapshotAnswer, SnapshotBegin, SnapshotPiece, Vote},
};

/// How many answers may wait for the sender to take them.
const ANSWERS_MAX: usize = 16;

/// How often the sender is told that its snapshot is still being installed, which takes as long as the state is large.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(5);

/// The largest value of a record that comes in parts. If a million messages were returned, each to be delivered at a
/// time of its own, the record of their group has twenty million bytes.
const VALUE_BYTES_MAX: usize = 256 << 20;

/// Records of this size are exempt from the disk watermark: the state of a shard with few messages must get through,
/// since that may be what lets this node free its log.
const RECORDS_BYTES_FREE: u64 = 1 << 20;

/// How often a record is on disk until the store has tidied up: as it came, and as it was moved.
const RECORD_COPIES: u64 = 2;

/// Why a snapshot was not installed.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The stream broke, or a piece was not as it was sent.
    #[error("the snapshot broke off: {0}")]
    Broken(String),
    /// The stream ended before the state. Entries that came are kept for a while.
    #[error("the state is still to come, with another snapshot")]
    Unfinished,
    /// Pieces are out of order, or their number differs from the count in the last piece.
    #[error("the snapshot is incomplete: {0}")]
    NotWhole(&'static str),
    /// The position of the state cannot be decoded.
    #[error(transparent)]
    Position(#[from] RecordError),
    /// Entries could not be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
    /// Records could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The disk has too little free space. Entries already written are kept for a while.
    #[error(
        "its disk is nearly full, with {free_bytes} bytes left; consume or purge what is kept, or free disk space"
    )]
    NoRoom {
        /// The disk's free bytes.
        free_bytes: u64,
    },
    /// The snapshot is from before this replica was removed.
    #[error("it predates the removal of this replica; a newer one will follow")]
    Older,
    /// The replica may have forgotten a vote, and cannot tell whether the sender still leads.
    #[error("this replica is recovering from a lost write")]
    Recovering,
    /// The shard has stopped on this node.
    #[error("the shard has stopped on this node")]
    Stopped,
}

type Answers = mpsc::Sender<Result<SnapshotAnswer, ReceiveError>>;

/// Receives a shard's snapshots, one at a time.
pub(crate) struct SnapshotReceiver {
    store: ShardStore,
    raft: Raft,
    disk: watch::Receiver<DiskState>,
    intake: Arc<Intake>,
    failures: mpsc::UnboundedSender<GroupFailure>,
    /// Held by the stream that is being received, until its snapshot is installed: before that, the state does not know
    /// the entries that came with it. A new stream waits for the end of the old one, which its sender has abandoned.
    turn: Arc<tokio::sync::Mutex<()>>,
    resume: ResumePoint,
    begun_count: AtomicU64,
    installed_count: AtomicU64,
}

impl SnapshotReceiver {
    pub(crate) fn new(
        handle: &RaftHandle,
        catalog: Arc<Replica>,
        disk: watch::Receiver<DiskState>,
        intake: Arc<Intake>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: handle.store.clone(),
            raft: handle.raft.clone(),
            disk,
            intake,
            failures: handle.failures.clone(),
            turn: Arc::default(),
            resume: ResumePoint::new(handle.store.clone(), catalog, handle.clock.clone()),
            begun_count: AtomicU64::new(0),
            installed_count: AtomicU64::new(0),
        })
    }

    /// The number of snapshots installed since the node started.
    pub(crate) fn installed_count(&self) -> u64 {
        self.installed_count.load(Ordering::Relaxed)
    }

    /// Whether the log holds entries of a snapshot that may yet be installed. They must be kept, although the state
    /// does not know them.
    pub(crate) fn has_staged(&self) -> bool {
        self.turn.try_lock().is_err() || self.resume.is_protected()
    }

    /// The number of snapshots that have begun to arrive since the node started.
    pub(crate) fn begun_count(&self) -> u64 {
        self.begun_count.load(Ordering::Acquire)
    }

    /// Keeps snapshots from beginning while the guard lives. `None` if one is staged, or if another one has begun since
    /// [`begun_count`](Self::begun_count) returned `begun_count`. Otherwise the entries of earlier streams may go.
    pub(crate) fn hold_off(&self, begun_count: u64) -> Option<OwnedMutexGuard<()>> {
        let turn = Arc::clone(&self.turn).try_lock_owned().ok()?;
        if self.begun_count() != begun_count || self.resume.is_protected() {
            return None;
        }
        self.resume.forget();
        Some(turn)
    }

    /// Receives a snapshot, and answers its pieces.
    pub(crate) fn receive(
        self: &Arc<Self>,
        begin: SnapshotBegin,
        pieces: BoxStream<'static, Result<SnapshotPiece, String>>,
        may_have_lost_write: bool,
    ) -> impl Stream<Item = Result<SnapshotAnswer, ReceiveError>> + Send + use<> {
        let (answers, answered) = mpsc::channel(ANSWERS_MAX);
        let receiver = Arc::clone(self);
        tasks::spawn(async move {
            let shard = begin.shard;
            if let Err(error) = receiver.run(begin, pieces, may_have_lost_write, &answers).await {
                match error {
                    ReceiveError::Unfinished => {
                        tracing::info!(%shard, "a snapshot brought entries; the state is still to come");
                    }
                    // That is logged once.
                    ReceiveError::NoRoom { .. } if receiver.intake.lacks_room() => {}
                    _ => tracing::warn!(%shard, %error, "a snapshot was not installed"),
                }
                // The sender may be gone.
                let _ = answers.send(Err(error)).await;
            }
        });
        ReceiverStream::new(answered)
    }

    async fn run(
        &self,
        begin: SnapshotBegin,
        pieces: BoxStream<'static, Result<SnapshotPiece, String>>,
        may_have_lost_write: bool,
        answers: &Answers,
    ) -> Result<(), ReceiveError> {
        if let Some(vote) = self.higher_vote(begin.vote) {
            // This tells the sender that it no longer leads.
            let _ = answers.send(Ok(SnapshotAnswer::Installed(vote))).await;
            return Ok(());
        }
        // Before the turn is taken, which keeps compaction from freeing the shard's segments.
        let after_index = self.resume.next(may_have_lost_write).staged_index;
        let floors = self.intake.admit_snapshot(begin.vote.node, after_index).await;
        let floors =
            floors.ok_or_else(|| ReceiveError::NoRoom { free_bytes: self.disk.current().free_bytes })?;
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let disk = *self.disk.current();
        if self.resume.has_entries() && !self.resume.is_protected() && !disk.takes_snapshots() {
            // Entries staged before must first be compacted away, which they are while no snapshot is received.
            return Err(ReceiveError::NoRoom { free_bytes: disk.free_bytes });
        }
        self.begun_count.fetch_add(1, Ordering::AcqRel);
        let position = metadata::decode_position(&begin.position)?;
        let replica = &self.store.replica;
        if replica.is_hollow()
            && position.applied.map(|id| id.index) <= replica.applied().0.map(|id| id.index)
        {
            return Err(ReceiveError::Older);
        }
        let Staging { base_index, staged_index } = self.resume.begin(may_have_lost_write);
        if staged_index > base_index {
            tracing::info!(shard = %begin.shard, staged_index, "an interrupted snapshot resumes");
        }
        let _ = answers.send(Ok(SnapshotAnswer::Staged { index: staged_index })).await;
        let staged = match self.receive_pieces(pieces, &position, floors, answers).await {
            Ok(staged) => staged,
            // sled is not used again after a failure: it might wait forever.
            Err(error @ ReceiveError::Checkpoint(_)) => return Err(error),
            Err(error) => {
                self.clear_other_state().await?;
                if !matches!(error, ReceiveError::NoRoom { .. }) {
                    // The records may have taken longer than the entries were protected.
                    self.resume.protect();
                }
                return Err(error);
            }
        };
        tracing::info!(shard = %begin.shard, "a snapshot has arrived; installing it");
        let alive = SnapshotAnswer::Staged { index: self.resume_index() };
        let mut installing = pin!(self.install(staged, &position, begin.vote, turn));
        let vote = loop {
            match tokio::time::timeout(KEEPALIVE_EVERY, &mut installing).await {
                Ok(installed) => break installed?,
                Err(_) => drop(answers.try_send(Ok(alive))),
            }
        };
        if base_index > 0 {
            tracing::info!(shard = %begin.shard, base_index, "the snapshot was incremental");
        }
        tracing::info!(shard = %begin.shard, "the snapshot has been installed here");
        self.installed_count.fetch_add(1, Ordering::Relaxed);
        let _ = answers.send(Ok(SnapshotAnswer::Installed(vote))).await;
        Ok(())
    }

    /// Discards the state and leaves the replica empty, at this position. Returns false if it knows of something newer.
    pub(crate) async fn install_empty(&self, vote: Vote, position: &Position) -> Result<bool, ReceiveError> {
        if self.higher_vote(vote).is_some() {
            return Ok(false);
        }
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let staged = self.stage().await?;
        self.install(staged, position, vote, turn).await?;
        Ok(self.store.replica.is_hollow())
    }

    /// Discards a state that is wrong: first on disk, so that no restart brings it back.
    pub(crate) async fn discard(&self) -> Result<(), ReceiveError> {
        let _turn = self.turn.lock().await;
        let changing = self.store.checkpoint.change().await;
        let position = Position::rebuilding(self.store.replica.applied().0);
        self.store.wait_durable().await.map_err(|_| ReceiveError::Stopped)?;
        let store = self.store.clone();
        self.write(move || {
            let empty = store.checkpoint.stage()?;
            empty.finish(&metadata::encode_position(&position))?;
            store.checkpoint.adopt(empty, &changing)?;
            store.replica.discard();
            store.checkpoint.clear_other()
        })
        .await
    }

    async fn stage(&self) -> Result<Staged, ReceiveError> {
        let checkpoint = self.store.checkpoint.clone();
        self.write(move || checkpoint.stage()).await
    }

    /// Frees the space of the state that was replaced, or of the one that came but was not installed.
    async fn clear_other_state(&self) -> Result<(), ReceiveError> {
        let checkpoint = self.store.checkpoint.clone();
        self.write(move || checkpoint.clear_other()).await
    }

    /// Writes to the checkpoints, on a blocking thread. The node must stop if that fails: later writes, of any shard,
    /// might wait forever for data that sled could not write.
    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, CheckpointError> + Send + 'static,
    ) -> Result<T, ReceiveError> {
        let written = tasks::spawn_blocking(work).await.expect("writing a checkpoint does not panic");
        if let Err(error) = &written {
            // sled's own message, such as that the disk is full, is only in the source.
            let source = std::error::Error::source(error).map(|source| format!(": {source}"));
            let reason = format!("{error}{}", source.unwrap_or_default());
            // Nobody listens once the node is stopping.
            let _ = self.failures.send(GroupFailure { shard: self.store.replica.shard(), reason });
        }
        Ok(written?)
    }

    /// Makes openraft install the staged records as the state at `position`. Returns this node's vote, which is the
    /// sender's unless a later one has overtaken it.
    async fn install(
        &self,
        staged: Staged,
        position: &Position,
        vote: Vote,
        turn: OwnedMutexGuard<()>,
    ) -> Result<Vote, ReceiveError> {
        let encoded = metadata::encode_position(position);
        let staged = self.write(move || staged.finish(&encoded).map(|()| staged)).await?;
        // Written once more, so that the new state does not depend on the log's last write, which may be lost.
        self.resume.advance(&[], self.resume_index()).await?;
        // The right to change the checkpoint is awaited here, and not by the worker that installs the snapshot: a
        // checkpoint that is being saved waits for that same worker.
        let changing = self.store.checkpoint.change().await;
        let snapshot = SnapshotData::Received(staged, changing);
        let snapshot = Snapshot { meta: snapshot_meta(position), snapshot };
        let installed = self.raft.install_full_snapshot(vote.into(), snapshot).await;
        let Ok(response) = installed else {
            // The state may still be about to be installed, and no other may take its place.
            std::mem::forget(turn);
            return Err(ReceiveError::Stopped);
        };
        // openraft may answer before it purges, and a purge past the end must still find the base.
        let ShardStore { log, replica, .. } = &self.store;
        if let Some(last) = position.applied.filter(|last| replica.applied().0 == Some(*last))
            && log.shard_state(replica.shard()).live.end <= last.index
        {
            log.purge(replica.shard(), last);
        }
        self.clear_other_state().await?;
        self.resume.forget();
        Ok(response.vote.into())
    }

    async fn receive_pieces(
        &self,
        mut pieces: BoxStream<'static, Result<SnapshotPiece, String>>,
        position: &Position,
        floors: Floors,
        answers: &Answers,
    ) -> Result<Staged, ReceiveError> {
        let mut staged = self.stage().await?;
        let (mut entries_seen, mut records_seen) = (0, 0);
        let mut begun = Vec::new();
        let mut budget = DiskBudget { floor_bytes: floors.records_bytes, ..DiskBudget::default() };
        let mut tally = Tally::default();
        while let Some(piece) = pieces.next().await {
            match piece.map_err(ReceiveError::Broken)? {
                SnapshotPiece::Entries(entries) if records_seen == 0 => {
                    entries_seen += entries.len() as u64;
                    let index = self.keep(entries, floors.entries_bytes).await?;
                    let _ = answers.send(Ok(SnapshotAnswer::Staged { index })).await;
                }
                SnapshotPiece::ValuePart(part) if begun.len() + part.len() <= VALUE_BYTES_MAX => {
                    begun.extend(part);
                }
                SnapshotPiece::ValuePart(_) => return Err(ReceiveError::NotWhole("a record is too large")),
                SnapshotPiece::Records(records) => {
                    let records = match offer::is_offer(&records) {
                        true => self.answer_offer(records, answers).await?,
                        false => whole(std::mem::take(&mut begun), records),
                    };
                    records_seen += records.len() as u64;
                    records.iter().for_each(|(key, value)| tally.add(key, value));
                    let spare_bytes = self.store.log.stats().spare_bytes;
                    budget.take(record_bytes(&records) as u64, *self.disk.current(), spare_bytes)?;
                    staged = self.write(move || staged.add(&records).map(|()| staged)).await?;
                }
                SnapshotPiece::End { entry_count, record_count }
                    if (entry_count, record_count) == (entries_seen, records_seen) =>
                {
                    return match position.digest.is_none_or(|digest| digest.stored == tally) {
                        true => Ok(staged),
                        false => Err(ReceiveError::NotWhole("its records do not match their digest")),
                    };
                }
                SnapshotPiece::Begin(_) => return Err(ReceiveError::NotWhole("it begins twice")),
                SnapshotPiece::Entries(_) => {
                    return Err(ReceiveError::NotWhole("entries come after records"));
                }
                SnapshotPiece::End { .. } => return Err(ReceiveError::NotWhole("pieces are missing")),
            }
        }
        Err(ReceiveError::Unfinished)
    }

    /// Writes the entries that no earlier snapshot has brought. Returns the last entry's index when all are durable.
    async fn keep(&self, entries: Vec<RetainedEntry>, floor_bytes: u64) -> Result<u64, ReceiveError> {
        let last = last_index(&entries, self.resume_index())?;
        let (log, shard) = (self.store.log.clone(), self.store.replica.shard());
        let lacking = tasks::spawn_blocking(move || log.not_kept(shard, entries)).await;
        let lacking = lacking.expect("reading the log does not panic");
        let disk = *self.disk.current();
        if !lacking.is_empty() && disk.free_bytes < floor_bytes {
            return Err(ReceiveError::NoRoom { free_bytes: disk.free_bytes });
        }
        self.resume.advance(&lacking, last).await?;
        Ok(last)
    }

    /// Asks for the offered records that this replica's checkpoint lacks, and returns the others.
    async fn answer_offer(
        &self,
        offer: Vec<StoredRecord>,
        answers: &Answers,
    ) -> Result<Vec<StoredRecord>, ReceiveError> {
        let checkpoint = self.store.checkpoint.clone();
        let compared = tasks::spawn_blocking(move || offer::compare(&offer, &checkpoint)).await;
        let compared = compared.expect("reading the checkpoint does not panic");
        let (found, mask) = compared.ok_or(ReceiveError::NotWhole("an offer of records is malformed"))?;
        let _ = answers.send(Ok(SnapshotAnswer::Staged { index: mask })).await;
        Ok(found)
    }

    /// Returns the index of the last staged entry, after which a sender may continue.
    fn resume_index(&self) -> u64 {
        self.resume.staging().staged_index
    }

    /// This node's vote, if it is for a later term than the sender's.
    fn higher_vote(&self, sender: Vote) -> Option<Vote> {
        let vote: Vote = self.raft.server_metrics().borrow_watched().vote.into();
        (vote.term > sender.term).then_some(vote)
    }
}

/// How much of the disk the records of a snapshot have taken. Unlike entries, they are no use until the last has come.
#[derive(Debug, Default)]
struct DiskBudget {
    /// The space that they have to leave free.
    floor_bytes: u64,
    taken_bytes: u64,
    /// The bytes reserved since the last reading of the free space, and that reading.
    unseen_bytes: u64,
    seen: DiskState,
}

impl DiskBudget {
    /// Reserves disk space for records, unless that would use up the space that snapshots have to leave free.
    fn take(&mut self, bytes: u64, disk: DiskState, spare_bytes: u64) -> Result<(), ReceiveError> {
        if disk != self.seen {
            (self.seen, self.unseen_bytes) = (disk, 0);
        }
        self.taken_bytes += bytes;
        self.unseen_bytes += bytes * RECORD_COPIES;
        // Only the log can use its spare segments.
        let free_bytes = disk.free_bytes.saturating_sub(spare_bytes).saturating_sub(self.unseen_bytes);
        if free_bytes >= self.floor_bytes || self.taken_bytes <= RECORDS_BYTES_FREE {
            return Ok(());
        }
        Err(ReceiveError::NoRoom { free_bytes })
    }
}

/// Returns the index of the last of these entries, which must rise and come after `before`.
pub(crate) fn last_index(entries: &[RetainedEntry], before: u64) -> Result<u64, ReceiveError> {
    let rises = entries.is_sorted_by(|one, next| one.index < next.index);
    let Some(last) = entries.last().map(|entry| entry.index).filter(|_| rises) else {
        return Err(ReceiveError::NotWhole("entries are not in order"));
    };
    if entries.first().is_some_and(|first| first.index <= before) {
        return Err(ReceiveError::NotWhole("an entry came twice"));
    }
    Ok(last)
}

/// Completes the value of the first record, of which `begun` has the part that came before.
pub(crate) fn whole(mut begun: Vec<u8>, mut records: Vec<StoredRecord>) -> Vec<StoredRecord> {
    if let Some((_, value)) = records.first_mut().filter(|_| !begun.is_empty()) {
        begun.append(value);
        *value = begun;
    }
    records
}
