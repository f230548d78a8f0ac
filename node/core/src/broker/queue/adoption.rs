//! Builds a queue from the parts of a backup, each of which is checked against those before it.

use std::sync::Arc;

use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, QueueId},
    limits::{PARTITIONS_MAX, QUEUE_GROUPS_MAX, is_valid_name},
};

use super::{
    ERASED_RECORD, Group, Growth, Queue, REDRIVEN_RECORD, earlier_ttls::EARLIER_TTLS_MAX,
    retention::BLOCK_MESSAGES_MAX,
};
use crate::broker::{
    Block, GroupRecord, IdsRecord, LogTime, QueueRecord, Settings,
    restore::{COUNT_MAX, VALUE_MAX, require},
};

impl Queue {
    /// Creates a queue without messages or groups. Its settings count as older than any that the catalog has.
    pub(in crate::broker) fn staged(
        id: QueueId,
        head: &QueueRecord,
        settings: Arc<Settings>,
        feature_level: FeatureLevel,
    ) -> Result<Self, &'static str> {
        let is_sound = |barrier: &Growth| {
            barrier.from < barrier.to && barrier.to <= PARTITIONS_MAX && barrier.at <= head.next_offset
        };
        let are_sound = head.growths.len() <= PARTITIONS_MAX as usize && head.growths.iter().all(is_sound);
        require(are_sound, "its expansion barriers are impossible")?;
        let ttls_max = if feature_level >= FeatureLevel::EARLIER_TTLS { EARLIER_TTLS_MAX } else { 0 };
        let are_sound = head.earlier_ttls.len() <= ttls_max
            && head.earlier_ttls.iter().all(|earlier| earlier.end <= head.next_offset);
        require(are_sound, "its earlier times to live are impossible at this feature level")?;
        let is_in_range = head.next_offset.get() <= COUNT_MAX && head.next_group.get() <= u32::MAX / 2;
        require(is_in_range, "its counters are too high")?;
        let record = QueueRecord {
            next_block: 0,
            first_id: 0,
            settings_revision: 0,
            used_index: 0,
            is_retired: false,
            has_forgotten_producers: true,
            ..head.clone()
        };
        Self::restore_head(id, record, settings, feature_level).map_err(|_| "it begins after its end")
    }

    pub(in crate::broker) fn adopt_block(&mut self, mut block: Block) -> Result<(), &'static str> {
        let has_messages = (1..=BLOCK_MESSAGES_MAX).contains(&(block.count as usize));
        require(has_messages, "a block has no messages, or too many")?;
        let is_inside = block.first < self.next_offset && block.end() <= self.next_offset;
        require(is_inside, "it has blocks after its end")?;
        let times_ms = block.properties.ttl_ms.max(block.properties.deliver_at_ms);
        require(times_ms <= VALUE_MAX, "a block has an impossible time")?;
        match self.blocks.back() {
            Some(back) => {
                require(back.end <= block.first, "its blocks are not in order")?;
                block.published_at_ms = block.published_at_ms.max(back.published_at_ms);
            }
            None => {
                let is_first = block.first <= self.first_offset && self.first_offset < block.end();
                require(is_first, "its first block is missing")?;
            }
        }
        self.blocks.push(block);
        Ok(())
    }

    /// Creates a group, or adds ranges to it.
    pub(in crate::broker) fn adopt_group(
        &mut self,
        id: GroupId,
        record: &GroupRecord,
    ) -> Result<(), &'static str> {
        if id == REDRIVEN_RECORD {
            self.changed_groups.insert(id);
            return self.restore_redriven(record);
        }
        if id == ERASED_RECORD {
            self.erased_in(record)?.iter().for_each(|range| self.blocks.erase(*range));
            return Ok(());
        }
        if !self.groups.contains_key(&id) {
            let is_inside = (self.first_offset..=self.next_offset).contains(&record.acked_floor);
            require(is_inside && id < self.next_group, "a group lies outside it")?;
            require(self.groups.len() < QUEUE_GROUPS_MAX, "it has too many groups")?;
            let is_named = is_valid_name(&record.name) && self.group_by_name(&record.name).is_none();
            require(is_named, "a group has an invalid name, or that of another")?;
            self.groups.insert(id, Box::new(Group::staged(id, record)?));
        }
        self.changed_groups.insert(id);
        let next_offset = self.next_offset;
        self.groups.get_mut(&id).map_or(Ok(()), |group| group.adopt_ranges(record, next_offset))
    }

    /// Remembers ids, which come with their ages, oldest first.
    pub(in crate::broker) fn adopt_ids(
        &mut self,
        record: &IdsRecord,
        time: LogTime,
    ) -> Result<(), &'static str> {
        require(self.ids.has_capacity(record.ids.len()), "it remembers too many ids")?;
        let mut ids = record.ids.iter();
        let are_new = ids.all(|&(age_ms, id)| self.ids.adopt(id, time.passed_ms.saturating_sub(age_ms)));
        require(are_new, "it remembers an id twice")
    }

    /// Forgets additions of partitions that came after the catalog was backed up.
    pub(in crate::broker) fn forget_barriers_beyond(&mut self, partitions: u32) {
        if partitions < self.settings.partitions {
            self.growths.retain(|barrier| barrier.to <= partitions);
        }
    }
}
