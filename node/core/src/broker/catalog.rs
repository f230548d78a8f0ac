//! The state of shard 0: which queues there are, which shard carries each, and the cluster's nodes and users.

mod checkpoint;
mod definitions;
mod lost_quorums;
mod partitioned;
mod promotion;
mod recent;
mod restoration;
mod topics;
mod topology;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, QueueId, ShardId, UserId},
    names, partitions,
};

use self::{recent::RecentChanges, restoration::Restoration, usage::Usage};
use super::{
    Access, AccessCommand, AccessOutcome, CatalogCommand, CatalogOutcome, CatalogQueueRecord, ClusterNode,
    ConnectionId, Destination, EntryMeta, Invitation, InvitationCommand, InvitationOutcome, Layout,
    NodeCommand, NodeOutcome, RestoreOutcome, Settings, Topic, access::AccessStore, invitations::Invitations,
    nodes::Nodes, settings::CommonSettings, topics::Topics, topology::Topology,
};

/// The names, ids, places and settings of all queues; the topics; the nodes; the users and namespaces.
#[derive(Debug)]
pub struct Catalog {
    /// Boxed, since tree nodes have more room than they use.
    queues: BTreeMap<String, Box<CatalogQueue>>,
    /// The names of the queues, by id.
    queue_names: BTreeMap<QueueId, String>,
    topics: Topics,
    topology: Topology,
    /// No policy has changed since this revision. Not replicated.
    policy_revision: u64,
    /// The exclusive queues, by their connections. Derived from `queues`.
    exclusive: BTreeSet<(ConnectionId, QueueId)>,
    nodes: Nodes,
    invitations: Invitations,
    access: AccessStore,
    usage: Usage,
    restoration: Restoration,
    next_queue: QueueId,
    revision: u64,
    replicated_index: u64,
    /// How many ids Kafka producers have got. Nothing reads it from a replica, so it is no part of a revision.
    producer_id_count: u64,
    /// How many queues each shard carries. Derived from `queues`.
    shard_loads: BTreeMap<ShardId, u64>,
    /// The message shards that get no new queues.
    unavailable_shards: BTreeSet<ShardId>,
    /// For each dead-letter queue, the names of the queues that name it. Derived from `queues`.
    dead_letter_sources: BTreeMap<String, BTreeSet<String>>,
    head_changed: bool,
    /// Queues created, changed or deleted since the last checkpoint.
    changed: BTreeMap<QueueId, Option<CatalogQueueRecord>>,
    recent: RecentChanges,
    common_settings: CommonSettings,
}

/// A queue as the catalog knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogQueue {
    /// Its id, never given to another queue.
    pub queue: QueueId,
    /// The shard that carries it.
    pub shard: ShardId,
    /// How it behaves.
    pub settings: Arc<Settings>,
    /// The catalog's revision when the queue got its settings.
    pub settings_revision: u64,
    /// For a partition: how many there were before it was added; 0 for those that were there from the beginning.
    pub partitions_before: u32,
}

impl CatalogQueue {
    /// Returns the only connection that may use the queue, if it is exclusive.
    pub fn exclusive_to(&self) -> Option<ConnectionId> {
        self.settings.declaration.as_ref()?.exclusive_to
    }
}

