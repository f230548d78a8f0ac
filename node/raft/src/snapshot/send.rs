//! Sends a snapshot: live entries first, then the checkpoint.

use std::{collections::VecDeque, ops::Range, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt as _;
use skein_node_env::tasks;
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::{
    checkpoint::{CheckpointError, StoredRecord},
    log::{ReadError, RetainedEntry},
};
use skein_proto::{features::FeatureLevel, ids::NodeId, limits::BATCH_BYTES_MAX};
use tokio::sync::mpsc;

use super::{
    LiveEntries, OutgoingSnapshots, PIECE_BYTES, SnapshotProgress, Throttle, offer::Offer, outgoing::Meter,
    pin::PinLimits, record_bytes,
};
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

/// How many pieces with entries or offers may be unanswered.
const PIECES_IN_FLIGHT_MAX: usize = 8;

/// How long to wait for an answer before the stream is abandoned.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long the receiver may be silent while it installs the snapshot. Earlier versions say nothing until the end.
const INSTALL_WAIT_MAX: Duration = Duration::from_secs(120);

/// How long to wait for a checkpoint with the newest offload, and how often to look. Without it, only entries are sent.
const SAVE_WAIT_MAX: Duration = Duration::from_secs(10);
const SAVE_CHECK_EVERY: Duration = Duration::from_millis(70);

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
    /// Sending the entries took so long that the checkpoint was released, or blocks went cold after it.
    #[error("the state has changed while its entries were sent")]
    Outdated,
    /// The checkpoint had to be released before all of it was sent.
    #[error("this node has no disk space to retain its log until the state is sent")]
    PinLimit,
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
        matches!(self, Self::Outdated | Self::PinLimit)
    }

    /// Whether the receiver's disk has no room for the snapshot.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self, Self::Transport(TransportError::NoRoom { .. }))
    }

    /// Whether this node's disk is nearly full.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::PinLimit)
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
    pub shared: Arc<OutgoingSnapshots>,
}

impl SnapshotSender {
    /// Makes a sender for the snapshot that openraft wants sent.
    pub(crate) fn new(snapshot: SnapshotData, shared: Arc<OutgoingSnapshots>) -> Result<Self, SendError> {
        match snapshot {
            SnapshotData::Local(store) => Ok(Self { store, shared }),
            SnapshotData::Received(..) => {
                Err(SendError::NoCheckpoint("it was received and is not installed yet".to_owned()))
            }
        }
    }

    /// Sends the checkpoint as it is now. It may be newer than when the snapshot was made. Returns the receiver's vote.
    ///
    /// If entries are still being sent after `pin_max`, only they are sent, and the checkpoint is released.
    /// The next snapshot goes on after them.
    pub(crate) async fn send(
        self,
        transport: &dyn Transport,
        to: NodeId,
        vote: Vote,
        pin_max: Duration,
    ) -> Result<Vote, SendError> {
        let store = &self.store;
        let turn = store.replica.offloads.turn.read().await;
        tokio::time::timeout(SAVE_WAIT_MAX, self.save_offloads()).await.unwrap_or(Ok(()))?;
        // While this is held, no checkpoint is saved, so no later entries are purged: the receiver will need them next.
        let mut guard = Some((store.checkpoint.hold().await, turn));
        let limits = PinLimits::new(store.log.clone(), self.shared.disk.clone(), pin_max);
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
        let (throttle, meter) = (Arc::clone(&self.shared.throttle), Meter::default());
        let mut call =
            Call { to, throttle, meter, pieces, answers, unanswered: 0, entry_count: 0, record_count: 0 };
        let staged = match call.answer(ANSWER_WAIT_MAX).await? {
            SnapshotAnswer::Staged { index } => index.min(last),
            SnapshotAnswer::Installed(vote) => return Ok(vote),
        };
        tracing::info!(shard = %store.replica.shard(), %to, last, from = staged + 1, "sending a snapshot");
        call.meter = self.shared.meter(to, self.progress(staged, last).await);
        release_at(limits.soft(), &mut guard, self.send_entries(&mut call, staged + 1..last + 1)).await?;
        // Blocks that went cold after the checkpoint were left out, and it does not know their object.
        let is_whole = store.replica.offloads.last_index() <= last;
        let mut guard = guard.filter(|_| is_whole).map(|(pin, _turn)| pin);
        if guard.is_none() {
            call.leave_off().await;
            return Err(SendError::Outdated);
        }
        tokio::select! {
            biased;
            () = limits.hard() => return Err(SendError::PinLimit),
            sent = self.send_records(&mut call, digest) => sent?,
        }
        release_at(limits.hard(), &mut guard, call.finish()).await
    }

    /// Waits until the checkpoint has every offload that was applied.
    async fn save_offloads(&self) -> Result<(), SendError> {
        let offloads = &self.store.replica.offloads;
        while offloads.last_index() > 0 && self.saved_index().await? < offloads.last_index() {
            offloads.request_checkpoint();
            tokio::time::sleep(SAVE_CHECK_EVERY).await;
        }
        Ok(())
    }

