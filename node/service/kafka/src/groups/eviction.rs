//! Deletes empty groups before their offsets expire, when they have nearly filled their shard. Otherwise, an
//! application that takes a new group id at each start would block all new groups.

use std::{collections::BTreeMap, time::Duration};

use skein_node_core::broker::{CoordinatedGroup, CoordinatedUsage, Shard};
use skein_proto::names;
use tokio::time::Instant;

use super::{
    pending::Receipt,
    term::{ShardGroups, Term},
};

/// Eviction begins at this part of a shard's limits, and goes down to the other.
const HIGH_WATERMARK: f64 = 0.9;
const LOW_WATERMARK: f64 = 0.85;

/// The most recently used empty groups stay, up to this part of the limits: an application may be restarting, or may
/// assign its partitions itself. So nothing is deleted unless abandoned groups are what fills the shard.
const RECENT_RATIO: f64 = 0.25;

/// The least time between two passes, and that after a pass which found no way.
const PASS_EVERY: Duration = Duration::from_millis(100);
const FUTILE_PASS_EVERY: Duration = Duration::from_secs(5);

/// A group that was joined once and left once has this epoch. One that was used again is more likely to be missed, so
/// its idle time is divided by the weight.
const USED_ONCE_EPOCH: i32 = 2;
const REUSED_WEIGHT: u64 = 8;

/// A group that has no members, no pending change and no offsets in an open transaction.
struct EmptyGroup {
    name: String,
    usage: CoordinatedUsage,
    idle_ms: u64,
    epoch: i32,
}

/// Decides when a pass is due. A pass blocks its thread while it looks at every group, so they must be rare.
pub(super) struct Eviction {
    next_pass_at: Instant,
    /// The last deletion of the last pass. The shard looks full until that is applied.
    last_deletion: Option<Receipt>,
}

impl Eviction {
    pub(super) fn new() -> Self {
        Self { next_pass_at: Instant::now(), last_deletion: None }
    }

    /// Deletes empty groups if the shard needs room.
    pub(super) fn run(&mut self, term: &Term) {
        if Instant::now() < self.next_pass_at
            || self.last_deletion.as_ref().is_some_and(Receipt::is_pending)
            || term.raft.replica().with_messages(|shard| shard.coordinated_usage().ratio()) < HIGH_WATERMARK
        {
            return;
        }
        self.last_deletion = pass(term);
        // Counted from the end of the pass, which may take longer than the pause.
        self.next_pass_at =
            Instant::now() + if self.last_deletion.is_some() { PASS_EVERY } else { FUTILE_PASS_EVERY };
    }
}

/// Deletes the groups that make room. Returns the last deletion, if there is any.
fn pass(term: &Term) -> Option<Receipt> {
    let now_ms = term.aging_ms();
    let pass = term.with(|groups| {
        let (usage, empty) = term.raft.replica().with_messages(|shard| survey(groups, shard, now_ms));
        let victims = choose(usage, empty);
        let Some(last) = victims.last() else { return Ok(None) };
        let deletions: Vec<_> = victims.iter().map(|victim| groups.delete(&victim.name)).collect();
        groups.counters.evictions.inc_by(victims.len() as u64);
        tracing::warn!(
            shard = %term.raft.shard(),
            count = victims.len(),
            last = ?last.name,
            idle_s = last.idle_ms / 1_000,
            "deleted empty Kafka groups with their offsets, because the shard is nearly full of groups"
        );
        Ok(deletions.into_iter().next_back())
    });
    // Fails only if the term has ended.
    pass.unwrap_or_default()
}

/// Returns the shard's usage once the pending deletions are applied, and its empty groups.
fn survey(groups: &ShardGroups, shard: &Shard, now_ms: u64) -> (CoordinatedUsage, Vec<EmptyGroup>) {
    let mut empty = BTreeMap::new();
    let mut usage = shard.coordinated_usage();
    for stored in shard.coordinated_groups() {
        if !groups.pending.has(stored.name()) {
            empty.extend(EmptyGroup::of(groups, stored, now_ms).map(|group| (stored.name(), group)));
        } else if groups.coordinator.summary(stored.name()).is_none() {
            usage -= stored.usage();
        }
    }
    for name in shard.participant().transactions().values().flat_map(|staged| staged.offsets.keys()) {
        empty.remove(name.as_str());
    }
    (usage, empty.into_values().collect())
}

