//! Collects messages into batches, numbers the batches, and decides their outcomes. No I/O; time is an argument.

mod scope;

use std::{collections::VecDeque, sync::Arc, task::Waker, time::Duration};

use bytes::{Bytes, BytesMut};
use skein_proto::{
    broker::Reason,
    ids::{Offset, ProducerId, Sequence},
    limits, node,
};
use tokio::time::Instant;
use tonic::Code;

use self::scope::{Scope, scope_of};
use super::{
    confirm::{BatchOutcome, BatchSlot, Confirm, Placement},
    pacer::{PACED_BATCHES, Pacer},
};
use crate::{
    error::{Cause, ConfirmError, SendError},
    message::{BatchReader, EncodableMessage},
    unary::random_producer_id,
};

/// While fewer batches than this are in flight, a message is sent at once: one batch can be in transit while the other
/// is written. Otherwise messages accumulate until a confirm arrives or they reach [`BATCH_WORTH_BYTES`], because a few
/// large batches cost less. On high-latency links, the [`Pacer`] ends that wait sooner.
const EAGER_BATCHES_IN_FLIGHT: usize = 2;

/// An open batch of this size is sent even while others are in flight.
const BATCH_WORTH_BYTES: usize = 32 << 10;

/// The smallest buffer for a batch. One page: a lone message wastes little.
const BUFFER_BYTES_MIN: usize = 4 << 10;

/// The limits of the window, of a batch and of a message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) window_bytes: usize,
    pub(super) window_messages: usize,
    pub(super) batch_bytes: usize,
    pub(super) batch_messages: usize,
    pub(super) message_bytes: usize,
    pub(super) priority_max: u8,
    /// Whether nothing is published after a message that failed.
    pub(super) until_failure: bool,
    /// Whether messages time out even while the node only slows the producer down.
    pub(super) is_timeout_strict: bool,
}

/// Why a message was not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Full,
    For(SendError),
}

/// A confirm that does not match the oldest batch in flight.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node confirmed batch {confirmed}, and the one to be confirmed next is {expected}")]
pub(super) struct UnexpectedConfirm {
    confirmed: Sequence,
    expected: Sequence,
}

/// Batches whose outcome is known. To be published once the batcher is no longer locked.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Settled(Vec<(Arc<BatchOutcome>, Result<Placement, ConfirmError>)>);

/// All messages that are not confirmed, in the order they were sent.
#[derive(Debug)]
pub(super) struct Batcher {
    limits: Limits,
    delivery_timeout: Duration,
    producer_id: ProducerId,
    /// The sequence of the first of `batches`; the others follow without a gap.
    first_sequence: Sequence,
    /// Complete batches. Those that were ever sent come first.
    batches: VecDeque<Batch>,
    /// How many of `batches` were sent on the current stream.
    in_flight_count: usize,
    /// How many of `batches` are parts of a refused batch that was split. They are sent one at a time, since one of
    /// them is likely to be refused too, and all later batches would then be sent in vain.
    part_count: usize,
    /// The batch that is being filled, behind all others.
    open: Option<OpenBatch>,
    pub(super) pacer: Pacer,
    /// Whether the pacer's interval has passed since the last batch was sent.
    is_due: bool,
    window_bytes_used: usize,
    window_messages_used: usize,
    /// The size of the buffer for the next batch, so that it seldom has to grow.
    buffer_bytes: usize,
    /// The number of the current stream. Nothing more is sent on earlier streams.
    stream: u64,
    stream_waker: Option<Waker>,
    /// Whether the node has accepted the current or last stream.
    is_stream_open: bool,
    /// Whether the queue's leader, or the topic's node, has answered on the current stream.
    is_stream_served: bool,
    /// When the timeout of all messages was last restarted; `None` if it is strict or was never restarted.
    progress_at: Option<Instant>,
    /// Why the cluster has ended this producer.
    denial: Option<Cause>,
    last_failure: Option<Cause>,
    first_failure: Option<ConfirmError>,
    is_closed: bool,
    /// Whether the destination is a topic: one queue may then have stored a batch that another one refuses.
    is_topic: bool,
    /// Whether a node has reported its limits.
    has_limits: bool,
    /// How many confirmed messages were not routed to any queue of the topic.
    unrouted_count: u64,
    /// How many confirmed messages the dedup window has discarded.
    discarded_count: u64,
}

