//! Turns the catalog into the records of a checkpoint or a snapshot, and back.

use super::{
    super::{
        AccessKey, AccessRecord, CatalogQueueRecord, CatalogRecord, KafkaKey, KafkaStateRecord, Record,
        RecordKey, RestoreError, Settings,
    },
    Catalog, CatalogQueue, RecentChanges,
};

impl Catalog {
    /// Returns the whole state, in key order, for a snapshot.
    pub fn all_records(&self) -> Vec<(RecordKey, Record)> {
        let queues = self.queues.iter().map(|(name, queue)| {
            let key = RecordKey::CatalogQueue { queue: queue.queue };
            (key, Record::CatalogQueue(queue.record(name)))
        });
        let topics = self
            .topics
            .records()
            .map(|(topic, record)| (RecordKey::CatalogTopic { topic }, Record::CatalogTopic(record)));
        let nodes = self.nodes.iter();
        let nodes = nodes
            .map(|(node, record)| (RecordKey::CatalogNode { node }, Record::CatalogNode(record.clone())));
        let owners =
            self.usage.owners().map(|(queue, user)| (AccessKey::Owner(queue), AccessRecord::Owner(user)));
        let access = self.access.records().chain(owners);
        let access = access.map(|(key, record)| (RecordKey::Access(key), Record::Access(record)));
        let topology = self.topology.records();
        let topology = topology.map(|(key, record)| (RecordKey::Topology(key), Record::Topology(record)));
        let head = [(RecordKey::Catalog, self.head())];
        let mut records: Vec<_> =
            head.into_iter().chain(queues).chain(topics).chain(nodes).chain(access).chain(topology).collect();
        records.extend(self.invitations.iter().map(|(node, invitation)| {
            (RecordKey::Invitation { node }, Record::Invitation(invitation.clone()))
        }));
        records.extend(self.layout().map(|layout| (RecordKey::Layout, Record::Layout(layout.clone()))));
        records.extend(self.producer_ids());
        records.extend(self.restoration.records());
        records.sort_unstable_by_key(|(key, _)| *key);
        records
    }

    /// Takes the records that changed since the last call, or since the state was restored, in key order; `None` for
    /// those that are gone.
    pub fn take_changed_records(&mut self) -> Vec<(RecordKey, Option<Record>)> {
        let head = std::mem::take(&mut self.head_changed).then(|| (RecordKey::Catalog, Some(self.head())));
        let ids = self.producer_ids().filter(|_| head.is_some()).map(|(key, record)| (key, Some(record)));
        let queues = std::mem::take(&mut self.changed).into_iter();
        let queues = queues
            .map(|(queue, record)| (RecordKey::CatalogQueue { queue }, record.map(Record::CatalogQueue)));
        let topics = self.topics.take_changes().into_iter();
        let topics = topics
            .map(|(topic, record)| (RecordKey::CatalogTopic { topic }, record.map(Record::CatalogTopic)));
        let nodes = self.nodes.take_changes().into_iter();
        let nodes =
            nodes.map(|(node, record)| (RecordKey::CatalogNode { node }, record.map(Record::CatalogNode)));
        let owners = self.usage.take_changes().into_iter();
        let owners = owners.map(|(queue, user)| (AccessKey::Owner(queue), user.map(AccessRecord::Owner)));
        let invitations = self.invitations.take_changes().into_iter();
        let invitations = invitations
            .map(|(node, record)| (RecordKey::Invitation { node }, record.map(Record::Invitation)));
        let layout =
            self.nodes.take_changed_layout().map(|layout| (RecordKey::Layout, Some(Record::Layout(layout))));
        let access = self.access.take_changes().into_iter().chain(owners);
        let access = access.map(|(key, record)| (RecordKey::Access(key), record.map(Record::Access)));
        let topology = self.topology.take_changes().into_iter();
        let topology = topology.map(|(key, record)| (RecordKey::Topology(key), record.map(Record::Topology)));
        let mut changes: Vec<_> =
            head.into_iter().chain(queues).chain(topics).chain(nodes).chain(ids).collect();
        changes.extend(invitations.chain(layout).chain(access).chain(topology));
        changes.extend(self.restoration.take_changes());
        changes.sort_unstable_by_key(|(key, _)| *key);
        changes
    }

