//! A consumer's progress through its prefetched messages, inferred from its settlements.
//!
//! Each message that is delivered to a consumer has a *place*: 0 for the first, 1 for the next, and so on. When the
//! consumer settles a message, those at later places may only have waited for it, so their leases begin again. Those at
//! earlier places are *passed*: it has evidently begun them.

use std::collections::VecDeque;

/// Renewals are rounded up to this part of a lease, which bounds how many are remembered.
const RENEWALS_PER_LEASE: u64 = 64;

/// One consumer's way through its deliveries.
#[derive(Debug, Default)]
pub(super) struct Progress {
    next_place: u64,
    /// The place after the last one that it has settled.
    passed_below: u64,
    /// Places and times both ascend.
    renewals: VecDeque<Renewal>,
    stall: Stall,
}

/// Leases from a place on last until a time at least, by the steady clock.
#[derive(Debug, Clone, Copy)]
struct Renewal {
    from: u64,
    until_ms: u64,
}

/// The last time that a consumer was found to make no progress.
#[derive(Debug, Default, Clone, Copy)]
struct Stall {
    /// The message that it was at.
    at: Option<u64>,
    /// The others before this place waited behind that one, whenever their leases end.
    below: u64,
}

impl Progress {
    /// Returns the first place of this many messages that are being delivered.
    pub(super) const fn take_places(&mut self, count: u64) -> u64 {
        self.next_place += count;
        self.next_place - count
    }

    /// Notes that the message before this place is settled.
    pub(super) fn pass(&mut self, below: u64) {
        self.passed_below = self.passed_below.max(below);
    }

    pub(super) const fn passed_below(&self) -> u64 {
        self.passed_below
    }

    /// Lets the leases from a place on begin again.
    pub(super) fn renew(&mut self, from: u64, steady_ms: u64, lease_ms: u32) {
        let step_ms = (u64::from(lease_ms) / RENEWALS_PER_LEASE).max(1);
        let until_ms = (steady_ms + u64::from(lease_ms)).next_multiple_of(step_ms);
        while self.renewals.front().is_some_and(|oldest| oldest.until_ms <= steady_ms) {
            self.renewals.pop_front();
        }
        while self.renewals.back().is_some_and(|last| last.from >= from) {
            self.renewals.pop_back();
        }
        if self.renewals.back().is_none_or(|last| last.until_ms < until_ms) {
            self.renewals.push_back(Renewal { from, until_ms });
        }
    }

    /// Returns until when the lease at a place was renewed; 0 if it was not.
    pub(super) fn renewed_until_ms(&self, place: u64) -> u64 {
        let reaching = self.renewals.partition_point(|renewal| renewal.from <= place);
        reaching.checked_sub(1).map_or(0, |last| self.renewals[last].until_ms)
    }

    /// Whether the end of the lease at a place shows a stall that is not known yet.
    pub(super) const fn is_new_stall(&self, place: u64) -> bool {
        place >= self.passed_below && place >= self.stall.below
    }

    /// Notes the message at which the consumer has stopped.
    pub(super) const fn stall_at(&mut self, at: Option<u64>) {
        self.stall = Stall { at, below: self.next_place };
    }

    /// Whether a place is the first that was delivered after a stall.
    pub(super) const fn follows_stall(&self, place: u64) -> bool {
        place == self.stall.below
    }

    /// Returns how many of the `count` messages of a lease the consumer has evidently begun; they are the first ones.
    pub(super) fn begun_count(&self, place: u64, count: u64) -> u64 {
        if place < self.passed_below { count } else { u64::from(self.stall.at == Some(place)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_renewals_are_remembered_and_none_is_cut_short() {
        const LEASE_MS: u32 = 30_000;
        let mut progress = Progress::default();
        for ms in 0..100_000 {
            progress.renew(ms + 1, ms, LEASE_MS);
            assert!(progress.renewals.len() as u64 <= 2 * RENEWALS_PER_LEASE);
        }
        for place in [80_000, 99_999, 100_000] {
            let due_ms = place - 1 + u64::from(LEASE_MS);
            let late_ms = progress.renewed_until_ms(place).checked_sub(due_ms).unwrap();
            assert!(late_ms <= u64::from(LEASE_MS) / RENEWALS_PER_LEASE, "{late_ms} ms at {place}");
        }
    }
}
