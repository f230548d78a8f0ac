//! Works out why a group's messages wait. Runs only when somebody asks, and costs deliveries nothing.

use skein_proto::ids::QueueId;

use super::Dispatcher;
use crate::dispatch::{BlockReason, ConsumerId, ConsumerLoad, GroupKey, Now, Waits, group::Group};

/// The most runs of delayed messages that are looked at, which takes about a millisecond. Further messages count with
/// the kind that has more.
const DELAYED_RUNS_MAX: usize = 100_000;

impl Dispatcher {
    /// Returns why a group's messages wait. `ready` is how many are ready, without holes that it has not come across.
    pub fn waits(&self, key: GroupKey, ready: u64, now: Now) -> Waits {
        let mut waits = Waits::default();
        let Some(group) = self.groups.get(&key) else { return waits };
        for (count, delay) in group.delayed_runs().take(DELAYED_RUNS_MAX) {
            let kind = if delay.attempts > 0 { &mut waits.backoff } else { &mut waits.scheduled };
            kind.add(count, delay.not_before_ms);
        }
        let rest = group.delayed_count() - waits.backoff.count - waits.scheduled.count;
        let is_mostly_backoff = waits.backoff.count > waits.scheduled.count;
        (if is_mostly_backoff { &mut waits.backoff } else { &mut waits.scheduled }).count += rest;

        // Without a consumer, keys are beside the point.
        waits.behind_key = if group.attached.is_empty() { 0 } else { group.behind_key_count().min(ready) };
        let deliverable = ready - waits.behind_key;
        if deliverable == 0 {
            return waits;
        }
        if group.paused_until_ms > now.steady_ms && !group.attached.is_empty() {
            waits.backoff.add(deliverable, now.wall_ms + (group.paused_until_ms - now.steady_ms));
        } else {
            waits.ready = self.obstacle(group).map(|obstacle| (obstacle, deliverable));
        }
        waits
    }

    /// Returns the load of a consumer that is handed messages as they come.
    pub fn load_of(&self, id: ConsumerId) -> Option<ConsumerLoad> {
        let consumer = self.consumers.get(&id).filter(|consumer| consumer.is_attached())?;
        let active = self.groups.get(&consumer.key)?.active;
        let (unacked_messages, unacked_bytes) = consumer.unacked();
        Some(ConsumerLoad {
            unacked_messages,
            unacked_bytes,
            credit: consumer.credit,
            priority: consumer.priority,
            is_standby: active.is_some_and(|active| active != id),
        })
    }

    /// Returns the queue and the number of consumers of each group that has any.
    pub fn consumer_counts(&self) -> impl Iterator<Item = (QueueId, u64)> {
        let counts = self.groups.iter().map(|(key, group)| (key.queue, group.attached.len() as u64));
        counts.filter(|(_, count)| *count > 0)
    }

    fn obstacle(&self, group: &Group) -> Option<BlockReason> {
        let takes = |id: ConsumerId| {
            self.consumers
                .get(&id)
                .is_some_and(|consumer| consumer.takes_more() && group.may_take(id, consumer))
        };
        if group.grace_until_ms > 0 {
            Some(BlockReason::Grace)
        } else if group.attached.is_empty() {
            Some(BlockReason::NoConsumer)
        } else if group.is_held || group.is_suspended || group.round_robin.ready().any(takes) {
            None
        } else if group.round_robin.has_isolated() {
            Some(BlockReason::Isolation)
        } else if group.active.is_some() && group.attached.len() > 1 {
            Some(BlockReason::SingleActive)
        } else {
            Some(BlockReason::NoCredit)
        }
    }
}
