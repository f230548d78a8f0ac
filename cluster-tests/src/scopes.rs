//! Determines which queues each disturbance of a history could affect, so that it excuses nothing in other queues.

mod leases;

use std::{collections::BTreeMap, time::Duration};

pub use self::leases::Leases;
use crate::history::{DISTURBANCE_LASTS, History, Moment, Reader};

/// The part of a cluster that a disturbance can affect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// Every shard.
    Cluster,
    /// The shards that these nodes lead at that moment.
    Nodes(Vec<u64>),
    /// One shard, whose leader changes.
    Shard(u32),
    /// No shard.
    Nothing,
}

/// The scope of a history's disturbances, and the placement of its queues. Whatever is not known here counts as
/// affected, so the default lets every disturbance excuse every queue.
#[derive(Debug, Clone, Default)]
pub struct Scopes {
    /// By index in [`History::disturbances`].
    scopes: BTreeMap<usize, Scope>,
    /// The shard and the lease of each queue.
    queues: BTreeMap<String, (u32, Duration)>,
    leaders: BTreeMap<u32, Vec<Leadership>>,
    broken_streams: Vec<(Reader, Moment, Moment)>,
    pub(crate) leases: Option<Leases>,
}

/// The leader of a shard from a moment on.
#[derive(Debug, Clone, Copy)]
struct Leadership {
    since: Moment,
    term: u64,
    node_id: Option<u64>,
}

/// The periods in which the deliveries of one consumer group are excused: sorted, and disjoint.
#[derive(Debug)]
pub struct Excuses(Vec<(Moment, Moment)>);

impl Scopes {
    /// Sets the scope of the disturbance with this index in [`History::disturbances`].
    pub fn narrow(&mut self, disturbance: usize, scope: Scope) {
        self.scopes.insert(disturbance, scope);
    }

    /// Makes the checks of deliveries excuse single messages, based on their leases, instead of whole periods.
    pub fn set_leases(&mut self, leases: Leases) {
        self.leases = Some(leases);
    }

    /// Records the shard and the lease of a queue.
    pub fn add_queue(&mut self, queue: &str, shard_id: u32, lease: Duration) {
        self.queues.insert(queue.to_owned(), (shard_id, lease));
    }

    /// Records that the stream of one of a group's consumers broke between these moments.
    pub fn stream_broke(&mut self, reader: &Reader, from: Moment, to: Moment) {
        self.broken_streams.push((reader.clone(), from, to));
    }

    /// Records the term and the leader of a shard as the node `reporter` sees them, and returns whether leadership has
    /// changed. A report from a follower that has lost contact with the leader, or is behind, changes nothing.
    pub fn observe(
        &mut self,
        at: Moment,
        reporter: u64,
        shard_id: u32,
        term: u64,
        leader: Option<u64>,
    ) -> bool {
        let seen = self.leaders.entry(shard_id).or_default();
        let is_change = seen.last().is_none_or(|last| match (last.node_id, leader) {
            _ if term != last.term => term > last.term,
            (Some(known), None) => known == reporter,
            // After a leader has stepped down, followers may go on naming it.
            (None, Some(leader)) => leader == reporter,
            (known, _) => known != leader,
        });
        if is_change {
            seen.push(Leadership { since: at, term, node_id: leader });
        }
        // The first observation of a shard is not a change.
        is_change && seen.len() > 1
    }

    /// Returns the lease duration of this queue.
    pub fn lease(&self, history: &History, queue: &str) -> Duration {
        self.queues.get(queue).map_or(history.lease, |(_, lease)| *lease)
    }

    /// Returns when a group is excused: after a disturbance of its shard, and while the stream of one of its consumers
    /// was broken. A stream that breaks while nothing is disturbed anywhere is no excuse.
    pub fn excuses(&self, history: &History, reader: &Reader) -> Excuses {
        let shard_id = self.queues.get(&reader.queue).map(|(shard_id, _)| *shard_id);
        let mut periods = Vec::new();
        for (index, disturbance) in history.disturbances.iter().enumerate() {
            let (from, to) = (disturbance.at, disturbance.at.saturating_add(DISTURBANCE_LASTS));
            if shard_id.is_none_or(|shard_id| self.affects(index, from, shard_id)) {
                periods.push((from, to));
                continue;
            }
            let broken = self.broken_streams.iter().filter(|(broken, ..)| broken == reader);
            let broken = broken.filter(|(_, broke_from, broke_to)| *broke_from <= to && from <= *broke_to);
            periods.extend(broken.map(|(_, broke_from, _)| (from.max(*broke_from), to)));
        }
        Excuses::merge(periods)
    }

    fn affects(&self, disturbance: usize, at: Moment, shard_id: u32) -> bool {
        match self.scopes.get(&disturbance).unwrap_or(&Scope::Cluster) {
            Scope::Cluster => true,
            Scope::Nodes(node_ids) => {
                self.leader(shard_id, at).is_none_or(|leader| node_ids.contains(&leader))
            }
            Scope::Shard(disturbed) => *disturbed == shard_id,
            Scope::Nothing => false,
        }
    }

    fn leader(&self, shard_id: u32, at: Moment) -> Option<u64> {
        self.leaders.get(&shard_id)?.iter().rfind(|leadership| leadership.since <= at)?.node_id
    }
}

impl Excuses {
    /// Whether any moment between these two is excused.
    pub fn overlap(&self, from: Moment, to: Moment) -> bool {
        let first = self.0.partition_point(|(_, ends)| *ends < from);
        self.0.get(first).is_some_and(|(begins, _)| *begins <= to)
    }

    fn merge(mut periods: Vec<(Moment, Moment)>) -> Self {
        periods.sort_unstable();
        let mut merged: Vec<(Moment, Moment)> = Vec::new();
        for (from, to) in periods {
            match merged.last_mut() {
                Some((_, ends)) if from <= *ends => *ends = to.max(*ends),
                _ => merged.push((from, to)),
            }
        }
        Self(merged)
    }
}
