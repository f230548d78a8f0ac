//! Sends a topic's messages to its unpartitioned queues. A batch's shares for one shard are sent together.

use std::{collections::BTreeMap, sync::Arc};

use futures::future;
use skein_node_peer::forward::{PublishSharesRequest, QueueShare};
use skein_node_service_base::{Error, ErrorKind, NodeHandles, forwarding::PUBLISH_SHARES, router::Route};
use skein_proto::ids::{QueueId, ShardId};

use super::{
    fan_out::{FanOut, Selection},
    shard_writer::ShardWriter,
    target::{ConfirmFuture, Connector, Upstream},
    unconfirmed::{ConfirmedCount, UnconfirmedBatches},
};
use crate::queue_writer;

/// The most bytes of shares per request, unless a single share is larger: the target size of a log entry. Fan-out to
/// many queues multiplies a batch's size.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The most shares that travel together: a quarter of the commands that an entry should hold.
const REQUEST_SHARES_MAX: usize = 1_024;

/// Queues, each with the messages that it gets.
pub(super) type QueueShares = Vec<(QueueId, Selection)>;

/// The shards that one producer has reached.
pub(super) struct ShardSinks {
    handles: Arc<NodeHandles>,
    connector: Arc<Connector>,
    producer: u64,
    /// `None` for a shard whose leader is of an older release, and needs a stream for each queue.
    sinks: BTreeMap<ShardId, Option<ShardSink>>,
    unconfirmed: UnconfirmedBatches,
}

enum ShardSink {
    /// This node leads the shard.
    Local(ShardWriter),
    /// Another node does.
    Remote(Upstream<PublishSharesRequest>),
}

impl ShardSinks {
    pub(super) fn new(handles: &Arc<NodeHandles>, connector: &Arc<Connector>, producer: u64) -> Self {
        Self {
            handles: Arc::clone(handles),
            connector: Arc::clone(connector),
            producer,
            sinks: BTreeMap::new(),
            unconfirmed: UnconfirmedBatches::default(),
        }
    }

    /// Returns the counter to which confirmed batches must be added, in order.
    pub(super) fn confirmed_count(&self) -> ConfirmedCount {
        self.unconfirmed.confirmed_count()
    }

    /// Forgets the queues that have confirmed everything, some of which may be gone.
    pub(super) fn forget_confirmed(&mut self) {
        self.unconfirmed.forget_confirmed();
    }

    /// Begins the next batch, and opens those of its shards that are new, all at once.
    pub(super) async fn begin_batch(&mut self, shards: &BTreeMap<ShardId, QueueShares>) -> Result<(), Error> {
        self.unconfirmed.begin_batch();
        let new: Vec<ShardId> =
            shards.keys().copied().filter(|shard| !self.sinks.contains_key(shard)).collect();
        let opening: Vec<_> = new.iter().map(|&shard| self.open(shard)).collect();
        let opened = future::try_join_all(opening).await?;
        self.sinks.extend(new.into_iter().zip(opened));
        Ok(())
    }

    async fn open(&self, shard: ShardId) -> Result<Option<ShardSink>, Error> {
        let Connector { context, router, writer, .. } = &*self.connector;
        let Route::Remote(leader) = router.route(context, shard).await? else {
            let writer = ShardWriter::open(&self.handles, writer, shard, self.producer)?;
            return Ok(Some(ShardSink::Local(writer)));
        };
        if leader.is_legacy().await? {
            return Ok(None);
        }
        let open = PublishSharesRequest {
            shard_id: shard.get(),
            producer_id: self.producer,
            ..PublishSharesRequest::default()
        };
        match self.connector.connect(&leader, PUBLISH_SHARES, open).await {
            Ok((upstream, _)) => Ok(Some(ShardSink::Remote(upstream))),
            Err(error) if error.kind() == ErrorKind::Unimplemented => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a shard of the current batch takes the shares of its queues together.
    pub(super) fn reaches(&self, shard: ShardId) -> bool {
        self.sinks.get(&shard).is_some_and(Option::is_some)
    }

    /// Sends the queues of a shard their shares of the current batch, and adds the answers to wait for to `confirmed`.
    ///
    /// # Panics
    /// Unless [`Self::reaches`] holds for the shard.
    pub(super) async fn send(
        &mut self,
        shard: ShardId,
        (sequence, batch): (u64, &FanOut),
        queues: QueueShares,
        confirmed: &mut Vec<ConfirmFuture>,
    ) -> Result<(), Error> {
        let sink = self.sinks.get_mut(&shard).and_then(Option::as_mut).expect("the shard is reached");
        let (mut shares, mut bytes) = (Vec::with_capacity(queues.len().min(REQUEST_SHARES_MAX)), 0);
        for (queue, selection) in queues {
            let indexes = selection.indexes();
            let batch = batch.share(&indexes);
            let share_bytes = queue_writer::admitted_bytes(&batch, indexes.len());
            let is_full = bytes + share_bytes > REQUEST_BYTES_MAX || shares.len() == REQUEST_SHARES_MAX;
            if is_full && !shares.is_empty() {
                confirmed.push(sink.send(sequence, std::mem::take(&mut shares), bytes).await?);
                bytes = 0;
            }
            let follows = if self.producer == 0 { 0 } else { self.unconfirmed.follows(queue, sequence) };
            shares.push(QueueShare { queue_id: queue.get(), follows, places: indexes, batch });
            bytes += share_bytes;
        }
        confirmed.push(sink.send(sequence, shares, bytes).await?);
        Ok(())
    }
}

impl ShardSink {
    async fn send(
        &mut self,
        sequence: u64,
        shares: Vec<QueueShare>,
        bytes: usize,
    ) -> Result<ConfirmFuture, Error> {
        match self {
            Self::Local(writer) => writer.submit(sequence, shares).await,
            Self::Remote(upstream) => {
                let request = PublishSharesRequest { sequence, shares, ..PublishSharesRequest::default() };
                upstream.send(request, bytes).await
            }
        }
    }
}