impl Catalog {
    /// Creates a catalog without queues.
    pub fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
            queue_names: BTreeMap::new(),
            topics: Topics::new(),
            topology: Topology::default(),
            policy_revision: 0,
            exclusive: BTreeSet::new(),
            nodes: Nodes::new(),
            invitations: Invitations::default(),
            access: AccessStore::new(),
            usage: Usage::default(),
            restoration: Restoration::default(),
            next_queue: QueueId::new(1),
            revision: 0,
            replicated_index: 0,
            producer_id_count: 0,
            shard_loads: BTreeMap::new(),
            unavailable_shards: BTreeSet::new(),
            dead_letter_sources: BTreeMap::new(),
            head_changed: false,
            changed: BTreeMap::new(),
            recent: RecentChanges::default(),
            common_settings: CommonSettings::default(),
        }
    }

    /// Applies one entry, and returns one outcome for each command, in order. Entries come in the order of the log.
    pub fn apply_entry(&mut self, entry: EntryMeta, commands: &[CatalogCommand]) -> Vec<CatalogOutcome> {
        self.replicated_index = self.replicated_index.max(entry.replicated_index);
        self.head_changed = true;
        commands
            .iter()
            .map(|command| match command {
                _ if self.restoration.forbids(command) => CatalogOutcome::Restore(RestoreOutcome::InProgress),
                CatalogCommand::Restore { backup, step } => {
                    CatalogOutcome::Restore(self.apply_restore(backup, step))
                }
                CatalogCommand::CreateQueue { name, settings, shard_count, colocated_with } => {
                    self.create_queue(name, settings, *shard_count, colocated_with.as_deref(), None)
                }
                CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count, colocated_with } => {
                    let owner = self.access().user(owner).map(|user| user.id);
                    self.create_queue(name, settings, *shard_count, colocated_with.as_deref(), owner)
                }
                CatalogCommand::UpdateQueue { name, expected, settings, shard_count } => {
                    self.update_queue(name, expected, settings, *shard_count)
                }
                CatalogCommand::DeleteQueue { name, queue } => self.delete_queue(name, *queue),
                CatalogCommand::CreateTopic { name, alternate } => {
                    self.create_topic(name, alternate.as_deref())
                }
                CatalogCommand::UpdateTopic { name, alternate } => {
                    self.update_topic(name, alternate.as_deref())
                }
                CatalogCommand::DeleteTopic { name } => self.delete_topic(name),
                CatalogCommand::Bind { topic, queue, filter } => self.bind(topic, queue, filter),
                CatalogCommand::Unbind { topic, queue, filter } => self.unbind(topic, queue, filter),
                CatalogCommand::Topology(command) => self.change_topology(command),
                CatalogCommand::AllocateProducerIds { count } => {
                    let first = self.producer_id_count.saturating_add(1);
                    self.producer_id_count = self.producer_id_count.saturating_add((*count).into());
                    CatalogOutcome::ProducerIds { first }
                }
                CatalogCommand::Node(command) => self.change_nodes(command, entry.leader_time_ms),
                CatalogCommand::Invitation(command) => self.change_invitation(command, entry.leader_time_ms),
                CatalogCommand::SetLayout(layout) => self.set_layout(layout),
                CatalogCommand::SetUnavailableShards(shards) => self.set_unavailable_shards(shards),
                CatalogCommand::SkipIds => self.skip_ids(),
                CatalogCommand::Promote { nodes, placement } => self.promote(nodes, placement),
                CatalogCommand::Access(command) => {
                    CatalogOutcome::Access(self.change_access(command, entry.leader_time_ms))
                }
            })
            .collect()
    }

    /// Returns the queue of this name.
    pub fn queue(&self, name: &str) -> Option<&CatalogQueue> {
        self.queues.get(name).map(Box::as_ref)
    }

    /// Returns all queues, by name.
    pub fn queues(&self) -> impl Iterator<Item = (&str, &CatalogQueue)> {
        self.queues.iter().map(|(name, queue)| (name.as_str(), queue.as_ref()))
    }

    /// Returns the queues whose names come after `after`, by name.
    pub fn queues_after(&self, after: &str) -> impl Iterator<Item = (&str, &CatalogQueue)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let later = self.queues.range::<str, _>((Excluded(after), Unbounded));
        later.map(|(name, queue)| (name.as_str(), queue.as_ref()))
    }

    /// Returns the queues that were created, changed or deleted after a revision; `None` if that is too long ago.
    pub fn queues_changed_since(&self, revision: u64) -> Option<BTreeSet<QueueId>> {
        self.recent.since(revision).map(Iterator::collect)
    }

    /// Returns the names of all queues with their shards, the newest first.
    pub fn newest_queues(&self) -> impl Iterator<Item = (&str, ShardId)> {
        self.queue_names.values().rev().filter_map(|name| Some((name.as_str(), self.queues.get(name)?.shard)))
    }

    /// Returns how many queues a shard carries.
    pub fn shard_load(&self, shard: ShardId) -> u64 {
        self.shard_loads.get(&shard).copied().unwrap_or_default()
    }

    /// Returns the name of a queue.
    pub fn queue_name(&self, queue: QueueId) -> Option<&str> {
        self.queue_names.get(&queue).map(String::as_str)
    }

    /// Whether a topic names the queue of this name, with or without partitions.
    pub fn is_bound(&self, name: &str) -> bool {
        self.queue_or_first_partition(name).is_some_and(|&CatalogQueue { queue, .. }| {
            self.topics.name(queue) || self.declared_bindings_to(Destination::Queue(queue)).next().is_some()
        })
    }

    /// Returns the topic of this name.
    pub fn topic(&self, name: &str) -> Option<&Topic> {
        self.topics.get(name)
    }

    /// Returns the topics whose names come after `after`, by name.
    pub fn topics_after(&self, after: &str) -> impl Iterator<Item = &Topic> {
        self.topics.after(after)
    }

    /// Returns the users and namespaces. While a clone is held, each change of them gives another `Arc`.
    pub const fn access(&self) -> &Arc<Access> {
        self.access.current()
    }

    /// Whether the cluster has, or has ever had, a user.
    pub fn has_had_users(&self) -> bool {
        self.access.has_had_users()
    }

    /// Returns the user that created a queue or a partition's queue; `None` if none did, or it was deleted.
    pub fn owner_of(&self, queue: QueueId) -> Option<UserId> {
        self.usage.owner_of(queue)
    }

    /// Returns the queues and partitions that a user owns, by id.
    pub fn queues_owned_by(&self, user: UserId) -> impl Iterator<Item = QueueId> {
        self.usage.owned_by(user)
    }

    /// Returns how many queues a namespace has, counting each partition.
    pub fn queue_count_in(&self, namespace: &str) -> u64 {
        self.usage.in_namespace(namespace)
    }

    /// Returns the nodes of the cluster, by id, including those that are invited or leaving. Empty until the nodes that
    /// formed the cluster are noted.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &ClusterNode)> {
        self.nodes.iter()
    }

    /// Returns a node of the cluster.
    pub fn node(&self, id: NodeId) -> Option<&ClusterNode> {
        self.nodes.get(id)
    }

    /// Returns the stored placement. There is none below feature level 9, or before the planner has run.
    pub const fn layout(&self) -> Option<&Layout> {
        self.nodes.layout()
    }

    /// Returns the terms of a node's join token. `None` for a founder, and below feature level 7.
    pub fn invitation(&self, node: NodeId) -> Option<&Invitation> {
        self.invitations.get(node)
    }

    /// Returns all invitations, by node, including those of removed nodes that were sent the CA's key.
    pub fn invitations(&self) -> impl Iterator<Item = (NodeId, &Invitation)> {
        self.invitations.iter()
    }

    /// Returns the id that the next invited node gets: every node below it is known here, or was and is gone.
    pub const fn next_node(&self) -> NodeId {
        self.nodes.next_id()
    }

    /// Returns how many replicas each shard should have, if there are that many nodes.
    pub const fn shard_replicas(&self) -> u32 {
        self.nodes.shard_replicas()
    }

    /// Returns the cluster's feature level.
    pub const fn feature_level(&self) -> FeatureLevel {
        self.nodes.feature_level()
    }

    /// Returns the number of changes: two catalogs of one cluster with the same revision are the same.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the id that the next created queue gets: every queue below it exists, was deleted, or is staged.
    pub const fn next_queue(&self) -> QueueId {
        self.next_queue
    }

    /// Whether a queue exists or was deleted. Any other may exist in a newer state of the catalog.
    #[doc(hidden)]
    pub fn has_created(&self, queue: QueueId) -> bool {
        queue < self.next_queue && !self.is_reserved(queue)
    }

    /// Returns the highest index that is known to be on the disks of all replicas.
    pub const fn replicated_index(&self) -> u64 {
        self.replicated_index
    }

    fn create_queue(
        &mut self,
        name: &str,
        settings: &Settings,
        shard_count: u32,
        colocated_with: Option<&str>,
        owner: Option<UserId>,
    ) -> CatalogOutcome {
        if let Some(refused) = self.refuse_queue_name(name, settings) {
            return refused;
        }
        if self.topics.get(name).is_some() {
            return CatalogOutcome::NameTaken;
        }
        self.create_new_queue(name, settings, shard_count, colocated_with, owner)
    }

    /// Returns the outcome of creating a queue if its namespace is missing, or another queue has its name.
    fn refuse_queue_name(&self, name: &str, settings: &Settings) -> Option<CatalogOutcome> {
        if let Some(refused) = self.refuse_namespace(name) {
            return Some(refused);
        }
        if let Some(queue) = self.partitioned_queue_of(name) {
            return Some(CatalogOutcome::IsPartition { of: queue.to_owned() });
        }
        let existing = self.queue_or_first_partition(name)?;
        let CatalogQueue { queue, shard, .. } = *existing;
        Some(if *existing.settings == *settings {
            CatalogOutcome::Exists { queue, shard }
        } else {
            CatalogOutcome::ExistsDifferent { queue, shard, settings: Settings::clone(&existing.settings) }
        })
    }

    fn create_new_queue(
        &mut self,
        name: &str,
        settings: &Settings,
        shard_count: u32,
        colocated_with: Option<&str>,
        owner: Option<UserId>,
    ) -> CatalogOutcome {
        if let Some(refused) = self.refuse_dead_letter_queue(name, settings) {
            return refused;
        }
        if settings.partitions > 0 {
            return self.create_partitions(name, settings, shard_count, owner);
        }
        let shard = match colocated_with.map(|other| self.queues.get(other)) {
            Some(None) => return CatalogOutcome::NotFound,
            Some(Some(other)) => other.shard,
            None => self.place(shard_count),
        };
        if let Some(refused) = self.usage.refuse(self.access(), name, owner, 1) {
            return CatalogOutcome::Access(refused);
        }
        self.revision += 1;
        let queue = self.add_queue(name, settings, shard, 0, owner);
        CatalogOutcome::Created { queue, shard }
    }

    /// Adds a queue, created at the current revision.
    fn add_queue(
        &mut self,
        name: &str,
        settings: &Settings,
        shard: ShardId,
        partitions_before: u32,
        owner: Option<UserId>,
    ) -> QueueId {
        let queue = self.next_queue;
        self.next_queue = QueueId::new(queue.get() + 1);
        let (settings, settings_revision) = (self.common_settings.share(settings), self.revision);
        let created = CatalogQueue { queue, shard, settings, settings_revision, partitions_before };
        self.note_change(queue, Some(created.record(name)));
        self.insert(name.to_owned(), created);
        if let Some(owner) = owner {
            self.usage.set_owner(queue, owner);
        }
        queue
    }

    fn update_queue(
        &mut self,
        name: &str,
        expected: &Settings,
        settings: &Settings,
        shard_count: u32,
    ) -> CatalogOutcome {
        if let Some(queue) = self.partitioned_queue_of(name) {
            return CatalogOutcome::IsPartition { of: queue.to_owned() };
        }
        let Some(existing) = self.queue_or_first_partition(name) else {
            return CatalogOutcome::NotFound;
        };
        if *existing.settings != *expected {
            return CatalogOutcome::NotAsExpected;
        }
        let partitions = existing.settings.partitions;
        if settings.partitions < partitions || (partitions == 0 && settings.partitions > 0) {
            return CatalogOutcome::PartitionsOnlyRise { partitions };
        }
        if let Some(refused) = self.refuse_dead_letter_queue(name, settings) {
            return refused;
        }
        if partitions > 0 {
            return self.update_partitions(name, partitions, settings, shard_count);
        }
        self.revision += 1;
        self.change_settings(name, settings);
        let Some(CatalogQueue { queue, shard, settings_revision: revision, .. }) = self.queue(name) else {
            return CatalogOutcome::NotFound;
        };
        CatalogOutcome::Updated { queue: *queue, shard: *shard, revision: *revision }
    }

    /// Changes the settings of a queue at the current revision.
    fn change_settings(&mut self, name: &str, settings: &Settings) {
        let Some(mut updated) = self.remove(name) else { return };
        updated.settings = self.common_settings.share(settings);
        updated.settings_revision = self.revision;
        self.note_change(updated.queue, Some(updated.record(name)));
        self.insert(name.to_owned(), updated);
    }

    fn delete_queue(&mut self, name: &str, only: Option<QueueId>) -> CatalogOutcome {
        if let Some(queue) = self.partitioned_queue_of(name) {
            return CatalogOutcome::IsPartition { of: queue.to_owned() };
        }
        let Some(existing) = self.queue_or_first_partition(name) else {
            return CatalogOutcome::NotFound;
        };
        if only.is_some_and(|only| existing.queue != only) {
            return CatalogOutcome::NotFound;
        }
        let CatalogQueue { queue, shard, ref settings, .. } = *existing;
        let names = match settings.partitions {
            0 => vec![name.to_owned()],
            partitions => (0..partitions).map(|partition| partitions::name(name, partition)).collect(),
        };
        // Others may name the whole queue, or one of its partitions.
        let refused =
            names.iter().map(String::as_str).chain([name]).find_map(|name| self.refuse_to_delete(name));
        if let Some(refused) = refused {
            return refused;
        }
        self.revision += 1;
        for name in names {
            if let Some(CatalogQueue { queue, .. }) = self.remove(&name) {
                self.note_change(queue, None);
                self.usage.disown(queue);
                self.unbind_queue(queue);
            }
        }
        CatalogOutcome::Deleted { queue, shard }
    }

    /// Notes the new record of a queue at the current revision; `None` if it is deleted.
    fn note_change(&mut self, queue: QueueId, record: Option<CatalogQueueRecord>) {
        self.changed.insert(queue, record);
        self.recent.push(self.revision, queue);
    }

    /// Whether others need a queue: it is their dead-letter queue, or the alternate queue of a topic.
    pub fn is_needed(&self, name: &str) -> bool {
        self.refuse_to_delete(name).is_some()
    }

    /// Returns why a queue cannot be deleted, if others need it.
    fn refuse_to_delete(&self, name: &str) -> Option<CatalogOutcome> {
        if let Some(by) = self.dead_letter_sources.get(name).and_then(BTreeSet::first) {
            // Partitions are changed and deleted with their whole queue.
            let by = self.partitioned_queue_of(by).unwrap_or(by).to_owned();
            return Some(CatalogOutcome::InUse { by });
        }
        let topic = self.topics.with_alternate(self.queues.get(name)?.queue)?;
        Some(CatalogOutcome::InUseByTopic { by: topic.name.clone() })
    }

    fn change_nodes(&mut self, command: &NodeCommand, now_ms: u64) -> CatalogOutcome {
        if let Some(refusal) = self.invitations.refuse(&self.nodes, command, now_ms) {
            return CatalogOutcome::Invitation(refusal);
        }
        let outcome = self.nodes.apply(command);
        if matches!(outcome, NodeOutcome::Changed | NodeOutcome::Invited(_) | NodeOutcome::Joined(_)) {
            self.revision += 1;
            self.invitations.reconcile(&self.nodes, now_ms);
        }
        CatalogOutcome::Node(outcome)
    }

    fn set_layout(&mut self, layout: &Layout) -> CatalogOutcome {
        let is_set = self.nodes.set_layout(layout);
        self.revision += u64::from(is_set);
        if is_set { CatalogOutcome::LayoutSet } else { CatalogOutcome::LayoutOutdated }
    }

    fn change_invitation(&mut self, command: &InvitationCommand, now_ms: u64) -> CatalogOutcome {
        let outcome = self.invitations.apply(&mut self.nodes, command, now_ms);
        if let InvitationOutcome::Enrolled { .. }
        | InvitationOutcome::Node(NodeOutcome::Invited(_) | NodeOutcome::Changed) = outcome
        {
            self.revision += 1;
        }
        CatalogOutcome::Invitation(outcome)
    }

    fn change_access(&mut self, command: &AccessCommand, now_ms: u64) -> AccessOutcome {
        let to_delete = match command {
            AccessCommand::DeleteNamespace { name } if !self.is_empty(name) => {
                return AccessOutcome::NamespaceInUse;
            }
            AccessCommand::DeleteUser { name } => self.access().user(name).map(|user| user.id),
            _ => None,
        };
        let outcome = self.access.apply_at(self.nodes.feature_level(), command, now_ms);
        if outcome == AccessOutcome::Changed {
            self.revision += 1;
            if let Some(user) = to_delete {
                self.usage.disown_all(user);
            }
            if let AccessCommand::DeleteNamespace { name } = command {
                self.clear_namespace(name);
            }
        }
        outcome
    }

    /// Whether a namespace has neither queues nor topics, other than implicit ones.
    fn is_empty(&self, namespace: &str) -> bool {
        let before = names::before_namespace(namespace);
        let next_topic = self
            .topics
            .after(&before)
            .find(|topic| names::split(&topic.name).0 != namespace || !self.is_implicit(topic));
        self.usage.in_namespace(namespace) == 0
            && next_topic.is_none_or(|topic| names::split(&topic.name).0 != namespace)
    }

    /// Refuses a qualified name whose namespace does not exist.
    fn refuse_namespace(&self, name: &str) -> Option<CatalogOutcome> {
        let is_missing = self.access().namespace(names::split(name).0).is_none();
        is_missing.then_some(CatalogOutcome::Access(AccessOutcome::NamespaceNotFound))
    }

    /// Refuses settings whose dead-letter queue does not exist, or would form a dead-letter cycle.
    fn refuse_dead_letter_queue(&self, name: &str, settings: &Settings) -> Option<CatalogOutcome> {
        let mut next = settings.dead_letter_queue.as_deref();
        while let Some(dead_letter_queue) = next {
            // A partition stands for its whole queue: what one partition dead-letters, another one may as well.
            if self.partitioned_queue_of(dead_letter_queue).unwrap_or(dead_letter_queue) == name {
                return Some(CatalogOutcome::DeadLetterQueueCycle);
            }
            let Some(queue) = self.queue_or_first_partition(dead_letter_queue) else {
                return Some(CatalogOutcome::DeadLetterQueueNotFound);
            };
            // Existing queues make no cycle, so this loop ends.
            next = queue.settings.dead_letter_queue.as_deref();
        }
        None
    }

    fn remove(&mut self, name: &str) -> Option<CatalogQueue> {
        let queue = self.queues.remove(name)?;
        self.queue_names.remove(&queue.queue);
        self.usage.remove_name(name);
        if let Some(connection) = queue.exclusive_to() {
            self.exclusive.remove(&(connection, queue.queue));
        }
        if let Some(load) = self.shard_loads.get_mut(&queue.shard) {
            *load -= 1;
        }
        if let Some(dead_letter_queue) = &queue.settings.dead_letter_queue
            && let Some(sources) = self.dead_letter_sources.get_mut(dead_letter_queue)
        {
            sources.remove(name);
            if sources.is_empty() {
                self.dead_letter_sources.remove(dead_letter_queue);
            }
        }
        Some(*queue)
    }

    fn insert(&mut self, name: String, queue: CatalogQueue) {
        *self.shard_loads.entry(queue.shard).or_default() += 1;
        if let Some(dead_letter_queue) = &queue.settings.dead_letter_queue {
            self.dead_letter_sources.entry(dead_letter_queue.clone()).or_default().insert(name.clone());
        }
        self.usage.add_name(&name);
        self.exclusive.extend(queue.exclusive_to().map(|connection| (connection, queue.queue)));
        self.queue_names.insert(queue.queue, name.clone());
        self.queues.insert(name, Box::new(queue));
    }

    /// Returns the number of message shards that can take queues, in a cluster that was formed with `initial_count`.
    #[doc(hidden)]
    pub fn formed_shard_count(&self, initial_count: u32) -> u32 {
        self.layout().map_or(initial_count, Layout::formed_shard_count)
    }

    /// Returns the shard with the fewest queues; of several, the one with the lowest id.
    fn place(&self, shard_count: u32) -> ShardId {
        self.shards_for_new_queues(shard_count)
            .min_by_key(|shard| self.shard_load(*shard))
            .unwrap_or(ShardId::new(1))
    }
}

impl Default for Catalog {
    fn default() -> Self {
        Self::new()
    }
}
