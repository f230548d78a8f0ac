//! Coalesces acks, nacks and extensions into ranges while earlier ones wait for their answers. No I/O.

mod resume;

use std::{
    collections::VecDeque,
    future::Future,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use skein_proto::{
    broker::Reason,
    ids::Offset,
    limits,
    schema::node::{
        OffsetRange, Returned, SettleFailure, SettleResult, StreamExtend, StreamNack, StreamSettle,
    },
};
use tonic::Code;

use super::ranges::{end, merge, push};
use crate::{
    error::{Cause, SettleError, reason_of},
    outcome::{Outcome, WaiterSlot},
    wire_time::duration_ms,
};

pub(super) use self::resume::Resumed;

/// While fewer settlements than this are in flight, acks are sent at once. Otherwise they accumulate until an answer
/// arrives: each settlement costs the cluster a replicated command, so a few large ones are better.
const SETTLES_IN_FLIGHT: usize = DEFERRED_MAX + 4;

/// Deferred settlements must leave places for others, or further acks, with their credit and keys, would wait.
const DEFERRED_MAX: usize = 3;

const _: () = assert!(SETTLES_IN_FLIGHT <= limits::SETTLES_IN_FLIGHT_MAX);

/// The error texts of one settlement. With the most ranges, it is still far smaller than the largest request.
const SETTLE_ERROR_BYTES_MAX: usize = 1 << 20;

/// The action to take on a range of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Settle<'a> {
    Ack,
    /// Without a delay, the queue's redelivery delay applies.
    Nack {
        delay: Option<Duration>,
        /// The attempt in which the messages were delivered.
        attempt: u32,
        error: &'a str,
    },
    Reject {
        error: &'a str,
    },
    Extend {
        lease: Duration,
    },
}

impl Settle<'_> {
    /// Returns the requested delay or lease.
    pub(super) fn duration(&self) -> Option<Duration> {
        match self {
            Self::Ack | Self::Reject { .. } => None,
            Self::Nack { delay, .. } => *delay,
            Self::Extend { lease } => Some(*lease),
        }
    }
}

/// The outcome of one settlement.
#[derive(Debug)]
pub(super) enum Answer {
    /// Everything is settled except for these failures.
    Answered(Vec<SettleFailure>),
    Failed(SettleError),
}

/// Resolves once the node has answered an ack, nack or extension.
///
/// Drop it at once if the answer is of no interest. An ack then waits up to 25 ms on the node to share a write with
/// the next message, which costs the cluster less.
#[derive(Debug)]
pub struct Settled {
    outcome: Arc<Outcome<Answer>>,
    range: OffsetRange,
    slot: WaiterSlot,
}

impl Settled {
    pub(super) fn failed(error: SettleError) -> Self {
        let outcome = Arc::new(Outcome::ready(Answer::Failed(error)));
        Self { outcome, range: OffsetRange::default(), slot: WaiterSlot::default() }
    }
}

impl Future for Settled {
    type Output = Result<(), SettleError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let range = this.range;
        this.outcome.poll(&mut this.slot, cx).map(|answer| match answer {
            Answer::Failed(error) => Err(error.clone()),
            Answer::Answered(failures) => match failures.iter().find(|failure| hits(failure, range)) {
                Some(failure) => Err(refused(failure)),
                None => Ok(()),
            },
        })
    }
}

/// The settlements of one stream: those still to be sent, and those that await an answer.
#[derive(Debug, Default)]
pub(super) struct Settlements {
    gathering: Option<Settlement>,
    /// To be sent before `gathering`: the rest of a settlement that was too large, or settlements of a lost stream.
    next: VecDeque<Settlement>,
    unanswered: VecDeque<Settlement>,
    next_id: u64,
    /// Whether the consumer waits for all answers, in order to close or to move.
    pub(super) is_awaited: bool,
}

/// Acks, nacks and extensions that are sent together, and answered together.
#[derive(Debug)]
struct Settlement {
    request: StreamSettle,
    outcome: Arc<Outcome<Answer>>,
    /// Failures that are known before the answer arrives: for messages that were lost with a stream, and from other
    /// parts of this settlement.
    lost: Vec<SettleFailure>,
    /// Whether it was sent before, on a stream that was lost.
    was_sent: bool,
    /// The delivery attempts of the nacked messages. May also include those of some other messages.
    attempts: Vec<Returned>,
}

