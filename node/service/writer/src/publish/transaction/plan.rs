//! Sorts the messages and acks of a transaction by shard, as this node's catalog routes them now.

use std::{collections::BTreeMap, mem, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::{
    batch::{self, Allowances, MessageLimits},
    broker::{MessageMeta, Scope, TRANSACTION_QUEUES_MAX},
    offsets::OffsetSet,
};
use skein_node_peer::forward::{AcksToStage, ShareToStage, StagedShare};
use skein_node_service_base::{Error, RequestContext, errors, resolver::QueueRef};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    limits, partitions,
    schema::node::{Confirm, GroupRun, OffsetRange, TransactionAcks, TransactionBatch},
};

use super::{interrupted, malformed_token, other_run, too_large};
use crate::{
    destination::{DestinationQuery, ResolvedDestination},
    publish::Parts,
    topic::{FanOut, Partitioner, Selection, UNROUTED, is_not_found, known_partitions, not_routed},
};

/// The most bytes that a native transaction stores, counting each copy that a topic makes.
const COPIES_BYTES_MAX: usize = 256 << 20;

/// The cost of a share besides its messages. It bounds the shares of a plan, and the commands of a log entry.
const SHARE_OVERHEAD_BYTES: usize = 1 << 10;

/// A checked batch whose queue is known.
pub struct RoutedMessages {
    pub queue: QueueId,
    /// Whether the id of a first partition stands for its whole queue.
    pub is_whole: bool,
    pub batch: Bytes,
}

/// Messages that one of this node's own streams has received.
pub struct RunAcks {
    pub run: GroupRun,
    pub messages: OffsetSet,
    /// Whether messages that cannot be acked any more are left out. Otherwise they refuse the transaction.
    pub skips_settled: bool,
}

/// The contents of a transaction.
pub(super) enum Changes {
    Named(Vec<TransactionBatch>, Vec<TransactionAcks>),
    Routed(Vec<RoutedMessages>, Vec<RunAcks>),
}

/// All that one attempt stages.
#[derive(Default)]
pub(super) struct Plan {
    pub scope: Scope,
    pub shards: BTreeMap<ShardId, ShardPlan>,
    /// The sum over all shares.
    pub bytes: usize,
    /// For each named batch, without offsets.
    confirms: Vec<Confirm>,
    /// How many messages each topic drops.
    unrouted: Vec<(String, u32)>,
}

#[derive(Default)]
pub(super) struct ShardPlan {
    pub acks: Vec<AcksToStage>,
    pub shares: Vec<Share>,
}

/// Messages for one queue or partition.
pub(super) struct Share {
    queue: QueueId,
    messages: Messages,
    ignores_ids: bool,
    /// The size of the messages and of their bookkeeping.
    pub bytes: usize,
}

enum Messages {
    /// A whole batch, and the position of the confirm that gets its offset.
    All { batch: Bytes, confirm: Option<usize> },
    /// These are copied out of their batch only when they are sent.
    Selected { batch: Arc<FanOut>, indexes: Vec<u32>, partitions: u32 },
}

impl Share {
    pub(super) fn to_stage(&self) -> ShareToStage {
        let (batch, partitions) = match &self.messages {
            Messages::All { batch, .. } => (batch.clone(), 0),
            Messages::Selected { batch, indexes, partitions } => (batch.share(indexes), *partitions),
        };
        ShareToStage { queue_id: self.queue.get(), batch, partitions, ignore_message_ids: self.ignores_ids }
    }
}

impl Plan {
    pub(super) async fn of(node: &Parts, context: &RequestContext, changes: &Changes) -> Result<Self, Error> {
        let mut plan = Self::default();
        match changes {
            Changes::Named(batches, acks) => {
                for batch in batches {
                    plan.add_named(node, context, batch).await?;
                    check_copies(plan.bytes)?;
                }
                for acks in acks {
                    plan.add_named_acks(node, acks).await?;
                }
            }
            Changes::Routed(messages, acks) => plan.add_routed(node, messages, acks)?,
        }
        if plan.scope.queues.len() > TRANSACTION_QUEUES_MAX {
            return Err(too_large(TRANSACTION_QUEUES_MAX, "queues and partitions"));
        }
        // Waiting for an election after staging would hold up the queues of the other shards.
        for shard in &plan.scope.shards {
            node.router.route(context, *shard).await?;
        }
        Ok(plan)
    }