#[derive(Debug)]
struct Batch {
    bytes: Bytes,
    message_count: u32,
    created: Instant,
    /// Whether it was sent on an earlier stream, and may have been stored then.
    was_sent: bool,
    outcome: Arc<BatchOutcome>,
}

/// A batch that was refused as a whole.
#[derive(Debug)]
pub(super) struct RefusedBatch {
    pub(super) bytes: Bytes,
    pub(super) created: Instant,
    pub(super) outcome: Arc<BatchOutcome>,
}

#[derive(Debug)]
struct OpenBatch {
    bytes: BytesMut,
    message_count: u32,
    created: Instant,
    outcome: Arc<BatchOutcome>,
}

impl Batcher {
    pub(super) fn new(limits: Limits, delivery_timeout: Duration) -> Self {
        Self {
            limits,
            delivery_timeout,
            producer_id: ProducerId::new(random_producer_id()),
            first_sequence: Sequence::FIRST,
            batches: VecDeque::new(),
            in_flight_count: 0,
            part_count: 0,
            open: None,
            pacer: Pacer::default(),
            is_due: false,
            window_bytes_used: 0,
            window_messages_used: 0,
            buffer_bytes: BUFFER_BYTES_MIN,
            stream: 0,
            stream_waker: None,
            is_stream_open: false,
            is_stream_served: false,
            progress_at: None,
            denial: None,
            last_failure: None,
            first_failure: None,
            is_closed: false,
            is_topic: false,
            has_limits: false,
            unrouted_count: 0,
            discarded_count: 0,
        }
    }

    pub(super) fn has_capacity(&self, message: &EncodableMessage) -> bool {
        self.is_closed
            || self.window_messages_used == 0
            || (self.window_messages_used < self.limits.window_messages
                && self.window_bytes_used + message.batch_bytes() <= self.limits.window_bytes)
    }

    /// Adds a message if the limits allow it. `now` is called only when a batch begins.
    pub(super) fn push(
        &mut self,
        message: &EncodableMessage,
        now: impl FnOnce() -> Instant,
    ) -> Result<Confirm, Refusal> {
        let (bytes, bytes_max) = (message.message_bytes(), self.limits.message_bytes);
        if self.is_closed {
            return Err(Refusal::For(self.denial.clone().map_or(SendError::Closed, SendError::Denied)));
        }
        if bytes > bytes_max {
            return Err(Refusal::For(SendError::TooLarge { bytes, bytes_max }));
        }
        message.check(self.limits.priority_max).map_err(Refusal::For)?;
        if !self.has_capacity(message) {
            return Err(Refusal::Full);
        }
        Ok(Confirm::new(self.add(message, now)))
    }

    /// Adds a message without checking the window, for example one that was accepted before.
    pub(super) fn add(&mut self, message: &EncodableMessage, now: impl FnOnce() -> Instant) -> BatchSlot {
        let batch_bytes = message.batch_bytes();
        if let Some(open) = &self.open
            && (open.bytes.len() + batch_bytes > self.limits.batch_bytes
                || open.message_count as usize >= self.limits.batch_messages)
        {
            self.seal();
        }
        self.window_bytes_used += batch_bytes;
        self.window_messages_used += 1;
        let buffer_bytes = self.buffer_bytes;
        let open = self.open.get_or_insert_with(|| OpenBatch {
            bytes: BytesMut::with_capacity(buffer_bytes.max(batch_bytes)),
            message_count: 0,
            created: now(),
            outcome: Arc::new(BatchOutcome::pending()),
        });
        message.append_to(&mut open.bytes);
        open.message_count += 1;
        BatchSlot { batch: Arc::clone(&open.outcome), index: open.message_count - 1 }
    }

