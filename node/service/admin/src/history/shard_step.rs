//! Finds out whether the nodes' readings of a shard have all its traffic of one step.
//!
//! Only a leader counts, and a term has one leader. So nothing is missing if each term of the step is reported.

use std::collections::BTreeMap;

use skein_node_peer::forward::{NodeReadingResponse, ShardReading};

/// The readings of one shard in one step.
pub(super) struct ShardStep<'a> {
    /// That of the newest leader, whose depths count.
    pub(super) leader: &'a ShardReading,
    /// Those of earlier leaders and of followers, which only add traffic.
    pub(super) others: Vec<&'a ShardReading>,
}

impl<'a> ShardStep<'a> {
    /// Returns the shards that have a leader, by id. `of_stopped` are the last readings of nodes that are gone.
    pub(super) fn by_shard(
        readings: &'a [NodeReadingResponse],
        of_stopped: &'a [ShardReading],
    ) -> BTreeMap<u32, Self> {
        let mut leaders: Vec<_> = readings.iter().flat_map(|node| &node.shards).collect();
        // Nodes do not read at the same instant, so two may say that they lead.
        leaders.sort_by_key(|reading| reading.term);
        let mut shards = BTreeMap::<u32, Self>::new();
        for reading in leaders.into_iter().rev() {
            shards
                .entry(reading.shard_id)
                .and_modify(|shard| shard.others.push(reading))
                .or_insert_with(|| Self { leader: reading, others: Vec::new() });
        }
        for reading in readings.iter().flat_map(|node| &node.unled_shards).chain(of_stopped) {
            if let Some(shard) = shards.get_mut(&reading.shard_id) {
                shard.others.push(reading);
            }
        }
        shards
    }

    /// Errs towards no: a term that nobody won, or a node's second in the step, looks like one whose leader has died.
    pub(super) fn has_all_terms(&self) -> bool {
        let (mut first_term, mut begun_count) = (0_u64, 0_u64);
        for reading in self.others.iter().copied().chain([self.leader]) {
            first_term = first_term.max(reading.term_before);
            begun_count += u64::from(reading.has_begun_term);
        }
        let is_older_release = self.leader.term == 0;
        is_older_release || (first_term > 0 && self.leader.term.saturating_sub(first_term) <= begun_count)
    }
}