/// An outcome, and the answer to set it to.
pub(super) type Completion = (Arc<Outcome<Answer>>, Answer);

impl Settlements {
    pub(super) fn add(&mut self, settle: Settle<'_>, first: Offset, count: u32) -> Settled {
        let range = OffsetRange { first: first.get(), count };
        let gathering = self.gathering.get_or_insert_with(Settlement::new);
        gathering.add(settle, range);
        Settled { outcome: Arc::clone(&gathering.outcome), range, slot: WaiterSlot::default() }
    }

    pub(super) fn is_sendable(&self) -> bool {
        // Any settlement that is not deferrable, even an empty one, ends the wait of those before it.
        let must_hurry =
            self.is_awaited && self.unanswered.back().is_some_and(|last| last.request.deferrable);
        (self.gathering.is_some() || !self.next.is_empty() || must_hurry)
            && self.unanswered.len() < SETTLES_IN_FLIGHT
    }

    pub(super) fn is_idle(&self) -> bool {
        self.gathering.is_none() && self.next.is_empty() && self.unanswered.is_empty()
    }

    /// Returns the next settlement to send, if it is time to send one.
    pub(super) fn next_to_send(&mut self) -> Option<StreamSettle> {
        if !self.is_sendable() {
            return None;
        }
        let mut settlement =
            self.next.pop_front().or_else(|| self.gathering.take()).unwrap_or_else(Settlement::new);
        merge(&mut settlement.request.acks);
        if let Some(rest) = split_off(&mut settlement.request, limits::SETTLE_RANGES_MAX) {
            // All parts share one outcome, which is set when the last part is answered.
            let (outcome, was_sent) = (Arc::clone(&settlement.outcome), settlement.was_sent);
            let lost = mem::take(&mut settlement.lost);
            let attempts = settlement.attempts.clone();
            self.next.push_front(Settlement { request: rest, outcome, lost, was_sent, attempts });
        }
        self.next_id += 1;
        settlement.request.settle_id = self.next_id;
        settlement.request.deferrable =
            !self.is_awaited && self.unanswered.len() < DEFERRED_MAX && settlement.is_deferrable();
        let request = settlement.request.clone();
        self.unanswered.push_back(settlement);
        Some(request)
    }

    /// Handles an answer. Returns the outcome to set, if it is complete. Ignores an answer to an unknown settlement.
    /// Also ignores one with a failure that has no offsets, which only means that the node is no longer the leader: the
    /// stream then ends, and the next one resumes the settlement.
    pub(super) fn answer(&mut self, result: SettleResult) -> Option<Completion> {
        if result.failures.iter().any(|failure| failure.offsets.is_none()) {
            return None;
        }
        let index = self.unanswered.iter().position(|sent| sent.request.settle_id == result.settle_id)?;
        let Settlement { outcome, lost, .. } = self.unanswered.remove(index)?;
        self.conclude(outcome, result.failures.into_iter().chain(lost).collect())
    }

    /// Returns the outcome to set, unless another part of the same settlement has no answer yet: that part then takes
    /// over the failures.
    fn conclude(
        &mut self,
        outcome: Arc<Outcome<Answer>>,
        failures: Vec<SettleFailure>,
    ) -> Option<Completion> {
        let rest = self.unanswered.iter_mut().chain(&mut self.next);
        match { rest }.find(|other| other.is_part_of(&outcome)) {
            Some(other) => {
                other.lost.extend(failures);
                None
            }
            None => Some((outcome, Answer::Answered(failures))),
        }
    }

    /// Returns the ranges to ack or nack that no node has answered yet.
    pub(super) fn ranges(&self) -> impl Iterator<Item = &OffsetRange> {
        let all = self.unanswered.iter().chain(&self.next).chain(&self.gathering);
        all.flat_map(|settlement| {
            let returned = settlement.request.nacks.iter().filter_map(|nack| nack.offsets.as_ref());
            settlement.request.acks.iter().chain(returned)
        })
    }

