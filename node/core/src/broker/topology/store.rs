//! Keeps declarations of topics, bindings and policies within their limits, and tracks which records have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_proto::ids::{QueueId, TopicId};

use super::{
    DeclaredBinding, Destination, Policies, Policy, TopicBindings, TopicDeclaration, TopologyKey,
    TopologyLimit, TopologyOutcome, TopologyRecord,
};

/// The declared topology, by ids. The catalog looks up the names.
#[derive(Debug, Default)]
pub(in crate::broker) struct Topology {
    /// Each declaration, and the queue that had the topic's name before the topic.
    topics: BTreeMap<TopicId, (TopicDeclaration, Option<QueueId>)>,
    /// Topics without bindings are left out.
    by_source: BTreeMap<TopicId, TopicBindings>,
    /// The same bindings, by their destinations and numbers.
    by_destination: BTreeMap<(Destination, u64), Arc<DeclaredBinding>>,
    /// Namespaces without policies are left out.
    policies: BTreeMap<String, Policies>,
    /// The size counted towards [`TopologyLimit::Bytes`].
    bytes: usize,
    /// The records that have changed since the last checkpoint; `None` for those that are gone.
    changed: BTreeMap<TopologyKey, Option<TopologyRecord>>,
}

impl Topology {
    pub(in crate::broker) fn declaration(&self, topic: TopicId) -> Option<&TopicDeclaration> {
        self.topics.get(&topic).map(|(declaration, _)| declaration)
    }

    pub(in crate::broker) fn older_queue(&self, topic: TopicId) -> Option<QueueId> {
        self.topics.get(&topic)?.1
    }

    pub(in crate::broker) fn bindings(&self, source: TopicId) -> Option<&TopicBindings> {
        self.by_source.get(&source)
    }

    pub(in crate::broker) fn bindings_to(
        &self,
        destination: Destination,
    ) -> impl Iterator<Item = &Arc<DeclaredBinding>> {
        self.by_destination.range((destination, 0)..=(destination, u64::MAX)).map(|(_, binding)| binding)
    }

    pub(in crate::broker) fn policies<'a>(
        &'a self,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Policy> + use<'a> {
        self.policies.get(namespace).into_iter().flat_map(Policies::values).map(|(_, policy)| policy)
    }

    /// Returns the limit that adding this topic would exceed.
    pub(in crate::broker) fn refuse_topic(&self, declaration: &TopicDeclaration) -> Option<TopologyLimit> {
        self.refuse(TopologyLimit::Topics, self.topics.len(), declaration.arguments.len())
    }

    /// Returns the limit that a new binding with this many bytes of key and arguments would exceed.
    pub(in crate::broker) fn refuse_binding(&self, bytes: usize) -> Option<TopologyLimit> {
        self.refuse(TopologyLimit::Bindings, self.by_destination.len(), bytes)
    }

    fn refuse(&self, limit: TopologyLimit, count: usize, added_bytes: usize) -> Option<TopologyLimit> {
        if count >= limit.max() {
            return Some(limit);
        }
        (self.bytes + added_bytes > TopologyLimit::Bytes.max()).then_some(TopologyLimit::Bytes)
    }

    /// Adds a record whose key is unused.
    pub(in crate::broker) fn add(&mut self, key: TopologyKey, record: TopologyRecord) {
        self.changed.insert(key, Some(record.clone()));
        self.restore(key, record);
    }

    /// Removes a binding, if it exists.
    pub(in crate::broker) fn unbind(&mut self, binding: &DeclaredBinding) {
        let Some(bindings) = self.by_source.get_mut(&binding.source) else { return };
        let Some(number) = bindings.remove(binding) else { return };
        if bindings.is_empty() {
            self.by_source.remove(&binding.source);
        }
        self.forget_binding(number, binding);
    }

    /// Removes the bindings that lead to a destination, and returns their sources.
    pub(in crate::broker) fn unbind_destination(&mut self, destination: Destination) -> BTreeSet<TopicId> {
        let bindings: Vec<_> = self.bindings_to(destination).cloned().collect();
        for binding in &bindings {
            self.unbind(binding);
        }
        bindings.iter().map(|binding| binding.source).collect()
    }

    /// Removes a topic's declaration and the bindings from it and to it. Returns the sources of the latter.
    pub(in crate::broker) fn remove_topic(&mut self, topic: TopicId) -> BTreeSet<TopicId> {
        if let Some((declaration, _)) = self.topics.remove(&topic) {
            self.bytes -= declaration.arguments.len();
            self.changed.insert(TopologyKey::Topic(topic), None);
        }
        for (number, binding) in self.by_source.remove(&topic).unwrap_or_default().into_numbered() {
            self.forget_binding(number, &binding);
        }
        self.unbind_destination(Destination::Topic(topic))
    }

