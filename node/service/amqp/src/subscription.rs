//! Manages the credit, leases and settlements of a consume stream, for clients that know only a prefetch and acks.

mod backlog;
mod mailbox;
mod nack;
mod polls;

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use skein_node_core::offsets::{OffsetRange, OffsetSet};
use skein_node_service_base::{Charged, Error, Opaque, RequestContext, Responses};
pub use skein_node_service_reader::StreamOptions;
use skein_proto::{
    ids::Offset,
    limits::{CREDIT_MESSAGES_MAX, RESUME_RANGES_MAX, SETTLE_RANGES_MAX},
    schema::node::{
        self, Cancel, ConsumeResponse, Credit, GroupRun, Leave, StreamExtend, StreamSettle, Subscribe,
        consume_request::Request,
    },
};
use tokio::time::Instant;

pub use self::{
    backlog::{DeliveryBacklog, History, offsets_of},
    nack::Nack,
};
use self::{mailbox::Mailbox, nack::NackBudget, polls::Polls};
use crate::AmqpService;

/// The leader may run ahead of the socket by about this many bytes, within the bounds on messages. That covers a round
/// trip at full speed, and is all that a slow reader keeps from others.
const WINDOW_BYTES: u64 = 4 << 20;
const WINDOW_MESSAGES_MIN: u64 = 2;
const WINDOW_MESSAGES_MAX: u64 = 4_096;

/// The size that messages are taken to have before the first has come, and for how many messages the past counts.
const MESSAGE_BYTES_GUESS: u64 = 16 << 10;
const AVERAGE_WEIGHT: u64 = 16;

/// With this much waiting for the client, further messages stay with the leader.
const BACKLOG_BYTES_MAX: usize = 512 << 10;
const STREAM_BACKLOG_MESSAGES_MAX: u64 = 32;

/// Leases are renewed after a third of their time, or this. Renewals also tell the leader that a consumer whose client
/// reads slowly has not stalled.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The least that a renewed lease lasts, so that a short one survives a pause of this node.
const RENEWED_LEASE_MS_MIN: u32 = 30_000;

/// A consumer with more unanswered settlements than this acks faster than its shard writes entries. Its acks are then
/// gathered here, behind one that is not deferred.
const DEFERRED_SETTLEMENTS_MAX: u64 = 2;

/// How many more messages a prefetch lets a client have.
#[derive(Debug, Clone, Copy)]
pub struct Allowance {
    /// The prefetch less the unacked messages.
    pub total: u64,
    /// Those that are left once the backlogs of all streams under that prefetch are sent.
    pub beyond_backlogs: u64,
}

/// Which stream a message came on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliverySource {
    /// The listener's number for the consumer.
    pub consumer: u64,
    /// 0 for a queue without partitions.
    pub partition: usize,
}

/// How a client settles delivered messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settle {
    /// They are done.
    Ack,
    /// They are delivered again at once.
    Requeue,
    /// They are dead-lettered, or dropped.
    Reject,
}

/// The responses of one stream.
pub struct Feed {
    /// The stream that they belong to.
    pub source: DeliverySource,
    responses: Responses<Charged<ConsumeResponse>>,
}

impl Stream for Feed {
    type Item = Result<Charged<ConsumeResponse>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.responses.poll_next_unpin(cx)
    }
}

/// A stream to one queue or partition. The service carries it across leader changes.
pub struct AmqpSubscription {
    /// `None` once this side has ended.
    requests: Option<Mailbox>,
    /// The responses, while they are not read because of the backlog.
    pub paused: Option<Feed>,
    /// The messages that wait for the client.
    pub backlog: DeliveryBacklog,
    /// The offsets delivered to the client whose settlement has not been sent yet.
    delivered: OffsetSet,
    /// How many of those the client has not settled.
    unacked_count: u64,
    /// The offset after the highest one that has come.
    received_end: Offset,
    /// Below this offset, another consumer may have had a message too.
    contested_below: Offset,
    /// `None` is an ack.
    unsent: Vec<(OffsetRange, Option<Nack>)>,
    nack_budget: NackBudget,
    sent_settlements: u64,
    answered_settlements: u64,
    /// The last settlement that had more than acks.
    last_return: u64,
    is_last_deferrable: bool,
    credit: u32,
    /// Whether the credit stays 0 until the client may be sent more.
    is_stopped: bool,
    message_bytes: u64,
    lease_ms: u32,
    renew_at: Option<Instant>,
    /// Whose offsets these are.
    pub run: Option<GroupRun>,
    /// How many messages have come, also those that the client had already.
    pub received_count: u64,
    /// How many messages were ready after the last poll.
    pub ready_count: u64,
    /// A stream consumer has no group, so its settlements only free its prefetch.
    has_group: bool,
    is_open: bool,
    /// Whether credit decides how much the leader sends.
    uses_credit: bool,
    polls: Polls,
    /// Whether a cancel has no answer yet.
    is_cancelling: bool,
    /// Whether the leader has taken back all messages not sent to the client. Later deliveries are void.
    pub has_left: bool,
    /// Whether the responses have ended.
    pub has_ended: bool,
}

