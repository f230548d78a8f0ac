//! An ordered map from offsets that is cheap while it is small.
//!
//! Most sets of offsets have one run, and live for one message. A B-tree would allocate a node for eleven.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Range,
};

use skein_proto::ids::Offset;
use smallvec::SmallVec;

/// The most entries that are kept in a sorted list.
const LISTED_MAX: usize = 8;

#[derive(Clone)]
pub(super) enum SmallMap<V> {
    /// Sorted. A single entry needs no allocation.
    List(SmallVec<[(Offset, V); 1]>),
    /// From more than [`LISTED_MAX`] entries on, until it is empty again.
    Tree(BTreeMap<Offset, V>),
}

impl<V> SmallMap<V> {
    pub(super) const fn new() -> Self {
        Self::List(SmallVec::new_const())
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Self::List(list) => list.len(),
            Self::Tree(tree) => tree.len(),
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Offset, &V)> {
        match self {
            Self::List(list) => entries(list, None),
            Self::Tree(tree) => entries(&[], Some(tree.range(..))),
        }
    }

    pub(super) fn range(&self, keys: Range<Offset>) -> impl Iterator<Item = (Offset, &V)> {
        match self {
            Self::List(list) => entries(&list[below(list, keys.start)..below(list, keys.end)], None),
            Self::Tree(tree) => entries(&[], Some(tree.range(keys))),
        }
    }

    /// Returns the entry with the highest key that is at most `key_max`.
    pub(super) fn last_up_to(&self, key_max: Offset) -> Option<(Offset, &V)> {
        match self {
            Self::List(list) => {
                list.iter().rfind(|(key, _)| *key <= key_max).map(|(key, value)| (*key, value))
            }
            Self::Tree(tree) => tree.range(..=key_max).next_back().map(|(key, value)| (*key, value)),
        }
    }

    /// Like [`last_up_to`](Self::last_up_to), to change the value.
    pub(super) fn last_up_to_mut(&mut self, key_max: Offset) -> Option<(Offset, &mut V)> {
        match self {
            Self::List(list) => {
                list.iter_mut().rfind(|(key, _)| *key <= key_max).map(|(key, value)| (*key, value))
            }
            Self::Tree(tree) => tree.range_mut(..=key_max).next_back().map(|(key, value)| (*key, value)),
        }
    }

    pub(super) fn insert(&mut self, key: Offset, value: V) {
        match self {
            Self::List(list) => match list.binary_search_by_key(&key, |(key, _)| *key) {
                Ok(place) => list[place].1 = value,
                Err(place) if list.len() < LISTED_MAX => list.insert(place, (key, value)),
                Err(_) => *self = Self::Tree(list.drain(..).chain([(key, value)]).collect()),
            },
            Self::Tree(tree) => drop(tree.insert(key, value)),
        }
    }

    pub(super) fn remove(&mut self, key: Offset) -> Option<V> {
        match self {
            Self::List(list) => {
                let place = list.binary_search_by_key(&key, |(key, _)| *key).ok()?;
                Some(list.remove(place).1)
            }
            Self::Tree(tree) => {
                let removed = tree.remove(&key);
                if tree.is_empty() {
                    *self = Self::new();
                }
                removed
            }
        }
    }
}

impl<V: PartialEq> PartialEq for SmallMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<V: Eq> Eq for SmallMap<V> {}

/// Counts the entries whose keys are below `bound`.
fn below<V>(list: &[(Offset, V)], bound: Offset) -> usize {
    list.partition_point(|(key, _)| *key < bound)
}

/// Gives the entries of either form the same type.
fn entries<'a, V>(
    list: &'a [(Offset, V)],
    tree: Option<btree_map::Range<'a, Offset, V>>,
) -> impl DoubleEndedIterator<Item = (Offset, &'a V)> {
    let of_tree = tree.into_iter().flatten().map(|(key, value)| (*key, value));
    list.iter().map(|(key, value)| (*key, value)).chain(of_tree)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_as_a_b_tree_in_either_form(
            steps in prop::collection::vec((prop::bool::weighted(0.6), 0..20_u64, 0..8_u64), 0..120),
        ) {
            let (mut map, mut model) = (SmallMap::new(), BTreeMap::new());
            for (inserts, key, value) in steps {
                let (keys, key) = (Offset::new(key)..Offset::new(key + value), Offset::new(key));
                let last = model.range(..=key).next_back().map(|(key, value)| (*key, *value));
                prop_assert_eq!(map.last_up_to(key).map(|(key, value)| (key, *value)), last);
                prop_assert_eq!(map.last_up_to_mut(key).map(|(key, value)| (key, *value)), last);
                if inserts {
                    map.insert(key, value);
                    model.insert(key, value);
                } else {
                    prop_assert_eq!(map.remove(key), model.remove(&key));
                }
                prop_assert!(map.range(keys.clone()).eq(model.range(keys).map(|(key, value)| (*key, value))));
                prop_assert!(map == SmallMap::Tree(model.clone()) && map.len() == model.len());
            }
        }
    }
}