    async fn saved_index(&self) -> Result<u64, SendError> {
        let _held = self.store.checkpoint.hold().await;
        let Some(position) = self.store.checkpoint.position()? else { return Ok(0) };
        Ok(metadata::decode_position(&position)?.applied.map_or(0, |applied| applied.index))
    }

    async fn progress(&self, staged: u64, last: u64) -> SnapshotProgress {
        let replica = Arc::clone(&self.store.replica);
        let live =
            tasks::spawn_blocking(move || replica.live_in(&[0..staged + 1, staged + 1..last + 1])).await;
        let live = live.expect("reading the state does not panic");
        SnapshotProgress { done_bytes: live[0].bytes, total_bytes: live[0].bytes + live[1].bytes }
    }

    async fn send_entries(&self, call: &mut Call, entries: Range<u64>) -> Result<(), SendError> {
        let mut live = LiveEntries::new(self.store.clone(), entries);
        let (mut piece, mut bytes) = (Vec::new(), 0);
        while let Some(read) = live.read().await? {
            for entry in read {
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
        if !piece.is_empty() {
            call.send_entries(piece).await?;
        }
        Ok(())
    }

    /// Sends the records. If they are not those that were saved, this replica is rebuilt instead.
    async fn send_records(&self, call: &mut Call, digest: Option<Digest>) -> Result<(), SendError> {
        let mut tally = Tally::default();
        let makes_offers = self.shared.catalog.feature_level() >= FeatureLevel::INCREMENTAL_SNAPSHOTS;
        let (mut after, mut offers) = (Vec::new(), VecDeque::new());
        loop {
            let (checkpoint, key) = (self.store.checkpoint.clone(), after.clone());
            let read = tasks::spawn_blocking(move || checkpoint.read_after(Some(&key), PIECE_BYTES));
            let records = read.await.expect("reading the checkpoint does not panic")?;
            let Some((key, _)) = records.last() else { break };
            let before = std::mem::replace(&mut after, key.clone());
            records.iter().for_each(|(key, value)| tally.add(key, value));
            call.record_count += records.len() as u64;
            if !makes_offers {
                call.send_records(records).await?;
                continue;
            }
            // No more than one record that is larger than a piece waits in memory.
            let waiting_max = if record_bytes(&records) > PIECE_BYTES { 0 } else { PIECES_IN_FLIGHT_MAX - 1 };
            let offer = Offer::new(records);
            call.send(SnapshotPiece::Records(offer.encode(&before))).await?;
            offers.push_back(offer);
            for offer in offers.drain(..offers.len().saturating_sub(waiting_max)) {
                call.send_lacking(offer).await?;
            }
        }
        for offer in offers {
            call.send_lacking(offer).await?;
        }
        load::verify(self.store.replica.shard(), tally, digest).map_err(|damage| {
            tracing::error!(%damage, "this replica stops serving and is rebuilt");
            self.store.replica.declare_wrong();
            SendError::NoCheckpoint(damage.to_string())
        })
    }
}

/// Completes `work`, and drops the guard meanwhile if the limit is reached first.
async fn release_at<G, T>(
    limit: impl Future<Output = ()>,
    guard: &mut Option<G>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        () = limit => *guard = None,
        done = &mut work => return done,
    }
    work.await
}

/// The approximate size of a piece in bytes.
fn bytes_of(piece: &SnapshotPiece) -> usize {
    match piece {
        SnapshotPiece::Entries(entries) => entries.iter().map(|entry| entry.parts.bytes()).sum(),
        SnapshotPiece::Records(records) => record_bytes(records),
        SnapshotPiece::ValuePart(bytes) => bytes.len(),
        SnapshotPiece::Begin(_) | SnapshotPiece::End { .. } => 0,
    }
}

/// The stream to the receiver.
struct Call {
    to: NodeId,
    throttle: Arc<Throttle>,
    meter: Meter,
    pieces: mpsc::Sender<SnapshotPiece>,
    answers: SnapshotAnswers,
    /// Counts pieces with entries.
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
        let piece = SnapshotPiece::Entries(entries);
        self.meter.add(bytes_of(&piece));
        self.send(piece).await
    }

    /// Sends the records that the receiver asks for in its answer to the oldest offer.
    async fn send_lacking(&mut self, offer: Offer) -> Result<(), SendError> {
        for _ in 0..std::mem::take(&mut self.unanswered) {
            self.answer(ANSWER_WAIT_MAX).await?;
        }
        match self.answer(ANSWER_WAIT_MAX).await? {
            SnapshotAnswer::Staged { index: 0 } => Ok(()),
            SnapshotAnswer::Staged { index: mask } => self.send_records(offer.select(mask)).await,
            SnapshotAnswer::Installed(_) => Err(SendError::Ended { node: self.to }),
        }
    }

    async fn send_records(&mut self, mut records: Vec<StoredRecord>) -> Result<(), SendError> {
        // A record that is larger than a piece comes alone.
        if let [(_, value)] = &mut records[..] {
            let mut rest = Bytes::from(std::mem::take(value));
            while rest.len() > PIECE_BYTES {
                self.send(SnapshotPiece::ValuePart(rest.split_to(PIECE_BYTES))).await?;
            }
            *value = rest.into();
        }
        self.send(SnapshotPiece::Records(records)).await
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
