//! Caches routing data that would be costly to derive from the catalog for each message.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
};

use skein_node_core::broker::{Catalog, Topic, TopologyLimit};
use skein_node_env::lock::Mutex;
use skein_proto::{ids::TopicId, limits, names};

use super::filters::RoutingTable;
use crate::policy_matcher;

/// Below this many tables, the tables of deleted topics are not swept.
const SWEEP_MIN: usize = 64;

/// The most topics whose matches with policies are kept: more than can be declared at once.
const ALTERNATES_MAX: usize = 2 * TopologyLimit::Topics.max();

/// Routes messages through topics. Declared bindings are searched in the catalog itself; only filters and the matches
/// of policies are kept here.
#[derive(Debug, Default)]
pub struct RoutingTables {
    filters: Mutex<Filters>,
    alternates: Mutex<Alternates>,
}

/// The tables of the topics that were published to. There are at most twice as many as there have been topics at once.
#[derive(Debug, Default)]
struct Filters {
    /// Each table with its topic's revision.
    tables: BTreeMap<TopicId, (u64, Arc<RoutingTable>)>,
    /// How many were left by the last sweep.
    swept: usize,
}

/// The alternate topics that the policies of one revision give, by qualified names.
#[derive(Debug, Default)]
struct Alternates {
    policy_revision: u64,
    by_topic: BTreeMap<String, Option<String>>,
}

impl RoutingTables {
    /// Returns the table of a topic's filters.
    #[doc(hidden)]
    pub fn filters(&self, catalog: &Catalog, topic: &Topic) -> Arc<RoutingTable> {
        let Filters { tables, swept } = &mut *lock(&self.filters);
        if let Some((_, table)) = tables.get(&topic.id).filter(|(revision, _)| *revision == topic.revision) {
            return Arc::clone(table);
        }
        if tables.len() >= SWEEP_MIN.max(2 * *swept) {
            tables.retain(|topic, _| catalog.topic_by_id(*topic).is_some());
            *swept = tables.len();
        }
        let table = Arc::new(RoutingTable::new(topic));
        tables.insert(topic.id, (topic.revision, Arc::clone(&table)));
        table
    }

    /// Returns the qualified name of the topic that gets the messages that no binding of this one matches. It need not
    /// exist. An argument takes precedence over a policy, and policies leave out topics that were created without a
    /// declaration.
    #[doc(hidden)]
    pub fn alternate(&self, catalog: &Catalog, name: &str) -> Option<String> {
        let (namespace, _) = names::split(name);
        if let Some(declared) = &catalog.topic_declaration(name)?.alternate {
            return Some(names::qualify(namespace, declared));
        }
        catalog.policies(namespace).next()?;
        if catalog.topic(name).is_some_and(|topic| !catalog.is_declared_topic(topic.id)) {
            return None;
        }
        let Alternates { policy_revision, by_topic } = &mut *lock(&self.alternates);
        if *policy_revision != catalog.policy_revision() || by_topic.len() >= ALTERNATES_MAX {
            *policy_revision = catalog.policy_revision();
            by_topic.clear();
        }
        if let Some(known) = by_topic.get(name) {
            return known.clone();
        }
        // A name that is not valid could lead into another namespace.
        let local =
            policy_matcher::alternate_topic(catalog, name).filter(|local| limits::is_valid_name(local));
        let alternate = local.map(|local| names::qualify(namespace, &local));
        by_topic.insert(name.to_owned(), alternate.clone());
        alternate
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{CatalogCommand, EntryMeta};

    use super::*;

    #[test]
    fn tables_stay_while_their_topics_do() {
        let (mut catalog, tables) = (Catalog::new(), RoutingTables::default());
        let entry = EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 };
        let create = |catalog: &mut Catalog, name: String| {
            catalog
                .apply_entry(entry, &[CatalogCommand::CreateTopic { name: name.clone(), alternate: None }]);
            tables.filters(catalog, catalog.topic(&name).unwrap())
        };
        let cached: Vec<_> = (0..1_500).map(|number| create(&mut catalog, number.to_string())).collect();
        for _ in 0..5_000 {
            create(&mut catalog, "brief".to_owned());
            catalog.apply_entry(entry, &[CatalogCommand::DeleteTopic { name: "brief".to_owned() }]);
        }
        assert!(lock(&tables.filters).tables.len() <= 3_000);
        for (number, table) in cached.iter().enumerate() {
            let topic = catalog.topic(&number.to_string()).unwrap();
            assert!(Arc::ptr_eq(table, &tables.filters(&catalog, topic)), "built again");
        }
    }
}
