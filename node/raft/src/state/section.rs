//! Turns a frozen state into its section of a backup, one piece at a time.

use std::{cell::RefCell, sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{Block, ColdExtents, ColdPlace, QueuePart, RecordKey, UndecidedFilter};
use skein_proto::{
    dead_letter::HEADER_DAMAGED,
    schema::broker::{Message, MessageBatch, ShardSummary},
};

use super::{
    cold::{ColdReader, LoadedChunk},
    frozen::{FrozenError, FrozenState},
};
use crate::codec::PieceEncoder;

/// How long a backup waits for a cold chunk.
const COLD_WAIT_MAX: Duration = Duration::from_secs(30);

/// What to do about an entry that cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// It has been repaired.
    ReadAgain,
    /// It is lost. Its messages keep their offsets, and have only a header that says so.
    Replace,
    /// Give up and return the read error.
    Fail,
}

/// The pieces of one shard.
pub struct Section {
    state: FrozenState,
    filter: UndecidedFilter,
    encoder: PieceEncoder,
    /// The last record that the encoder has; `None` before the first.
    key: Option<RecordKey>,
    damaged_count: u64,
    /// Those of the current queue.
    extents: RefCell<ColdExtents>,
    chunk: Option<Arc<LoadedChunk>>,
}

impl Section {
    /// Creates a section that starts at the first piece of a frozen state.
    pub fn new(state: FrozenState) -> Self {
        let (filter, encoder) = (UndecidedFilter::default(), PieceEncoder::new(state.shard()));
        Self { state, filter, encoder, key: None, damaged_count: 0, extents: RefCell::default(), chunk: None }
    }

    /// Returns the next piece; `None` after the last. Blocks. `remedy` gets the index of an entry that cannot be read.
    /// After [`FrozenError::Cold`], it goes on once the chunk is [loaded](Self::load).
    pub fn next_piece(&mut self, remedy: &dyn Fn(u64) -> Remedy) -> Result<Option<Bytes>, FrozenError> {
        let Self { state, filter, encoder, key, damaged_count, extents, chunk } = self;
        let (state, extents) = (&*state, &*extents);
        if key.is_none() {
            state.verify()?;
        }
        let mut next_record = || -> Result<_, FrozenError> {
            let Some((next, mut record)) = state.record_after(*key)? else { return Ok(None) };
            *key = Some(next);
            if let RecordKey::Queue { queue, part: QueuePart::Head } = next {
                extents.replace(state.cold_extents(queue)?);
            }
            filter.apply(state, next, &mut record)?;
            Ok(Some((next, record)))
        };
        let mut read = |block: &Block| {
            let places: Vec<_> = extents.borrow().places_from(block.index).take(ColdReader::WINDOW).collect();
            if let Some(&place) = places.first() {
                return match chunk.as_ref().filter(|chunk| chunk.place == place) {
                    Some(chunk) => chunk.block(block.index, block.span).map_err(FrozenError::from),
                    None => Err(FrozenError::Cold { shard: state.shard(), places }),
                };
            }
            state.body(block.index, block.span).or_else(|error| match remedy(block.index) {
                Remedy::ReadAgain => state.body(block.index, block.span),
                Remedy::Replace => state.body(block.index, block.span).or_else(|_| {
                    *damaged_count += u64::from(block.count);
                    Ok(damaged(block.count))
                }),
                Remedy::Fail => Err(error),
            })
        };
        encoder.encode_next(&mut next_record, &mut read)
    }

    /// Loads the chunk that [`FrozenError::Cold`] has asked for.
    pub async fn load(&mut self, cold: &ColdReader, places: &[ColdPlace]) -> Result<(), FrozenError> {
        let shard = self.state.shard();
        self.chunk = Some(cold.read(shard, places, COLD_WAIT_MAX).await?);
        Ok(())
    }

    /// Returns a summary of all pieces, once the last one is made.
    pub fn summary(&self) -> ShardSummary {
        let totals = self.encoder.totals();
        ShardSummary {
            index: self.state.last().index,
            time_ms: totals.time_ms,
            queues: totals.queues,
            messages: totals.messages,
            message_bytes: totals.message_bytes,
            damaged_messages: self.damaged_count,
        }
    }
}

impl ColdReader {
    /// Like [`Section::next_piece`], and loads the cold chunks that it needs. Blocks between them.
    pub async fn next_piece(
        &self,
        section: &mut Section,
        remedy: &(dyn Fn(u64) -> Remedy + Sync),
    ) -> Result<Option<Bytes>, FrozenError> {
        loop {
            match section.next_piece(remedy) {
                Err(FrozenError::Cold { places, .. }) => section.load(self, &places).await?,
                piece => return piece,
            }
        }
    }
}

fn damaged(count: u32) -> Bytes {
    let headers = [(HEADER_DAMAGED.to_owned(), Bytes::from_static(b"true"))].into();
    let messages = vec![Message { headers, ..Message::default() }; count as usize];
    MessageBatch { messages }.encode_to_vec().into()
}