impl AmqpSubscription {
    /// Begins to subscribe, for at most `allowance` messages. The first response tells whether that has worked.
    pub fn open(
        service: &Opaque<AmqpService>,
        context: &Arc<RequestContext>,
        source: DeliverySource,
        mut subscribe: Subscribe,
        as_stream: Option<StreamOptions>,
        allowance: u64,
    ) -> (Self, Feed) {
        let (mailbox, requests) = Mailbox::new();
        subscribe.credit = Some(credit_for(allowance.min(WINDOW_BYTES / MESSAGE_BYTES_GUESS)));
        let (service, request) = (service.clone(), Arc::clone(context));
        let subscription = Self::new(mailbox, context.namespace.to_string(), &subscribe, as_stream.is_none());
        let opening = async move {
            match as_stream {
                Some(options) => service.consume_stream(&request, subscribe, options, requests).await,
                None => service.consume(&request, subscribe, requests).await,
            }
        };
        (subscription, Feed { source, responses: stream::once(opening).try_flatten().boxed() })
    }

    fn new(mailbox: Mailbox, namespace: String, subscribe: &Subscribe, has_group: bool) -> Self {
        Self {
            requests: Some(mailbox),
            paused: None,
            backlog: DeliveryBacklog::default(),
            delivered: OffsetSet::new(),
            unacked_count: 0,
            received_end: Offset::ZERO,
            contested_below: Offset::ZERO,
            unsent: Vec::new(),
            nack_budget: NackBudget::new(namespace, subscribe.queue.clone()),
            sent_settlements: 0,
            answered_settlements: 0,
            last_return: 0,
            is_last_deferrable: false,
            credit: subscribe.credit.unwrap_or_default().messages,
            is_stopped: false,
            message_bytes: MESSAGE_BYTES_GUESS,
            lease_ms: RENEWED_LEASE_MS_MIN,
            renew_at: None,
            run: None,
            received_count: 0,
            ready_count: 0,
            has_group,
            is_open: false,
            uses_credit: has_group && !subscribe.polls,
            polls: Polls::default(),
            is_cancelling: false,
            has_left: false,
            has_ended: false,
        }
    }

    /// Returns how many messages the client has not settled.
    pub const fn unacked_count(&self) -> u64 {
        self.unacked_count
    }

    /// Whether the stream is open, and all that was sent on it has its answer.
    pub const fn is_answered(&self) -> bool {
        self.has_ended || (!self.is_asking() && self.answered_settlements >= self.sent_settlements)
    }

    /// Whether the stream is being opened, or a poll or a cancel has no answer yet.
    pub const fn is_asking(&self) -> bool {
        !self.has_ended && (!self.is_open || self.is_cancelling || self.polls.is_pending())
    }

    /// Whether all requeues and rejects have their answer.
    pub const fn has_returned_all(&self) -> bool {
        self.has_ended || self.answered_settlements >= self.last_return
    }

    /// Whether responses must wait until the client reads more.
    pub const fn is_full(&self) -> bool {
        // Credit does not hold back the leader of a stream consumer.
        self.backlog.bytes() >= BACKLOG_BYTES_MAX
            || (!self.has_group && self.backlog.count() >= STREAM_BACKLOG_MESSAGES_MAX)
    }