    /// Returns the confirms, given the outcomes of all shares in order.
    pub(super) fn confirms(&self, staged: impl Iterator<Item = StagedShare>) -> Vec<Confirm> {
        let mut confirms = self.confirms.clone();
        for (share, staged) in self.shards.values().flat_map(|shard| &shard.shares).zip(staged) {
            if let Messages::All { confirm: Some(position), .. } = share.messages {
                let (confirm, StagedShare { first_offset, discarded_messages }) =
                    (&mut confirms[position], staged);
                let duplicate = discarded_messages == confirm.count;
                *confirm = Confirm { first_offset, discarded_messages, duplicate, ..*confirm };
            }
        }
        confirms
    }

    pub(super) fn count_unrouted(&self, node: &Parts) {
        for (topic, count) in &self.unrouted {
            UNROUTED.add(topic, *count, node.handles.clock.monotonic());
        }
    }

    async fn add_named(
        &mut self,
        node: &Parts,
        context: &RequestContext,
        named: &TransactionBatch,
    ) -> Result<(), Error> {
        let Parts { handles, resolver, router, .. } = node;
        let (name, batch) = (&named.queue, named.batch.clone());
        let check = |priority_max| {
            let deliver_at_ms_max = handles.clock.wall_ms() + limits::DELAY_MS_MAX;
            let limits =
                MessageLimits { deliver_at_ms_max, ..MessageLimits::up_to(handles.message_bytes_max) };
            let checked = batch::check_with(
                &named.batch,
                &limits,
                Allowances::new(priority_max, FeatureLevel::TRANSACTIONS),
            );
            checked
                .map(|checked| Confirm { count: checked.count, ..Confirm::default() })
                .map_err(errors::from_batch)
        };
        let (confirm, fan_out) = match DestinationQuery::of_transaction(named)
            .find(resolver, context, name)
            .await?
        {
            ResolvedDestination::Queue(queue) => {
                let messages = Messages::All { batch, confirm: Some(self.confirms.len()) };
                self.confirms.push(check(queue.settings.priority_max)?);
                self.add_share(&queue, messages, named.ignore_message_ids);
                return Ok(());
            }
            ResolvedDestination::Partitioned(_) => {
                let first = resolver.find_queue(&partitions::name(name, 0)).await?;
                (check(first.settings.priority_max)?, FanOut::for_queue(batch, first.id))
            }
            ResolvedDestination::Topic => {
                if router.may_miss_changes() {
                    router.check_catalog().await?;
                }
                (check(None)?, self.route_through(node, name, batch)?)
            }
            ResolvedDestination::Reply(_) => {
                let message =
                    "a reply address stores nothing, so a transaction cannot publish to it; reply afterwards";
                return Err(errors::invalid_setting(message));
            }
        };
        let unrouted_messages = fan_out.unrouted;
        match unrouted_messages {
            0 => {}
            count if named.mandatory => return Err(not_routed(name, count)),
            count => self.unrouted.push((name.clone(), count)),
        }
        let routed_copies = u32::try_from(fan_out.selections.values().map(Selection::count).sum::<usize>())
            .unwrap_or(u32::MAX);
        self.confirms.push(Confirm { routed_copies, unrouted_messages, ..confirm });
        self.add_fan_out(node, fan_out, named.ignore_message_ids)
    }

    /// Stops routing at the limit: a batch for many queues would otherwise take far more memory than that allows.
    fn route_through(&self, node: &Parts, topic: &str, batch: Bytes) -> Result<FanOut, Error> {
        let (tables, mut bytes) = (&node.handles.routing_tables, self.bytes);
        let fan_out = FanOut::of(batch, |message, queues| {
            queues.clear();
            if bytes <= COPIES_BYTES_MAX {
                node.resolver.with_catalog(|catalog| tables.route(catalog, topic, message, queues));
                bytes += queues.len() * (message.len() + size_of::<MessageMeta>());
            }
        });
        check_copies(bytes).map(|()| fan_out)
    }

