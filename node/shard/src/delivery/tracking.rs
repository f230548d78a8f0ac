//! Keeps the summaries of tracked groups ahead of their deliveries, and holds a group back until they are.

use skein_node_core::{
    broker::{Command, Queue, QueueChange, Shard},
    dispatch::{ConsumerId, ConsumerOptions, Credit, GroupKey},
};
use skein_proto::{features::FeatureLevel, ids::QueueId};
use tokio::sync::oneshot;

use super::{
    super::{
        handle::{JoinError, SubscribeReply},
        tracked_group::{ConsumerCounts, TrackedGroup},
    },
    Deliverer,
};

/// A consumer that gets its credit and its answer once a replicated summary counts it. So the next leader knows of
/// every consumer that was told that it is one, and the others need not wait meanwhile.
pub(super) struct PendingConsumer {
    pub(super) credit: Credit,
    pub(super) subscribed: SubscribeReply,
    pub(super) reply: oneshot::Sender<Result<SubscribeReply, JoinError>>,
}

impl Deliverer {
    /// Takes over the consumer summaries that earlier leaders replicated for a queue.
    pub(super) fn take_over(&mut self, queue: &Queue, now_ms: u64) {
        if queue.is_retired() {
            self.move_dead_letters_of(queue);
            self.touched.insert(queue.id());
            return;
        }
        for key in keys_of(queue) {
            let Some(stored) = queue.consumer_summary(key.group) else { continue };
            let active = (stored.active != 0).then_some(ConsumerId::new(stored.active));
            self.dispatcher.await_consumers(key, stored.streams, active);
            self.tracked.insert(key, TrackedGroup::take_over(queue, key.group, stored, now_ms));
            self.touched.insert(key.queue);
        }
        self.follow_settings(queue);
    }

    /// Begins or ends to watch the limits of a queue, whose settings or groups have changed.
    pub(super) fn follow_settings(&mut self, queue: &Queue) {
        let has_limits = queue.limits_ready();
        for key in keys_of(queue) {
            self.dispatcher.watch(key, has_limits);
            if has_limits || queue.consumer_summary(key.group).is_some() {
                self.track(queue, key);
            }
        }
        if queue.settings().declaration.is_some() {
            self.touched.insert(queue.id());
        }
    }

    /// Notes that a consumer has joined a group. `stays` is false for one that takes messages only once.
    pub(super) fn track_consumer(
        &mut self,
        shard: &Shard,
        key: GroupKey,
        options: ConsumerOptions,
        stays: bool,
    ) {
        let Some(queue) = shard.queue(key.queue) else { return };
        let settings = queue.settings();
        if settings.declaration.is_some()
            || options != ConsumerOptions::default()
            || self.tracked.contains_key(&key)
        {
            let tracked = self.track(queue, key);
            if stays && !options.polls && settings.is_auto_delete() {
                tracked.on_consumer();
            }
        }
    }

    pub(super) fn track(&mut self, queue: &Queue, key: GroupKey) -> &mut TrackedGroup {
        self.touched.insert(key.queue);
        let new = || TrackedGroup::new(queue.consumer_summary(key.group).unwrap_or_default());
        self.tracked.entry(key).or_insert_with(new)
    }

    /// Returns a group if it is tracked, and has its queue looked at in this turn.
    pub(super) fn touch(&mut self, key: GroupKey) -> Option<&mut TrackedGroup> {
        let tracked = self.tracked.get_mut(&key)?;
        self.touched.insert(key.queue);
        Some(tracked)
    }

    /// Like [`Deliverer::touch`], for the group of a consumer.
    pub(super) fn touch_group_of(&mut self, consumer: ConsumerId) {
        if let Some(key) = self.dispatcher.group_of(consumer) {
            self.touch(key);
        }
    }

    pub(super) fn tracked_keys(&self, queue: QueueId) -> Vec<GroupKey> {
        self.tracked.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect()
    }

    /// Lets the joining consumers begin that are counted, and those whose group is gone.
    pub(super) fn admit_joining(&mut self, shard: &Shard, replicates: bool) {
        for &queue in &self.touched {
            let keys: Vec<_> = self.joining.range(GroupKey::all_of(queue)).map(|(key, _)| *key).collect();
            for key in keys {
                let stored = shard.queue(queue).and_then(|queue| queue.consumer_summary(key.group));
                let tracked = self.tracked.get_mut(&key).zip(stored);
                let newest_counted = tracked.and_then(|(tracked, stored)| tracked.newest_counted(stored));
                for joining in self.joining.remove(&key).unwrap_or_default() {
                    let consumer = joining.subscribed.consumer;
                    let is_there = self.dispatcher.group_of(consumer).is_some();
                    if replicates && is_there && newest_counted < Some(consumer) {
                        self.joining.entry(key).or_default().push(joining);
                    } else if joining.reply.send(Ok(joining.subscribed)).is_ok() {
                        self.dispatcher.set_credit(consumer, joining.credit);
                    }
                }
            }
        }
    }

    /// Holds back the groups that must not deliver now, and lets the others go on.
    pub(super) fn update_holds(&mut self, shard: &Shard, replicates: bool) {
        for &queue in &self.touched {
            for (&key, tracked) in self.tracked.range(GroupKey::all_of(queue)) {
                let stored = shard.queue(queue).and_then(|queue| queue.consumer_summary(key.group));
                let is_covered =
                    !replicates || tracked.is_covered(&self.census(key), stored.unwrap_or_default());
                self.dispatcher.hold(key, !is_covered || tracked.awaits_requeued());
            }
        }
    }

    /// Whether summaries can be replicated. This node may learn of the feature level after its shard has.
    pub(super) fn replicates_summaries(&self) -> bool {
        self.group.feature_level() >= FeatureLevel::AMQP
    }

    /// Replicates the summary of a group, if it has changed.
    pub(super) async fn summarize(&mut self, key: GroupKey, rejects_by_ready: bool) {
        if !self.replicates_summaries() {
            return;
        }
        let (census, exempt) =
            (self.census(key), if rejects_by_ready { self.dispatcher.exempt_count(key) } else { 0 });
        if let Some(summary) =
            self.tracked.get_mut(&key).and_then(|tracked| tracked.next_summary(&census, exempt))
        {
            let change = QueueChange::Summarize { group: key.group, summary };
            self.propose(&Command::Change { queue: key.queue, change }, Vec::new(), None).await;
        }
    }

    fn census(&self, key: GroupKey) -> ConsumerCounts {
        let (streams, newest) = self.members.census(key);
        let joining = self.joining.get(&key).map_or(&[][..], Vec::as_slice);
        ConsumerCounts {
            streams,
            newest,
            fingerprint: self.members.fingerprint(key),
            occupancy: self.dispatcher.occupancy(key),
            joining: u32::try_from(joining.len()).unwrap_or(u32::MAX),
            joining_credit: joining.iter().map(|joining| u64::from(joining.credit.messages)).sum(),
        }
    }
}

/// Returns the keys of a queue's groups.
pub(super) fn keys_of(queue: &Queue) -> impl Iterator<Item = GroupKey> {
    queue.groups().map(|group| GroupKey { queue: queue.id(), group: group.id() })
}
