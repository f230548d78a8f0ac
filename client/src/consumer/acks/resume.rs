//! Continues settlements on a new stream after the last one was lost.

use std::{collections::VecDeque, mem};

use skein_proto::{
    broker::Reason,
    limits,
    schema::node::{
        DeliveryBatch, OffsetRange, Returned, SettleFailure, StreamExtend, StreamNack, StreamSettle,
    },
};

use super::{Completion, Settlement, Settlements};
use crate::consumer::{offset_set::OffsetSet, ranges::offsets_of};

/// A node's report at the beginning of a stream about the messages of a lost one.
#[derive(Debug, Default)]
pub(in crate::consumer) struct Resumed {
    /// The messages that the node was asked about.
    pub(in crate::consumer) asked: OffsetSet,
    /// The messages that are still leased to the consumer.
    pub(in crate::consumer) unacked: OffsetSet,
    /// The messages that are acked.
    pub(in crate::consumer) settled: OffsetSet,
    /// The dead messages, which the group no longer delivers.
    pub(in crate::consumer) given_up: OffsetSet,
}

impl Settlements {
    /// Drops the unanswered nacks of redelivered messages: the node has applied them, although its answer is still in
    /// flight. If such a nack were resent on another stream, it would end the new delivery.
    pub(in crate::consumer) fn on_deliveries(&mut self, deliveries: &[DeliveryBatch]) {
        let again: Vec<_> = deliveries.iter().filter(|batch| batch.attempt > 1).map(offsets_of).collect();
        if again.is_empty() {
            return;
        }
        let again = OffsetSet::of(&again);
        for Settlement { request, .. } in &mut self.unanswered {
            let (rejects, nacks): (Vec<_>, Vec<_>) =
                mem::take(&mut request.nacks).into_iter().partition(|nack| nack.reject);
            request.nacks = rejects;
            for nack in nacks {
                let open = again.split(&nack.offsets.unwrap_or_default()).1.into_iter();
                request
                    .nacks
                    .extend(open.map(|offsets| StreamNack { offsets: Some(offsets), ..nack.clone() }));
            }
        }
    }

    /// Returns the messages whose nacks were sent on a lost stream and not answered. The node must distinguish these
    /// deliveries from later ones, perhaps to other consumers: unlike an ack, an applied nack leaves the message
    /// deliverable.
    pub(in crate::consumer) fn returned(&self) -> Vec<Returned> {
        let mut returned = Vec::new();
        for Settlement { request, attempts, .. } in self.next.iter().filter(|settlement| settlement.was_sent)
        {
            let nacks = request.nacks.iter().filter(|nack| !nack.reject);
            let open = OffsetSet::of(&nacks.filter_map(|nack| nack.offsets).collect::<Vec<_>>());
            for &Returned { offsets, attempt } in attempts {
                let parts = open.split(&offsets.unwrap_or_default()).0.into_iter();
                returned.extend(parts.map(|offsets| Returned { offsets: Some(offsets), attempt }));
            }
        }
        // The rest, if there ever is any, is claimed like unacked messages.
        returned.truncate(limits::RESUME_RANGES_MAX);
        returned
    }

    /// Resumes on another stream. Returns the outcomes of the settlements that have nothing left to send.
    pub(in crate::consumer) fn resume(&mut self, resumed: &Resumed) -> Vec<Completion> {
        let mut emptied = VecDeque::new();
        for mut settlement in mem::take(&mut self.next).into_iter().chain(self.gathering.take()) {
            settlement.keep(resumed);
            if settlement.is_empty() {
                emptied.push_back(settlement);
            } else {
                self.next.push_back(settlement);
            }
        }
        let mut completions = Vec::new();
        while let Some(Settlement { outcome, lost, .. }) = emptied.pop_front() {
            match emptied.iter_mut().find(|other| other.is_part_of(&outcome)) {
                Some(other) => other.lost.extend(lost),
                None => completions.extend(self.conclude(outcome, lost)),
            }
        }
        completions
    }
}