    /// Restores the state from its records, which may come in any order, except for staged definitions.
    ///
    /// # Errors
    /// When they are not the records of a catalog.
    pub fn from_records(records: impl Iterator<Item = (RecordKey, Record)>) -> Result<Self, RestoreError> {
        let mut catalog = Self::new();
        for (key, record) in records {
            match (key, record) {
                (RecordKey::Catalog, Record::Catalog(record)) => {
                    catalog.next_queue = record.next_queue;
                    catalog.revision = record.revision;
                    catalog.replicated_index = record.replicated_index;
                    catalog.topics.restore_next(record.next_topic);
                    catalog.nodes.restore_next(record.next_node);
                    catalog.nodes.restore_shard_replicas(record.shard_replicas);
                    catalog.nodes.restore_feature_level(record.feature_level);
                    catalog.unavailable_shards = record.unavailable_shards;
                }
                (RecordKey::CatalogQueue { queue }, Record::CatalogQueue(record)) => {
                    let CatalogQueueRecord { name, shard, settings, settings_revision, partitions_before } =
                        record;
                    if catalog.queues.contains_key(&name) {
                        return Err(RestoreError::Contradiction {
                            key,
                            what: "another queue has the same name",
                        });
                    }
                    let settings = catalog.common_settings.share(&settings);
                    let known = CatalogQueue { queue, shard, settings, settings_revision, partitions_before };
                    catalog.insert(name, known);
                }
                (RecordKey::CatalogTopic { topic }, Record::CatalogTopic(record)) => {
                    if !catalog.topics.restore(topic, record) {
                        return Err(RestoreError::Contradiction {
                            key,
                            what: "another topic has the same name",
                        });
                    }
                }
                (RecordKey::CatalogNode { node }, Record::CatalogNode(record)) => {
                    catalog.nodes.restore(node, record);
                }
                (RecordKey::Access(AccessKey::Owner(queue)), Record::Access(AccessRecord::Owner(user))) => {
                    catalog.usage.restore_owner(queue, user);
                }
                (RecordKey::Invitation { node }, Record::Invitation(invitation)) => {
                    catalog.invitations.restore(node, invitation);
                }
                (RecordKey::Layout, Record::Layout(layout)) => catalog.nodes.restore_layout(layout),
                (RecordKey::Access(part), Record::Access(record)) => {
                    let restored = catalog.access.restore(part, record);
                    restored.map_err(|what| RestoreError::Contradiction { key, what })?;
                }
                (RecordKey::Topology(part), Record::Topology(record)) => {
                    if !catalog.topology.restore(part, record) {
                        let what = "it repeats another declaration, or is of another kind than its key";
                        return Err(RestoreError::Contradiction { key, what });
                    }
                }
                (RecordKey::Kafka(_), Record::Kafka(KafkaStateRecord::ProducerIds { allocated_count })) => {
                    catalog.producer_id_count = allocated_count;
                }
                (RecordKey::Restore(part), Record::Restore(record)) => {
                    catalog.restoration.load(part, record)?;
                }
                _ => return Err(RestoreError::Misplaced(key)),
            }
        }
        catalog.recent = RecentChanges::starting_at(catalog.revision);
        catalog.policy_revision = catalog.revision;
        Ok(catalog)
    }

    fn producer_ids(&self) -> Option<(RecordKey, Record)> {
        let record = KafkaStateRecord::ProducerIds { allocated_count: self.producer_id_count };
        (self.producer_id_count > 0)
            .then_some((RecordKey::Kafka(KafkaKey::ProducerIds), Record::Kafka(record)))
    }

    fn head(&self) -> Record {
        Record::Catalog(CatalogRecord {
            next_queue: self.next_queue,
            revision: self.revision,
            replicated_index: self.replicated_index,
            next_topic: self.topics.next_id(),
            next_node: self.nodes.next_id(),
            shard_replicas: self.nodes.shard_replicas(),
            feature_level: self.nodes.feature_level(),
            unavailable_shards: self.unavailable_shards.clone(),
        })
    }
}

impl CatalogQueue {
    pub(super) fn record(&self, name: &str) -> CatalogQueueRecord {
        CatalogQueueRecord {
            name: name.to_owned(),
            shard: self.shard,
            settings: Settings::clone(&self.settings),
            settings_revision: self.settings_revision,
            partitions_before: self.partitions_before,
        }
    }
}
