//! A shard's side of the archive, which is one more replica: what a leader gives it, and how a state is rebuilt or a
//! standby is fed from that.

mod offload;
mod promotion;
mod rebuild;
mod sink;
mod source;

pub use self::{
    offload::{ColdListing, DueBlocks, Offloader},
    promotion::PromotionEntries,
    rebuild::{RebuildError, Rebuilder},
    sink::{ArchiveSink, BasePieces, SinkError},
    source::{ArchiveSource, Continuity, Hold, PinnedRecords, SourceError},
};
pub use crate::{
    snapshot::LiveEntries,
    state::{
        cold::{ColdEntries, ColdError, ColdReader, ColdStore, LoadedChunk, cold_name},
        removals::Removal,
    },
};
