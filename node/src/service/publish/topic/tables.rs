//! Keeps what routing derives from the catalog and would be costly to derive for each message.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use skein_proto::{ids::TopicId, names};

use super::routing::RoutingTable;
use crate::broker::{Catalog, Topic};

/// Below this many entries, those of deleted topics are left alone.
const SWEEP_MIN: usize = 64;

/// Routes messages through topics. Declared bindings are searched in the catalog itself; only filters and the matches
/// of policies are kept here.
#[derive(Debug, Default)]
pub struct RoutingTables {
    filters: Mutex<ByTopic<Arc<RoutingTable>>>,
    /// The alternate topic that a policy gives, by its qualified name.
    alternates: Mutex<ByTopic<Option<Arc<str>>>>,
}

impl RoutingTables {
    /// Returns the table of a topic's filters.
    pub(super) fn filters(&self, catalog: &Catalog, topic: &Topic) -> Arc<RoutingTable> {
        lock(&self.filters).get(catalog, topic.id, topic.revision, || Arc::new(RoutingTable::new(topic)))
    }

    /// Returns the qualified name of the topic that gets what no binding of this one matches. It need not exist. An
    /// argument takes precedence over a policy.
    pub(super) fn alternate(&self, catalog: &Catalog, name: &str) -> Option<Arc<str>> {
        let (namespace, _) = names::split(name);
        let declared = &catalog.topic_declaration(name)?.alternate;
        if declared.is_none() && catalog.policies(namespace).next().is_none() {
            return None;
        }
        let find = || {
            let local = declared.clone()?;
            Some(names::qualify(namespace, &local).into())
        };
        match catalog.topic(name) {
            Some(topic) => lock(&self.alternates).get(catalog, topic.id, catalog.policy_revision(), find),
            None => find(),
        }
    }
}

/// A value for each topic that was asked for. It holds no more than twice as many as there have been topics at once.
#[derive(Debug)]
struct ByTopic<T> {
    /// Each value with the revision that it was made for.
    values: BTreeMap<TopicId, (u64, T)>,
    /// How many were left by the last sweep.
    swept: usize,
}

impl<T> Default for ByTopic<T> {
    fn default() -> Self {
        Self { values: BTreeMap::new(), swept: 0 }
    }
}

impl<T: Clone> ByTopic<T> {
    fn get(&mut self, catalog: &Catalog, topic: TopicId, revision: u64, make: impl FnOnce() -> T) -> T {
        if let Some((_, value)) = self.values.get(&topic).filter(|(made_for, _)| *made_for == revision) {
            return value.clone();
        }
        if self.values.len() >= SWEEP_MIN.max(2 * self.swept) {
            self.values.retain(|topic, _| catalog.topic_by_id(*topic).is_some());
            self.swept = self.values.len();
        }
        let value = make();
        self.values.insert(topic, (revision, value.clone()));
        value
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::{CatalogCommand, EntryMeta};

    #[test]
    fn tables_stay_while_their_topics_do() {
        let (mut catalog, tables) = (Catalog::new(), RoutingTables::default());
        let entry = EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 };
        let create = |catalog: &mut Catalog, name: String| {
            catalog.apply(entry, &[CatalogCommand::CreateTopic { name: name.clone(), alternate: None }]);
            tables.filters(catalog, catalog.topic(&name).unwrap())
        };
        let kept: Vec<_> = (0..1_500).map(|number| create(&mut catalog, number.to_string())).collect();
        for _ in 0..5_000 {
            create(&mut catalog, "brief".to_owned());
            catalog.apply(entry, &[CatalogCommand::DeleteTopic { name: "brief".to_owned() }]);
        }
        assert!(lock(&tables.filters).values.len() <= 3_000);
        for (number, table) in kept.iter().enumerate() {
            let topic = catalog.topic(&number.to_string()).unwrap();
            assert!(Arc::ptr_eq(table, &tables.filters(&catalog, topic)), "built again");
        }
    }
}
