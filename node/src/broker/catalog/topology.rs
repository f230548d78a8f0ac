//! Applies declarations, and answers questions about them. Names of queues and topics are qualified.

use std::{
    collections::BTreeSet,
    ops::{Bound, RangeBounds},
};

use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, TopicId},
    names,
};

use super::{Catalog, CatalogOutcome, topics::NoTarget};
use crate::broker::{
    ConnectionId, DeclaredBinding, Destination, IMPLICIT_TOPICS, NamedBinding, Policy, Topic, TopicBindings,
    TopicDeclaration, TopologyCommand, TopologyKey, TopologyOutcome, TopologyRecord,
};

impl Catalog {
    /// Returns how the topic of this name behaves; `None` if there is none. Implicit topics exist from the fourth
    /// feature level on. A topic that was created without a declaration counts as durable, and matches patterns.
    #[must_use]
    pub fn topic_declaration(&self, name: &str) -> Option<&TopicDeclaration> {
        match self.topics.get(name) {
            Some(topic) => Some(self.declaration_of(topic)),
            None => TopicDeclaration::implicit(name).filter(|_| {
                self.feature_level() >= FeatureLevel::FOURTH && self.refuse_namespace(name).is_none()
            }),
        }
    }

    /// Returns how a stored topic behaves.
    #[must_use]
    pub fn declaration_of(&self, topic: &Topic) -> &TopicDeclaration {
        self.topology.declaration(topic.id).unwrap_or_else(|| TopicDeclaration::assumed(&topic.name))
    }

    /// Whether a topic was created by a declaration.
    #[must_use]
    pub fn is_declared_topic(&self, topic: TopicId) -> bool {
        self.topology.declaration(topic).is_some()
    }

    /// Returns the topic with this id.
    #[must_use]
    pub fn topic_by_id(&self, topic: TopicId) -> Option<&Topic> {
        self.topics.by_id(topic)
    }

    /// Whether a bare name means a topic: there is one, and no older queue has the name.
    #[must_use]
    pub fn means_topic(&self, name: &str) -> bool {
        let queue = || self.queue_or_first_partition(name).map(|queue| queue.queue);
        match self.topics.get(name) {
            Some(topic) => self.topology.older_queue(topic.id).is_none_or(|older| queue() != Some(older)),
            None => self.topic_declaration(name).is_some() && queue().is_none(),
        }
    }

    /// Returns the declared bindings whose source is this topic; `None` if there are none.
    #[must_use]
    pub fn declared_bindings(&self, source: TopicId) -> Option<&TopicBindings> {
        self.topology.bindings(source)
    }

    /// Returns the declared bindings that lead to a queue or a topic, oldest first.
    pub fn declared_bindings_to(&self, destination: Destination) -> impl Iterator<Item = &DeclaredBinding> {
        self.topology.bindings_to(destination).map(|binding| &**binding)
    }

    /// Returns the queue or the stored topic that a binding names as its destination.
    #[must_use]
    pub fn destination_of(&self, binding: &NamedBinding) -> Option<Destination> {
        if binding.to_topic {
            self.topics.get(&binding.destination).map(|topic| Destination::Topic(topic.id))
        } else {
            self.find_target(&binding.destination).ok().map(Destination::Queue)
        }
    }

    /// Whether this binding is declared.
    #[must_use]
    pub fn has_binding(&self, binding: &NamedBinding) -> bool {
        let bindings = self.topics.get(&binding.source).and_then(|source| self.topology.bindings(source.id));
        bindings.zip(self.destination_of(binding)).is_some_and(|(bindings, destination)| {
            bindings.contains(&binding.key, destination, &binding.arguments)
        })
    }

