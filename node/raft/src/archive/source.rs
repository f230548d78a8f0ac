//! What the archive reads of a shard on its leader: a position for a cut, entries, live parts and the checkpoint.

use std::{fmt::Display, ops::Range, sync::Arc, time::Duration};

use skein_node_core::broker::{LiveTally, Precision};
use skein_node_env::{blocking, free_space::DiskState, tasks, watches::ReadWatch as _};
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::{
    checkpoint::StoredRecord,
    log::{Entry, EntryId, ReadError},
};
use tokio::{
    sync::{OwnedRwLockReadGuard, watch},
    time,
};

use crate::{
    adapter::handle::RaftHandle,
    codec::{
        digest::{Digest, Tally},
        metadata,
        write_mode::{self, WriteMode},
    },
    group::RaftGroup,
    membership::forced::SKIPPED_TERMS,
    replication::pause::PauseGuard,
    snapshot::{LiveEntries, PinLimits},
    state::{load, removals::Removal, store::ShardStore},
    types::Body,
};

/// How long the entries of a cut may take to be committed.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause between two steps of counting live bytes, in which the shard applies entries.
const TALLY_PAUSE: Duration = Duration::from_millis(2);

/// Why a shard cannot be read now.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SourceError(String);

/// A shard that this node has led in one term.
#[derive(Clone)]
pub struct ArchiveSource {
    pub(super) group: Arc<RaftGroup>,
    term: u64,
    /// As of before any position that it has given.
    write_mode: WriteMode,
}

/// The shard proposes nothing while this lives.
pub struct Hold {
    source: ArchiveSource,
    _pause: Option<PauseGuard>,
}

/// How a leader's log relates to the last archived entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Continuity {
    /// It goes on from that entry, as far as can be told.
    Continues,
    /// The shard has lost its quorum since, and may have been recovered without that entry.
    Recovered,
    /// It lacks that entry: this cluster is a copy of the archived one, or was set back.
    Diverged,
}

/// A checkpoint that stays as it is until its last record has been read.
pub struct PinnedRecords {
    store: ShardStore,
    /// The encoded position, and the index in it.
    pub position: (Vec<u8>, u64),
    digest: Option<Digest>,
    tally: Tally,
    after: Vec<u8>,
    guard: Option<OwnedRwLockReadGuard<()>>,
}

impl ArchiveSource {
    /// Returns `None` unless this node leads the shard.
    pub fn of(group: &Arc<RaftGroup>) -> Option<Self> {
        let leadership = *group.handle.leadership.current();
        (leadership.leader == Some(group.node())).then(|| Self {
            group: Arc::clone(group),
            term: leadership.term,
            write_mode: group.replica().write_mode(),
        })
    }

    /// Makes any replica keep the entries after this index, as it would for a follower that lags.
    pub fn note_archived(group: &RaftGroup, index: u64) {
        group.purger.note_archived(index);
    }

    /// Holds the proposer. Entries that are in flight go on.
    pub fn hold(self) -> Hold {
        Hold {
            _pause: (!is_planted(Bug::ArchiveNotHeld)).then(|| self.group.transfer.pause.begin()),
            source: self,
        }
    }

    /// Waits until an index is applied, and confirms that this node has led with an intact state all the time.
    pub async fn confirm(&self, index: u64) -> Result<(), SourceError> {
        let (handle, replica) = (self.handle(), self.group.replica());
        let confirm = async {
            handle.read_index().await?;
            replica.wait_applied(index).await;
            (handle.status().await?.vote.term == self.term && !self.group.is_rebuilding()).then_some(())
        };
        let confirmed = time::timeout(COMMIT_WAIT_MAX, Box::pin(confirm)).await;
        confirmed.ok().flatten().ok_or_else(|| failed("its leader has changed, or has no quorum"))
    }

    /// Returns the archive and the cut that have made the shard read-only.
    pub fn read_only_since(&self) -> Option<(&str, u64)> {
        let WriteMode { archive_id, cut, read_only } = &self.write_mode;
        read_only.then_some((archive_id, *cut))
    }

    /// Tries to make the shard read-only or writable, on the order of a cut. A later source shows the outcome.
    pub async fn set_read_only(&self, archive_id: &str, cut: u64, read_only: bool) {
        let mode = WriteMode { archive_id: archive_id.to_owned(), cut, read_only };
        // The standby would otherwise redeliver the messages of deferred acks.
        let _flushed = self.group.transfer.flush().await;
        // Commands behind the entry would have no effect, so they are made to wait.
        let _pause = self.group.transfer.pause.begin();
        let written =
            self.handle().raft.client_write(Body(write_mode::encode(mode, self.handle().clock.wall_ms())));
        let _ = time::timeout(COMMIT_WAIT_MAX, Box::pin(written)).await;
    }

    /// Returns the index of the newest applied entry.
    pub fn applied_index(&self) -> u64 {
        self.group.replica().applied().0.map_or(0, |last| last.index)
    }

    /// Returns the index and the digest of the newest mark up to an index.
    pub fn digest_up_to(&self, index: u64) -> Option<(u64, u64)> {
        let marks = self.group.replica().digests().into_iter().rev();
        marks.map(|mark| (mark.index, mark.digest)).find(|mark| mark.0 <= index)
    }