    /// Removes and returns all batches. None of them is stored: the first batch of the stream was refused, and the
    /// others with it. Their sequence numbers can be reused.
    pub(super) fn take_unstored(&mut self) -> Vec<RefusedBatch> {
        self.end_stream();
        self.seal();
        (self.in_flight_count, self.window_bytes_used, self.window_messages_used) = (0, 0, 0);
        self.part_count = 0;
        let batches = self.batches.drain(..);
        batches
            .map(|Batch { bytes, created, outcome, .. }| RefusedBatch { bytes, created, outcome })
            .collect()
    }

    /// Returns the waker of the stream, if there is something to send now.
    pub(super) fn waker_if_sendable(&mut self) -> Option<Waker> {
        if self.stream_waker.is_some() && self.is_sendable() { self.stream_waker.take() } else { None }
    }

    /// Begins a stream, on which everything unconfirmed is sent again. Returns its number and the producer id to open
    /// it with.
    pub(super) fn begin_stream(&mut self) -> (u64, ProducerId) {
        self.end_stream();
        (self.is_stream_open, self.is_stream_served) = (false, false);
        self.pacer = Pacer::default();
        let in_flight_count = std::mem::take(&mut self.in_flight_count);
        self.batches.iter_mut().take(in_flight_count).for_each(|batch| batch.was_sent = true);
        (self.stream, self.producer_id)
    }

    pub(super) fn is_current(&self, stream: u64) -> bool {
        self.stream == stream
    }

    /// Ends the current stream, so that nothing more is sent on it. The caller must [wake](Self::take_sender) the task
    /// that sends on it.
    pub(super) fn end_stream(&mut self) {
        self.stream += 1;
    }

    /// Returns the waker of the task that sends on the last stream, if it waits for something to send.
    pub(super) fn take_sender(&mut self) -> Option<Waker> {
        self.stream_waker.take()
    }

    /// Whether the next batch must wait until the stream is served. Once a batch has been sent, a failure leaves its
    /// outcome unknown. That already applies to a batch that was sent before, so it is resent at once, which shortens a
    /// failover.
    pub(super) fn awaits_opening(&self) -> bool {
        !self.is_stream_served && !self.batches.get(self.in_flight_count).is_some_and(|batch| batch.was_sent)
    }

    /// Returns the next batch to send, if it is time to send one.
    pub(super) fn next_to_send(&mut self) -> Option<(Sequence, Bytes)> {
        if !self.is_sendable() {
            return None;
        }
        if self.in_flight_count == self.batches.len() {
            self.seal();
        }
        let sequence = Sequence::new(self.first_sequence.get() + self.in_flight_count as u64);
        let bytes = self.batches[self.in_flight_count].bytes.clone();
        self.in_flight_count += 1;
        self.is_due = false;
        Some((sequence, bytes))
    }

    /// Returns after how long the next batch [is due](Self::note_due), if it would otherwise wait for a confirm.
    pub(super) fn due_after(&self) -> Option<Duration> {
        self.pacer.interval().filter(|_| self.in_flight_count >= EAGER_BATCHES_IN_FLIGHT)
    }

    /// Allows the next batch to be sent, however small it is.
    pub(super) const fn note_due(&mut self) {
        self.is_due = true;
    }

    /// Registers the waker to wake when there is something to send.
    pub(super) fn wait_to_send(&mut self, waker: &Waker) {
        self.stream_waker = Some(waker.clone());
    }

    /// Notes that the node has accepted the current stream, and may store its batches from now on.
    pub(super) const fn accepted(&mut self) {
        self.is_stream_open = true;
    }

    /// Lowers the batch limits to those of the node, and adopts the node's message size limit, which may be higher.
    pub(super) fn opened(&mut self, opened: &node::PublishOpened) {
        (self.last_failure, self.is_stream_served) = (None, true);
        let at_most = |limit: &mut usize, told: u64| {
            if told != 0 {
                *limit = (*limit).min(usize::try_from(told).unwrap_or(usize::MAX));
            }
        };
        if opened.message_bytes_max != 0 {
            self.limits.message_bytes = usize::try_from(opened.message_bytes_max).unwrap_or(usize::MAX);
        }
        at_most(&mut self.limits.batch_bytes, opened.batch_bytes_max);
        at_most(&mut self.limits.batch_messages, opened.batch_messages_max.into());
        (self.is_topic, self.has_limits) = (opened.is_topic, true);
    }