impl Settlement {
    /// Keeps the parts that can still be settled. Other parts are lost, unless the node settled them on the old stream.
    fn keep(&mut self, resumed: &Resumed) {
        let StreamSettle { acks, nacks, extends, .. } = mem::take(&mut self.request);
        for ack in acks {
            let (retained, missing) = resumed.unacked.split(&ack);
            self.request.acks.extend(retained);
            self.lose(without(&missing, &resumed.settled), resumed);
        }
        for nack in nacks {
            let (retained, missing) = resumed.unacked.split(&nack.offsets.unwrap_or_default());
            let retained =
                retained.into_iter().map(|offsets| StreamNack { offsets: Some(offsets), ..nack.clone() });
            self.request.nacks.extend(retained);
            let open = without(&without(&missing, &resumed.settled), &resumed.given_up);
            // A nack that was sent needs no further action: a message that is no longer leased to this consumer has
            // been or will be redelivered.
            if nack.reject || !self.was_sent {
                self.lose(open, resumed);
            }
        }
        for extend in extends {
            let (retained, missing) = resumed.unacked.split(&extend.offsets.unwrap_or_default());
            let retained =
                retained.into_iter().map(|offsets| StreamExtend { offsets: Some(offsets), ..extend });
            self.request.extends.extend(retained);
            self.lose(missing, resumed);
        }
    }

    /// Records failures for parts that are neither leased to this consumer nor settled.
    fn lose(&mut self, parts: impl IntoIterator<Item = OffsetRange>, resumed: &Resumed) {
        for offsets in parts {
            let (reason, message) = match self.was_sent && !resumed.asked.has_all(&offsets) {
                true => (Reason::OutcomeUnknown, "the stream was lost before the answer came"),
                false => {
                    (Reason::LeaseLost, "the stream was lost, and the message delivered again or given up")
                }
            };
            let message = message.to_owned();
            self.lost.push(SettleFailure { offsets: Some(offsets), reason: reason.into(), message });
        }
    }
}

fn without(ranges: &[OffsetRange], others: &OffsetSet) -> Vec<OffsetRange> {
    ranges.iter().flat_map(|range| others.split(range).1).collect()
}

#[cfg(test)]
mod tests {
    use skein_proto::{ids::Offset, node::SettleResult};

    use super::{super::Settle, *};
    use crate::error::SettleError;

    fn range(first: u64, count: u32) -> OffsetRange {
        OffsetRange { first, count }
    }

    #[tokio::test]
    async fn only_settlements_of_resumed_messages_are_resent() {
        let mut settlements = Settlements::default();
        let nack = Settle::Nack { delay: None, attempt: 1, error: "" };
        let kinds = [Settle::Ack, Settle::Ack, Settle::Ack, nack, Settle::Reject { error: "" }, Settle::Ack];
        let add = |settlements: &mut Settlements, offset: u64| {
            let kinds = kinds[usize::try_from(offset % 10).unwrap()];
            settlements.add(kinds, Offset::new(offset), 1)
        };
        let sent = [0, 1, 2, 3, 4, 5].map(|offset| add(&mut settlements, offset));
        settlements.next_to_send().unwrap();
        let unsent = [10, 11, 12, 13, 14].map(|offset| add(&mut settlements, offset));
        settlements.suspend();
        let resumed = Resumed {
            asked: OffsetSet::of(&[range(0, 5), range(10, 5)]),
            unacked: OffsetSet::of(&[range(1, 1), range(11, 1)]),
            settled: OffsetSet::of(&[range(2, 1), range(12, 1)]),
            given_up: OffsetSet::of(&[range(10, 1), range(14, 1)]),
        };
        let completions = settlements.resume(&resumed);
        assert!(completions.is_empty(), "of both something is left to be sent");
        let mut resent = Vec::new();
        while let Some(request) = settlements.next_to_send() {
            resent.extend(request.acks.clone());
            let result = SettleResult { settle_id: request.settle_id, failures: Vec::new() };
            let (outcome, answer) = settlements.answer(result).unwrap();
            outcome.set(answer);
        }
        assert_eq!(resent, [range(1, 1), range(11, 1)]);
        let reason = |settled: Result<(), SettleError>| settled.err().map(|error| error.cause().reason);
        let reasons = |all: Vec<_>| all.into_iter().map(reason).collect::<Vec<_>>();
        let (lost, unknown) = (Some(Reason::LeaseLost), Some(Reason::OutcomeUnknown));
        let sent = reasons(futures::future::join_all(sent).await);
        assert_eq!(sent, [lost, None, None, None, lost, unknown]);
        let unsent = reasons(futures::future::join_all(unsent).await);
        assert_eq!(unsent, [lost, None, None, lost, None]);
        assert!(settlements.is_idle());
    }

