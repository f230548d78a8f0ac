//! The deadlines of leases, groups and consumers, by the steady clock.

use std::collections::BTreeSet;

use skein_proto::ids::Offset;

use super::{
    ConsumerId, GroupKey,
    consumer::{Consumer, EndedLease},
};

/// Indexes by time; each entry mirrors a field of a lease, a group or a consumer.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// When each lease ends, with its first offset.
    pub(super) leases: BTreeSet<(u64, ConsumerId, Offset)>,
    /// When the grace period of each group ends, if its consumers do not come back before.
    pub(super) grace_periods: BTreeSet<(u64, GroupKey)>,
    /// Until when each group is paused.
    pub(super) pauses: BTreeSet<(u64, GroupKey)>,
    /// Until when the isolation of suspects may keep each consumer idle.
    pub(super) idling: BTreeSet<(u64, ConsumerId)>,
}

impl Deadlines {
    /// Returns the earliest deadline.
    pub(super) fn next_ms(&self) -> Option<u64> {
        let firsts = [
            self.leases.first().map(|&(at_ms, ..)| at_ms),
            self.grace_periods.first().map(|&(at_ms, _)| at_ms),
            self.pauses.first().map(|&(at_ms, _)| at_ms),
            self.idling.first().map(|&(at_ms, _)| at_ms),
        ];
        firsts.into_iter().flatten().min()
    }

    /// Replaces the deadline of a lease by those of its parts that continue.
    pub(super) fn split_lease(&mut self, id: ConsumerId, EndedLease { whole, remaining, .. }: &EndedLease) {
        self.leases.remove(&(whole.until_ms, id, whole.range.first));
        for part in remaining.iter().flatten() {
            self.leases.insert((part.until_ms, id, part.range.first));
        }
    }

    /// Notes that isolation no longer keeps a consumer idle, if it did.
    pub(super) fn end_idling(&mut self, id: ConsumerId, consumer: &mut Consumer) {
        if let Some(until_ms) = consumer.idle_until_ms.take() {
            self.idling.remove(&(until_ms, id));
        }
    }
}
