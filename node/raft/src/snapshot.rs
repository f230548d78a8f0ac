//! Snapshots bring a replica up to date if it needs entries that the leader no longer has.
//!
//! A snapshot is the leader's checkpoint at some entry S, and the live parts of the entries up to S. Neither side ever
//! has all of it in memory: entries go from log to log and records from checkpoint to checkpoint, one piece at a time.
//! Entries and records that the receiver has are not sent.
//!
//! Entries that lose their last message while a snapshot is under way are left out. The receiver learns of the acks
//! from the log after S; before that it cannot lead, and so cannot be asked for those entries.

mod live;
mod offer;
mod outgoing;
mod pin;
mod receive;
mod resume;
mod send;
mod throttle;

pub use live::LiveEntries;
pub(super) use outgoing::OutgoingSnapshots;
pub use outgoing::SnapshotProgress;
pub(super) use pin::PinLimits;
pub use receive::ReceiveError;
pub(super) use receive::SnapshotReceiver;
#[cfg(any(test, feature = "testing"))]
pub(super) use receive::{last_index, whole};
pub(super) use send::SnapshotSender;
pub(super) use throttle::Throttle;

/// The size of a piece of entries or records. Small, because other writes on the receiver's disk wait for it.
const PIECE_BYTES: usize = 256 << 10;

fn record_bytes(records: &[crate::wire::StoredRecord]) -> usize {
    records.iter().map(|(key, value)| key.len() + value.len()).sum()
}