    #[tokio::test]
    async fn a_redelivered_message_is_not_nacked_again() {
        let mut settlements = Settlements::default();
        let nack = Settle::Nack { delay: None, attempt: 1, error: "" };
        let returned = settlements.add(nack, Offset::new(0), 2);
        let rejected = settlements.add(Settle::Reject { error: "" }, Offset::new(5), 1);
        settlements.next_to_send().unwrap();
        let delivery =
            |first_offset, attempt| DeliveryBatch { first_offset, count: 1, attempt, ..Default::default() };
        settlements.on_deliveries(&[delivery(0, 2), delivery(5, 2)]);
        let acked = settlements.add(Settle::Ack, Offset::new(0), 1);
        settlements.suspend();
        assert!(
            settlements.ranges().any(|claimed| *claimed == range(1, 1)),
            "that one may still be to return"
        );
        let unacked = OffsetSet::of(&[range(0, 2), range(5, 1)]);
        settlements.resume(&Resumed { asked: unacked.clone(), unacked, ..Resumed::default() });
        let mut sent = Vec::new();
        while let Some(request) = settlements.next_to_send() {
            let result = SettleResult { settle_id: request.settle_id, failures: Vec::new() };
            let (outcome, answer) = settlements.answer(result).unwrap();
            outcome.set(answer);
            sent.push(request);
        }
        let nacks = sent.iter().flat_map(|request| &request.nacks).filter_map(|nack| nack.offsets);
        assert_eq!(nacks.collect::<Vec<_>>(), [range(5, 1), range(1, 1)]);
        assert_eq!(sent.iter().flat_map(|request| &request.acks).collect::<Vec<_>>(), [&range(0, 1)]);
        for settled in [returned, rejected, acked] {
            settled.await.unwrap();
        }
    }

    #[test]
    fn an_unanswered_nack_is_reported_with_its_attempt() {
        let mut settlements = Settlements::default();
        let nack = |attempt| Settle::Nack { delay: None, attempt, error: "" };
        drop(settlements.add(nack(1), Offset::new(0), 4));
        drop(settlements.add(Settle::Reject { error: "" }, Offset::new(4), 1));
        drop(settlements.add(Settle::Ack, Offset::new(5), 1));
        drop(settlements.add(nack(3), Offset::new(6), 1));
        settlements.next_to_send().unwrap();
        // One of the messages has already been redelivered.
        settlements.on_deliveries(&[DeliveryBatch {
            first_offset: 1,
            count: 1,
            attempt: 2,
            ..Default::default()
        }]);
        drop(settlements.add(nack(2), Offset::new(1), 1));
        assert_eq!(settlements.returned(), [], "the answers may still come");
        settlements.suspend();
        let returned = [(range(0, 1), 1), (range(2, 2), 1), (range(6, 1), 3)];
        let returned = returned.map(|(offsets, attempt)| Returned { offsets: Some(offsets), attempt });
        assert_eq!(settlements.returned(), returned, "what was not sent is held");
    }
}
