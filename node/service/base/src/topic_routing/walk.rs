//! Follows a message from a topic through bindings and alternate topics to all queues that get it.

use std::collections::BTreeSet;

use skein_amqp::dead_letter::is_held_back;
use skein_node_core::{
    batch::Fields,
    broker::{Catalog, DeclaredBinding, Destination, Routing, Topic, TopicBindings, TopicDeclaration},
};
use skein_proto::{
    ids::{QueueId, TopicId},
    names,
};

use super::{RoutingTables, consistent_hash, headers::Headers, patterns};

impl RoutingTables {
    /// Replaces `queues` by the queues that get an encoded message which is published to the topic of this qualified
    /// name: sorted, each once, and a partitioned one as its first partition. Returns whether the topic exists.
    #[doc(hidden)]
    pub fn route(&self, catalog: &Catalog, topic: &str, message: &[u8], queues: &mut Vec<QueueId>) -> bool {
        let fields = Fields::of(message);
        let mut extra_keys: Vec<_> = fields.extra_keys().collect();
        extra_keys.sort_unstable();
        extra_keys.dedup();
        let subject = Subject { key: fields.key(), extra_keys, message: Some(message), headers: None };
        Walk::run(self, catalog, topic, subject, queues).unwrap_or(true)
    }

    /// Like [`Self::route`], for all messages with this key and no extra keys. Returns `None` if more than the key
    /// decides. The result holds while the catalog's revision stays.
    #[doc(hidden)]
    pub fn route_by_key(
        &self,
        catalog: &Catalog,
        topic: &str,
        key: &[u8],
        queues: &mut Vec<QueueId>,
    ) -> Option<bool> {
        let subject = Subject { key, extra_keys: Vec::new(), message: None, headers: None };
        Walk::run(self, catalog, topic, subject, queues)
    }
}

/// Returns the queue in which the messages of the delayed exchange of this qualified name wait.
pub fn delay_queue_of(catalog: &Catalog, topic: &str) -> Option<QueueId> {
    let name = names::delay_queue(topic);
    catalog.queue(&name).filter(|queue| queue.settings.is_delay_queue(&name)).map(|queue| queue.queue)
}

/// The known parts of the message being routed.
struct Subject<'a> {
    key: &'a [u8],
    extra_keys: Vec<&'a [u8]>,
    message: Option<&'a [u8]>,
    /// Read when the first topic asks for them.
    headers: Option<Headers<'a>>,
}

/// Where the message goes. Allocates nothing until a topic is among that.
struct Destinations<'a> {
    queues: &'a mut Vec<QueueId>,
    /// The topics that were reached from others.
    seen: BTreeSet<TopicId>,
    /// The topics in `seen` that have not been visited yet.
    pending: Vec<TopicId>,
}

struct Walk<'a> {
    tables: &'a RoutingTables,
    catalog: &'a Catalog,
    subject: Subject<'a>,
    found: Destinations<'a>,
}

impl<'a> Walk<'a> {
    /// Returns whether the topic exists; `None` if the message is needed, and not known.
    fn run(
        tables: &'a RoutingTables,
        catalog: &'a Catalog,
        name: &str,
        subject: Subject<'a>,
        queues: &'a mut Vec<QueueId>,
    ) -> Option<bool> {
        queues.clear();
        let found = Destinations { queues, seen: BTreeSet::new(), pending: Vec::new() };
        let mut walk = Self { tables, catalog, subject, found };
        let first = catalog.topic(name);
        match first {
            Some(topic) => walk.visit(topic, true)?,
            None if catalog.topic_declaration(name).is_some() => walk.follow_alternate(name),
            None => return Some(false),
        }
        while let Some(next) = walk.found.pending.pop() {
            if first.is_none_or(|first| first.id != next)
                && let Some(topic) = catalog.topic_by_id(next)
            {
                walk.visit(topic, false)?;
            }
        }
        walk.found.queues.sort_unstable();
        walk.found.queues.dedup();
        Some(true)
    }

    /// A binding that matches keeps the alternates out, even if it leads to a topic where the message gets nowhere.
    fn visit(&mut self, topic: &Topic, is_first: bool) -> Option<()> {
        let declaration = self.catalog.declaration_of(topic);
        if declaration.delayed
            && let Some(delay_queue) = delay_queue_of(self.catalog, &topic.name)
            && is_held_back(self.subject.message?, is_first)
        {
            self.found.queues.push(delay_queue);
            return Some(());
        }
        let mut is_matched = false;
        if !topic.bindings.is_empty() {
            let (before, fields) = (self.found.queues.len(), Fields::of(self.subject.message?));
            self.tables.filters(self.catalog, topic).add_matches(&fields, self.found.queues);
            is_matched = self.found.queues.len() > before;
        }
        if let Some(bindings) = self.catalog.declared_bindings(topic.id) {
            is_matched |= self.follow_bindings(declaration, bindings)?;
        }
        if !is_matched {
            self.found.queues.extend(topic.alternate);
            self.follow_alternate(&topic.name);
        }
        Some(())
    }

    /// Returns whether any binding matches.
    fn follow_bindings(&mut self, declaration: &TopicDeclaration, bindings: &TopicBindings) -> Option<bool> {
        let Subject { key, extra_keys, message, headers } = &mut self.subject;
        let keys = std::iter::once(*key).chain(extra_keys.iter().copied());
        Some(match declaration.routing {
            Routing::Direct if consistent_hash::is_consistent_hash(declaration) => {
                let hash = consistent_hash::hash(declaration, key, *message)?;
                self.found.add_all(consistent_hash::choose(self.catalog, bindings, hash).into_iter())
            }
            Routing::Fanout => self.found.add_all(bindings.all()),
            Routing::Direct => self.found.add_all(keys.flat_map(|key| bindings.with_key(key))),
            Routing::Topic => {
                let mut matched = Vec::new();
                for key in keys {
                    patterns::matching(bindings, key, &mut matched);
                    matched.sort_unstable();
                    matched.dedup();
                }
                self.found.add_all(matched.into_iter().flat_map(|pattern| bindings.with_key(pattern)))
            }
            Routing::Headers => {
                let message = (*message)?;
                let headers = headers.get_or_insert_with(|| Headers::of(message));
                self.found.add_all(bindings.all().filter(|binding| headers.satisfy(&binding.arguments)))
            }
        })
    }

    /// An implicit topic that is not stored has no bindings, but a policy may give it an alternate topic of its own.
    fn follow_alternate(&mut self, topic: &str) {
        let mut next = self.tables.alternate(self.catalog, topic);
        let mut passed = Vec::new();
        while let Some(name) = next.take().filter(|name| !passed.contains(name)) {
            if let Some(topic) = self.catalog.topic(&name) {
                return self.found.add(Destination::Topic(topic.id));
            }
            next = self.tables.alternate(self.catalog, &name);
            passed.push(name);
        }
    }
}

impl Destinations<'_> {
    /// Returns whether there are any.
    fn add_all<'b>(&mut self, bindings: impl Iterator<Item = &'b DeclaredBinding>) -> bool {
        let mut are_any = false;
        for binding in bindings {
            self.add(binding.destination);
            are_any = true;
        }
        are_any
    }

    fn add(&mut self, destination: Destination) {
        match destination {
            Destination::Queue(queue) => self.queues.push(queue),
            Destination::Topic(topic) if self.seen.insert(topic) => self.pending.push(topic),
            Destination::Topic(_) => {}
        }
    }
}