    pub(super) const fn awaits_limits(&self) -> bool {
        !self.has_limits && !self.is_closed
    }

    pub(super) const fn is_topic(&self) -> bool {
        self.is_topic
    }

    /// Handles the confirm of a batch. A second confirm of the same batch is normal after a reconnect.
    pub(super) fn confirm(
        &mut self,
        confirm: &node::Confirm,
        settled: &mut Settled,
    ) -> Result<(), UnexpectedConfirm> {
        let confirmed = Sequence::new(confirm.sequence);
        if confirmed < self.first_sequence {
            return Ok(());
        }
        let as_sent = self.batches.front().is_some_and(|batch| batch.message_count == confirm.count);
        if confirmed != self.first_sequence || self.in_flight_count == 0 || !as_sent {
            return Err(UnexpectedConfirm { confirmed, expected: self.first_sequence });
        }
        self.unrouted_count += u64::from(confirm.unrouted_messages);
        self.discarded_count += u64::from(confirm.discarded_messages);
        self.take_first(Ok(Placement::At(Offset::new(confirm.first_offset))), settled);
        Ok(())
    }

    /// Restarts the timeout of all messages, unless it is strict.
    pub(super) fn note_progress(&mut self, now: Instant) {
        self.progress_at = (!self.limits.is_timeout_strict).then_some(now);
    }

    /// Whether an open stream has confirmed nothing for this long, and progress would restart the timeout.
    pub(super) fn is_held_back(&self, now: Instant, length: Duration) -> bool {
        let has_waited = |batch: &Batch| self.waited(batch.created, now) >= length;
        !self.limits.is_timeout_strict && self.is_stream_open && self.batches.front().is_some_and(has_waited)
    }

    /// Returns how long a batch has waited since its creation or the last restart of the timeout.
    fn waited(&self, created: Instant, now: Instant) -> Duration {
        now.duration_since(self.progress_at.map_or(created, |progress_at| progress_at.max(created)))
    }

    pub(super) const fn unrouted_count(&self) -> u64 {
        self.unrouted_count
    }

    pub(super) const fn discarded_count(&self) -> u64 {
        self.discarded_count
    }

    /// Handles a permanent failure of the stream. Fails the batches that it certainly or possibly affects, and prepares
    /// the rest to be sent under a new producer id, because sequence numbers must have no gaps.
    pub(super) fn refuse(&mut self, cause: &Cause) -> Settled {
        let mut settled = Settled::default();
        if self.is_worth_splitting(cause.reason) {
            self.split_first(&mut settled);
            self.become_another_producer();
            return settled;
        }
        if cause.is_denial() {
            (self.denial, self.is_closed) = (Some(cause.clone()), true);
            // A revocation ends a stream at any point, even between storing a batch and confirming it.
            if self.is_stream_open {
                self.fail_while(Self::may_first_be_stored, cause, &mut settled);
            }
        }
        match scope_of(cause.reason) {
            Scope::Batch => {
                if self.in_flight_count > 0 {
                    self.take_first(Err(ConfirmError::NotAccepted(cause.clone())), &mut settled);
                }
            }
            Scope::Routing => {
                self.fail_while(Self::was_first_sent_before, cause, &mut settled);
                if settled.is_empty() && self.in_flight_count > 0 {
                    self.take_first(Err(ConfirmError::NotAccepted(cause.clone())), &mut settled);
                }
            }
            Scope::Sequences => self.fail_possibly_stored(cause, &mut settled),
            Scope::Capacity | Scope::Queue => {
                self.fail_possibly_stored(cause, &mut settled);
                self.fail_all(cause, &mut settled);
            }
        }
        self.end_after_failure(cause, &mut settled);
        self.become_another_producer();
        settled
    }

