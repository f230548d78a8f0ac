//! A bounded map that evicts the least recently used entries.

use std::{collections::BTreeMap, mem};

/// Approximates LRU with two generations: when the young one is full, it replaces the old one. An entry stays at least
/// until half the capacity of others has been used.
pub(super) struct Cache<K, V> {
    young: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
    capacity: usize,
}

impl<K: Ord + Copy, V> Cache<K, V> {
    pub(super) const fn new(capacity: usize) -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new(), capacity }
    }

    pub(super) fn get(&mut self, key: &K) -> Option<&V> {
        if let Some(value) = self.old.remove(key) {
            self.insert(*key, value);
        }
        self.young.get(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        if self.young.len() >= self.capacity / 2 {
            self.old = mem::take(&mut self.young);
        }
        self.young.insert(key, value);
    }

    pub(super) fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_stays_within_its_capacity_and_keeps_what_is_used() {
        let mut cache = Cache::new(8);
        cache.insert(0, 0);
        for key in 1..100 {
            cache.insert(key, key);
            assert_eq!(cache.get(&0), Some(&0));
            assert!(cache.young.len() + cache.old.len() <= 8);
        }
        assert_eq!(cache.get(&1), None);
        assert_eq!(cache.get(&97), Some(&97));
        cache.remove(&97);
        assert_eq!(cache.get(&97), None);
    }
}
