//! Sends a snapshot: live entries first, then the checkpoint.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt as _;
use skein_node_core::broker::LivePart;
use skein_node_env::tasks;
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::{
    checkpoint::CheckpointError,
    log::{Part, Parts, ReadError, RetainedEntry},
};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits::BATCH_BYTES_MAX,
};
use tokio::sync::mpsc;

use super::{PIECE_BYTES, Throttle};
use crate::{
    codec::{
        digest::{Digest, Tally},
        metadata::{self, Position, RecordError},
    },
    state::{
        load,
        store::{ShardStore, SnapshotData},
    },
    transport::{SnapshotAnswers, SnapshotPieces, Transport, TransportError},
    wire::{SnapshotAnswer, SnapshotBegin, SnapshotPiece, Vote},
};

/// How many pieces with entries may be on their way, and not on the receiver's disk yet.
const PIECES_IN_FLIGHT_MAX: usize = 8;

/// How many entries the state is asked about at a time, while its lock is held.
const LIVE_ENTRIES_MAX: u64 = 4_096;

/// How long to wait for an answer before the stream is abandoned.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long the receiver may take to install the snapshot, for which it reads the whole state.
const INSTALL_WAIT_MAX: Duration = Duration::from_secs(120);

/// Why a snapshot did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// The call to the receiver failed.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// There is no checkpoint that could be sent.
    #[error("there is no checkpoint that could be sent: {0}")]
    NoCheckpoint(String),
    /// The checkpoint could not be read.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The log could not be read.
    #[error(transparent)]
    Log(#[from] ReadError),
    /// The receiver stopped answering.
    #[error("node {node} has not answered for {waited:?}")]
    Silent {
        /// The receiver.
        node: NodeId,
        /// How long it was waited for.
        waited: Duration,
    },
    /// Sending the entries took so long that the checkpoint was released.
    #[error("the state has changed while its entries were sent")]
    Outdated,
    /// The receiver ended the stream early.
    #[error("node {node} ended the stream early")]
    Ended {
        /// The receiver.
        node: NodeId,
    },
}

impl SendError {
    /// Whether the receiver cannot be reached. Other parts of the node report that already.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Transport(TransportError::Unreachable { .. }))
    }

    /// Whether everything went well, but the state is still to come, with another snapshot.
    pub(crate) fn is_outdated(&self) -> bool {
        matches!(self, Self::Outdated)
    }

    /// Whether the receiver's disk is nearly full.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Transport(TransportError::NoRoom { .. }))
    }
}

impl From<RecordError> for SendError {
    fn from(error: RecordError) -> Self {
        Self::NoCheckpoint(error.to_string())
    }
}

/// Sends a shard's snapshot to one replica.
pub(crate) struct SnapshotSender {
    pub store: ShardStore,
    pub throttle: Arc<Throttle>,
}

impl SnapshotSender {
    /// Makes a sender for the snapshot that openraft wants sent.
    pub(crate) fn new(snapshot: SnapshotData, throttle: Arc<Throttle>) -> Result<Self, SendError> {
        match snapshot {
            SnapshotData::Local(store) => Ok(Self { store, throttle }),
            SnapshotData::Received(..) => {
                Err(SendError::NoCheckpoint("it was received and is not installed yet".to_owned()))
            }
        }
    }

