//! A shard's side of the archive, which is one more replica: what a leader gives it, and how a state is rebuilt from
//! that.

mod rebuild;
mod source;

pub use self::{
    rebuild::{RebuildError, Rebuilder},
    source::{ArchiveSource, Continuity, Hold, PinnedRecords, SourceError},
};
pub use crate::{snapshot::LiveEntries, state::removals::Removal};