    /// Whether the first batch is certainly not stored, and its first messages might be accepted without the others.
    /// The publisher did not ask for the batch to be atomic.
    fn is_worth_splitting(&self, reason: Reason) -> bool {
        let is_divisible =
            self.batches.front().is_some_and(|batch| batch.message_count > 1 && !batch.was_sent);
        // Bisection takes a dozen round trips. If publishing continued after the refusal, every message could cost that
        // many.
        let ends_at_the_culprit = match scope_of(reason) {
            Scope::Capacity => !self.is_topic,
            Scope::Batch | Scope::Routing => self.limits.until_failure,
            Scope::Sequences | Scope::Queue => false,
        };
        self.in_flight_count > 0 && is_divisible && ends_at_the_culprit
    }

    /// Replaces the first batch by its two halves.
    fn split_first(&mut self, settled: &mut Settled) {
        let Batch { bytes, message_count, created, outcome, .. } =
            self.batches.pop_front().expect("callers check that a batch exists");
        let part = |bytes, message_count| {
            let outcome = Arc::new(BatchOutcome::pending());
            Batch { bytes, message_count, created, was_sent: false, outcome }
        };
        let (mut messages, half) = (BatchReader::new(bytes), message_count / 2);
        let first = part(messages.split_to(half.into()), half);
        let second = part(messages.into_rest(), message_count - half);
        let slots = [&first, &second].into_iter().flat_map(|part| {
            (0..part.message_count).map(|index| BatchSlot { batch: Arc::clone(&part.outcome), index })
        });
        settled.0.push((outcome, Ok(Placement::Moved(slots.collect()))));
        self.batches.push_front(second);
        self.batches.push_front(first);
        self.part_count = self.part_count.max(1) + 1;
    }

    /// With `until_failure`, fails all messages behind those that have failed. None of them is stored.
    fn end_after_failure(&mut self, cause: &Cause, settled: &mut Settled) {
        if self.limits.until_failure && !settled.is_empty() {
            self.fail_all(cause, settled);
        }
    }

    fn fail_all(&mut self, cause: &Cause, settled: &mut Settled) {
        self.seal();
        while !self.batches.is_empty() {
            self.take_first(Err(ConfirmError::NotAccepted(cause.clone())), settled);
        }
    }

    /// Records why the last stream ended, to report it when messages time out.
    pub(super) fn note_failure(&mut self, cause: Cause) {
        self.last_failure = Some(cause.or_rather(self.last_failure.take()));
    }

    /// Fails messages that have waited too long. Also returns whether the current stream has to be abandoned.
    pub(super) fn expire(&mut self, now: Instant) -> (Settled, bool) {
        let mut settled = Settled::default();
        let has_expired = |created: Instant| self.waited(created, now) >= self.delivery_timeout;
        if self.open.as_ref().is_some_and(|open| has_expired(open.created)) {
            self.seal();
        }
        let has_expired = |batch: &Batch| self.waited(batch.created, now) >= self.delivery_timeout;
        let expired_count = self.batches.iter().take_while(|batch| has_expired(batch)).count();
        if expired_count == 0 {
            return (settled, false);
        }
        let cause = self.timeout_cause();
        let sent_expired = self.may_first_be_stored();
        if sent_expired {
            while self.may_first_be_stored() {
                self.take_first(Err(ConfirmError::OutcomeUnknown(cause.clone())), &mut settled);
            }
            self.become_another_producer();
        }
        for _ in settled.0.len()..expired_count {
            self.take_first(Err(ConfirmError::NotAccepted(cause.clone())), &mut settled);
        }
        self.end_after_failure(&cause, &mut settled);
        (settled, sent_expired)
    }

    pub(super) fn close(&mut self) -> Option<Waker> {
        self.is_closed = true;
        self.stream_waker.take()
    }

    /// Whether the batcher is closed and nothing is left to wait for.
    pub(super) fn is_finished(&self) -> bool {
        self.is_closed && self.batches.is_empty() && self.open.is_none()
    }

    /// Returns the outcome of the newest batch, if any batch is still pending.
    pub(super) fn last_outcome(&self) -> Option<Arc<BatchOutcome>> {
        let open = self.open.as_ref().map(|open| &open.outcome);
        open.or_else(|| self.batches.back().map(|batch| &batch.outcome)).cloned()
    }

    pub(super) fn take_first_failure(&mut self) -> Option<ConfirmError> {
        self.first_failure.take()
    }

