//! Native and AMQP transactions. The client's node routes the messages, has each participant's leader stage its part,
//! and asks the home to commit.

mod attempts;
mod plan;
mod stage;

use futures::{FutureExt as _, future};
use prost::Message as _;
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{StageSharesRequest, StageSharesResponse};
use skein_node_service_base::{Error, ErrorKind, RequestContext, errors, resolver};
use skein_proto::{
    ids::{ProducerId, ShardId},
    limits::SETTLE_RANGES_MAX,
    schema::node::{CommitRequest, CommitResponse, OffsetRange, Reason, TransactionAcks},
};

pub(super) use self::attempts::ProducerPool;
use self::plan::Changes;
pub use self::plan::{RoutedMessages, RunAcks};
use super::PublishService;
use crate::traffic;

/// The most batches of a request, and the most groups that it acks for.
const REQUEST_PARTS_MAX: usize = 1_024;

/// The largest request, encoded, in bytes.
const REQUEST_BYTES_MAX: usize = 16 << 20;

impl PublishService {
    /// Commits a native transaction. `end_leases` runs after this call has committed it, even if the caller is gone.
    ///
    /// # Errors
    /// The kind [`ErrorKind::Aborted`] is a refusal that holds for every copy of the request.
    pub async fn commit(
        &self,
        context: &RequestContext,
        request: CommitRequest,
        end_leases: impl Future<Output = ()> + Send + 'static,
    ) -> Result<CommitResponse, Error> {
        traffic::note_commit(context, &request);
        let permit = self.0.retained.admit(request.encoded_len());
        let CommitRequest { producer_id, sequence, batches, acks } = request;
        if !batches.is_empty() {
            let encoded: Vec<_> = batches.iter().map(|batch| &*batch.batch).collect();
            self.0.quotas.pace_briefly(context, &encoded).await?;
        }
        let _permit = permit.await.map_err(errors::from_over_budget)?;
        let producer = (producer_id != 0).then(|| (ProducerId::new(producer_id), sequence));
        let changes = Changes::Named(batches, acks);
        let mut committed = attempts::run(self, context, producer, changes, end_leases.boxed()).await?;
        committed.confirms.iter_mut().for_each(|confirm| confirm.sequence = sequence);
        context.count_inbound(traffic::messages(&committed.confirms));
        Ok(committed)
    }

    /// Commits messages and acks that have passed the guard. Acks for a deleted queue are dropped, and
    /// messages for one refuse the transaction.
    ///
    /// # Errors
    /// See [`Error::effect`] for whether it may have committed.
    #[boxed]
    pub async fn commit_routed(
        &self,
        context: &RequestContext,
        messages: Vec<RoutedMessages>,
        acks: Vec<RunAcks>,
    ) -> Result<(), Error> {
        attempts::run(self, context, None, Changes::Routed(messages, acks), future::ready(()).boxed())
            .await
            .map(drop)
    }

    /// Stages a part of a transaction on its shard's leader.
    pub async fn stage_shares(
        &self,
        context: &RequestContext,
        request: StageSharesRequest,
    ) -> Result<StageSharesResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        self.0.router.on_shard(context, shard, request, |request| stage::on_leader(&self.0, request)).await
    }
}

/// Refuses a request that no node would commit in any state.
pub fn check_commit(request: &CommitRequest) -> Result<(), Error> {
    let CommitRequest { producer_id, sequence, batches, acks } = request;
    if *producer_id != 0 && *sequence == 0 {
        let message = "the transaction has a producer_id and no sequence; count from 1, or leave both out";
        return Err(errors::invalid_setting(message));
    }
    if batches.is_empty() && acks.is_empty() {
        let message = "the transaction has neither batches nor acks";
        return Err(Error::new(ErrorKind::InvalidArgument, Reason::BatchEmpty, message));
    }
    let ack_count = acks.iter().map(|acks| acks.ranges.len() + acks.lease_tokens.len()).sum();
    for (count, max, unit) in [
        (batches.len(), REQUEST_PARTS_MAX, "batches"),
        (acks.len(), REQUEST_PARTS_MAX, "entries in acks"),
        (ack_count, SETTLE_RANGES_MAX, "ranges and lease tokens"),
        (request.encoded_len(), REQUEST_BYTES_MAX, "bytes"),
    ] {
        if count > max {
            return Err(too_large(max, unit));
        }
    }
    let is_range =
        |range: &OffsetRange| range.count > 0 && range.first.checked_add(range.count.into()).is_some();
    for TransactionAcks { group, lease_tokens, run, ranges, .. } in acks {
        resolver::check_group_name(group)?;
        if run.is_some() != lease_tokens.is_empty() || run.is_some() == ranges.is_empty() {
            return Err(errors::invalid_setting(
                "each entry in acks needs either lease_tokens, or run and ranges",
            ));
        }
        if !ranges.iter().all(is_range) {
            return Err(errors::invalid_setting(
                "a range in acks is empty, or ends after the last possible offset",
            ));
        }
    }
    Ok(())
}

fn too_large(max: impl std::fmt::Display, unit: &str) -> Error {
    let message = format!("the transaction has more than {max} {unit}; split it");
    Error::new(ErrorKind::InvalidArgument, Reason::BatchTooLarge, message)
}

fn too_many() -> Error {
    let message = "a shard has as many transactions or transactional producers as it may; try again later, and keep \
                   each producer_id for many transactions";
    Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
}

/// An attempt has failed in a way that the next one need not.
fn interrupted(cause: &str) -> Error {
    let message = format!("this call did not commit the transaction, because {cause}; send it again");
    Error::new(ErrorKind::Unavailable, Reason::Busy, message)
}

fn not_open() -> Error {
    interrupted("it timed out, or another call used its producer_id")
}

fn other_run(queue: &str) -> Error {
    let message = format!(
        "the messages to ack are not from the current run of this group of queue {queue:?}: the group was moved or \
         created again, or they are from another one; subscribe again"
    );
    Error::new(ErrorKind::Aborted, Reason::GroupMoved, message)
}

fn malformed_token(queue: &str) -> Error {
    let message =
        format!("a lease token was not received from queue {queue:?}; pass it back as Receive gave it");
    Error::new(ErrorKind::InvalidArgument, Reason::LeaseTokenMalformed, message)
}
