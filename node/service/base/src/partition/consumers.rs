//! Counts the consumers of a group over all partitions.

use std::collections::BTreeMap;

/// Recognises consumers by name. Names need not be unique, so each counts as often as one partition has it at most.
#[derive(Debug, Default)]
pub struct DistinctConsumers<N>(BTreeMap<N, u32>);

impl<N: Ord> DistinctConsumers<N> {
    pub fn add_partition(&mut self, names: impl Iterator<Item = N>) {
        let mut here: BTreeMap<N, u32> = BTreeMap::new();
        names.for_each(|name| *here.entry(name).or_default() += 1);
        for (name, count) in here {
            let most = self.0.entry(name).or_default();
            *most = count.max(*most);
        }
    }

    pub fn count(&self) -> u32 {
        self.0.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_of_several_partitions_counts_once() {
        for (partitions, expected) in [(["a", "a", "a"], 1), (["a", "b", "c"], 3), (["aa", "aab", ""], 3)] {
            let mut consumers = DistinctConsumers::default();
            for names in partitions {
                consumers.add_partition(names.chars());
            }
            assert_eq!(consumers.count(), expected, "{partitions:?}");
        }
    }
}