    /// Returns the policies of a namespace, by name.
    pub fn policies<'a>(&'a self, namespace: &str) -> impl Iterator<Item = &'a Policy> + use<'a> {
        self.topology.policies(namespace)
    }

    /// Returns a revision since which no policy has changed. Replicas may differ in it.
    #[must_use]
    pub const fn policy_revision(&self) -> u64 {
        self.policy_revision
    }

    /// Returns the queues that are exclusive to these connections, sorted by their connections.
    pub fn exclusive_queues(
        &self,
        connections: impl RangeBounds<ConnectionId>,
    ) -> impl Iterator<Item = (ConnectionId, QueueId)> {
        let (lowest, highest) = (QueueId::new(0), QueueId::new(u64::MAX));
        let with = |bound: Bound<&ConnectionId>, included, excluded| match bound {
            Bound::Included(connection) => Bound::Included((*connection, included)),
            Bound::Excluded(connection) => Bound::Excluded((*connection, excluded)),
            Bound::Unbounded => Bound::Unbounded,
        };
        let first = with(connections.start_bound(), lowest, highest);
        self.exclusive.range((first, with(connections.end_bound(), highest, lowest))).copied()
    }

    pub(super) fn change_topology(&mut self, command: &TopologyCommand) -> CatalogOutcome {
        CatalogOutcome::Topology(match command {
            TopologyCommand::DeclareQueue { name, settings, shard_count, owner } => {
                if let Some(refused) = self.refuse_queue_name(name, settings) {
                    return refused;
                }
                let owner = owner.as_ref().and_then(|owner| self.access().user(owner)).map(|user| user.id);
                return self.create_new_queue(name, settings, *shard_count, None, owner);
            }
            TopologyCommand::DeclareTopic { name, declaration } => self.declare_topic(name, declaration),
            TopologyCommand::RemoveTopic { name, if_unused } => self.remove_topic(name, *if_unused),
            TopologyCommand::DeclareBinding(binding) => self.declare_binding(binding),
            TopologyCommand::RemoveBinding(binding) => self.remove_binding(binding),
            TopologyCommand::SetPolicy { namespace, .. } if self.access().namespace(namespace).is_none() => {
                TopologyOutcome::NamespaceNotFound
            }
            TopologyCommand::SetPolicy { namespace, policy } => {
                let outcome = self.topology.set_policy(namespace, policy, self.revision + 1);
                self.on_policies(outcome)
            }
            TopologyCommand::DeletePolicy { namespace, name } => {
                let was_there = self.topology.delete_policy(namespace, name);
                self.on_policies(if was_there {
                    TopologyOutcome::Changed
                } else {
                    TopologyOutcome::Unchanged
                })
            }
        })
    }

    fn on_policies(&mut self, outcome: TopologyOutcome) -> TopologyOutcome {
        if outcome == TopologyOutcome::Changed {
            self.revision += 1;
            self.policy_revision = self.revision;
        }
        outcome
    }

    fn declare_topic(&mut self, name: &str, declaration: &TopicDeclaration) -> TopologyOutcome {
        if self.refuse_namespace(name).is_some() {
            return TopologyOutcome::NamespaceNotFound;
        }
        if let Some(topic) = self.topics.get(name) {
            return TopologyOutcome::TopicExists(self.declaration_of(topic).clone());
        }
        if let Some(queue) = self.partitioned_queue_of(name) {
            return TopologyOutcome::IsPartition { of: queue.to_owned() };
        }
        let implicit = TopicDeclaration::implicit(name);
        if let Some(limit) = self.topology.refuse_topic(declaration).filter(|_| implicit.is_none()) {
            return TopologyOutcome::TooMany(limit);
        }
        self.revision += 1;
        self.add_topic(name, implicit.unwrap_or(declaration));
        TopologyOutcome::Changed
    }

    /// Adds a declared topic at the current revision.
    fn add_topic(&mut self, name: &str, declaration: &TopicDeclaration) -> TopicId {
        let older_queue = self.queue_or_first_partition(name).map(|queue| queue.queue);
        let topic = self.topics.create(name, None, self.revision);
        let record = TopologyRecord::Topic { declaration: declaration.clone(), older_queue };
        self.topology.add(TopologyKey::Topic(topic), record);
        topic
    }

    fn remove_topic(&mut self, name: &str, if_unused: bool) -> TopologyOutcome {
        let Some(topic) = self.topics.get(name) else { return TopologyOutcome::Unchanged };
        if if_unused && self.is_source(topic) {
            return TopologyOutcome::TopicInUse;
        }
        self.delete_topic(name);
        TopologyOutcome::Changed
    }

    fn is_source(&self, topic: &Topic) -> bool {
        !topic.bindings.is_empty() || self.topology.bindings(topic.id).is_some()
    }

    fn declare_binding(&mut self, binding: &NamedBinding) -> TopologyOutcome {
        if self.topic_declaration(&binding.source).is_none() {
            return TopologyOutcome::SourceNotFound;
        }
        let queue = match binding.to_topic.then(|| self.topic_declaration(&binding.destination)) {
            Some(Some(_)) => None,
            Some(None) => return TopologyOutcome::DestinationNotFound,
            None => match self.find_target(&binding.destination) {
                Ok(queue) => Some(queue),
                Err(NoTarget::NotFound) => return TopologyOutcome::DestinationNotFound,
                Err(NoTarget::Partition { of }) => return TopologyOutcome::IsPartition { of },
            },
        };
        if self.has_binding(binding) {
            return TopologyOutcome::Unchanged;
        }
        if let Some(limit) = self.topology.refuse_binding(binding.key.len() + binding.arguments.len()) {
            return TopologyOutcome::TooMany(limit);
        }
        self.revision += 1;
        let source = self.stored_topic(&binding.source);
        let destination = queue
            .map_or_else(|| Destination::Topic(self.stored_topic(&binding.destination)), Destination::Queue);
        let record = TopologyRecord::Binding(by_ids(binding, source, destination));
        self.topology.add(TopologyKey::Binding(self.revision), record);
        TopologyOutcome::Changed
    }

    /// Returns the id of a topic that exists, and stores it first if it is only implicit.
    fn stored_topic(&mut self, name: &str) -> TopicId {
        let stored = self.topics.get(name).map(|topic| topic.id);
        stored.unwrap_or_else(|| self.add_topic(name, TopicDeclaration::assumed(name)))
    }

    fn remove_binding(&mut self, binding: &NamedBinding) -> TopologyOutcome {
        let source = self.topics.get(&binding.source).map(|topic| topic.id);
        let Some((source, destination)) = source.zip(self.destination_of(binding)) else {
            return TopologyOutcome::Unchanged;
        };
        if !self.topology.unbind(&by_ids(binding, source, destination)) {
            return TopologyOutcome::Unchanged;
        }
        self.revision += 1;
        self.auto_delete([source].into());
        TopologyOutcome::Changed
    }

    /// Removes the bindings of both kinds that lead to a deleted queue, at the current revision.
    pub(super) fn unbind_queue(&mut self, queue: QueueId) {
        let mut sources = self.topics.unbind_queue(queue, self.revision);
        sources.append(&mut self.topology.unbind_destination(Destination::Queue(queue)));
        self.auto_delete(sources);
    }

    /// Deletes a topic with its bindings, and the topics that go with those.
    pub(super) fn discard_topic(&mut self, topic: TopicId) {
        self.topics.delete(topic);
        let sources = self.topology.remove_topic(topic);
        self.auto_delete(sources);
    }

    /// Of these topics, which have lost a binding, deletes those that go with their last one. That may take the last
    /// binding of others.
    pub(super) fn auto_delete(&mut self, mut sources: BTreeSet<TopicId>) {
        while let Some(source) = sources.pop_first() {
            let goes = |topic: &Topic| self.declaration_of(topic).auto_delete && !self.is_source(topic);
            if self.topics.by_id(source).is_some_and(goes) {
                self.topics.delete(source);
                sources.extend(self.topology.remove_topic(source));
            }
        }
    }

    /// Whether a topic is stored only because an implicit one was bound.
    pub(super) fn is_implicit(&self, topic: &Topic) -> bool {
        self.is_declared_topic(topic.id) && TopicDeclaration::implicit(&topic.name).is_some()
    }

    /// Deletes what does not keep a namespace from being deleted: its implicit topics and its policies.
    pub(super) fn clear_namespace(&mut self, namespace: &str) {
        for (name, _) in &IMPLICIT_TOPICS {
            if let Some(topic) = self.topics.get(&names::qualify(namespace, name)).map(|topic| topic.id) {
                self.discard_topic(topic);
            }
        }
        let policies: Vec<_> = self.policies(namespace).map(|policy| policy.name.clone()).collect();
        for name in policies {
            self.topology.delete_policy(namespace, &name);
            self.policy_revision = self.revision;
        }
    }
}

fn by_ids(binding: &NamedBinding, source: TopicId, destination: Destination) -> DeclaredBinding {
    DeclaredBinding {
        source,
        key: Box::from(&*binding.key),
        destination,
        arguments: Box::from(&*binding.arguments),
    }
}
