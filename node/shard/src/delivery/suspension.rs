//! Suspends a queue's deliveries for a round of a redrive, and catches up with acks that no consumer has sent.

use std::sync::Arc;

use futures::FutureExt as _;
use skein_node_core::{broker::Group, dispatch::GroupKey, offsets::OffsetSet};
use skein_proto::ids::QueueId;
use tokio::sync::oneshot;

use super::{
    super::{apply_events::skip_acked, redrive::Suspension, stored::held_acks},
    Deliverer, OrderedStep,
};

impl Deliverer {
    /// Suspends a queue. The caller learns of it once all earlier acks and expiries are applied.
    pub(super) fn suspend(&mut self, queue: QueueId, reply: oneshot::Sender<Suspension>) {
        let (unacked, legacy) = self.group.replica().with_messages(|shard| {
            let Some(stored) = shard.queue(queue) else { return (OffsetSet::new(), None) };
            let key = |group: &Group| GroupKey { queue, group: group.id() };
            let unacked = stored.groups_losing_redriven().flat_map(|group| {
                // A transaction's acks outlive the consumer's connection.
                let held = held_acks(stored, group.id()).flat_map(|held| held.messages.iter());
                held.chain(self.dispatcher.unacked_by_connected(key(group)))
            });
            (unacked.collect(), stored.legacy_group().map(key))
        });
        let legacy = legacy.map(|key| self.dispatcher.counts(key));
        let is_legacy_group_in_use = legacy.is_some_and(|counts| counts.consumers > 0 || counts.leased > 0);
        let (suspension, ended) =
            Suspension::new(Arc::clone(&self.group), queue, unacked, is_legacy_group_in_use);
        self.dispatcher.suspend(queue, true);
        self.suspensions.push(ended.map(move |acked| (queue, acked.unwrap_or_default())).boxed());
        self.after_settlements(OrderedStep::Suspended(suspension, reply));
    }

    /// Lets a queue deliver again, without the messages that were acked meanwhile.
    pub(super) fn end_suspension(&mut self, queue: QueueId, acked: &OffsetSet) {
        self.on_events();
        let replica = Arc::clone(self.group.replica());
        replica.with_messages(|shard| {
            acked.iter().for_each(|range| skip_acked(&mut self.dispatcher, shard, queue, range));
        });
        self.dispatcher.suspend(queue, false);
        self.touched.insert(queue);
    }
}
