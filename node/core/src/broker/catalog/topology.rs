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
    pub fn topic_declaration(&self, name: &str) -> Option<&TopicDeclaration> {
        match self.topics.get(name) {
            Some(topic) => Some(self.declaration_of(topic)),
            None => TopicDeclaration::implicit(name).filter(|_| {
                self.feature_level() >= FeatureLevel::AMQP && self.refuse_namespace(name).is_none()
            }),
        }
    }

    /// Returns how a stored topic behaves.
    pub fn declaration_of(&self, topic: &Topic) -> &TopicDeclaration {
        self.topology.declaration(topic.id).unwrap_or_else(|| TopicDeclaration::assumed(&topic.name))
    }

    /// Whether a topic was created by a declaration.
    pub fn is_declared_topic(&self, topic: TopicId) -> bool {
        self.topology.declaration(topic).is_some()
    }

    /// Returns the topic with this id.
    pub fn topic_by_id(&self, topic: TopicId) -> Option<&Topic> {
        self.topics.by_id(topic)
    }

    /// Whether a bare name means a topic: there is one, and no older queue has the name.
    pub fn means_topic(&self, name: &str) -> bool {
        let queue = || self.queue_or_first_partition(name).map(|queue| queue.queue);
        match self.topics.get(name) {
            Some(topic) => self.topology.older_queue(topic.id).is_none_or(|older| queue() != Some(older)),
            None => self.topic_declaration(name).is_some() && queue().is_none(),
        }
    }

    /// Returns the declared bindings whose source is this topic; `None` if there are none.
    pub fn declared_bindings(&self, source: TopicId) -> Option<&TopicBindings> {
        self.topology.bindings(source)
    }

    /// Returns the declared bindings that lead to a queue or a topic, oldest first.
    pub fn declared_bindings_to(&self, destination: Destination) -> impl Iterator<Item = &DeclaredBinding> {
        self.topology.bindings_to(destination).map(|binding| &**binding)
    }

    /// Returns the queue or the stored topic that a binding names as its destination.
    pub fn destination_of(&self, binding: &NamedBinding) -> Option<Destination> {
        if binding.to_topic {
            self.topics.get(&binding.destination).map(|topic| Destination::Topic(topic.id))
        } else {
            self.find_target(&binding.destination).ok().map(Destination::Queue)
        }
    }

    /// Whether this binding is declared.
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

    /// Returns the outcome of a command about a topic or a binding, if it would change nothing.
    pub fn outcome_if_unchanged(&self, command: &TopologyCommand) -> Option<TopologyOutcome> {
        match command {
            TopologyCommand::DeclareTopic { name, declaration } => self.refuse_topic(name, declaration),
            TopologyCommand::RemoveTopic { name, if_unused } => match self.topics.get(name) {
                Some(topic) => (*if_unused && self.is_source(topic)).then_some(TopologyOutcome::TopicInUse),
                None => Some(TopologyOutcome::Unchanged),
            },
            TopologyCommand::DeclareBinding(binding) => self.refuse_binding(binding),
            TopologyCommand::RemoveBinding(binding) => {
                (!self.has_binding(binding)).then_some(TopologyOutcome::Unchanged)
            }
            TopologyCommand::DeclareQueue { .. }
            | TopologyCommand::SetPolicy { .. }
            | TopologyCommand::DeletePolicy { .. } => None,
        }
    }

    pub(super) fn change_topology(&mut self, command: &TopologyCommand) -> CatalogOutcome {
        if let Some(outcome) = self.outcome_if_unchanged(command) {
            return CatalogOutcome::Topology(outcome);
        }
        match command {
            TopologyCommand::DeclareQueue { name, settings, shard_count, owner } => {
                let owner = owner.as_ref().and_then(|owner| self.access().user(owner)).map(|user| user.id);
                let refused = self.refuse_queue_name(name, settings);
                return refused
                    .unwrap_or_else(|| self.create_new_queue(name, settings, *shard_count, None, owner));
            }
            TopologyCommand::DeclareTopic { name, declaration } => {
                self.revision += 1;
                self.add_topic(name, TopicDeclaration::implicit(name).unwrap_or(declaration));
            }
            TopologyCommand::RemoveTopic { name, .. } => {
                self.delete_topic(name);
            }
            TopologyCommand::DeclareBinding(binding) => self.add_binding(binding),
            TopologyCommand::RemoveBinding(binding) => self.remove_binding(binding),
            TopologyCommand::SetPolicy { namespace, .. } if self.access().namespace(namespace).is_none() => {
                return CatalogOutcome::Topology(TopologyOutcome::NamespaceNotFound);
            }
            TopologyCommand::SetPolicy { namespace, policy } => {
                let outcome = self.topology.set_policy(namespace, policy, self.revision + 1);
                return self.on_policies(outcome);
            }
            TopologyCommand::DeletePolicy { namespace, name } => {
                let outcome = self.topology.delete_policy(namespace, name);
                return self.on_policies(outcome);
            }
        }
        CatalogOutcome::Topology(TopologyOutcome::Changed)
    }

    fn on_policies(&mut self, outcome: TopologyOutcome) -> CatalogOutcome {
        if outcome == TopologyOutcome::Changed {
            self.revision += 1;
            self.policy_revision = self.revision;
        }
        CatalogOutcome::Topology(outcome)
    }

    fn refuse_topic(&self, name: &str, declaration: &TopicDeclaration) -> Option<TopologyOutcome> {
        if self.refuse_namespace(name).is_some() {
            return Some(TopologyOutcome::NamespaceNotFound);
        }
        if let Some(topic) = self.topics.get(name) {
            return Some(TopologyOutcome::TopicExists(self.declaration_of(topic).clone()));
        }
        if let Some(queue) = self.partitioned_queue_of(name) {
            return Some(TopologyOutcome::IsPartition { of: queue.to_owned() });
        }
        let limit = self.topology.refuse_topic(declaration);
        limit.filter(|_| TopicDeclaration::implicit(name).is_none()).map(TopologyOutcome::TooMany)
    }

    /// Adds a declared topic at the current revision.
    fn add_topic(&mut self, name: &str, declaration: &TopicDeclaration) {
        let older_queue = self.queue_or_first_partition(name).map(|queue| queue.queue);
        let topic = self.topics.create(name, None, self.revision);
        let record = TopologyRecord::Topic { declaration: declaration.clone(), older_queue };
        self.topology.add(TopologyKey::Topic(topic), record);
    }

    fn is_source(&self, topic: &Topic) -> bool {
        !topic.bindings.is_empty() || self.topology.bindings(topic.id).is_some()
    }

    fn refuse_binding(&self, binding: &NamedBinding) -> Option<TopologyOutcome> {
        let NamedBinding { source, destination, to_topic, key, arguments } = binding;
        if self.topic_declaration(source).is_none() {
            return Some(TopologyOutcome::SourceNotFound);
        }
        let missing = match to_topic {
            true => self.topic_declaration(destination).is_none().then_some(NoTarget::NotFound),
            false => self.find_target(destination).err(),
        };
        match missing {
            Some(NoTarget::NotFound) => Some(TopologyOutcome::DestinationNotFound),
            Some(NoTarget::Partition { of }) => Some(TopologyOutcome::IsPartition { of }),
            None if self.has_binding(binding) => Some(TopologyOutcome::Unchanged),
            None => self.topology.refuse_binding(key.len() + arguments.len()).map(TopologyOutcome::TooMany),
        }
    }

    /// Adds a binding that is not refused. An end that is not stored is an implicit topic.
    fn add_binding(&mut self, binding: &NamedBinding) {
        self.revision += 1;
        for name in [&binding.source].into_iter().chain(binding.to_topic.then_some(&binding.destination)) {
            if self.topics.get(name).is_none() {
                self.add_topic(name, TopicDeclaration::assumed(name));
            }
        }
        if let Some(binding) = self.by_ids(binding) {
            self.topology.add(TopologyKey::Binding(self.revision), TopologyRecord::Binding(binding));
        }
    }

    fn remove_binding(&mut self, binding: &NamedBinding) {
        if let Some(binding) = self.by_ids(binding) {
            self.revision += 1;
            self.topology.unbind(&binding);
            self.auto_delete([binding.source].into());
        }
    }

    fn by_ids(&self, binding: &NamedBinding) -> Option<DeclaredBinding> {
        Some(DeclaredBinding {
            source: self.topics.get(&binding.source)?.id,
            key: Box::from(&*binding.key),
            destination: self.destination_of(binding)?,
            arguments: Box::from(&*binding.arguments),
        })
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

    /// Deletes each auto-delete topic in `sources` that has lost its last binding. This can cascade, by removing the
    /// last binding of other topics.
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

    /// Deletes a namespace's implicit topics and policies, which do not block its deletion.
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
