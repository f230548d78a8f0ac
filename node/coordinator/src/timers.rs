//! Deadlines by key, in the order in which they fall due.

use std::collections::{BTreeMap, BTreeSet};

/// At most one deadline for each key.
#[derive(Debug)]
pub(crate) struct Timers<K> {
    by_key: BTreeMap<K, u64>,
    by_time: BTreeSet<(u64, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), by_time: BTreeSet::new() }
    }
}

impl<K: Ord + Clone> Timers<K> {
    pub(crate) fn set(&mut self, key: K, at_ms: u64) {
        self.cancel(&key);
        self.by_key.insert(key.clone(), at_ms);
        self.by_time.insert((at_ms, key));
    }

    pub(crate) fn set_unless_running(&mut self, key: K, at_ms: u64) {
        if !self.by_key.contains_key(&key) {
            self.set(key, at_ms);
        }
    }

    pub(crate) fn cancel(&mut self, key: &K) {
        if let Some((key, at_ms)) = self.by_key.remove_entry(key) {
            self.by_time.remove(&(at_ms, key));
        }
    }

    pub(crate) fn next(&self) -> Option<u64> {
        self.by_time.first().map(|(at_ms, _)| *at_ms)
    }

    pub(crate) fn pop_due(&mut self, now_ms: u64) -> Option<K> {
        self.next().filter(|at_ms| *at_ms <= now_ms)?;
        let (_, key) = self.by_time.pop_first()?;
        self.by_key.remove(&key);
        Some(key)
    }
}
