//! Tracks a consumer's unacked messages and settlements, to resume it with the next leader.

use std::{collections::VecDeque, mem};

use skein_node_core::offsets::{OffsetRange, OffsetRuns, OffsetSet};
use skein_node_shard::ReportedErrors;
use skein_proto::{
    ids::Offset,
    limits,
    schema::node::{
        DeliveryBatch, GroupRun, Leave, OffsetRange as RangeRequest, Resume, Returned, StreamExtend,
        StreamNack, StreamSettle, Subscribed,
    },
};

use super::wire::range_requests;

/// The most settlements, and ranges in them, that wait for an answer: an ack of its own for each message that a
/// consumer can hold. Beyond them, the client's requests wait.
const UNANSWERED_RANGES_MAX: usize = 2 * limits::CREDIT_MESSAGES_MAX as usize;

/// The most ranges that are remembered as held. A client may never settle a message whose lease has expired.
const UNACKED_RANGES_MAX: usize = limits::RESUME_RANGES_MAX;

/// The state of one consumer.
#[derive(Default)]
pub(super) struct Ledger {
    /// The attempt of each message that the client has not settled.
    unacked: OffsetRuns<u32>,
    unanswered: VecDeque<PendingSettlement>,
    unanswered_ranges: usize,
    /// From the last subscription; `None` before the first.
    identity: Option<(u64, Option<GroupRun>)>,
    group_consumers: u32,
}

struct PendingSettlement {
    settle: StreamSettle,
    /// The attempts in which the nacked messages were received.
    attempts: OffsetRuns<u32>,
    /// These are claimed as returned but not as held, since no attempt shows whether a release was applied.
    released: OffsetSet,
    ranges: usize,
}

impl Ledger {
    pub(super) const fn has_subscribed(&self) -> bool {
        self.identity.is_some()
    }

    pub(super) const fn has_capacity(&self) -> bool {
        self.unanswered_ranges < UNANSWERED_RANGES_MAX
    }

    pub(super) fn is_answered(&self) -> bool {
        self.unanswered.is_empty()
    }

    pub(super) const fn on_group_consumers(&mut self, count: u32) {
        if count > 0 {
            self.group_consumers = count;
        }
    }

    pub(super) fn on_delivery(&mut self, delivery: &DeliveryBatch) {
        let range = OffsetRange::new(Offset::new(delivery.first_offset), delivery.count.into());
        self.unacked.insert(range, delivery.attempt);
        while self.unacked.run_count() > UNACKED_RANGES_MAX {
            self.unacked.take_first(u64::MAX);
        }
        // The nack has been carried out. Sent again, it would end this delivery.
        for earlier in
            self.unanswered.iter_mut().filter(|_| delivery.attempt > 1 || delivery.maybe_redelivered)
        {
            earlier.attempts.remove(range);
        }
    }

    pub(super) fn on_settle(&mut self, settle: &StreamSettle) {
        let mut attempts = OffsetRuns::new();
        for range in settle.nacks.iter().filter(|nack| !nack.reject).map(|nack| range_of(nack.offsets)) {
            self.unacked
                .overlapping(range)
                .for_each(|(part, attempt)| attempts.insert(part.intersect(range), *attempt));
        }
        settled_by(settle).for_each(|range| self.unacked.remove(range));
        let mut settle = settle.clone();
        // The next leader delivers them again, since they are not claimed.
        mem::take(&mut settle.unseen)
            .into_iter()
            .for_each(|range| self.unacked.remove(range_of(Some(range))));
        let mut ranges = 1 + settle.acks.len() + settle.nacks.len() + settle.extends.len();
        for nack in &mut settle.nacks {
            nack.error = ReportedErrors::cut(&nack.error).to_owned();
            let annotations = nack
                .annotations
                .iter()
                .map(|(name, value)| name.len() + value.len() + size_of_val(name) + size_of_val(value));
            ranges += (nack.error.len() + annotations.sum::<usize>()) / size_of::<RangeRequest>();
        }
        self.unanswered_ranges += ranges;
        let released =
            settle.nacks.iter().filter(|nack| nack.release).map(|nack| range_of(nack.offsets)).collect();
        self.unanswered.push_back(PendingSettlement { settle, attempts, released, ranges });
    }

