//! Deletes the offsets of deleted queues and of groups that have long been empty, and then the groups.

use std::{collections::BTreeSet, time::Duration};

use skein_node_core::broker::Coordination;
use skein_node_env::clock::millis;
use skein_node_service_base::{NodeHandles, kafka_config::cluster::ClusterConfig};
use skein_proto::ids::QueueId;

use super::term::{ShardGroups, Term};

/// Kafka's default of `offsets.retention.check.interval.ms`.
pub(super) const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Keeps the first sweep of a term out of the failover.
pub(super) const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(30);

/// The inputs to one expiry sweep.
struct Sweep {
    now_ms: u64,
    retention: Duration,
    queues: BTreeSet<QueueId>,
    /// This node's catalog may be behind: queues from this one on are unknown, not deleted.
    next_queue: QueueId,
}

#[derive(Debug, PartialEq, Eq)]
enum ExpiryScope {
    Nothing,
    Offsets(Vec<QueueId>),
    Group,
}

pub(super) fn sweep(term: &Term, handles: &NodeHandles) {
    let now_ms = term.aging_ms();
    let sweep = handles.groups.catalog().replica().with_catalog(|catalog| Sweep {
        now_ms,
        retention: ClusterConfig::of(catalog.access()).offset_retention(),
        queues: catalog.queues().map(|(_, queue)| queue.queue).chain(catalog.reserved_queues()).collect(),
        next_queue: catalog.next_queue(),
    });
    for name in term.names("").unwrap_or_default() {
        // A group that is skipped because of backpressure is left to the next sweep.
        let _ = term.with(|groups| groups.pending.admit().map(|()| sweep.visit(term, groups, &name)));
    }
}

impl Sweep {
    fn visit(&self, term: &Term, groups: &mut ShardGroups, name: &str) {
        // Its state is in native groups, which do not expire.
        if groups.coordinator.is_share_group(name) {
            return;
        }
        // A pending commit may renew an offset that looks expired.
        let is_settled = !groups.pending.has(name);
        let is_empty = is_settled && groups.coordinator.check_delete(name).is_ok();
        let expired = term.stored(name, |stored| {
            let offsets = stored.offsets().iter().map(|(queue, offset)| (*queue, offset.at_ms));
            // The state of an empty group was last stored when its last member left.
            self.expiry_scope(is_empty.then(|| stored.stored_at_ms()), &offsets.collect::<Vec<_>>())
        });
        match expired {
            Some(ExpiryScope::Group) => drop(groups.delete(name)),
            Some(ExpiryScope::Offsets(queues)) => {
                groups.pending.push(name, Coordination::DeleteOffsets { group: name.to_owned(), queues });
            }
            // Its first commit was refused.
            None if is_empty => groups.forget(name),
            Some(ExpiryScope::Nothing) | None => {}
        }
    }

    /// `offsets` has the time of each commit.
    fn expiry_scope(&self, empty_since_ms: Option<u64>, offsets: &[(QueueId, u64)]) -> ExpiryScope {
        let has_passed = |since_ms: u64, span| self.now_ms.saturating_sub(since_ms) >= millis(span);
        let is_expired = |(queue, at_ms): &&(QueueId, u64)| {
            let is_deleted = *queue < self.next_queue && !self.queues.contains(queue);
            is_deleted
                || empty_since_ms.is_some_and(|since_ms| has_passed(since_ms.max(*at_ms), self.retention))
        };
        let expired: Vec<_> = offsets.iter().filter(is_expired).map(|(queue, _)| *queue).collect();
        match empty_since_ms {
            Some(since_ms) if expired.len() == offsets.len() && has_passed(since_ms, SWEEP_EVERY) => {
                ExpiryScope::Group
            }
            _ if expired.is_empty() => ExpiryScope::Nothing,
            _ => ExpiryScope::Offsets(expired),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// Evaluates expiry on day 10, when queue 2 is deleted and queue 4 not yet known. Times are days.
    fn expiry_scope(empty_since: Option<u64>, offsets: &[(u64, u64)]) -> ExpiryScope {
        let queues = [1, 3].map(QueueId::new).into();
        let offsets: Vec<_> =
            offsets.iter().map(|(queue, day)| (QueueId::new(*queue), day * DAY_MS)).collect();
        let sweep = Sweep {
            now_ms: 10 * DAY_MS,
            retention: ClusterConfig::default().offset_retention(),
            queues,
            next_queue: QueueId::new(4),
        };
        sweep.expiry_scope(empty_since.map(|day| day * DAY_MS), &offsets)
    }

    #[test]
    fn a_group_with_members_loses_only_the_offsets_of_deleted_queues() {
        assert_eq!(
            expiry_scope(None, &[(1, 0), (2, 10), (4, 0)]),
            ExpiryScope::Offsets(vec![QueueId::new(2)])
        );
        assert_eq!(expiry_scope(None, &[]), ExpiryScope::Nothing);
    }

    #[test]
    fn an_offset_expires_a_week_after_its_commit_and_after_the_last_member_left() {
        assert_eq!(expiry_scope(Some(4), &[(1, 0)]), ExpiryScope::Nothing);
        assert_eq!(expiry_scope(Some(3), &[(1, 0), (3, 4)]), ExpiryScope::Offsets(vec![QueueId::new(1)]));
        assert_eq!(expiry_scope(Some(3), &[(1, 0), (2, 9), (3, 3)]), ExpiryScope::Group);
    }

    #[test]
    fn an_empty_group_without_offsets_stays_for_one_sweep() {
        assert_eq!(
            (expiry_scope(Some(10), &[]), expiry_scope(Some(9), &[])),
            (ExpiryScope::Nothing, ExpiryScope::Group)
        );
    }
}