    /// Prepares to resume a lost stream: unanswered settlements are queued to be sent again.
    pub(super) fn suspend(&mut self) {
        while let Some(sent) = self.unanswered.pop_back() {
            self.next.push_front(Settlement { was_sent: true, ..sent });
        }
    }

    /// Fails all settlements, because the stream is lost and will not be resumed. Returns the outcomes to set.
    pub(super) fn lose(&mut self, cause: &Cause) -> Vec<Completion> {
        self.suspend();
        let all = mem::take(&mut self.next).into_iter().chain(self.gathering.take());
        let failed = all.map(|settlement| {
            let error = match settlement.was_sent {
                true => SettleError::OutcomeUnknown(cause.clone()),
                false => SettleError::LeaseLost(cause.clone()),
            };
            (settlement.outcome, Answer::Failed(error))
        });
        failed.collect()
    }
}

impl Settlement {
    fn new() -> Self {
        Self {
            request: StreamSettle::default(),
            outcome: Arc::new(Outcome::pending()),
            lost: Vec::new(),
            was_sent: false,
            attempts: Vec::new(),
        }
    }

    /// Whether it returns no message, and every [`Settled`] that could await it is dropped.
    fn is_deferrable(&self) -> bool {
        !self.was_sent && self.request.nacks.is_empty() && Arc::strong_count(&self.outcome) == 1
    }

    /// Whether this is a part of the settlement with this outcome.
    fn is_part_of(&self, outcome: &Arc<Outcome<Answer>>) -> bool {
        Arc::ptr_eq(&self.outcome, outcome)
    }

    fn is_empty(&self) -> bool {
        self.request.acks.is_empty() && self.request.nacks.is_empty() && self.request.extends.is_empty()
    }

    fn add(&mut self, settle: Settle<'_>, range: OffsetRange) {
        match settle {
            Settle::Ack => push(&mut self.request.acks, range),
            Settle::Nack { delay, attempt, error } => {
                self.attempts.push(Returned { offsets: Some(range), attempt });
                self.request
                    .nacks
                    .push(StreamNack { delay_ms: delay.map(duration_ms), ..nack_of(range, error) });
            }
            Settle::Reject { error } => {
                self.request.nacks.push(StreamNack { reject: true, ..nack_of(range, error) });
            }
            Settle::Extend { lease } => {
                self.request
                    .extends
                    .push(StreamExtend { offsets: Some(range), lease_ms: duration_ms(lease) });
            }
        }
    }
}

fn nack_of(range: OffsetRange, error: &str) -> StreamNack {
    let error = error[..error.floor_char_boundary(limits::ERROR_BYTES_MAX)].to_owned();
    StreamNack { offsets: Some(range), error, ..StreamNack::default() }
}

/// Leaves up to `parts_max` ranges and [`SETTLE_ERROR_BYTES_MAX`] of error texts in a settlement, and returns the rest.
fn split_off(request: &mut StreamSettle, parts_max: usize) -> Option<StreamSettle> {
    let mut left = parts_max;
    let mut take = |length: usize| {
        let taken = length.min(left);
        left -= taken;
        taken
    };
    let acks = request.acks.split_off(take(request.acks.len()));
    let mut error_bytes = 0;
    let too_long_from = request.nacks.iter().position(|nack| {
        error_bytes += nack.error.len();
        error_bytes > SETTLE_ERROR_BYTES_MAX
    });
    let nacks = request.nacks.split_off(take(too_long_from.unwrap_or(request.nacks.len())));
    let extends = request.extends.split_off(take(request.extends.len()));
    let is_empty = acks.is_empty() && nacks.is_empty() && extends.is_empty();
    (!is_empty).then(|| StreamSettle { acks, nacks, extends, ..StreamSettle::default() })
}

fn hits(failure: &SettleFailure, range: OffsetRange) -> bool {
    // A failure without offsets is about the whole settlement.
    failure.offsets.as_ref().is_none_or(|failed| failed.first < end(&range) && range.first < end(failed))
}

