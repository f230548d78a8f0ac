//! Tracks a consumer's received, unacked and settled messages. No I/O.

use std::{
    collections::VecDeque,
    mem,
    task::{Poll, Waker},
    time::Duration,
};

use skein_proto::{
    broker::Reason,
    ids::Offset,
    schema::node::{self, consume_request::Request},
};
use tonic::Code;

use super::{
    acks::{Completion, Resumed, Settle, Settled, Settlements},
    handover::Handover,
    offset_set::OffsetSet,
    ranges::{merge, offsets_of},
};
use crate::error::{Cause, ConsumeError, SettleError};

/// The state of one consumer. The credit bounds its size: it contains only delivered, unsettled messages, each once.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    batches: VecDeque<node::DeliveryBatch>,
    /// The part of the last taken batch that has not been lost since.
    taken: OffsetSet,
    settlements: Settlements,
    /// The number of the current stream. Nothing more is sent on earlier streams.
    stream: u64,
    /// Messages that were delivered, and that this consumer has not acked or nacked since.
    unacked: OffsetSet,
    /// Whether the last stream is lost, and the next one has not yet reported which messages it resumes.
    is_suspended: bool,
    /// The messages that the next stream was asked to resume.
    asked: OffsetSet,
    membership: Membership,
    handover: Handover,
    error: Option<ConsumeError>,
    /// Whether the consumer wants no more deliveries, but keeps its leases.
    is_cancelled: bool,
    /// The last stream on which `Cancel` was sent.
    cancelled_stream: u64,
    is_closed: bool,
    /// The messages that were unread when the consumer was closed.
    unseen: OffsetSet,
    /// Whether the `Leave` request, which lists the messages that were read, has been sent.
    has_left: bool,
    reader: Option<Waker>,
    sender: Option<Waker>,
}

/// The consumer's membership of its group.
#[derive(Debug, Clone, Copy, Default)]
struct Membership {
    /// The number of consumers in the group, as last reported.
    group_consumers: u32,
    /// The id of this consumer, as reported by the leader of the last stream.
    consumer_id: u64,
    /// The run of the group in which the unacked messages were delivered.
    run: Option<node::GroupRun>,
}

/// Answers to publish once the inbox is no longer locked.
#[must_use]
#[derive(Debug, Default)]
pub(super) struct Answers(Vec<Completion>);

impl Inbox {
    /// Returns the next batch, or an error once and then `None`.
    pub(super) fn poll_batch(
        &mut self,
        reader: &Waker,
    ) -> Poll<Option<Result<node::DeliveryBatch, ConsumeError>>> {
        while let Some(batch) = self.batches.pop_front() {
            let range = offsets_of(&batch);
            if self.unacked.has_all(&range) {
                self.taken = OffsetSet::of(&[range]);
                return Poll::Ready(Some(Ok(batch)));
            }
            // The rest of the batch was settled as part of an earlier delivery, whose lease had ended.
            self.unacked.parts_of(batch).into_iter().rev().for_each(|part| self.batches.push_front(part));
        }
        if let Some(error) = self.error.take() {
            self.is_closed = true;
            return Poll::Ready(Some(Err(error)));
        }
        if self.is_closed {
            return Poll::Ready(None);
        }
        self.reader = Some(reader.clone());
        Poll::Pending
    }

    /// Returns the run of the group in which messages are delivered.
    pub(super) fn run(&self) -> Option<node::GroupRun> {
        self.membership.run
    }

    /// Puts the rest of the last taken batch back at the front of the inbox, without the messages that were lost.
    pub(super) fn put_back(&mut self, rest: node::DeliveryBatch) {
        for part in self.taken.parts_of(rest).into_iter().rev() {
            self.batches.push_front(part);
        }
    }

    /// Settles messages. Also returns the waker of the sender, if there is something to send.
    pub(super) fn settle(
        &mut self,
        settle: Settle<'_>,
        first: Offset,
        count: u32,
    ) -> (Settled, Option<Waker>) {
        let range = node::OffsetRange { first: first.get(), count };
        // If a message is settled twice, for example because it was delivered here again meanwhile, both settlements go
        // to the node, which decides.
        if !self.unacked.has_all(&range) && !self.unanswered().has_all(&range) {
            return (Settled::failed(SettleError::LeaseLost(lease_lost())), None);
        }
        let settled = self.settlements.add(settle, first, count);
        if !matches!(settle, Settle::Extend { .. }) {
            // Remove the range now, not when the answer arrives: by then the messages may have been redelivered here,
            // or the settlement refused.
            self.unacked.remove(&range);
        }
        (settled, self.sender_if_sendable())
    }

    /// Extends the leases of unread messages, or of `all` unacked ones. In the last taken batch, the messages before
    /// `reached` were read. Returns the waker of the sender, if there is something to send.
    pub(super) fn extend_leases(&mut self, reached: u64, all: bool) -> Option<Waker> {
        let unacked = if all { self.unacked.clone() } else { self.waiting(reached) };
        for range in unacked.ranges() {
            let extend = Settle::Extend { lease: Duration::ZERO };
            drop(self.settlements.add(extend, Offset::new(range.first), range.count));
        }
        self.sender_if_sendable()
    }

