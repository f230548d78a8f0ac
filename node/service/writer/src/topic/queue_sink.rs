//! Takes a topic's messages to each partition of a queue, or to a queue whose leader is of an older release.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt as _, future};
use skein_node_raft::RaftGroups;
use skein_node_service_base::{Error, partition::retry_while_count_pending, resolver::QueueRef};
use skein_proto::{
    ids::QueueId,
    partitions,
    schema::node::{Confirm, Routed, RoutedBatch},
};

use super::{
    fan_out::FanOut,
    partitioner::{Partitioner, Shares},
    target::{ConfirmFuture, Connector, Target, is_not_found},
};

/// One queue of a topic.
pub(super) struct QueueSink {
    connector: Arc<Connector>,
    producer: u64,
    /// The queue, or its partitions in their order.
    queues: Vec<QueueRef>,
    /// The channels to the queues that were needed so far, by their index in `queues`.
    channels: BTreeMap<u32, Channel>,
    /// How messages are spread over the partitions; `None` for a queue without partitions.
    partitioner: Option<Partitioner>,
}

struct Channel {
    target: Target,
    /// The last batch of which the queue got anything; 0 for none.
    last_sequence: u64,
    /// The last batch that the queue has confirmed.
    confirmed: Arc<AtomicU64>,
}

impl QueueSink {
    /// Opens the sink of a queue for a producer. Returns `None` if the queue does not exist any more.
    pub(super) async fn open(
        groups: &RaftGroups,
        connector: &Arc<Connector>,
        queue: QueueId,
        producer: u64,
    ) -> Result<Option<Self>, Error> {
        let Some((queues, partitioner)) = known_partitions(groups, queue) else { return Ok(None) };
        let mut sink = Self {
            connector: Arc::clone(connector),
            producer,
            queues,
            channels: BTreeMap::new(),
            partitioner,
        };
        // Any partition may have messages of a batch that is sent again, so all are opened at once. Without
        // deduplication, nothing is looked for.
        let needed = if producer == 0 { 0..0 } else { 0..sink.queues.len() };
        let opened =
            future::try_join_all(sink.queues[needed].iter().map(|queue| sink.channel_to(queue))).await;
        match opened {
            Err(error) if is_not_found(&error) => return Ok(None),
            opened => {
                for (index, (channel, stored)) in (0..).zip(opened?) {
                    sink.channels.insert(index, channel);
                    sink.partitioner.iter_mut().for_each(|partitioner| partitioner.note_stored(&stored));
                }
            }
        }
        Ok(Some(sink))
    }

    /// Opens the channel to one queue. "Not found" means that it was deleted: a node whose catalog lags
    /// says something else.
    async fn channel_to(&self, queue: &QueueRef) -> Result<(Channel, Vec<RoutedBatch>), Error> {
        let partition_count = self.partitioner.as_ref().map_or(0, Partitioner::partitions);
        let open = || self.connector.open(queue.clone(), self.producer, partition_count);
        let (target, stored) = retry_while_count_pending(open).await?;
        Ok((Channel { target, last_sequence: 0, confirmed: Arc::default() }, stored))
    }

    /// Sends the messages at these indexes, and adds the answers to wait for to `confirmed`.
    pub(super) async fn send(
        &mut self,
        sequence: u64,
        batch: &FanOut,
        indexes: &[u32],
        confirmed: &mut Vec<ConfirmFuture>,
    ) -> Result<(), Error> {
        let shares = match &mut self.partitioner {
            Some(partitioner) => partitioner.share(sequence, indexes, batch),
            None => Shares { indexes: [(0, indexes.to_vec())].into(), stored: 0 },
        };
        if shares.stored > 0 {
            let routed_copies = shares.stored;
            let there = Confirm { sequence, duplicate: true, routed_copies, ..Confirm::default() };
            confirmed.push(future::ready(Ok(there)).boxed());
        }
        for (partition, indexes) in shares.indexes {
            if !self.channels.contains_key(&partition) {
                match self.channel_to(&self.queues[partition as usize]).await {
                    // The queue was deleted a moment ago, with its bindings.
                    Err(error) if is_not_found(&error) => continue,
                    opened => self.channels.insert(partition, opened?.0),
                };
            }
            if let Some(channel) = self.channels.get_mut(&partition) {
                confirmed.push(channel.send(sequence, batch.share(&indexes), &indexes).await?);
            }
        }
        Ok(())
    }
}

impl Channel {
    async fn send(&mut self, sequence: u64, share: Bytes, indexes: &[u32]) -> Result<ConfirmFuture, Error> {
        let copies = u32::try_from(indexes.len()).expect("no more than the messages of a batch");
        let routed = Routed { follows: self.follows(), places: indexes.to_vec() };
        self.last_sequence = sequence;
        let last_confirmed = Arc::clone(&self.confirmed);
        let confirmed = self.target.send(sequence, share, routed).await?;
        let confirm = async move {
            match confirmed.await {
                Ok(confirm) => {
                    last_confirmed.fetch_max(sequence, Ordering::Relaxed);
                    Ok(Confirm { routed_copies: copies, ..confirm })
                }
                // The queue was deleted a moment ago, with its bindings.
                Err(error) if is_not_found(&error) => Ok(Confirm { sequence, ..Confirm::default() }),
                Err(error) => Err(error),
            }
        };
        Ok(confirm.boxed())
    }

    /// Returns the batch that the queue must have before it takes the next one: the last one sent, as long as that is
    /// not confirmed; otherwise 0. The queue may have forgotten a batch that was confirmed.
    fn follows(&self) -> u64 {
        if self.last_sequence > self.confirmed.load(Ordering::Relaxed) { self.last_sequence } else { 0 }
    }
}

/// Returns a queue, or its partitions and how messages are spread over them, as far as this node knows.
pub(crate) fn known_partitions(
    groups: &RaftGroups,
    queue: QueueId,
) -> Option<(Vec<QueueRef>, Option<Partitioner>)> {
    groups.catalog().replica().with_catalog(|catalog| {
        let name = catalog.target_name(queue)?;
        let queue = |name: &str| Some(QueueRef::new(name, catalog.queue(name)?));
        match catalog.partitions(name) {
            None => Some((vec![queue(name)?], None)),
            Some(count) => {
                let all = (0..count).map(|partition| queue(&partitions::name(name, partition)));
                let all: Vec<_> = all.collect::<Option<_>>()?;
                let hash = all.first()?.key_hash();
                Some((all, Some(Partitioner::over(count, hash))))
            }
        }
    })
}
