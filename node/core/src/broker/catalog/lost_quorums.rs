//! How the catalog deals with shards that have lost their quorum, and with entries that it has lost itself.

use std::collections::BTreeSet;

use skein_proto::ids::{NodeId, QueueId, ShardId};

use super::{Catalog, CatalogOutcome, RecentChanges};

/// More queue ids and revisions than the entries that a surviving replica lacks can have used.
const SKIPPED_IDS: u64 = 1 << 20;

/// The same for Kafka's producer ids, which nodes take a thousand at a time.
const SKIPPED_PRODUCER_IDS: u64 = 1 << 24;

/// The same for nodes. One that has joined in a lost entry then counts as removed.
const SKIPPED_NODE_IDS: u64 = 10;

impl Catalog {
    /// Returns the message shards that get no new queues, because they have no leader.
    #[doc(hidden)]
    pub const fn unavailable_shards(&self) -> &BTreeSet<ShardId> {
        &self.unavailable_shards
    }

    pub(super) fn set_unavailable_shards(&mut self, shards: &BTreeSet<ShardId>) -> CatalogOutcome {
        self.unavailable_shards.clone_from(shards);
        CatalogOutcome::Applied
    }

    /// Returns the available shards, or all of them if none is.
    pub(super) fn shards_for_new_queues(&self, initial_count: u32) -> impl Iterator<Item = ShardId> {
        let all = (1..=self.formed_shard_count(initial_count)).map(ShardId::new);
        let are_all_unavailable = all.clone().all(|shard| self.unavailable_shards.contains(&shard));
        all.filter(move |shard| are_all_unavailable || !self.unavailable_shards.contains(shard))
    }

    /// The shards may know queues, settings and producers from the lost entries. A new queue with such an id would
    /// inherit the messages of the old one.
    pub(super) fn skip_ids(&mut self) -> CatalogOutcome {
        // A restore of a cluster derives its ids from the next one, and no queue is created meanwhile.
        if !self.is_restoring() {
            // The lost entries may have ended a restore of one queue, and its shards may have closed what was staged.
            self.abort_restore();
            self.next_queue = QueueId::new(self.next_queue.get() + SKIPPED_IDS);
        }
        self.producer_id_count = self.producer_id_count.saturating_add(SKIPPED_PRODUCER_IDS);
        if self.nodes().next().is_some() {
            self.nodes.restore_next(NodeId::new(self.next_node().get() + SKIPPED_NODE_IDS));
        }
        self.revision += SKIPPED_IDS;
        self.recent = RecentChanges::starting_at(self.revision);
        CatalogOutcome::Applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::{CatalogCommand, EntryMeta, Settings};

    fn apply(catalog: &mut Catalog, command: CatalogCommand) -> CatalogOutcome {
        let entry = EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 };
        catalog.apply_entry(entry, &[command]).remove(0)
    }

    fn create(catalog: &mut Catalog, name: &str, partitions: u32) -> CatalogOutcome {
        let (name, settings) = (name.to_owned(), Settings { partitions, ..Settings::default() });
        apply(catalog, CatalogCommand::CreateQueue { name, settings, shard_count: 3, colocated_with: None })
    }

    #[test]
    fn new_queues_and_partitions_avoid_unavailable_shards_also_after_a_restart() {
        for (unavailable, loads) in [(&[1, 3][..], [0, 6, 0]), (&[1, 2, 3], [2, 2, 2])] {
            let mut catalog = Catalog::new();
            let shards = unavailable.iter().copied().map(ShardId::new).collect();
            apply(&mut catalog, CatalogCommand::SetUnavailableShards(shards));
            let mut catalog = Catalog::from_records(catalog.all_records().into_iter()).unwrap();
            create(&mut catalog, "plain", 0);
            create(&mut catalog, "split", 5);
            assert_eq!([1, 2, 3].map(|shard| catalog.shard_load(ShardId::new(shard))), loads);
        }
    }

    #[test]
    fn no_id_or_revision_of_a_lost_entry_is_used_again() {
        let (mut lost, mut survivor) = (Catalog::new(), Catalog::new());
        create(&mut lost, "lost", 500);
        apply(&mut lost, CatalogCommand::AllocateProducerIds { count: 100_000 });
        apply(&mut survivor, CatalogCommand::SkipIds);
        assert!(survivor.next_queue() > lost.next_queue() && survivor.revision() > lost.revision());
        assert!(survivor.producer_id_count > lost.producer_id_count);
        assert_eq!(survivor.queues_changed_since(0), None, "shards must look for queues to close");
    }
}
