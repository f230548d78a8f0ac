//! The unacked messages of a group as an operator sees them, and the errors that consumers report for them.

use std::collections::BTreeMap;

use skein_node_core::{
    broker::{BlockSlice, ERRORS_COST_MAX, error_cost},
    dispatch::MessageState,
    offsets::OffsetRange,
};
use skein_proto::{ids::Offset, limits::ERROR_BYTES_MAX};

use super::annotations::Annotate;

/// A message that a group has neither acked nor given up.
#[derive(Debug, Clone)]
pub struct UnackedMessage {
    /// Its offset.
    pub offset: Offset,
    /// Where it is stored.
    pub slice: BlockSlice,
    /// What it waits for.
    pub state: MessageState,
    /// How many of its deliveries have failed.
    pub failed_attempts: u32,
    /// The name of the consumer that holds it; empty if there is none, or it has no stream.
    pub holder: String,
    /// The last reported error; empty if there is none.
    pub error: String,
}

/// What an operator does with one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// The group does not get it again.
    Ack,
    /// It becomes a dead letter, or is parked.
    DeadLetter,
    /// It is delivered again now.
    Retry,
}

/// The errors in one settlement, as far as a group could keep them.
#[derive(Debug, Default)]
pub struct ReportedErrors {
    /// The annotations, which are replicated with the errors.
    pub annotations: Vec<Annotate>,
    pub(super) by_offset: BTreeMap<Offset, String>,
    cost: usize,
}

impl ReportedErrors {
    /// Adds the error of returned messages, unless it is empty.
    pub fn add(&mut self, range: OffsetRange, text: &str) {
        let text = Self::cut(text);
        for offset in range.first.get()..range.end().get() {
            if text.is_empty() || self.cost + error_cost(text) > ERRORS_COST_MAX {
                return;
            }
            self.cost += error_cost(text);
            self.by_offset.insert(Offset::new(offset), text.to_owned());
        }
    }

    /// Returns the part of an error that is kept.
    pub fn cut(text: &str) -> &str {
        &text[..text.floor_char_boundary(ERROR_BYTES_MAX)]
    }
}
