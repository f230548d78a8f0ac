//! From feature level 2 on, a shard parks messages, and counts those that it drops.
//!
//! Below that level, drops are counted in memory only: records must stay what a node of the first release writes.

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, QueueId},
};

use super::{Event, Outcome, Shard};
use crate::broker::{DropCounts, Loss, Losses, Unpark};

impl Shard {
    /// Returns the level whose rules the shard applies. Its leader raises it after the cluster's.
    pub fn feature_level(&self) -> FeatureLevel {
        self.raised_to.unwrap_or(FeatureLevel::FIRST)
    }

    /// Returns how many messages its queues have dropped, including the queues that are deleted.
    pub const fn drops(&self) -> DropCounts {
        self.drops
    }

    /// Takes the counts of messages dropped or parked since the last call.
    pub fn take_losses(&mut self) -> Losses {
        std::mem::take(&mut self.losses)
    }

    /// Returns the queues with messages that have been parked for as long as they may.
    pub fn parking_due(&mut self, now_ms: u64) -> Vec<QueueId> {
        self.parking_queues.retain(|id| self.queues.get(id).is_some_and(|queue| queue.has_parked()));
        let now_ms = self.aging_ms(now_ms);
        let is_due = |id: &QueueId| self.queue(*id).is_some_and(|queue| queue.has_expired_parked(now_ms));
        self.parking_queues.iter().copied().filter(is_due).collect()
    }

    pub(super) fn raise_feature_level(&mut self, level: FeatureLevel) -> Outcome {
        if level > self.feature_level() {
            // State that was not checkpointed differs between replicas.
            self.drops = self.saved_drops();
            self.raised_to = Some(level);
            self.queues.values_mut().for_each(|queue| queue.raise_feature_level(level));
        }
        Outcome::FeatureLevelRaised
    }

    pub(super) fn saved_drops(&self) -> DropCounts {
        if self.feature_level() >= FeatureLevel::PARKING { self.drops } else { DropCounts::default() }
    }

    pub(super) fn unpark(&mut self, id: QueueId, unpark: Unpark) -> Outcome {
        let Some(queue) = self.change_queue(id) else {
            return Outcome::QueueNotFound;
        };
        let Some(unparked) = queue.unpark(unpark) else {
            return Outcome::GroupNotFound;
        };
        for &(group, range) in unparked.iter().filter(|_| !unpark.discard) {
            self.note(Event::Returned { queue: id, group, range, attempts: 0, not_before_ms: 0 });
        }
        Outcome::Unparked { messages: unparked.iter().map(|(_, range)| range.count).sum() }
    }

    pub(super) fn note_loss(&mut self, id: QueueId, group: Option<GroupId>, loss: Loss) {
        if loss == Loss::default() {
            return;
        }
        if let Some(queue) = self.change_queue(id) {
            queue.count_drops(loss.dropped);
        }
        if loss.parked > 0 {
            self.parking_queues.insert(id);
        }
        self.drops += loss.dropped;
        self.traffic.count_dropped(id, loss.dropped.0.into_iter().fold(0, u64::saturating_add));
        self.losses.add((id, group), loss);
    }
}