fn refused(failure: &SettleFailure) -> SettleError {
    let reason = reason_of(failure.reason);
    let cause = Cause::new(Code::FailedPrecondition, reason, failure.message.as_str());
    match reason {
        Reason::LeaseLost => SettleError::LeaseLost(cause),
        Reason::OutcomeUnknown => SettleError::OutcomeUnknown(cause),
        _ => SettleError::NotAccepted(cause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, count: u32) -> OffsetRange {
        OffsetRange { first, count }
    }

    #[test]
    fn acks_in_order_become_one_range() {
        let mut settlements = Settlements::default();
        for offset in 5..1_005 {
            drop(settlements.add(Settle::Ack, Offset::new(offset), 1));
        }
        let sent = settlements.next_to_send().unwrap();
        assert_eq!(sent.acks, [range(5, 1_000)]);
    }

    #[test]
    fn an_ack_is_deferrable_unless_its_future_is_kept_or_three_are_unanswered() {
        let mut settlements = Settlements::default();
        let deferrable = [0, 1, 2, 3].map(|offset| {
            let settled = settlements.add(Settle::Ack, Offset::new(offset), 1);
            let _kept = (offset == 1).then_some(settled);
            settlements.next_to_send().unwrap().deferrable
        });
        assert_eq!(deferrable, [true, false, true, false]);
    }

    #[test]
    fn one_empty_settlement_ends_the_wait_of_deferred_acks() {
        let mut settlements = Settlements::default();
        drop(settlements.add(Settle::Ack, Offset::ZERO, 1));
        assert!(settlements.next_to_send().unwrap().deferrable && !settlements.is_sendable());
        settlements.is_awaited = true;
        assert_eq!(
            settlements.next_to_send(),
            Some(StreamSettle { settle_id: 2, ..StreamSettle::default() })
        );
        assert_eq!(settlements.next_to_send(), None);
    }

    #[test]
    fn settlements_gather_while_enough_are_unanswered() {
        let mut settlements = Settlements::default();
        let ack = |settlements: &mut Settlements, offset| {
            drop(settlements.add(Settle::Ack, Offset::new(offset), 1));
            settlements.next_to_send().map(|sent| sent.settle_id)
        };
        for id in 1..=SETTLES_IN_FLIGHT as u64 {
            assert_eq!(ack(&mut settlements, id), Some(id));
        }
        assert_eq!(ack(&mut settlements, 100), None);
        assert_eq!(ack(&mut settlements, 101), None);

        assert!(settlements.answer(SettleResult { settle_id: 2, failures: Vec::new() }).is_some());
        assert_eq!(settlements.next_to_send().unwrap().acks, [range(100, 2)]);
        assert!(settlements.answer(SettleResult { settle_id: 2, failures: Vec::new() }).is_none());
    }

    #[tokio::test]
    async fn each_caller_gets_only_its_own_failure() {
        let mut settlements = Settlements::default();
        let settled: Vec<_> = (0..3).map(|o| settlements.add(Settle::Ack, Offset::new(o), 1)).collect();
        let sent = settlements.next_to_send().unwrap();
        let failure = SettleFailure {
            offsets: Some(range(1, 1)),
            reason: Reason::LeaseLost.into(),
            message: "too late".into(),
        };
        let result = SettleResult { settle_id: sent.settle_id, failures: vec![failure] };
        let (outcome, answer) = settlements.answer(result).unwrap();
        outcome.set(answer);
        let results = futures::future::join_all(settled).await;
        assert!(matches!(&results[..], [Ok(()), Err(SettleError::LeaseLost(_)), Ok(())]), "{results:?}");
    }

    #[test]
    fn a_former_leader_answers_no_settlement() {
        let mut settlements = Settlements::default();
        drop(settlements.add(Settle::Ack, Offset::ZERO, 1));
        let settle_id = settlements.next_to_send().unwrap().settle_id;
        for reason in [Reason::NoLeader, Reason::OutcomeUnknown] {
            let failure = SettleFailure { reason: reason.into(), ..SettleFailure::default() };
            assert!(settlements.answer(SettleResult { settle_id, failures: vec![failure] }).is_none());
        }
        settlements.suspend();
        assert_eq!(settlements.next_to_send().unwrap().acks, [range(0, 1)]);
    }

    #[test]
    fn a_settlement_has_no_more_parts_than_a_node_takes() {
        let mut settlements = Settlements::default();
        for offset in 0..=limits::SETTLE_RANGES_MAX as u64 {
            drop(settlements.add(
                Settle::Nack { delay: None, attempt: 1, error: "" },
                Offset::new(offset),
                1,
            ));
        }
        assert_eq!(settlements.next_to_send().unwrap().nacks.len(), limits::SETTLE_RANGES_MAX);
        assert_eq!(settlements.next_to_send().unwrap().nacks.len(), 1);
        assert!(settlements.next_to_send().is_none());
    }

    #[tokio::test]
    async fn a_split_settlement_waits_for_all_parts_and_reports_every_failure() {
        let mut settlements = Settlements::default();
        let all: Vec<_> = (0..=limits::SETTLE_RANGES_MAX as u64)
            .map(|offset| {
                settlements.add(Settle::Nack { delay: None, attempt: 1, error: "" }, Offset::new(offset), 1)
            })
            .collect();
        let parts = [settlements.next_to_send().unwrap(), settlements.next_to_send().unwrap()];
        let result = |part: &StreamSettle, failed| {
            let failures = vec![SettleFailure {
                offsets: Some(range(failed, 1)),
                reason: Reason::LeaseLost.into(),
                message: "too late".into(),
            }];
            SettleResult { settle_id: part.settle_id, failures }
        };
        let last = limits::SETTLE_RANGES_MAX as u64;
        assert!(settlements.answer(result(&parts[0], 3)).is_none(), "the other part is not answered");
        let (outcome, answer) = settlements.answer(result(&parts[1], last)).unwrap();
        outcome.set(answer);
        let failed = futures::future::join_all(all).await;
        let failed = failed.iter().zip(0_u64..).filter(|(settled, _)| settled.is_err());
        assert_eq!(failed.map(|(_, offset)| offset).collect::<Vec<_>>(), [3, last]);
    }

    #[test]
    fn error_texts_are_cut_between_characters_and_bound_their_settlement() {
        let (mut settlements, error) = (Settlements::default(), "€".repeat(1_000));
        for offset in 0..2_000 {
            drop(settlements.add(Settle::Reject { error: &error }, Offset::new(offset), 1));
        }
        let parts: Vec<_> = std::iter::from_fn(|| settlements.next_to_send()).collect();
        assert_eq!(parts.iter().map(|part| part.nacks.len()).collect::<Vec<_>>(), [1_025, 975]);
        assert_eq!(parts[1].nacks[0].error, "€".repeat(341));
    }

    #[test]
    fn a_return_says_its_delay_only_where_it_has_one() {
        let mut settlements = Settlements::default();
        let delays = [None, Some(Duration::ZERO), Some(Duration::from_millis(5))];
        for (offset, delay) in (0..).zip(delays) {
            drop(settlements.add(Settle::Nack { delay, attempt: 1, error: "" }, Offset::new(offset), 1));
        }
        let sent = settlements.next_to_send().unwrap();
        let delays_ms: Vec<_> = sent.nacks.iter().map(|nack| nack.delay_ms).collect();
        assert_eq!(delays_ms, [None, Some(0), Some(5)]);
    }

    #[tokio::test]
    async fn a_lost_stream_tells_the_sent_from_the_unsent() {
        let mut settlements = Settlements::default();
        let sent = settlements.add(Settle::Ack, Offset::ZERO, 1);
        settlements.next_to_send().unwrap();
        let unsent = settlements.add(Settle::Nack { delay: None, attempt: 1, error: "" }, Offset::new(1), 1);
        let cause = Cause::new(Code::Unavailable, Reason::Unspecified, "gone");
        for (outcome, answer) in settlements.lose(&cause) {
            outcome.set(answer);
        }
        assert!(matches!(sent.await, Err(SettleError::OutcomeUnknown(_))));
        assert!(matches!(unsent.await, Err(SettleError::LeaseLost(_))));
        assert!(settlements.is_idle());
    }
}
