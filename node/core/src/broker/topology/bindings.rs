//! The declared bindings of a topic, sorted by key. Routing searches them in place, so no table is built from them.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::BTreeMap,
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use skein_proto::ids::{QueueId, TopicId};

/// Where a binding leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A queue; for a partitioned one, its first partition.
    Queue(QueueId),
    /// Another topic, or the same.
    Topic(TopicId),
}

impl Destination {
    /// Sorts before every destination.
    pub const MIN: Self = Self::Queue(QueueId::new(0));
}

/// A rule that a queue or a topic gets some messages of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredBinding {
    /// The topic that the messages come from.
    pub source: TopicId,
    /// The key or the pattern.
    pub key: Box<[u8]>,
    /// Where the messages go.
    pub destination: Destination,
    /// Encoded arguments, which the core compares and does not read.
    pub arguments: Box<[u8]>,
}

/// The identity of a binding within its topic, in sort order: key, destination and arguments.
type Parts<'a> = (&'a [u8], Destination, &'a [u8]);

/// The declared bindings of one topic, each with the number of its record.
#[derive(Debug, Default)]
pub struct TopicBindings(BTreeMap<BindingEntry, u64>);

impl TopicBindings {
    /// Returns all bindings, in order.
    pub fn all(&self) -> impl Iterator<Item = &DeclaredBinding> {
        self.0.keys().map(|stored| &*stored.0)
    }

    /// Returns the bindings with this key.
    pub fn with_key(&self, key: &[u8]) -> impl Iterator<Item = &DeclaredBinding> {
        self.starting_at(key, Destination::MIN, &[]).take_while(move |binding| *binding.key == *key)
    }

    /// Returns the bindings that do not sort before this one, in order.
    pub fn starting_at<'a>(
        &'a self,
        key: &[u8],
        destination: Destination,
        arguments: &[u8],
    ) -> impl Iterator<Item = &'a DeclaredBinding> + use<'a> {
        let first: &dyn BindingSortKey = &(key, destination, arguments);
        self.0.range::<dyn BindingSortKey, _>((Included(first), Unbounded)).map(|(stored, _)| &*stored.0)
    }

    /// Whether there is this binding.
    pub fn contains(&self, key: &[u8], destination: Destination, arguments: &[u8]) -> bool {
        self.0.contains_key::<dyn BindingSortKey>(&(key, destination, arguments))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns false if the binding was there.
    pub(super) fn insert(&mut self, binding: Arc<DeclaredBinding>, number: u64) -> bool {
        self.0.insert(BindingEntry(binding), number).is_none()
    }

    /// Removes a binding, and returns its number.
    pub(super) fn remove(&mut self, binding: &DeclaredBinding) -> Option<u64> {
        self.0.remove::<dyn BindingSortKey>(&(&*binding.key, binding.destination, &*binding.arguments))
    }

    pub(super) fn into_numbered(self) -> impl Iterator<Item = (u64, Arc<DeclaredBinding>)> {
        self.0.into_iter().map(|(stored, number)| (number, stored.0))
    }
}

#[derive(Debug, PartialEq, Eq)]
struct BindingEntry(Arc<DeclaredBinding>);

/// Lets the map be searched with borrowed parts, so that a search allocates nothing.
trait BindingSortKey {
    fn parts(&self) -> Parts<'_>;
}

impl BindingSortKey for BindingEntry {
    fn parts(&self) -> Parts<'_> {
        (&self.0.key, self.0.destination, &self.0.arguments)
    }
}

impl BindingSortKey for Parts<'_> {
    fn parts(&self) -> Parts<'_> {
        *self
    }
}

impl<'a> Borrow<dyn BindingSortKey + 'a> for BindingEntry {
    fn borrow(&self) -> &(dyn BindingSortKey + 'a) {
        self
    }
}

impl Ord for BindingEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for BindingEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for dyn BindingSortKey + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for dyn BindingSortKey + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn BindingSortKey + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for dyn BindingSortKey + '_ {}