    /// Sends the checkpoint as it is now. It may be newer than when the snapshot was made. Returns the receiver's vote.
    ///
    /// If entries are still being sent when `pin_expired` is done, only they are sent, and the checkpoint is released.
    /// The next snapshot goes on after them.
    pub(crate) async fn send(
        self,
        transport: &dyn Transport,
        to: NodeId,
        vote: Vote,
        pin_expired: impl Future<Output = ()> + Send,
    ) -> Result<Vote, SendError> {
        let store = &self.store;
        // While this is held, no checkpoint is saved, so no later entries are purged: the receiver will need them next.
        let guard = store.checkpoint.hold().await;
        let position = store.checkpoint.position()?;
        let position = position.ok_or_else(|| SendError::NoCheckpoint("none was saved yet".to_owned()))?;
        let Position { applied, digest, is_rebuilding, .. } = metadata::decode_position(&position)?;
        if is_rebuilding {
            return Err(SendError::NoCheckpoint("this replica is being rebuilt".to_owned()));
        }
        let last = applied.map_or(0, |applied| applied.index);
        let (pieces, outgoing) = mpsc::channel(PIECES_IN_FLIGHT_MAX);
        let begin = SnapshotBegin { shard: store.replica.shard(), vote, position: position.into() };
        // Cannot fail: the channel is empty, and its receiver is here.
        let _ = pieces.try_send(SnapshotPiece::Begin(begin));
        let answers = transport.snapshot(to, SnapshotPieces::new(outgoing)).await?;
        let throttle = Arc::clone(&self.throttle);
        let mut call = Call { to, throttle, pieces, answers, unanswered: 0, entry_count: 0, record_count: 0 };
        let staged = match call.answer(ANSWER_WAIT_MAX).await? {
            SnapshotAnswer::Staged { index } => index,
            SnapshotAnswer::Installed(vote) => return Ok(vote),
        };
        tracing::info!(shard = %store.replica.shard(), %to, last, from = staged + 1, "sending a snapshot");
        let is_outdated = {
            let mut entries = pin!(self.send_entries(&mut call, staged + 1..last + 1));
            tokio::select! {
                biased;
                () = pin_expired => {
                    drop(guard);
                    entries.await?;
                    true
                }
                sent = &mut entries => sent.map(|()| false)?,
            }
        };
        if is_outdated {
            call.leave_off().await;
            return Err(SendError::Outdated);
        }
        self.send_records(&mut call, digest).await?;
        call.finish().await
    }

    async fn send_entries(&self, call: &mut Call, entries: Range<u64>) -> Result<(), SendError> {
        let mut next = entries.start;
        let mut piece = Vec::new();
        let mut bytes = 0;
        while let Some(first) = self.store.replica.next_live_index(next).filter(|first| *first < entries.end)
        {
            let range = first..entries.end.min(first + LIVE_ENTRIES_MAX);
            next = range.end;
            let mut remaining = by_entry(self.store.replica.live_parts(range));
            while let Some((&index, _)) = remaining.first_key_value() {
                for entry in self.read(index, &mut remaining).await? {
                    if is_planted(Bug::SnapshotLacks) && entry.index.is_multiple_of(4) {
                        continue;
                    }
                    bytes += entry.parts.bytes();
                    piece.push(entry);
                    if bytes >= PIECE_BYTES {
                        bytes = 0;
                        call.send_entries(std::mem::take(&mut piece)).await?;
                    }
                }
            }
        }
        if !piece.is_empty() {
            call.send_entries(piece).await?;
        }
        Ok(())
    }

    /// Reads the entry at `index` and those of `remaining` that lie near it, and removes them from `remaining`. An
    /// entry that cannot be read is repaired first. If no replica has it any more, it is removed from `remaining` and
    /// left out: the receiver refuses its messages, as this node does. Entries that are no longer live are left out
    /// too.
    async fn read(
        &self,
        index: u64,
        remaining: &mut BTreeMap<u64, Vec<LivePart>>,
    ) -> Result<Vec<RetainedEntry>, SendError> {
        let shard = self.store.replica.shard();
        let mut repaired = None;
        loop {
            let (log, list) = (self.store.log.clone(), std::mem::take(remaining));
            let read = tasks::spawn_blocking(move || (read_live(&log, shard, index, &list), list));
            let (read, list) = read.await.expect("reading the log does not panic");
            *remaining = list;
            let UnreadableEntry { index: unreadable, error } = match read {
                Ok(found) => {
                    found.iter().for_each(|entry| drop(remaining.remove(&entry.index)));
                    return Ok(found);
                }
                Err(unreadable) => unreadable,
            };
            let needed = self.store.replica.live_parts(unreadable..unreadable + 1);
            if remaining.get(&unreadable) != Some(&needed) {
                // A part that has since lost its last reader may be gone; that is not damage.
                remaining.remove(&unreadable);
                if !needed.is_empty() {
                    remaining.insert(unreadable, needed);
                }
                return Ok(Vec::new());
            }
            self.store.repairs.report(shard, unreadable);
            // An entry that is lost as a whole may still have its messages back.
            let is_settled = self.store.repairs.wait(shard, unreadable).await
                || self.store.repairs.is_lost(shard, unreadable);
            if is_settled && repaired != Some(unreadable) {
                repaired = Some(unreadable);
                continue;
            }
            if !self.store.repairs.is_lost(shard, unreadable) {
                return Err(error.into());
            }
            tracing::warn!(%shard, index = unreadable, "a snapshot lacks an entry that no replica has any more");
            remaining.remove(&unreadable);
            return Ok(Vec::new());
        }
    }