    /// Takes in a response, and returns when leases are to be renewed. A settlement that fails needs no answer to the
    /// client: the message is delivered again.
    pub fn on_response(&mut self, response: Charged<ConsumeResponse>) -> Option<Instant> {
        let Charged { response, charge } = response;
        let ConsumeResponse { subscribed, deliveries, settled, mut lease_ms, cancelled, polled, .. } =
            response;
        if let Some(subscribed) = subscribed {
            (self.run, lease_ms) = (subscribed.run, subscribed.lease_ms);
        }
        if lease_ms > 0 {
            self.lease_ms = lease_ms;
        }
        // A resumed stream repeats its lease time, and does not tell which leases it has lost.
        if lease_ms > 0 || settled.iter().any(|answer| !answer.failures.is_empty()) {
            self.contested_below = self.received_end;
        }
        self.answered_settlements += settled.len() as u64;
        self.is_open = true;
        self.is_cancelling &= !cancelled;
        let has_new_leases = lease_ms > 0 || !deliveries.is_empty();
        for delivery in deliveries.into_iter().filter(|_| !self.has_left) {
            let bytes = self.message_bytes * AVERAGE_WEIGHT + delivery.batch.len() as u64;
            self.message_bytes = bytes / (AVERAGE_WEIGHT + u64::from(delivery.count));
            self.received_count += u64::from(delivery.count);
            let end = offsets_of(&delivery).end();
            self.received_end = self.received_end.max(end);
            if History::of(&delivery).is_redelivered {
                self.contested_below = self.contested_below.max(end);
            }
            self.backlog.push(delivery, &charge, &self.delivered);
        }
        if let Some(polled) = polled {
            self.ready_count = polled.ready_messages;
            self.polls.on_answer(self.received_count, self.ready_count);
        }
        self.send_poll();
        if has_new_leases && !self.has_no_leases() {
            let due = Instant::now() + self.renewal_interval();
            self.renew_at = Some(self.renew_at.map_or(due, |at| at.min(due)));
        }
        self.renew_at
    }

    /// Notes that the client has these messages.
    pub fn hold(&mut self, offsets: OffsetRange) {
        self.delivered.insert(offsets);
        self.unacked_count += offsets.count;
    }

    /// Gives up those of these messages that the client has, because another stream has their leases.
    pub fn disown(&mut self, offsets: OffsetRange) -> Vec<OffsetRange> {
        if !self.delivered.intersects(offsets) {
            return Vec::new();
        }
        self.send_settlements();
        let lost: Vec<_> = self.delivered.overlapping(offsets).collect();
        self.delivered.remove(offsets);
        self.unacked_count = self.unacked_count.saturating_sub(lost.iter().map(|part| part.count).sum());
        lost
    }

    /// Notes a settlement, which is sent with the next.
    pub fn settle(&mut self, offsets: OffsetRange, how: Settle) {
        let nack = (how != Settle::Ack).then(|| Nack { reject: how == Settle::Reject, ..Nack::default() });
        self.note_settlement(offsets, nack);
    }

    /// Like [`Self::settle`], for any way to return messages.
    pub fn nack(&mut self, offsets: OffsetRange, mut nack: Nack) {
        let is_large = self.has_group
            && self.nack_budget.admit(&mut nack, self.sent_settlements, self.answered_settlements);
        self.note_settlement(offsets, Some(nack));
        if is_large || !self.has_group {
            // Many of these together could exceed the size limit of a request.
            self.send_settlements();
        }
    }

    /// Returns the messages not yet sent to the client, and stops deliveries until it has an allowance again.
    pub fn return_backlog(&mut self) {
        if self.has_group && self.backlog.count() > 0 {
            // Credit for the unacked messages alone would bring these back if the leader has lost one of their leases.
            (self.credit, self.is_stopped) = (0, true);
            self.send(Request::Credit(credit_for(0)));
            let unseen: Vec<_> = mem::take(&mut self.backlog).offsets().map(on_wire).collect();
            for chunk in unseen.chunks(SETTLE_RANGES_MAX) {
                self.send_settlement(StreamSettle { unseen: chunk.to_vec(), ..StreamSettle::default() });
            }
        }
    }

    fn note_settlement(&mut self, offsets: OffsetRange, how: Option<Nack>) {
        self.unacked_count = self.unacked_count.saturating_sub(offsets.count);
        match self.unsent.last_mut() {
            Some((last, last_how)) if *last_how == how && last.end() == offsets.first => {
                last.count += offsets.count;
            }
            _ => self.unsent.push((offsets, how)),
        }
    }

