//! Partitioned queues in the catalog. Such a queue exists only as its partitions, which are queues themselves, all with
//! the same settings.

use std::collections::BTreeMap;

use skein_proto::{
    ids::{ShardId, UserId},
    limits::PARTITIONS_RESERVED,
    partitions,
};

use super::{Catalog, CatalogOutcome, CatalogQueue, Settings};

impl Catalog {
    /// Returns how many partitions a queue has; `None` if it is not partitioned.
    pub fn partitions(&self, name: &str) -> Option<u32> {
        self.first_partition(name).map(|first| first.settings.partitions)
    }

    /// Returns the queue of this name, or the first partition if the queue is partitioned.
    pub fn queue_or_first_partition(&self, name: &str) -> Option<&CatalogQueue> {
        self.queue(name).or_else(|| self.first_partition(name))
    }

    fn first_partition(&self, name: &str) -> Option<&CatalogQueue> {
        self.queue(&partitions::name(name, 0)).filter(|first| first.settings.partitions > 0)
    }

    /// Returns the partitioned queue that has a partition of this name, or reserves the name for one. `None` if an
    /// ordinary queue had the name first.
    pub fn partitioned_queue_of<'a>(&self, name: &'a str) -> Option<&'a str> {
        let (queue, number) = partitions::parse(name)?;
        let is_ordinary = self.queue(name).is_some_and(|own| own.settings.partitions == 0);
        self.partitions(queue)
            .filter(|count| !is_ordinary && number < PARTITIONS_RESERVED.max(*count))
            .map(|_| queue)
    }

    pub(super) fn create_partitions(
        &mut self,
        name: &str,
        settings: &Settings,
        shard_count: u32,
        owner: Option<UserId>,
    ) -> CatalogOutcome {
        if let Some(refused) = self.refuse_partitions(name, 0, settings, owner) {
            return refused;
        }
        self.revision += 1;
        self.add_partitions(name, 0, settings, shard_count, owner);
        match self.queue(&partitions::name(name, 0)) {
            Some(&CatalogQueue { queue, shard, .. }) => CatalogOutcome::Created { queue, shard },
            None => CatalogOutcome::NotFound,
        }
    }

    pub(super) fn update_partitions(
        &mut self,
        name: &str,
        existing: u32,
        settings: &Settings,
        shard_count: u32,
    ) -> CatalogOutcome {
        // New partitions belong to the owner of the queue, whoever adds them.
        let owner = self.first_partition(name).and_then(|first| self.owner_of(first.queue));
        if let Some(refused) = self.refuse_partitions(name, existing, settings, owner) {
            return refused;
        }
        self.revision += 1;
        for partition in 0..existing {
            self.change_settings(&partitions::name(name, partition), settings);
        }
        self.add_partitions(name, existing, settings, shard_count, owner);
        match self.queue(&partitions::name(name, 0)) {
            Some(&CatalogQueue { queue, shard, settings_revision: revision, .. }) => {
                CatalogOutcome::Updated { queue, shard, revision }
            }
            None => CatalogOutcome::NotFound,
        }
    }

    /// Adds partitions, each in the shard with the fewest queues. With a layout, the queue's own partitions count
    /// first: otherwise all would go to the shards that were just added.
    fn add_partitions(
        &mut self,
        name: &str,
        existing: u32,
        settings: &Settings,
        shard_count: u32,
        owner: Option<UserId>,
    ) {
        let mut own: BTreeMap<_, u32> =
            self.shards_for_new_queues(shard_count).map(|shard| (shard, 0)).collect();
        let weight = u32::from(self.layout().is_some());
        for older in (0..existing).filter_map(|partition| self.queue(&partitions::name(name, partition))) {
            own.entry(older.shard).and_modify(|count| *count += weight);
        }
        for partition in existing..settings.partitions {
            let least = own.iter().min_by_key(|(shard, count)| (**count, self.shard_load(**shard)));
            let shard = least.map_or(ShardId::new(1), |(shard, _)| *shard);
            own.entry(shard).and_modify(|count| *count += weight);
            self.add_queue(&partitions::name(name, partition), settings, shard, existing, owner);
        }
    }

    /// Returns why there cannot be as many partitions as these settings say, of which `existing` exist already.
    pub(super) fn refuse_partitions(
        &self,
        name: &str,
        existing: u32,
        settings: &Settings,
        owner: Option<UserId>,
    ) -> Option<CatalogOutcome> {
        let names = (0..settings.partitions).map(|partition| partitions::name(name, partition));
        for (partition, name) in (0..).zip(names) {
            let is_taken = self.queue_or_first_partition(&name).is_some() || self.topics.get(&name).is_some();
            if partition >= existing && is_taken {
                return Some(CatalogOutcome::PartitionNameTaken { name });
            }
            if let Some(refused) = self.refuse_dead_letter_queue(&name, settings) {
                return Some(refused);
            }
        }
        let added = settings.partitions.saturating_sub(existing);
        self.usage.refuse(self.access(), name, owner, added).map(CatalogOutcome::Access)
    }
}
