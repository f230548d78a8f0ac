//! Derives a partition's leader epoch from its shard's Raft term.
//!
//! librdkafka ignores metadata with a lower epoch than it knows for a topic's name, even if the topic is a new one.
//! Terms differ between shards, and begin anew in a new cluster. So each queue adds a base to the term, which rises
//! with the queue's id and with each restore.

use skein_node_core::broker::{Catalog, Shard};
use skein_node_service_base::resolver::QueueRef;
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
};

/// How far apart the bases of consecutive queues are: more than the terms of a cluster's shards differ.
const TERMS_PER_QUEUE: u64 = 1 << 10;

/// A restore counts as this many queues, since the old cluster may have created some after its backup.
const QUEUES_PER_RESTORE: u64 = 1 << 10;

/// Bases wrap after this many queues, which leaves half of Kafka's 31 bits to the term. A topic that is created again
/// across that point gets a lower epoch, as it does in Kafka.
const QUEUES_UNTIL_WRAP: u64 = 1 << 20;

/// The values that determine the leader and the leader epoch of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// The shard that holds the partition.
    pub shard: ShardId,
    pub(crate) epoch_base: u64,
}

impl Placement {
    pub(crate) fn of(queue: &QueueRef, catalog: &Catalog) -> Self {
        // Older nodes take the bare term for the epoch, and all nodes must agree.
        let has_base = catalog.feature_level() >= FeatureLevel::KAFKA_RECOVERY;
        let epoch_base = if has_base { base(queue.id, catalog.restore_count()) } else { 0 };
        Self { shard: queue.shard, epoch_base }
    }

    /// Returns the leader epoch in a term of the shard.
    pub(crate) fn epoch(self, term: u64) -> i32 {
        i32::try_from(self.epoch_base.saturating_add(term)).unwrap_or(i32::MAX)
    }

    /// Returns the term of a leader epoch; `None` if that is from another topic of this name, or another cluster.
    pub(crate) fn term_of(self, epoch: i32, current_term: u64) -> Option<u64> {
        u64::try_from(epoch).ok()?.checked_sub(self.epoch_base).filter(|term| *term <= current_term)
    }

    /// Returns the leader epoch that is served with records and offsets. Clients keep it with their position, and ask
    /// each new leader where it ends. Even old records get the current one, or kafka-python 3.0.0 would stall.
    pub(crate) fn served_epoch(self, shard: &Shard, term: u64) -> i32 {
        // Older nodes would send the reader of a recreated topic to its end.
        if shard.feature_level() >= FeatureLevel::LOST_QUORUMS { self.epoch(term) } else { -1 }
    }
}

const fn base(queue: QueueId, restore_count: u64) -> u64 {
    queue.get().wrapping_add(restore_count * QUEUES_PER_RESTORE) % QUEUES_UNTIL_WRAP * TERMS_PER_QUEUE
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(queue: u64, restore_count: u64, term: u64) -> i32 {
        Placement { shard: ShardId::new(1), epoch_base: base(QueueId::new(queue), restore_count) }.epoch(term)
    }

    #[test]
    fn a_newer_or_restored_queue_has_a_higher_epoch_in_a_lower_term() {
        assert!(epoch(8, 0, 1) > epoch(7, 0, 1_000));
        assert!(epoch(7, 1, 1) > epoch(1_000, 0, 1_000));
    }

    #[test]
    fn only_its_own_epochs_have_a_term() {
        let placement = Placement { shard: ShardId::new(1), epoch_base: 2_048 };
        let terms = [-1, 2_047, 2_048, 2_051, 2_052].map(|epoch| placement.term_of(epoch, 3));
        assert_eq!(terms, [None, None, Some(0), Some(3), None]);
    }

    #[test]
    fn every_queue_has_room_for_its_terms() {
        for queue in [QUEUES_UNTIL_WRAP - 1, QUEUES_UNTIL_WRAP, u64::MAX] {
            assert!(epoch(queue, 0, 1 << 30) > epoch(queue, 0, (1 << 30) - 1));
        }
    }
}