    /// Lets the leader send as many messages as the client may be sent, as far as the window reaches.
    pub fn grant(&mut self, allowance: Allowance) {
        let window =
            (WINDOW_BYTES / self.message_bytes.max(1)).clamp(WINDOW_MESSAGES_MIN, WINDOW_MESSAGES_MAX);
        let ahead = self.backlog.count().saturating_add(allowance.beyond_backlogs).min(allowance.total);
        self.is_stopped &= allowance.total == 0;
        let credit = credit_for(if self.is_stopped { 0 } else { self.unacked_count + ahead.min(window) });
        // A prefetch is kept exactly. The window is not worth a request for each message.
        let slack = if ahead > window && credit.messages < CREDIT_MESSAGES_MAX { window / 2 } else { 1 };
        if u64::from(credit.messages.abs_diff(self.credit)) >= slack {
            self.credit = credit.messages;
            self.send(Request::Credit(credit));
        }
        self.polls.is_credit_capped = self.uses_credit && ahead > window;
        self.send_poll();
    }

    /// Sends the client's settlements. A few acks wait for the answer to the last settlement instead, if the consumer
    /// has credit to spare and that answer comes soon: a client that acks one by one would cost a command each.
    pub fn flush(&mut self) {
        let unsent_count = self.delivered.len().saturating_sub(self.unacked_count);
        let can_wait = !self.is_answered()
            && !self.has_deferred()
            && self.paused.is_none()
            && unsent_count < u64::from(self.credit / 4)
            && self.unsent.iter().all(|(_, how)| how.is_none());
        if !can_wait {
            self.send_unsent(self.sent_settlements < self.answered_settlements + DEFERRED_SETTLEMENTS_MAX);
        }
    }

    /// Sends the client's settlements at once, and has the leader replicate those that it has deferred.
    pub fn send_settlements(&mut self) {
        self.send_unsent(false);
        if self.has_deferred() {
            self.send_settlement(StreamSettle::default());
        }
    }

    const fn has_deferred(&self) -> bool {
        self.is_last_deferrable && self.answered_settlements < self.sent_settlements
    }

    fn send_unsent(&mut self, may_defer: bool) {
        for chunk in mem::take(&mut self.unsent).chunks(SETTLE_RANGES_MAX) {
            let mut settle = StreamSettle::default();
            for (range, how) in chunk {
                self.delivered.remove(*range);
                match how {
                    None => settle.acks.push(on_wire(*range)),
                    Some(nack) => settle.nacks.push(nack.on_wire(on_wire(*range))),
                }
            }
            settle.deferrable = may_defer && settle.nacks.is_empty();
            self.send_settlement(settle);
        }
    }

    /// Renews the leases if that is due, or nearly: the streams of a client then share a tick. Returns when it is due
    /// next.
    pub fn renew(&mut self, now: Instant) -> Option<Instant> {
        let interval = self.renewal_interval();
        if self.renew_at? > now + interval / 2 {
            return self.renew_at;
        }
        self.renew_at = self.extend_leases().then_some(now + interval);
        self.renew_at
    }

    /// Renews the leases at once. Returns whether there are any.
    pub fn extend_leases(&mut self) -> bool {
        let lease_ms = self.lease_ms.max(RENEWED_LEASE_MS_MIN);
        let extend = |range| StreamExtend { offsets: Some(on_wire(range)), lease_ms };
        let extends: Vec<_> = self.delivered.iter().chain(self.backlog.offsets()).map(extend).collect();
        for chunk in extends.chunks(SETTLE_RANGES_MAX) {
            self.send_settlement(StreamSettle { extends: chunk.to_vec(), ..StreamSettle::default() });
        }
        !extends.is_empty()
    }

    /// Whether no other consumer had been delivered these messages when the last renewal was answered.
    pub fn is_sole_holder(&self, offsets: OffsetRange) -> bool {
        offsets.first >= self.contested_below
    }

    /// Asks for one message if the stream polls, and otherwise for all ready messages within the allowance. These may
    /// exceed the window, so the caller must go on sending the backlog and calling [`Self::grant`].
    pub fn poll(&mut self) {
        self.polls.ask();
        self.send_poll();
    }

    /// Stops deliveries. Unacked messages keep their leases.
    pub fn cancel(&mut self) {
        self.send_settlements();
        self.polls.stop();
        self.is_cancelling = true;
        self.send(Request::Cancel(Cancel {}));
    }

