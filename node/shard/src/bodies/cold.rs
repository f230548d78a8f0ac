//! One reader's way through the blocks that only the archive has.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use skein_node_core::broker::{BlockSlice, BlockSpan, ColdPlace};
use skein_node_raft::{
    RaftGroup,
    archive::{ColdError, ColdReader, LoadedChunk},
};
use skein_proto::ids::QueueId;

#[derive(Default)]
pub(super) struct ColdCursor {
    pub wait_max: Duration,
    /// A queue, and its boundary at the last look. It spares hot reads the lock of the shard's state.
    pub boundary: Option<(QueueId, u64)>,
    /// The chunk that it has read last.
    pub chunk: Option<Arc<LoadedChunk>>,
    /// The chunk that the last read did not get, and the next ones.
    pub awaited: Vec<ColdPlace>,
}

impl ColdCursor {
    /// Returns the block of a slice; `None` unless it is cold.
    pub(super) async fn read(
        &mut self,
        (reader, group): (&ColdReader, &RaftGroup),
        queue: QueueId,
        slice: &BlockSlice,
    ) -> Result<Option<Bytes>, ColdError> {
        let span = BlockSpan { position: slice.position, length: slice.length };
        self.awaited.clear();
        if self.boundary.is_some_and(|(known, end)| known == queue && slice.index >= end) {
            self.chunk = None;
            return Ok(None);
        }
        if let Some(Ok(block)) = self.chunk.as_ref().map(|chunk| chunk.block(slice.index, span)) {
            return Ok(Some(block));
        }
        group.replica().with_messages(|shard| {
            if let Some(stored) = shard.queue(queue) {
                self.boundary = Some((queue, stored.cold_end()));
                self.awaited.extend(stored.cold_places(slice).take(ColdReader::WINDOW));
            }
        });
        if self.awaited.is_empty() {
            return Ok(None);
        }
        Box::pin(self.wait((reader, group), self.wait_max)).await?;
        self.chunk.as_ref().map(|chunk| chunk.block(slice.index, span)).transpose()
    }

    /// Waits for the awaited chunk, if there is one. Cancel-safe.
    pub(super) async fn wait(
        &mut self,
        (reader, group): (&ColdReader, &RaftGroup),
        wait_max: Duration,
    ) -> Result<(), ColdError> {
        if !self.awaited.is_empty() {
            self.chunk = None;
            self.chunk = Some(reader.read(group.shard(), &self.awaited, wait_max).await?);
            self.awaited.clear();
        }
        Ok(())
    }
}