    /// Sends the records. If they are not those that were saved, this replica is rebuilt instead.
    async fn send_records(&self, call: &mut Call, digest: Option<Digest>) -> Result<(), SendError> {
        let mut tally = Tally::default();
        let mut after: Option<Vec<u8>> = None;
        loop {
            let checkpoint = self.store.checkpoint.clone();
            let read = tasks::spawn_blocking(move || checkpoint.read_after(after.as_deref(), PIECE_BYTES));
            let mut records = read.await.expect("reading the checkpoint does not panic")?;
            let Some((key, _)) = records.last() else {
                return load::verify(self.store.replica.shard(), tally, digest).map_err(|damage| {
                    tracing::error!(%damage, "this replica stops serving and is rebuilt");
                    self.store.replica.declare_wrong();
                    SendError::NoCheckpoint(damage.to_string())
                });
            };
            records.iter().for_each(|(key, value)| tally.add(key, value));
            after = Some(key.clone());
            call.record_count += records.len() as u64;
            // A record that is larger than a piece comes alone.
            if let [(_, value)] = &mut records[..] {
                let mut rest = Bytes::from(std::mem::take(value));
                while rest.len() > PIECE_BYTES {
                    call.send(SnapshotPiece::ValuePart(rest.split_to(PIECE_BYTES))).await?;
                }
                *value = rest.into();
            }
            call.send(SnapshotPiece::Records(records)).await?;
        }
    }
}

fn by_entry(parts: Vec<LivePart>) -> BTreeMap<u64, Vec<LivePart>> {
    let mut entries: BTreeMap<u64, Vec<LivePart>> = BTreeMap::new();
    for part in parts {
        entries.entry(part.index).or_default().push(part);
    }
    entries
}

/// An entry that should be in the log, but cannot be read.
struct UnreadableEntry {
    index: u64,
    error: ReadError,
}

/// Reads the live parts of the entry at `first`, and of those in `list` that the same read of the log returns.
fn read_live(
    log: &skein_node_storage::log::Log,
    shard: ShardId,
    first: u64,
    list: &BTreeMap<u64, Vec<LivePart>>,
) -> Result<Vec<RetainedEntry>, UnreadableEntry> {
    let unreadable = |index| move |error| UnreadableEntry { index, error };
    let mut live = Vec::new();
    let mut remaining = list.range(first..).peekable();
    for stored in log.read_kept(shard, first, PIECE_BYTES).map_err(unreadable(first))? {
        // The read may leave out entries that lie elsewhere. Stop at a gap: the receiver takes entries in order.
        let Some((index, parts)) = remaining.peek() else { break };
        match stored.index.cmp(index) {
            Ordering::Less => continue,
            Ordering::Greater => break,
            Ordering::Equal => {}
        }
        let slices = parts.iter().map(|part| {
            let LivePart { index, position, length } = *part;
            let bytes = match stored.parts.get(position, length) {
                Some(bytes) => bytes,
                // Another copy of the entry has more of it, with this part.
                None => log.read_part(shard, Part { index, position, length }).map_err(unreadable(index))?,
            };
            Ok((position, bytes))
        });
        let slices = slices.collect::<Result<Vec<_>, UnreadableEntry>>()?;
        let parts = Parts::new(slices).expect("the state's parts of an entry rise and do not overlap");
        live.push(RetainedEntry { index: stored.index, term: stored.term, parts });
        remaining.next();
    }
    Ok(live)
}

/// The approximate size of a piece in bytes.
fn bytes_of(piece: &SnapshotPiece) -> usize {
    match piece {
        SnapshotPiece::Entries(entries) => entries.iter().map(|entry| entry.parts.bytes()).sum(),
        SnapshotPiece::Records(records) => records.iter().map(|(key, value)| key.len() + value.len()).sum(),
        SnapshotPiece::ValuePart(bytes) => bytes.len(),
        SnapshotPiece::Begin(_) | SnapshotPiece::End { .. } => 0,
    }
}

/// The stream to the receiver.
struct Call {
    to: NodeId,
    throttle: Arc<Throttle>,
    pieces: mpsc::Sender<SnapshotPiece>,
    answers: SnapshotAnswers,
    unanswered: usize,
    entry_count: u64,
    record_count: u64,
}