    /// Gives back the messages not yet sent to the client, as if they had never been delivered. Deliveries stop.
    pub fn leave(&mut self) {
        (self.backlog, self.has_left) = (DeliveryBacklog::default(), true);
        let seen = self.delivered.iter().map(on_wire).take(RESUME_RANGES_MAX).collect();
        self.send(Request::Leave(Leave { seen }));
        // Its answer shows that the leave is done too.
        self.send_settlement(StreamSettle::default());
    }

    /// Requeues all that the client has not settled, and ends the stream. A consumer is cancelled only after that:
    /// the next single active consumer would get later messages first.
    pub fn release(&mut self, is_consuming: bool) {
        if is_consuming {
            self.send(Request::Credit(credit_for(0)));
        }
        self.send_settlements();
        self.unsent.extend(self.delivered.iter().map(|range| (range, Some(Nack::default()))));
        self.send_settlements();
        (self.backlog, self.has_left, self.unacked_count) = (DeliveryBacklog::default(), true, 0);
        self.send(Request::Leave(Leave::default()));
        if is_consuming {
            // Until this is answered, the stream is carried to a new leader, which then learns of the leave too.
            self.cancel();
        }
        self.requests = None;
    }

    fn send_poll(&mut self) {
        if self.polls.take_due(self.received_count, self.backlog.count()) {
            if self.uses_credit {
                // Messages take up credit until the leader has their settlement.
                self.send_settlements();
            }
            self.send(Request::Poll(node::Poll {}));
        }
    }

    fn has_no_leases(&self) -> bool {
        self.delivered.is_empty() && self.backlog.count() == 0
    }

    fn renewal_interval(&self) -> Duration {
        (Duration::from_millis(self.lease_ms.into()) / 3).min(RENEWAL_INTERVAL_MAX)
    }

    fn send_settlement(&mut self, settle: StreamSettle) {
        if !self.has_group {
            return;
        }
        self.sent_settlements += 1;
        self.is_last_deferrable = settle.deferrable;
        if !settle.nacks.is_empty() || !settle.unseen.is_empty() {
            self.last_return = self.sent_settlements;
        }
        self.send(Request::Settle(StreamSettle { settle_id: self.sent_settlements, ..settle }));
    }

    fn send(&self, request: Request) {
        if let Some(requests) = &self.requests {
            requests.send(request);
        }
    }
}

/// A prefetch has no byte limit. The window bounds the bytes not yet sent to the client.
fn credit_for(messages: u64) -> Credit {
    Credit { messages: u32::try_from(messages).unwrap_or(u32::MAX).min(CREDIT_MESSAGES_MAX), bytes: u64::MAX }
}

/// A consumer holds far fewer messages than a `u32` counts.
fn on_wire(range: OffsetRange) -> node::OffsetRange {
    node::OffsetRange { first: range.first.get(), count: u32::try_from(range.count).unwrap_or(u32::MAX) }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use futures::FutureExt as _;
    use skein_proto::schema::node::DeliveryBatch;

    use super::*;

    #[test]
    fn a_returned_backlog_stops_deliveries_until_the_client_asks_for_more() {
        let (mailbox, mut requests) = Mailbox::new();
        let mut sent = || Vec::from_iter(iter::from_fn(|| requests.next().now_or_never()??.request));
        let mut subscription = AmqpSubscription::new(mailbox, String::new(), &Subscribe::default(), true);
        subscription.hold(OffsetRange::new(Offset::ZERO, 1));
        let batch = vec![0x0a, 0].into();
        let deliveries = vec![DeliveryBatch { first_offset: 1, count: 1, batch, ..DeliveryBatch::default() }];
        subscription.on_response(Charged::free(ConsumeResponse { deliveries, ..ConsumeResponse::default() }));

        subscription.return_backlog();
        subscription.grant(Allowance { total: 0, beyond_backlogs: 0 });
        let unseen = vec![node::OffsetRange { first: 1, count: 1 }];
        let settle = StreamSettle { settle_id: 1, unseen, ..StreamSettle::default() };
        assert_eq!(sent(), [Request::Credit(credit_for(0)), Request::Settle(settle)]);

        subscription.grant(Allowance { total: 2, beyond_backlogs: 2 });
        assert_eq!(sent(), [Request::Credit(credit_for(3))]);
    }
}
