//! Read access to a log: to one that is open, or to the directory of a stopped node, which is never written to.

use std::{ops::Range, path::Path, sync::Arc};

use bytes::Bytes;
use skein_node_env::disk::Disk;
use skein_proto::ids::ShardId;

use super::{
    Entry, Log, OpenError, Part, ReadError, RetainedEntry, ShardState,
    files::SegmentFiles,
    recovery::{RecoveredLog, examine},
    shard_metadata::ShardMetadata,
    state::{Shared, State},
};

/// Reads a log. Cheap to clone. All reads block.
#[derive(Clone)]
pub struct LogReader(Arc<Shared>);

impl Log {
    /// Returns a read-only handle to this log.
    pub fn reader(&self) -> LogReader {
        LogReader(Arc::clone(&self.shared))
    }
}

impl LogReader {
    /// Opens a log that no process has open, as a node would find it. `None` if there is none.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Option<Self>, OpenError> {
        let Some(examined) = examine(&mut SegmentFiles::to_read(disk, dir))? else { return Ok(None) };
        let RecoveredLog { index, slots, damaged, .. } = examined.into_recovered();
        let mut state = State::new(index, slots, 0);
        state.remove_retired_segments();
        Ok(Some(Self(Arc::new(Shared::new(dir.to_owned(), 0, damaged, Arc::default(), state)))))
    }

    /// See [`Log::shard_state`].
    pub fn shard_state(&self, shard: ShardId) -> ShardState {
        self.0.lock().all_metadata.get(&shard).map(ShardMetadata::state).unwrap_or_default()
    }

    /// See [`Log::read`].
    pub fn read(&self, shard: ShardId, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, ReadError> {
        self.0.read(shard, range, bytes_max)
    }

    /// See [`Log::read_kept`].
    pub fn read_kept(
        &self,
        shard: ShardId,
        index: u64,
        bytes_max: usize,
    ) -> Result<Vec<RetainedEntry>, ReadError> {
        self.0.read_kept(shard, index, bytes_max)
    }

    /// See [`Log::read_part`].
    pub fn read_part(&self, shard: ShardId, part: Part) -> Result<Bytes, ReadError> {
        self.0.read_part(shard, part)
    }
}