impl Call {
    async fn send_entries(&mut self, entries: Vec<RetainedEntry>) -> Result<(), SendError> {
        let is_large = entries.iter().any(|entry| entry.parts.bytes() > BATCH_BYTES_MAX);
        // Two of the largest keep the receiver as busy as eight ordinary ones, and take as much memory.
        while self.unanswered >= if is_large { 2 } else { PIECES_IN_FLIGHT_MAX } {
            self.answer(ANSWER_WAIT_MAX).await?;
            self.unanswered -= 1;
        }
        self.entry_count += entries.len() as u64;
        self.unanswered += 1;
        self.send(SnapshotPiece::Entries(entries)).await
    }

    async fn send(&mut self, piece: SnapshotPiece) -> Result<(), SendError> {
        self.throttle.pass(bytes_of(&piece)).await;
        match tokio::time::timeout(ANSWER_WAIT_MAX, self.pieces.send(piece)).await {
            Ok(Ok(())) => Ok(()),
            // The receiver has ended the stream. The reason is the last answer.
            Ok(Err(_)) => loop {
                self.answer(ANSWER_WAIT_MAX).await?;
            },
            Err(_) => Err(SendError::Silent { node: self.to, waited: ANSWER_WAIT_MAX }),
        }
    }

    async fn finish(mut self) -> Result<Vote, SendError> {
        let (entry_count, record_count) = (self.entry_count, self.record_count);
        self.send(SnapshotPiece::End { entry_count, record_count }).await?;
        loop {
            if let SnapshotAnswer::Installed(vote) = self.answer(INSTALL_WAIT_MAX).await? {
                tracing::info!(to = %self.to, entry_count, record_count, "the snapshot is installed");
                return Ok(vote);
            }
        }
    }

    /// Ends the stream before the state, and waits until the receiver has everything that was sent.
    async fn leave_off(self) {
        let Self { pieces, mut answers, .. } = self;
        drop(pieces);
        while let Ok(Some(Ok(_))) = tokio::time::timeout(ANSWER_WAIT_MAX, answers.next()).await {}
    }

    async fn answer(&mut self, wait: Duration) -> Result<SnapshotAnswer, SendError> {
        match tokio::time::timeout(wait, self.answers.next()).await {
            Ok(Some(answer)) => Ok(answer?),
            Ok(None) => Err(SendError::Ended { node: self.to }),
            Err(_) => Err(SendError::Silent { node: self.to, waited: wait }),
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::Shard;
    use skein_node_env::clock::Clock;
    use skein_node_storage::checkpoint::Checkpoints;

    use super::*;
    use crate::{
        maintenance::repair::Repairer,
        state::{
            damage::Repairs,
            pages::PageMemory,
            replica::{Machine, Replica},
        },
        testing::{
            damaged::{DAMAGED, SHARD, entries, log, whole_entry},
            peers::FakePeers,
        },
    };

    /// Returns the indexes of the entries that a snapshot contains when its sender's peers have these entries.
    async fn sent(peers: Vec<RetainedEntry>) -> Vec<u64> {
        let dir = tempfile::tempdir().unwrap();
        let (log, repairs) = (log(5), Repairs::default());
        let replica = Arc::new(Replica::new(SHARD, Machine::Messages(Shard::new()), None));
        for entry in &entries()[1..4] {
            replica.apply_commands(entry).unwrap();
        }
        let transport = Arc::new(FakePeers::with_entries(peers));
        let repairer = Repairer::new(repairs.clone(), log.clone(), transport, NodeId::new(1), Clock::real());
        repairer.add_replica(&replica);
        tasks::spawn(Arc::new(repairer).run());
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(SHARD).unwrap();
        let store = ShardStore { checkpoint, replica, log, memory: PageMemory::new(0), repairs };
        let sender = SnapshotSender { store, throttle: Arc::new(Throttle::new(0, Clock::real())) };

        let mut remaining = by_entry(sender.store.replica.live_parts(0..9));
        assert_eq!(remaining.keys().copied().collect::<Vec<_>>(), [2, 3]);
        let mut found = Vec::new();
        while let Some((&index, _)) = remaining.first_key_value() {
            found.extend(sender.read(index, &mut remaining).await.unwrap());
        }
        found.into_iter().map(|entry| entry.index).collect()
    }

    #[tokio::test]
    async fn a_damaged_entry_is_repaired_and_sent_or_left_out_when_nobody_has_it() {
        assert_eq!(sent(vec![whole_entry()]).await, [DAMAGED, 3]);
        assert_eq!(sent(Vec::new()).await, [3]);
    }
}