    /// Forgets deliveries that the consumer has not seen: other consumers may hold them by the time of a claim.
    pub(super) fn on_leave(&mut self, leave: &Leave) {
        let seen: OffsetSet = leave.seen.iter().map(|range| range_of(Some(*range))).collect();
        let unseen: Vec<_> = self.unacked.iter().flat_map(|(range, _)| seen.gaps(range)).collect();
        unseen.into_iter().for_each(|range| self.unacked.remove(range));
    }

    /// Notes the answer to the oldest settlement.
    pub(super) fn on_answer(&mut self) {
        self.unanswered_ranges -= self.unanswered.pop_front().map_or(0, |answered| answered.ranges);
    }

    /// Returns the leases to claim from the next leader; `None` before the first subscription.
    pub(super) fn claim(&self) -> Option<Resume> {
        let (consumer_id, run) = self.identity?;
        let mut unacked: OffsetSet = self.unacked.iter().map(|(range, _)| range).collect();
        let mut returned = Vec::new();
        for PendingSettlement { settle, attempts, released, .. } in &self.unanswered {
            let rejects = settle.nacks.iter().filter(|nack| nack.reject).map(|nack| nack.offsets);
            settle
                .acks
                .iter()
                .copied()
                .map(Some)
                .chain(rejects)
                .for_each(|range| unacked.insert(range_of(range)));
            for (range, &attempt) in attempts.iter() {
                released.gaps(range).for_each(|part| unacked.insert(part));
                returned.extend(
                    range_requests(range).map(|offsets| Returned { offsets: Some(offsets), attempt }),
                );
            }
        }
        returned.truncate(limits::RESUME_RANGES_MAX);
        let unacked = unacked.iter().flat_map(range_requests).take(limits::RESUME_RANGES_MAX).collect();
        Some(Resume { held: unacked, group_consumers: self.group_consumers, consumer_id, run, returned })
    }

    /// Takes a leader's answer to the claim, and returns the settlements to send again. Each is sent, even if nothing
    /// is left of it, so that the client gets its answers in order. The leader itself reports lost leases.
    pub(super) fn on_subscribed(&mut self, subscribed: &Subscribed) -> Vec<StreamSettle> {
        let set = |ranges: &[RangeRequest]| {
            ranges.iter().map(|range| range_of(Some(*range))).collect::<OffsetSet>()
        };
        let (resumed, acked) = (set(&subscribed.resumed), set(&subscribed.settled));
        let ended: OffsetSet = acked.iter().chain(set(&subscribed.given_up).iter()).collect();
        if self.identity.replace((subscribed.consumer_id, subscribed.run)).is_none() {
            // The client has resumed by itself, and the attempts are unknown.
            self.unacked = resumed.iter().map(|range| (range, 0)).collect();
        }
        let lost: Vec<_> = self.unacked.iter().flat_map(|(range, _)| resumed.gaps(range)).collect();
        lost.into_iter().for_each(|range| self.unacked.remove(range));
        let without =
            |range, done: &OffsetSet| done.gaps(range_of(range)).flat_map(range_requests).collect::<Vec<_>>();
        let repeat = |PendingSettlement { settle, attempts, .. }: &mut PendingSettlement| {
            let StreamSettle { acks, nacks, extends, .. } =
                mem::replace(settle, StreamSettle { settle_id: settle.settle_id, ..StreamSettle::default() });
            settle.acks.extend(acks.into_iter().flat_map(|ack| without(Some(ack), &acked)));
            for nack in nacks {
                let range = range_of(nack.offsets);
                // A returned message that is not resumed is delivered again anyway.
                let open = attempts.overlapping(range).flat_map(|(part, _)| {
                    let part = part.intersect(range);
                    resumed.overlapping(part).flat_map(move |unacked| range_requests(unacked.intersect(part)))
                });
                let parts = if nack.reject { without(nack.offsets, &ended) } else { open.collect() };
                settle.nacks.extend(
                    parts.into_iter().map(|offsets| StreamNack { offsets: Some(offsets), ..nack.clone() }),
                );
            }
            for extend in extends {
                let parts = without(extend.offsets, &ended).into_iter();
                settle.extends.extend(parts.map(|offsets| StreamExtend { offsets: Some(offsets), ..extend }));
            }
            settle.clone()
        };
        self.unanswered.iter_mut().map(repeat).collect()
    }
}