    fn forget_binding(&mut self, number: u64, binding: &DeclaredBinding) {
        self.by_destination.remove(&(binding.destination, number));
        self.bytes -= binding.key.len() + binding.arguments.len();
        self.changed.insert(TopologyKey::Binding(number), None);
    }

    /// Creates or replaces a policy. A new one gets this number.
    pub(in crate::broker) fn set_policy(
        &mut self,
        namespace: &str,
        policy: &Policy,
        number: u64,
    ) -> TopologyOutcome {
        let others = self.policies.get(namespace);
        let (number, count, freed) = match others.and_then(|others| others.get(&policy.name)) {
            Some((_, before)) if before == policy => return TopologyOutcome::Unchanged,
            Some((number, before)) => (*number, 0, policy_bytes(before)),
            None => (number, others.map_or(0, Policies::len), 0),
        };
        let added_bytes = policy_bytes(policy).saturating_sub(freed);
        if let Some(limit) = self.refuse(TopologyLimit::Policies, count, added_bytes) {
            return TopologyOutcome::TooMany(limit);
        }
        self.delete_policy(namespace, &policy.name);
        let record = TopologyRecord::Policy { namespace: namespace.to_owned(), policy: policy.clone() };
        self.add(TopologyKey::Policy(number), record);
        TopologyOutcome::Changed
    }

    pub(in crate::broker) fn delete_policy(&mut self, namespace: &str, name: &str) -> TopologyOutcome {
        let Some(policies) = self.policies.get_mut(namespace) else { return TopologyOutcome::Unchanged };
        let Some((number, policy)) = policies.remove(name) else { return TopologyOutcome::Unchanged };
        if policies.is_empty() {
            self.policies.remove(namespace);
        }
        self.bytes -= policy_bytes(&policy);
        self.changed.insert(TopologyKey::Policy(number), None);
        TopologyOutcome::Changed
    }

    /// Returns all records, in no order.
    pub(in crate::broker) fn records(&self) -> impl Iterator<Item = (TopologyKey, TopologyRecord)> {
        let topics = self.topics.iter().map(|(topic, (declaration, older_queue))| {
            let (declaration, older_queue) = (declaration.clone(), *older_queue);
            (TopologyKey::Topic(*topic), TopologyRecord::Topic { declaration, older_queue })
        });
        let bindings = self.by_destination.iter().map(|((_, number), binding)| {
            (TopologyKey::Binding(*number), TopologyRecord::Binding(DeclaredBinding::clone(binding)))
        });
        let policies = self.policies.iter().flat_map(|(namespace, policies)| {
            policies.values().map(move |(number, policy)| {
                let (namespace, policy) = (namespace.clone(), policy.clone());
                (TopologyKey::Policy(*number), TopologyRecord::Policy { namespace, policy })
            })
        });
        topics.chain(bindings).chain(policies)
    }

    /// Takes the records that have changed since the last call.
    pub(in crate::broker) fn take_changes(&mut self) -> BTreeMap<TopologyKey, Option<TopologyRecord>> {
        std::mem::take(&mut self.changed)
    }

    /// Restores a record. Returns false if it does not belong to its key, or repeats another one.
    pub(in crate::broker) fn restore(&mut self, key: TopologyKey, record: TopologyRecord) -> bool {
        match (key, record) {
            (TopologyKey::Topic(topic), TopologyRecord::Topic { declaration, older_queue }) => {
                self.bytes += declaration.arguments.len();
                self.topics.insert(topic, (declaration, older_queue)).is_none()
            }
            (TopologyKey::Binding(number), TopologyRecord::Binding(binding)) => {
                self.bytes += binding.key.len() + binding.arguments.len();
                let binding = Arc::new(binding);
                self.by_destination.insert((binding.destination, number), Arc::clone(&binding));
                self.by_source.entry(binding.source).or_default().insert(binding, number)
            }
            (TopologyKey::Policy(number), TopologyRecord::Policy { namespace, policy }) => {
                self.bytes += policy_bytes(&policy);
                let policies = self.policies.entry(namespace).or_default();
                policies.insert(policy.name.clone(), (number, policy)).is_none()
            }
            _ => false,
        }
    }
}

fn policy_bytes(policy: &Policy) -> usize {
    policy.name.len() + policy.pattern.len() + policy.apply_to.len() + policy.definition.len()
}
