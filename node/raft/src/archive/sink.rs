//! Feeds a standby's replica from the archive, as if a leader sent its snapshots and entries.
//!
//! The primary's memberships are left out, since its nodes may have the same ids. So the group has no member and holds
//! no election until it gets the entries of its own promotion.

use std::{future::ready, sync::Arc};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use skein_node_storage::log::{Entry, EntryId};
use skein_proto::ids::NodeId;
use tokio::sync::oneshot;

use crate::{
    codec::metadata::{self, Position, RecordError},
    group::RaftGroup,
    snapshot::ReceiveError,
    types::Membership,
    wire::{AppendRequest, AppendResult, SnapshotAnswer, SnapshotBegin, SnapshotPiece, Vote},
};

/// The entries and then the records of a base.
pub type BasePieces = BoxStream<'static, Result<SnapshotPiece, String>>;

/// Why a replica does not follow the archive.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    /// The archive may have another history than the replica.
    #[error("it may have entries that the primary has lost since; empty data_dir, and start again")]
    Diverged,
    /// Its state or its messages are damaged.
    #[error("it is damaged; empty data_dir, and start again")]
    Damaged,
    /// The entries do not continue its log.
    #[error("the archive lacks its entry {0}")]
    Missing(u64),
    /// The disk is too full.
    #[error("the disk has no room for its new messages")]
    NoRoom,
    /// A base was not installed.
    #[error(transparent)]
    Base(#[from] ReceiveError),
    /// A base's position is malformed.
    #[error(transparent)]
    Position(#[from] RecordError),
}

/// A replica on a standby.
pub struct ArchiveSink(pub(crate) Arc<RaftGroup>);

impl ArchiveSink {
    /// Returns the index of its last entry; 0 if it has none.
    pub fn last_index(&self) -> u64 {
        self.last().map_or(0, |last| last.index)
    }

    /// Installs a base of the same history, unless the replica is past it. `pieces`
    /// gets the index up to which no entries are needed.
    pub async fn install(
        &self,
        position: &[u8],
        pieces: impl FnOnce(u64) -> BasePieces,
    ) -> Result<(), SinkError> {
        let position = metadata::decode_position(position)?;
        let base = position.applied.ok_or(SinkError::Missing(0))?;
        if self.last().is_some_and(|last| last.index >= base.index) {
            return Ok(());
        }
        let position = Position { membership: Membership::default(), membership_id: Some(base), ..position };
        let (shard, position) = (self.0.shard(), metadata::encode_position(&position).into());
        let (give, given) = oneshot::channel::<BasePieces>();
        let given = stream::once(given).filter_map(|given| ready(given.ok())).flatten().boxed();
        let begin = SnapshotBegin { shard, vote: self.vote(base.term).await?, position };
        let (mut answers, mut unsent) = (self.0.receive_snapshot(begin, given).boxed(), Some((give, pieces)));
        while let SnapshotAnswer::Staged { index } = answers.next().await.ok_or(ReceiveError::Stopped)?? {
            if let Some((give, pieces)) = unsent.take() {
                let _ = give.send(with_end(pieces(index)));
            }
        }
        self.0.replica().wait_applied(base.index).await;
        Ok(())
    }

    /// Appends and applies those of these consecutive entries that the replica lacks.
    pub async fn append(&self, mut entries: Vec<Entry>, keeps_members: bool) -> Result<(), SinkError> {
        let previous = self.last().filter(|_| !self.0.replica().is_hollow()).ok_or(SinkError::Damaged)?;
        for Entry { index, term, .. } in entries.extract_if(.., |entry| entry.index <= previous.index) {
            self.check_term(EntryId { term, index })?;
        }
        let mut last = previous;
        for entry in &mut entries {
            if entry.index != last.index + 1 || entry.term < last.term {
                return Err(SinkError::Missing(last.index + 1));
            }
            last = EntryId { term: entry.term, index: entry.index };
            if !keeps_members && metadata::is_membership(&entry.payload) {
                entry.payload.clear();
            }
        }
        if self.0.replica().applied().0 == Some(last) {
            return Ok(());
        }
        let (shard, vote) = (self.0.shard(), self.vote(last.term).await?);
        let request =
            AppendRequest { shard, vote, previous: Some(previous), leader_commit: Some(last), entries };
        match self.0.handle_append(stream::iter([request])).next().await.ok_or(SinkError::Damaged)? {
            Ok(AppendResult::Matched(_)) => self.0.replica().wait_applied(last.index).await,
            Ok(_) => return Err(SinkError::Diverged),
            Err(_) => return Err(SinkError::NoRoom),
        }
        Ok(())
    }

    /// Confirms that the replica is intact, and has applied this entry.
    pub async fn confirm(&self, entry: EntryId) -> Result<(), SinkError> {
        // After a restart, the last entries may not be known as committed.
        self.append(Vec::new(), false).await?;
        if self.last_index() < entry.index {
            return Err(SinkError::Missing(self.last_index() + 1));
        }
        if self.0.repairs().unrepairable().iter().any(|(shard, _)| *shard == self.0.shard()) {
            return Err(SinkError::Damaged);
        }
        self.check_term(entry)
    }

    /// Returns the digest of its state at a mark, if it has taken one there.
    pub fn digest_at(&self, index: u64) -> Option<u64> {
        self.0.replica().digests().iter().find(|mark| mark.index == index).map(|mark| mark.digest)
    }

    /// Returns its last entry.
    pub fn last(&self) -> Option<EntryId> {
        self.0.handle.store.log.shard_state(self.0.shard()).last.max(self.0.replica().applied().0)
    }

    fn check_term(&self, entry: EntryId) -> Result<(), SinkError> {
        let own = self.0.handle.store.log.term_at(self.0.shard(), entry.index).ok().flatten();
        if own.is_some_and(|own| own != entry.term) { Err(SinkError::Diverged) } else { Ok(()) }
    }

    /// No node has the id 0.
    async fn vote(&self, term: u64) -> Result<Vote, ReceiveError> {
        let own = self.0.handle.status().await.ok_or(ReceiveError::Stopped)?.vote;
        Ok(Vote { term: term.max(own.term), node: NodeId::new(0), committed: true })
    }
}

fn with_end(pieces: BasePieces) -> BasePieces {
    let (mut entry_count, mut record_count) = (0, 0);
    let count = move |piece| {
        match &piece {
            Some(Ok(SnapshotPiece::Entries(entries))) => entry_count += entries.len() as u64,
            Some(Ok(SnapshotPiece::Records(records))) => record_count += records.len() as u64,
            _ => {}
        }
        Option::unwrap_or(piece, Ok(SnapshotPiece::End { entry_count, record_count }))
    };
    pieces.map(Some).chain(stream::iter([None])).map(count).boxed()
}