fn range_of(range: Option<RangeRequest>) -> OffsetRange {
    let RangeRequest { first, count } = range.unwrap_or_default();
    OffsetRange::new(Offset::new(first), count.into())
}

fn settled_by(settle: &StreamSettle) -> impl Iterator<Item = OffsetRange> {
    settle.acks.iter().copied().map(Some).chain(settle.nacks.iter().map(|nack| nack.offsets)).map(range_of)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, count: u32) -> RangeRequest {
        RangeRequest { first, count }
    }

    fn nack(first: u64, reject: bool) -> StreamNack {
        StreamNack { offsets: Some(range(first, 1)), reject, ..StreamNack::default() }
    }

    fn delivery(first_offset: u64, count: u32, attempt: u32) -> DeliveryBatch {
        DeliveryBatch { first_offset, count, attempt, ..DeliveryBatch::default() }
    }

    /// Holds 0 to 9. Has an answer for the ack of 0, and none for: acks of 1 and 2, nacks of 3 and 4, rejects of 5 and
    /// 6.
    fn busy() -> Ledger {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.claim(), None);
        ledger.on_subscribed(&Subscribed { consumer_id: 7, ..Subscribed::default() });
        ledger.on_delivery(&delivery(0, 10, 1));
        ledger.on_settle(&StreamSettle { settle_id: 1, acks: vec![range(0, 1)], ..StreamSettle::default() });
        let nacks = vec![nack(3, false), nack(4, false), nack(5, true), nack(6, true)];
        ledger.on_settle(&StreamSettle {
            settle_id: 2,
            acks: vec![range(1, 2)],
            nacks,
            ..StreamSettle::default()
        });
        ledger.on_answer();
        ledger
    }

    #[test]
    fn the_claim_covers_unacked_messages_and_pending_settlements() {
        let claim = busy().claim().unwrap();
        assert_eq!((claim.held, claim.consumer_id), (vec![range(1, 9)], 7));
        assert_eq!(claim.returned, [Returned { offsets: Some(range(3, 2)), attempt: 1 }]);
    }

    #[test]
    fn only_settlements_that_the_last_leader_did_not_apply_are_resent() {
        let mut ledger = busy();
        let again = ledger.on_subscribed(&Subscribed {
            settled: vec![range(1, 1)],
            given_up: vec![range(5, 1)],
            resumed: vec![range(2, 1), range(4, 1), range(6, 3)],
            ..Subscribed::default()
        });
        let nacks = vec![nack(4, false), nack(6, true)];
        assert_eq!(
            again,
            [StreamSettle { settle_id: 2, acks: vec![range(2, 1)], nacks, ..StreamSettle::default() }]
        );
        ledger.on_answer();
        assert_eq!(ledger.claim().unwrap().held, [range(7, 2)], "9 was not resumed");
    }

    #[test]
    fn what_a_consumer_has_left_unseen_is_not_claimed() {
        let mut ledger = busy();
        ledger.on_leave(&Leave { seen: vec![range(7, 1)] });
        assert_eq!(ledger.claim().unwrap().held, [range(1, 7)]);
    }

    #[test]
    fn a_nack_is_not_repeated_for_a_later_delivery() {
        let mut ledger = busy();
        ledger.on_delivery(&delivery(3, 1, 2));
        let again = ledger.on_subscribed(&Subscribed { resumed: vec![range(1, 9)], ..Subscribed::default() });
        assert_eq!(again[0].nacks, [nack(4, false), nack(5, true), nack(6, true)]);
    }

    #[test]
    fn a_release_is_claimed_only_as_returned_and_not_repeated_for_a_later_delivery() {
        let mut ledger = busy();
        let release = |first| StreamNack { release: true, ..nack(first, false) };
        ledger.on_settle(&StreamSettle { nacks: vec![release(8), release(9)], ..StreamSettle::default() });
        ledger.on_delivery(&DeliveryBatch { maybe_redelivered: true, ..delivery(8, 1, 1) });
        let claim = ledger.claim().unwrap();
        assert_eq!((claim.held, claim.returned[1].offsets), (vec![range(1, 8)], Some(range(9, 1))));
        let again = ledger.on_subscribed(&Subscribed { resumed: vec![range(1, 9)], ..Subscribed::default() });
        assert_eq!(again[1].nacks, [release(9)]);
    }
}
