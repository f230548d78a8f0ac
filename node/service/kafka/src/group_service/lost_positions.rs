//! Sets committed offsets back that point into lost entries, where new records have the same offsets.
//!
//! librdkafka does not check a committed offset with the partition's leader. This happens when offsets are read, since
//! a commit may also be older than the loss: a group and its partitions can be in different shards.

use futures::future;
use skein_kafka::ResponseError;
use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::forward::FindOffsetRequest;
use skein_node_service_base::RequestContext;

use super::{GroupService, offsets::FetchedOffset};

/// A loss raises its shard's term by more than this, so a newer epoch needs no question.
const LOSS_TERMS_MIN: u64 = 500;

/// The most questions of one request that are under way at once.
const QUESTIONS_MAX: usize = 256;

impl GroupService {
    pub(super) async fn rewind_lost(
        &self,
        context: &RequestContext,
        mut offsets: Vec<FetchedOffset>,
    ) -> Result<Vec<FetchedOffset>, ResponseError> {
        for chunk in offsets.chunks_mut(QUESTIONS_MAX) {
            let mut rewinds = Vec::new();
            for fetched in chunk {
                if let Some(question) = self.question_about(context, fetched) {
                    rewinds.push(self.rewind(question, fetched));
                }
            }
            future::try_join_all(rewinds).await?;
        }
        Ok(offsets)
    }

    /// `None` if no loss can have come after the offset's leader epoch.
    fn question_about(&self, context: &RequestContext, fetched: &FetchedOffset) -> Option<FindOffsetRequest> {
        let partition = u32::try_from(fetched.partition).ok().filter(|_| fetched.leader_epoch >= 0)?;
        let (placement, queue) = self.catalog.with_topics(context, |topics| {
            topics.partition(&fetched.topic, partition).map(|queue| (topics.placement(&queue), queue.name))
        })?;
        let term = self.handles.groups.get(placement.shard)?.leadership().current().term;
        let is_old = term - placement.term_of(fetched.leader_epoch, term)? > LOSS_TERMS_MIN;
        is_old.then_some(FindOffsetRequest {
            queue,
            timestamp_ms: None,
            leader_epoch: Some(fetched.leader_epoch),
        })
    }

    async fn rewind(
        &self,
        question: FindOffsetRequest,
        fetched: &mut FetchedOffset,
    ) -> Result<(), ResponseError> {
        let found = self.offsets.find_offset(&RequestContext::internal(), question).await;
        if let Some(end) = found.map_err(|_| ResponseError::CoordinatorLoadInProgress)?.found_offset {
            fetched.offset = fetched.offset.min(end.cast_signed());
        }
        Ok(())
    }
}