    /// Returns the unread messages.
    fn waiting(&self, reached: u64) -> OffsetSet {
        let mut waiting = self.taken.clone();
        waiting.remove_before(reached);
        self.batches.iter().for_each(|batch| waiting.insert(&offsets_of(batch)));
        waiting.retain(&self.unacked);
        waiting
    }

    /// Begins a stream; the previous one must have been lost. Returns the stream's number and, if there was a previous
    /// stream, the state to resume.
    pub(super) fn begin_stream(&mut self) -> (u64, Option<node::Resume>) {
        self.stream += 1;
        self.handover = Handover::default();
        self.settlements.is_awaited = self.is_closed;
        let Membership { group_consumers, consumer_id, run } = self.membership;
        let resume = self.is_suspended.then(|| node::Resume {
            held: self.unanswered().ranges(),
            group_consumers,
            consumer_id,
            run,
            returned: self.settlements.returned(),
        });
        self.asked = OffsetSet::of(resume.as_ref().map_or(&[], |resume| &resume.held));
        (self.stream, resume)
    }

    /// Returns the messages that were delivered, and for which no node has answered an ack or nack.
    fn unanswered(&self) -> OffsetSet {
        let mut unanswered = self.unacked.clone();
        self.settlements.ranges().for_each(|range| unanswered.insert(range));
        unanswered
    }

    /// Returns the next settlement to send on `stream`; `None` at its end.
    pub(super) fn poll_send(&mut self, stream: u64, sender: &Waker) -> Poll<Option<node::StreamSettle>> {
        if stream != self.stream {
            return Poll::Ready(None);
        }
        if !self.is_suspended
            && let Some(settle) = self.settlements.next_to_send()
        {
            return Poll::Ready(Some(settle));
        }
        if self.is_over() {
            return Poll::Ready(None);
        }
        self.sender = Some(sender.clone());
        Poll::Pending
    }

    /// Drains the stream for a move to another node, if the consumer holds nothing. Returns whether it is drained, and
    /// the waker of the sender, if there is something to send.
    pub(super) fn drain(&mut self) -> (bool, Option<Waker>) {
        let begins = !self.is_closed && self.holds_nothing() && self.handover.begin();
        // With steady traffic, one deferred ack would always be unanswered.
        self.settlements.is_awaited = true;
        let may_send = begins || self.settlements.is_sendable();
        (self.handover == Handover::Drained, self.sender.take_if(|_| may_send))
    }

    /// Returns the next request on `stream` that draining it needs.
    pub(super) fn take_handover(&mut self, stream: u64, credit: node::Credit) -> Option<Request> {
        if stream == self.stream { self.handover.next_request(credit) } else { None }
    }

    /// Ends the deliveries, and keeps the leases. Returns the waker of the sender.
    pub(super) fn cancel(&mut self) -> Option<Waker> {
        self.is_cancelled = true;
        self.sender.take()
    }

    /// Whether to send `Cancel` on `stream` now. Each stream needs its own, since a resumed consumer is active again.
    pub(super) fn take_cancel(&mut self, stream: u64) -> bool {
        self.is_cancelled
            && stream == self.stream
            && mem::replace(&mut self.cancelled_stream, stream) != stream
    }

    /// Leaves a message out of those that the last request lists as read.
    pub(super) fn mark_unseen(&mut self, offset: Offset) {
        self.unseen.insert(&node::OffsetRange { first: offset.get(), count: 1 });
    }

    /// Returns the last request on `stream`, which lists the messages that were read. Returns it only once, and only
    /// after the consumer has ended.
    pub(super) fn take_leave(&mut self, stream: u64) -> Option<node::Leave> {
        let is_over = stream == self.stream && self.is_over();
        if !is_over || mem::replace(&mut self.has_left, true) {
            return None;
        }
        let mut seen = self.unacked.clone();
        seen.subtract(&self.unseen);
        Some(node::Leave { seen: seen.ranges() })
    }

    /// Takes the waker of the reader, to wake it for events other than batches.
    pub(super) fn take_reader(&mut self) -> Option<Waker> {
        self.reader.take()
    }

    /// Handles a node's response. Returns the answers to publish and the tasks to wake.
    pub(super) fn receive(&mut self, response: node::ConsumeResponse) -> (Answers, [Option<Waker>; 2]) {
        let mut answers = Answers::default();
        if let Some(subscribed) = &response.subscribed {
            self.membership.consumer_id = subscribed.consumer_id;
            self.membership.run = subscribed.run;
        }
        if let Some(subscribed) = response.subscribed.filter(|_| self.is_suspended) {
            let resumed = Resumed {
                asked: mem::take(&mut self.asked),
                unacked: OffsetSet::of(&subscribed.resumed),
                settled: OffsetSet::of(&subscribed.settled),
                given_up: OffsetSet::of(&subscribed.given_up),
            };
            answers.0 = self.resume(&resumed);
        }
        if response.group_consumers > 0 {
            self.membership.group_consumers = response.group_consumers;
        }
        let has_barrier = response.settled.iter().any(Handover::is_barrier);
        for result in response.settled {
            answers.0.extend(self.settlements.answer(result));
        }
        let mut reader = None;
        if !self.is_closed && !response.deliveries.is_empty() {
            // The most urgent messages come first, so neighbours may arrive in separate batches.
            let mut delivered = response.deliveries.iter().map(offsets_of).collect();
            merge(&mut delivered);
            delivered.iter().for_each(|range| self.unacked.insert(range));
            self.settlements.on_deliveries(&response.deliveries);
            self.batches.extend(response.deliveries);
            reader = self.reader.take();
        }
        if has_barrier {
            self.handover.on_barrier(self.holds_nothing());
        }
        (answers, [reader, self.sender_if_sendable()])
    }

