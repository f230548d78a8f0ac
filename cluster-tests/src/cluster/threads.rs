//! Draws each node's number of threads from the seed, so that tests cover both of the node's runtimes.

use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use super::setup::add_setting;

/// The defaults on machines with two, four and eight cores. Three nodes have one of each.
const THREAD_COUNTS: [u32; 3] = [1, 2, 4];

/// Adds `runtime.threads` to a node's settings, unless they have it.
pub(super) fn configure(settings: &str, seed: u64, node_id: u64) -> String {
    if settings.contains("\nthreads = ") {
        return settings.to_owned();
    }
    let mut counts = THREAD_COUNTS;
    counts.shuffle(&mut SmallRng::seed_from_u64(seed));
    add_setting(settings, "runtime", &format!("threads = {}", counts[node_id as usize % counts.len()]))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cluster::NO_PAGE_MEMORY;

    #[test]
    fn three_nodes_have_every_count_and_the_seed_decides_which_node_has_which() {
        let all = BTreeSet::from(THREAD_COUNTS.map(|count| format!("\n[runtime]\nthreads = {count}\n")));
        assert_eq!((1..=3).map(|node_id| configure("", 7, node_id)).collect::<BTreeSet<_>>(), all);
        assert_eq!((0..30).map(|seed| configure("", seed, 1)).collect::<BTreeSet<_>>(), all);
        assert_eq!(configure(NO_PAGE_MEMORY, 7, 1).matches("[runtime]").count(), 1);
    }
}
