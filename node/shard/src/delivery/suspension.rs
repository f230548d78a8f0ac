//! Suspends a queue's deliveries for a round of a redrive, and catches up with acks that no consumer has sent.

use std::sync::Arc;

use futures::{FutureExt as _, future};
use skein_node_core::{
    broker::{Group, Shard},
    dispatch::GroupKey,
    offsets::{OffsetRange, OffsetSet},
};
use skein_proto::ids::QueueId;
use tokio::sync::oneshot;

use super::{
    super::{redrive::Suspension, stored::StoredMessages},
    Deliverer, OrderedStep,
};

impl Deliverer {
    /// Suspends a queue. The caller learns of it once all earlier acks and expiries are applied.
    pub(super) fn suspend(&mut self, queue: QueueId, reply: oneshot::Sender<Suspension>) {
        let (owners, legacy): (Vec<_>, _) = self.group.replica().with_messages(|shard| {
            let Some(stored) = shard.queue(queue) else { return (Vec::new(), None) };
            let key = |group: &Group| GroupKey { queue, group: group.id() };
            (stored.groups_losing_redriven().map(key).collect(), stored.legacy_group().map(key))
        });
        let unacked = owners.into_iter().flat_map(|key| self.dispatcher.unacked_by_connected(key)).collect();
        let legacy = legacy.map(|key| self.dispatcher.counts(key));
        let is_legacy_group_in_use = legacy.is_some_and(|counts| counts.consumers > 0 || counts.leased > 0);
        let (suspension, ended) =
            Suspension::new(Arc::clone(&self.group), queue, unacked, is_legacy_group_in_use);
        self.dispatcher.suspend(queue, true);
        self.suspensions.push(ended.map(move |acked| (queue, acked.unwrap_or_default())).boxed());
        self.settling.push_back(future::ready(OrderedStep::Suspended(suspension, reply)).boxed());
    }

    /// Lets a queue deliver again, without the messages that were acked meanwhile.
    pub(super) fn end_suspension(&mut self, queue: QueueId, acked: &OffsetSet) {
        self.on_events();
        let replica = Arc::clone(self.group.replica());
        replica.with_messages(|shard| acked.iter().for_each(|range| self.skip_acked(shard, queue, range)));
        self.dispatcher.suspend(queue, false);
        self.touched.insert(queue);
    }

    /// Keeps each group of a queue from delivering the messages in a range that it has acked.
    pub(super) fn skip_acked(&mut self, shard: &Shard, queue: QueueId, range: OffsetRange) {
        for group in shard.queue(queue).into_iter().flat_map(|stored| stored.groups()) {
            for acked in group.acked_in(range) {
                self.dispatcher.skip(GroupKey { queue, group: group.id() }, acked, &StoredMessages(shard));
            }
        }
    }
}