/// Returns the groups to delete, those that are least likely to be missed first; none if that would not make room.
fn choose(mut usage: CoordinatedUsage, empty: Vec<EmptyGroup>) -> Vec<EmptyGroup> {
    let mut candidates = of_fullest_namespace(empty);
    candidates.sort_by_key(EmptyGroup::weighted_idle_ms);
    let mut recent = CoordinatedUsage::default();
    candidates.retain(|group| {
        let is_recent = recent.ratio() < RECENT_RATIO;
        recent += group.usage;
        !is_recent
    });
    let mut victims = Vec::new();
    while usage.ratio() > LOW_WATERMARK
        && let Some(group) = candidates.pop()
    {
        usage -= group.usage;
        victims.push(group);
    }
    if usage.ratio() < HIGH_WATERMARK { victims } else { Vec::new() }
}

/// Keeps those of the namespace whose empty groups take the most, so that one tenant cannot evict another's.
fn of_fullest_namespace(mut empty: Vec<EmptyGroup>) -> Vec<EmptyGroup> {
    let mut usages = BTreeMap::<&str, CoordinatedUsage>::new();
    for group in &empty {
        *usages.entry(names::split(&group.name).0).or_default() += group.usage;
    }
    let fullest = usages.into_iter().max_by(|(_, one), (_, other)| one.ratio().total_cmp(&other.ratio()));
    let fullest = fullest.map(|(namespace, _)| namespace.to_owned()).unwrap_or_default();
    empty.retain(|group| names::split(&group.name).0 == fullest);
    empty
}

impl EmptyGroup {
    /// `None` if it has members, or is a share group, whose state is in native groups.
    fn of(groups: &ShardGroups, stored: &CoordinatedGroup, now_ms: u64) -> Option<Self> {
        let (name, coordinator) = (stored.name(), &groups.coordinator);
        if coordinator.is_share_group(name) || coordinator.check_delete(name).is_err() {
            return None;
        }
        let used_ms =
            stored.offsets().values().map(|offset| offset.at_ms).fold(stored.stored_at_ms(), u64::max);
        Some(Self {
            name: name.to_owned(),
            usage: stored.usage(),
            idle_ms: now_ms.saturating_sub(used_ms),
            epoch: coordinator.summary(name)?.epoch,
        })
    }

    const fn weighted_idle_ms(&self) -> u64 {
        if self.epoch > USED_ONCE_EPOCH { self.idle_ms / REUSED_WEIGHT } else { self.idle_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each group has a name, a percentage of the shard's offsets, an idle time and an epoch.
    fn victims(groups: &[(&str, usize, u64, i32)]) -> Vec<String> {
        let usage = |groups, percent: usize| CoordinatedUsage { groups, offsets: percent * 5_000, bytes: 0 };
        let group = |&(name, percent, idle_ms, epoch): &(&str, usize, u64, i32)| EmptyGroup {
            name: name.into(),
            usage: usage(1, percent),
            idle_ms,
            epoch,
        };
        choose(usage(100, 92), groups.iter().map(group).collect())
            .into_iter()
            .map(|group| group.name)
            .collect()
    }

    #[test]
    fn the_longest_idle_go_first_and_reused_groups_last_longer() {
        let groups = [
            ("new", 30, 9, 2),
            ("weekly", 3, 700, 40),
            ("old", 3, 100, 2),
            ("older", 3, 200, 0),
            ("gone", 3, 900, 4),
        ];
        assert_eq!(victims(&groups), ["older", "gone", "old"]);
    }

    #[test]
    fn nothing_goes_unless_abandoned_groups_fill_the_shard() {
        let mostly_live = [("restarting", 10, 1, 9), ("nightly", 10, 900, 9)];
        let one_is_large = [("large", 91, 1, 0), ("small", 0, 900, 2)];
        assert!(victims(&mostly_live).is_empty() && victims(&one_is_large).is_empty());
    }

    #[test]
    fn only_the_fullest_namespace_loses_groups() {
        let other = names::qualify("other", "oldest");
        assert_eq!(victims(&[(&other, 10, 900, 2), ("old", 10, 100, 2), ("new", 30, 1, 2)]), ["old"]);
    }
}