    async fn add_named_acks(&mut self, node: &Parts, acks: &TransactionAcks) -> Result<(), Error> {
        let (resolver, name) = (&node.resolver, &acks.queue);
        if acks.run.is_some() || resolver.partition_names(name).await.is_none() {
            match resolver.find_queue_with_id(name, acks.run.map_or(0, |run| run.queue_id)).await {
                Err(error) if is_not_found(&error) => {
                    return resolver.find_queue(name).await.and(Err(other_run(name)));
                }
                queue => self.add_acks(&queue?, acks, false),
            }
            return Ok(());
        }
        let mut tokens: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for token in &acks.lease_tokens {
            let split =
                token.split_once('/').and_then(|(partition, token)| Some((partition.parse().ok()?, token)));
            let (partition, token) = split.ok_or_else(|| malformed_token(name))?;
            tokens.entry(partition).or_default().push(token.to_owned());
        }
        for (partition, lease_tokens) in tokens {
            let queue = resolver.find_queue(&partitions::name(name, partition)).await?;
            // The guard has not allowed another queue that is merely named like a partition.
            queue.as_partition().ok_or_else(|| malformed_token(name))?;
            let acks =
                TransactionAcks { group: acks.group.clone(), lease_tokens, ..TransactionAcks::default() };
            self.add_acks(&queue, &acks, false);
        }
        Ok(())
    }

    fn add_routed(
        &mut self,
        node: &Parts,
        messages: &[RoutedMessages],
        acks: &[RunAcks],
    ) -> Result<(), Error> {
        for RoutedMessages { queue, is_whole, batch } in messages {
            let queue = node.resolver.known_queue_with_id(*queue)?;
            if *is_whole && queue.as_partition().is_some() {
                self.add_fan_out(node, FanOut::for_queue(batch.clone(), queue.id), false)?;
            } else {
                self.add_share(&queue, Messages::All { batch: batch.clone(), confirm: None }, false);
            }
        }
        for RunAcks { run, messages, skips_settled } in acks {
            let queue = match node.resolver.known_queue_with_id(QueueId::new(run.queue_id)) {
                Err(error) if is_not_found(&error) => continue,
                known => known?,
            };
            let ranges = messages.iter().map(|range| OffsetRange {
                first: range.first.get(),
                count: u32::try_from(range.count).expect("no consumer holds that many messages"),
            });
            let acks =
                TransactionAcks { run: Some(*run), ranges: ranges.collect(), ..TransactionAcks::default() };
            self.add_acks(&queue, &acks, *skips_settled);
        }
        Ok(())
    }

    fn add_fan_out(&mut self, node: &Parts, mut fan_out: FanOut, ignores_ids: bool) -> Result<(), Error> {
        let by_queue = mem::take(&mut fan_out.selections);
        let (batch, turn) = (Arc::new(fan_out), node.handles.connections.env().random().u64());
        for (queue, selection) in by_queue {
            let indexes = selection.indexes();
            let known = known_partitions(&node.handles.groups, queue);
            let (queues, partitioner) = known.ok_or_else(|| interrupted("a queue was deleted"))?;
            let partitions = partitioner.as_ref().map_or(0, Partitioner::partitions);
            let shares = match partitioner {
                Some(mut partitioner) => partitioner.share(turn, &indexes, &batch).indexes,
                None => [(0, indexes)].into(),
            };
            for (partition, indexes) in shares {
                let messages = Messages::Selected { batch: Arc::clone(&batch), indexes, partitions };
                self.add_share(&queues[partition as usize], messages, ignores_ids);
            }
        }
        Ok(())
    }

    fn add_share(&mut self, queue: &QueueRef, messages: Messages, ignores_ids: bool) {
        let (count, bytes) = match &messages {
            Messages::All { batch, .. } => (batch::encoded_messages(batch).count(), batch.len()),
            Messages::Selected { batch, indexes, .. } => (indexes.len(), batch.share_bytes(indexes)),
        };
        let bytes = bytes + count * size_of::<MessageMeta>() + SHARE_OVERHEAD_BYTES;
        self.bytes += bytes;
        self.shard_of(queue).shares.push(Share { queue: queue.id, messages, ignores_ids, bytes });
    }

    fn add_acks(&mut self, queue: &QueueRef, acks: &TransactionAcks, skips_settled: bool) {
        let acks = AcksToStage { queue_id: queue.id.get(), acks: acks.encode_to_vec().into(), skips_settled };
        self.shard_of(queue).acks.push(acks);
    }

    fn shard_of(&mut self, queue: &QueueRef) -> &mut ShardPlan {
        self.scope.queues.insert(queue.id);
        self.scope.shards.insert(queue.shard);
        self.shards.entry(queue.shard).or_default()
    }
}

fn check_copies(bytes: usize) -> Result<(), Error> {
    if bytes > COPIES_BYTES_MAX {
        return Err(too_large(COPIES_BYTES_MAX, "bytes in all copies of its messages"));
    }
    Ok(())
}