    /// Drops the earlier, still unread deliveries of messages that are redelivered because their leases had ended.
    /// Returns whether any unacked message was redelivered. Call it before [`Inbox::receive`].
    pub(super) fn drop_older(&mut self, deliveries: &[node::DeliveryBatch]) -> bool {
        let comes_again = |batch| self.unacked.has_any(&offsets_of(batch));
        if self.is_closed || !deliveries.iter().any(comes_again) {
            return false;
        }
        deliveries.iter().for_each(|batch| self.unacked.remove(&offsets_of(batch)));
        self.retain_unacked();
        true
    }

    /// Drops unread messages that are no longer in `unacked`.
    fn retain_unacked(&mut self) {
        self.taken.retain(&self.unacked);
        let batches = mem::take(&mut self.batches).into_iter();
        self.batches = batches.flat_map(|batch| self.unacked.parts_of(batch)).collect();
    }

    /// Handles the loss of a stream that another one will continue. Returns the waker of the task that sends on the
    /// stream, which must learn of the end: while it waits, the stream is only half closed, and the node keeps
    /// delivering on it.
    pub(super) fn suspend(&mut self) -> Option<Waker> {
        self.stream += 1;
        self.is_suspended = true;
        self.has_left = false;
        self.settlements.suspend();
        self.sender.take()
    }

    /// Handles the loss of a stream with all its leases: the next one starts afresh. Returns the answers to publish and
    /// the task to wake.
    pub(super) fn lose(&mut self, cause: &Cause) -> (Answers, Option<Waker>) {
        self.stream += 1;
        self.batches.clear();
        self.taken = OffsetSet::default();
        self.unacked = OffsetSet::default();
        self.unseen = OffsetSet::default();
        self.is_suspended = false;
        self.membership = Membership::default();
        (Answers(self.settlements.lose(cause)), self.sender.take())
    }

    /// Continues on another stream with the messages that it resumed. All others are settled or dead, or are
    /// redelivered to any consumer.
    fn resume(&mut self, resumed: &Resumed) -> Vec<Completion> {
        self.is_suspended = false;
        let completions = self.settlements.resume(resumed);
        self.unacked.retain(&resumed.unacked);
        self.retain_unacked();
        completions
    }

    /// Ends the consumer with an error, which is not reported if the consumer was closed.
    pub(super) fn fail(&mut self, error: ConsumeError) -> Option<Waker> {
        self.error = Some(error).filter(|_| !self.is_closed);
        self.reader.take()
    }

    /// Stops accepting messages. `rest` is the unread part of the batch from which messages were taken one by one.
    pub(super) fn close(&mut self, rest: Option<node::OffsetRange>) -> Option<Waker> {
        self.is_closed = true;
        self.settlements.is_awaited = true;
        let unseen = self.batches.drain(..).map(|batch| offsets_of(&batch)).chain(rest);
        unseen.for_each(|range| self.unseen.insert(&range));
        self.sender.take()
    }

    /// Whether the consumer is closed and all its settlements are answered.
    pub(super) fn is_over(&self) -> bool {
        self.is_closed && self.settlements.is_idle()
    }

    /// Whether the consumer has ended while there is no stream on which to notify the node.
    pub(super) fn is_over_between_streams(&self) -> bool {
        self.is_over() && self.is_suspended
    }

    /// Whether every message that has arrived is settled, and every settlement is answered.
    pub(super) fn holds_nothing(&self) -> bool {
        self.unacked.is_empty() && self.settlements.is_idle()
    }

    fn sender_if_sendable(&mut self) -> Option<Waker> {
        let may_end = self.is_over();
        let may_send = !self.is_suspended && self.settlements.is_sendable();
        if may_end || may_send || self.handover.is_sendable() { self.sender.take() } else { None }
    }
}

/// Returns the cause for refusing to settle a message that is not leased to this consumer.
pub(super) fn lease_lost() -> Cause {
    let sentence = "it is not held any more: it was settled, or lost with the stream it came on";
    Cause::new(Code::Aborted, Reason::LeaseLost, sentence)
}

impl Answers {
    pub(super) fn publish(self) {
        for (outcome, answer) in self.0 {
            outcome.set(answer);
        }
    }
}

#[cfg(test)]
mod tests;
