//! Turns a frozen state into its section of a backup, one piece at a time.

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{Block, RecordKey, UndecidedFilter};
use skein_proto::{
    dead_letter::HEADER_DAMAGED,
    schema::broker::{Message, MessageBatch, ShardSummary},
};

use super::frozen::{FrozenError, FrozenState};
use crate::codec::PieceEncoder;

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
}

impl Section {
    /// Creates a section that starts at the first piece of a frozen state.
    pub fn new(state: FrozenState) -> Self {
        let (filter, encoder) = (UndecidedFilter::default(), PieceEncoder::new(state.shard()));
        Self { state, filter, encoder, key: None, damaged_count: 0 }
    }

    /// Returns the next piece; `None` after the last. Blocks. `remedy` gets the index of an entry that cannot be read.
    pub fn next_piece(&mut self, remedy: &dyn Fn(u64) -> Remedy) -> Result<Option<Bytes>, FrozenError> {
        let Self { state, filter, encoder, key, damaged_count } = self;
        let state = &*state;
        if key.is_none() {
            state.verify()?;
        }
        let mut next_record = || -> Result<_, FrozenError> {
            let Some((next, mut record)) = state.record_after(*key)? else { return Ok(None) };
            *key = Some(next);
            filter.apply(state, next, &mut record)?;
            Ok(Some((next, record)))
        };
        let mut read = |block: &Block| {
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

fn damaged(count: u32) -> Bytes {
    let headers = [(HEADER_DAMAGED.to_owned(), Bytes::from_static(b"true"))].into();
    let messages = vec![Message { headers, ..Message::default() }; count as usize];
    MessageBatch { messages }.encode_to_vec().into()
}