    fn is_sendable(&self) -> bool {
        let open_bytes = self.open.as_ref().map_or(0, |open| open.bytes.len());
        let has_sealed = self.in_flight_count < self.batches.len();
        let in_flight_max = if self.part_count > 0 { 1 } else { limits::PRODUCER_BATCHES_IN_FLIGHT_MAX };
        let eager_max = EAGER_BATCHES_IN_FLIGHT + if self.is_due { PACED_BATCHES as usize } else { 0 };
        self.in_flight_count < in_flight_max
            && (has_sealed
                || open_bytes >= BATCH_WORTH_BYTES
                || open_bytes > 0 && self.in_flight_count < eager_max)
    }

    fn seal(&mut self) {
        let Some(OpenBatch { bytes, message_count, created, outcome }) = self.open.take() else {
            return;
        };
        self.buffer_bytes = bytes.len().next_power_of_two().max(BUFFER_BYTES_MIN);
        self.batches.push_back(Batch {
            bytes: bytes.freeze(),
            message_count,
            created,
            was_sent: false,
            outcome,
        });
    }

    /// Removes the first batch, whose outcome is now known.
    fn take_first(&mut self, outcome: Result<Placement, ConfirmError>, settled: &mut Settled) {
        // A batch that was never sent has not used up its sequence.
        if self.may_first_be_stored() {
            self.first_sequence = self.first_sequence.next();
        }
        let batch = self.batches.pop_front().expect("callers check that a batch exists");
        self.in_flight_count = self.in_flight_count.saturating_sub(1);
        self.part_count = self.part_count.saturating_sub(1);
        self.window_bytes_used -= batch.bytes.len();
        self.window_messages_used -= batch.message_count as usize;
        if let Err(error) = &outcome {
            self.first_failure.get_or_insert_with(|| error.clone());
            self.is_closed |= self.limits.until_failure;
        }
        settled.0.push((batch.outcome, outcome));
    }

    /// Fails the batches that may have been stored. A batch that was sent on an earlier stream may have been stored
    /// then, regardless of this refusal. For a topic, a batch that was sent on this stream may be stored in queues
    /// other than the one that refused it.
    fn fail_possibly_stored(&mut self, cause: &Cause, settled: &mut Settled) {
        let is_possible = if self.is_topic { Self::may_first_be_stored } else { Self::was_first_sent_before };
        self.fail_while(is_possible, cause, settled);
    }

    fn fail_while(&mut self, is_possible: fn(&Self) -> bool, cause: &Cause, settled: &mut Settled) {
        while is_possible(self) {
            self.take_first(Err(ConfirmError::OutcomeUnknown(cause.clone())), settled);
        }
    }

    /// Whether there is a first batch, and it was sent on an earlier stream.
    fn was_first_sent_before(&self) -> bool {
        self.batches.front().is_some_and(|batch| batch.was_sent)
    }

    /// Whether there is a first batch, and it was sent on any stream.
    fn may_first_be_stored(&self) -> bool {
        self.in_flight_count > 0 || self.was_first_sent_before()
    }

    fn become_another_producer(&mut self) {
        self.end_stream();
        self.producer_id = ProducerId::new(random_producer_id());
        self.first_sequence = Sequence::FIRST;
        self.in_flight_count = 0;
        // The remaining batches are certainly not stored, so they count as unsent under the new producer id.
        self.batches.iter_mut().for_each(|batch| batch.was_sent = false);
    }

    fn timeout_cause(&self) -> Cause {
        let (reason, last) = match &self.last_failure {
            Some(cause) => (cause.reason, cause.message.as_ref()),
            None => (Reason::Unspecified, "the node did not answer"),
        };
        let sentence = format!("not confirmed within {:?}; last: {last}", self.delivery_timeout);
        Cause::new(Code::DeadlineExceeded, reason, sentence)
    }
}

impl Settled {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets the outcomes, and wakes the futures that wait for them.
    pub(super) fn publish(self) {
        for (batch, outcome) in self.0 {
            batch.set(outcome);
        }
    }
}

#[cfg(test)]
mod tests;