    /// Returns the purges and deletions in these entries, as far as this node remembers them.
    pub fn removals_in(&self, entries: &Range<u64>) -> Vec<Removal> {
        self.group.replica().removals.within(entries)
    }

    /// Compares the archive's last entry with the log, which is committed up to `last`.
    pub fn continuity(&self, archived: EntryId, last: EntryId) -> Continuity {
        let RaftHandle { store, shard, .. } = self.handle();
        let is_ahead = archived.index > last.index || archived.term > last.term;
        let term = store.log.term_at(*shard, archived.index).ok().flatten();
        if !is_ahead && term == Some(archived.term) {
            Continuity::Continues
        } else if Self::was_recovered(archived, last) {
            Continuity::Recovered
        } else if is_ahead || term.is_some() {
            Continuity::Diverged
        } else {
            Continuity::Continues
        }
    }

    /// Whether a shard has been recovered from the loss of its quorum between two entries.
    pub const fn was_recovered(before: EntryId, after: EntryId) -> bool {
        after.term > before.term + SKIPPED_TERMS / 2
    }

    /// Reads the first of these committed entries, at least one. `None` if that one is gone for good.
    pub async fn entries(
        &self,
        entries: Range<u64>,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, SourceError> {
        let RaftHandle { store, shard, .. } = self.handle();
        let (log, shard, first) = (store.log.clone(), *shard, entries.start);
        match blocking(move || log.read(shard, entries, bytes_max)).await? {
            Ok(entries) => Ok(Some(entries)),
            Err(ReadError::Purged { .. }) => Ok(None),
            Err(error @ ReadError::NotFound { .. }) => Err(failed(error)),
            Err(_) if store.repairs.is_lost(shard, first) => Ok(None),
            Err(error) => {
                store.repairs.report(shard, first);
                Err(failed(error))
            }
        }
    }

    /// Returns the bytes of the live parts in each of these ranges of entries.
    pub async fn live_bytes(&self, ranges: Vec<Range<u64>>) -> Result<Vec<u64>, SourceError> {
        let replica = Arc::clone(self.group.replica());
        blocking(move || {
            let mut tally = LiveTally::new(&ranges, Precision::Exact);
            while !ranges.is_empty() && replica.with_messages(|shard| shard.tally_step(&mut tally)) {
                blocking::sleep(TALLY_PAUSE);
            }
            tally.answer(&ranges).iter().map(|live| live.bytes).collect()
        })
        .await
    }

    /// Returns a reader of the live parts of these applied entries.
    pub fn live_entries(&self, entries: Range<u64>) -> LiveEntries {
        LiveEntries::new(self.handle().store.clone(), entries)
    }

    /// Saves a checkpoint from an index on, and pins it. `None` while an older one is being sent to a peer or a backup.
    pub async fn pin(&self, index_min: u64) -> Result<Option<PinnedRecords>, SourceError> {
        self.handle().checkpoint().await.map_err(failed)?;
        let store = self.handle().store.clone();
        let guard = Some(store.checkpoint.hold().await);
        let Some(encoded) = store.checkpoint.position().map_err(failed)? else { return Ok(None) };
        let saved = metadata::decode_position(&encoded).map_err(failed)?;
        Ok(saved.applied.filter(|last| last.index >= index_min && !saved.is_hollow).map(|last| {
            PinnedRecords {
                store,
                position: (encoded, last.index),
                digest: saved.digest,
                tally: Tally::default(),
                after: Vec::new(),
                guard,
            }
        }))
    }

    /// Waits until a pin that begins now must end, because it keeps this node from freeing disk space.
    pub async fn pin_limit(&self, disk: watch::Receiver<DiskState>) -> SourceError {
        PinLimits::new(self.handle().store.log.clone(), disk, COMMIT_WAIT_MAX).half_of_room().await;
        failed("this node has no disk space to retain its log until the checkpoint is uploaded")
    }

    fn handle(&self) -> &RaftHandle {
        &self.group.handle
    }
}

impl Hold {
    /// Ends the hold, and returns the log's last entry, which must be [confirmed](ArchiveSource::confirm). The log has
    /// all that was committed during the hold, and no command that arrived during it.
    pub fn release(self) -> Option<(ArchiveSource, EntryId)> {
        let RaftHandle { store, shard, .. } = self.source.handle();
        let last = store.log.shard_state(*shard).last?;
        Some((self.source, last))
    }
}

impl PinnedRecords {
    /// Returns the next records. `None` at the end, once all have been checked against their digest.
    pub async fn read(&mut self, bytes_max: usize) -> Result<Option<Vec<StoredRecord>>, SourceError> {
        let (checkpoint, after) = (self.store.checkpoint.clone(), std::mem::take(&mut self.after));
        let records =
            blocking(move || checkpoint.read_after(Some(&after), bytes_max)).await?.map_err(failed)?;
        records.iter().for_each(|(key, value)| self.tally.add(key, value));
        if let Some((key, _)) = records.last() {
            self.after.clone_from(key);
            return Ok(Some(records));
        }
        drop(self.guard.take());
        let verified = load::verify(self.store.replica.shard(), self.tally, self.digest);
        verified.map(|()| None).inspect_err(|_| self.store.replica.declare_wrong()).map_err(failed)
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, SourceError> {
    tasks::spawn_blocking(work).await.map_err(failed)
}

pub(super) fn failed(cause: impl Display) -> SourceError {
    SourceError(cause.to_string())
}
