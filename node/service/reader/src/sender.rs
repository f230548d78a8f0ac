//! Sends the deliveries and answers of a consume stream.
//!
//! Bodies are read here and not by the shard's delivery task, so that cold reads for one consumer delay no other. They
//! are read only when the listener asks for a response, and within the node's budget for deliveries.

use std::{mem, sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use skein_node_service_base::{
    Charged, Error, RequestContext, errors,
    partition::PartitionCount,
    response_size::{self, MatchedMessages, Packer, SETTLED_BYTES, STREAMED_BYTES},
    stopping::unless_stopping,
    stream::Responder,
};
use skein_node_shard::{GroupUpdate, GroupUpdates, LeaderSubscription, OutboxItem};
use skein_proto::{
    runtime::WhenWoken,
    schema::node::{ConsumeResponse, DeliveryBatch, Polled},
};
use tokio::time::{self, Instant};
use tokio_stream::wrappers::ReceiverStream;

use super::{answers::Answers, filtered_reader::FilteredReader, subscriptions::Subscriptions};

/// A consumer that is behind, and neither reads nor settles for the time of a lease, has stalled. The bounds are there
/// because a lease may be shorter than a pause of the network, or too long to tell anything about a client.
const STALLED_MIN: Duration = Duration::from_secs(5);
const STALLED_MAX: Duration = Duration::from_secs(60);

/// A consumer is behind if more than this many responses could have been sent since it last read one.
const BEHIND_RESPONSES: usize = 4;

/// The most deliveries taken from the outbox at a time.
const ITEMS_PER_TURN: usize = 512;

type Deliveries = Responder<Charged<ConsumeResponse>>;

/// The sending task of one stream. When it ends, so does the subscription.
pub(super) struct DeliverySender {
    pub subscriptions: Arc<Subscriptions>,
    pub context: RequestContext,
    pub subscription: LeaderSubscription,
    pub reader: FilteredReader,
    pub stalled_after: Duration,
    pub updates: WhenWoken<BoxStream<'static, Update>>,
    pub answers: Answers,
    pub ordered_requests: WhenWoken<ReceiverStream<OrderedRequest>>,
    /// The ordered request that is answered next.
    pub ordered_request: Option<OrderedRequest>,
    /// The next response's fields other than deliveries and answers.
    pub next: ConsumeResponse,
    /// Deliveries that are taken from the outbox, and not sent yet.
    pub items: Vec<OutboxItem>,
    pub items_bytes: usize,
    /// Set while the items wait for the archive: when to renew their leases.
    pub renew_at: Option<Instant>,
}

/// A request whose answer is sent in order with the deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderedRequest {
    /// The consumer is cancelled. The answer follows the deliveries in its outbox.
    Cancel,
    /// The answer shares a response with its message, so that a lost stream loses both or neither.
    Poll,
    /// The poll of a consumer with credit. Has the number of ready messages once the consumer was handed all that it
    /// can take. The answer follows those deliveries.
    Drain(Option<u64>),
}

/// A change that a consumer is told of.
pub(super) enum Update {
    Group(GroupUpdate),
    Partitions(u32),
}

/// Why a stream ends.
enum End {
    ByClient,
    Failed(Error),
    /// The consumer's messages cannot be sent to the client. They go to other consumers without using an attempt.
    Undeliverable(Error),
}

pub(super) fn stalled_after(lease_ms: u32) -> Duration {
    Duration::from_millis(lease_ms.into()).clamp(STALLED_MIN, STALLED_MAX)
}

pub(super) fn updates_of(group: GroupUpdates, partitions: PartitionCount) -> BoxStream<'static, Update> {
    let next = |(mut group, mut partitions): (GroupUpdates, PartitionCount)| async move {
        let update = tokio::select! {
            update = group.next() => Update::Group(update),
            count = partitions.next() => Update::Partitions(count),
        };
        Some((update, (group, partitions)))
    };
    stream::unfold((group, partitions), next).boxed()
}

impl DeliverySender {
    pub(super) async fn run(mut self, mut responder: Deliveries) {
        responder.send(Charged::free(mem::take(&mut self.next)));
        let (mut stopping, gone) = (self.subscriptions.handles.stopping.clone(), responder.closed());
        let sending = async {
            tokio::select! {
                biased;
                () = WhenWoken::new(gone) => None,
                error = self.send_all(&mut responder) => error,
            }
        };
        let ended = unless_stopping(&mut stopping, sending).await;
        if self.renew_at.is_some() && ended.is_some() {
            Box::pin(self.give_back()).await;
        }
        // Release the consumer's unacked messages now, not only when the client has read the last response. If this
        // node stops, the consumer has not failed: it keeps them, and claims them from the next leader.
        let kept = ended.is_none().then_some(self.subscription);
        while self.answers.unread_count() > 0 {
            let (settled, _) = self.answers.take();
            responder.send(Charged::free(ConsumeResponse { settled, ..ConsumeResponse::default() }));
        }
        if let Some(error) = ended.unwrap_or_else(|| Some(errors::shutting_down())) {
            responder.fail(error);
        }
        if let Some(mut subscription) = kept {
            drop(self.answers);
            self.reader.withdraw_credit(subscription.consumer()).await;
            while subscription.outbox().receive(&mut self.items, usize::MAX).await > 0 {
                self.items.clear();
            }
        }
    }

    /// Returns why the stream ends; `None` if the client ended it.
    async fn send_all(&mut self, responder: &mut Deliveries) -> Option<Error> {
        let end = loop {
            if let Err(end) = self.gather(responder).await {
                break end;
            }
            // Boxed, so that an idle stream stays small.
            if let Err(error) = Box::pin(self.send(responder)).await {
                break End::Undeliverable(error);
            }
        };
        match end {
            End::ByClient => None,
            End::Failed(error) => Some(error),
            End::Undeliverable(error) => {
                Box::pin(self.give_back()).await;
                Some(error)
            }
        }
    }

    /// Collects the next response's content until the listener asks for it. Settlements go on meanwhile.
    async fn gather(&mut self, responder: &mut Deliveries) -> Result<(), End> {
        let (mut turns, mut stalled_at) = (0, None);
        loop {
            if let Some(refusal) = self.answers.take_refusal() {
                return Err(End::Failed(refusal));
            }
            if self.answers.is_done() {
                return Err(End::ByClient);
            }
            let answer_count = self.answers.unread_count();
            let awaits_cold = self.reader.awaits_cold();
            let has_any = answer_count > 0
                || self.ordered_request == Some(OrderedRequest::Cancel)
                || (!awaits_cold && (!self.items.is_empty() || self.ordered_request.is_some()))
                || self.next != ConsumeResponse::default();
            let backlog = turns + self.items.len() / ITEMS_PER_TURN + self.items_bytes / STREAMED_BYTES;
            // The client is not to blame for the archive.
            let backlog = if awaits_cold { 0 } else { backlog };
            // Later deliveries would put off the answer to a drain for as long as the consumer acks.
            let ends_drain =
                !awaits_cold && matches!(self.ordered_request, Some(OrderedRequest::Drain(Some(_))));
            let takes_items = !ends_drain && self.answers.is_client_there() && backlog <= BEHIND_RESPONSES;
            if backlog + answer_count > BEHIND_RESPONSES {
                stalled_at.get_or_insert_with(|| Instant::now() + self.stalled_after);
            }
            tokio::select! {
                biased;
                () = sleep_until(self.renew_at), if awaits_cold => {
                    self.renew_at = Some(Instant::now() + self.reader.renewal_period());
                    Box::pin(self.reader.renew(&self.items)).await;
                }
                // After a failure, the next read finds out whether the messages are still kept.
                _ = self.reader.wait_cold(), if awaits_cold => self.reader.pause(),
                () = self.answers.advance() => stalled_at = None,
                Some(update) = self.updates.next() => match update {
                    Update::Group(update) => {
                        // 0 means unchanged.
                        self.next.group_consumers = first_set(update.consumers, self.next.group_consumers);
                        self.next.lease_ms = first_set(update.lease_ms, self.next.lease_ms);
                    }
                    Update::Partitions(count) => self.next.partitions = count,
                },
                count = self.subscription.outbox().receive(&mut self.items, ITEMS_PER_TURN), if takes_items => {
                    if count == 0 {
                        let was_moved = self.reader.was_moved();
                        return Err(End::Failed(if was_moved { errors::group_moved() } else { errors::leader_moved() }));
                    }
                    self.items_bytes += self.items.iter().rev().take(count).map(estimate).sum::<usize>();
                    turns += 1;
                }
                Some(ordered_request) = self.ordered_requests.next(), if self.ordered_request.is_none() => {
                    self.ordered_request = Some(ordered_request);
                    self.take_waiting();
                }
                () = responder.demand(), if has_any => return Ok(()),
                () = sleep_until(stalled_at) => {
                    if !self.answers.is_replicating() {
                        return Err(End::Undeliverable(errors::stalled()));
                    }
                    stalled_at = None;
                }
            }
        }
    }

    /// Sends one response, or two for a batch that does not fit one.
    async fn send(&mut self, responder: &mut Deliveries) -> Result<(), Error> {
        let (settled, settled_bytes) = self.answers.take();
        let mut response = ConsumeResponse { settled, ..mem::take(&mut self.next) };
        let read = match self.ordered_request {
            _ if settled_bytes > SETTLED_BYTES => Ok(()),
            Some(OrderedRequest::Poll) => self.poll(&mut response, responder).await,
            Some(OrderedRequest::Drain(ready)) => self.drain(ready, &mut response, responder).await,
            _ => self.deliver(&mut response, responder).await,
        };
        let is_cancelled = self.ordered_request == Some(OrderedRequest::Cancel);
        if is_cancelled && self.reader.awaits_cold() {
            // The answer must not wait for the archive.
            self.give_back().await;
        }
        if is_cancelled && self.items.is_empty() && read.is_ok() {
            (self.ordered_request, response.cancelled) = (None, true);
        }
        if response != ConsumeResponse::default() {
            responder.send(Charged::free(response));
        }
        self.reader.ack_unmatched().await;
        read
    }

    /// Answers a poll with the next message that the group wants. Without one, leaves the answer in `response`.
    async fn poll(
        &mut self,
        response: &mut ConsumeResponse,
        responder: &mut Deliveries,
    ) -> Result<(), Error> {
        self.ordered_request = None;
        loop {
            response.polled = None;
            let ready_messages = self.reader.poll(self.subscription.consumer()).await?;
            response.polled = Some(Polled { ready_messages });
            self.take_waiting();
            if self.items.is_empty() {
                return Ok(());
            }
            // The first turn may only find out how much memory the message needs.
            while response.polled.is_some() && !self.items.is_empty() {
                self.reader.wait_cold().await.inspect_err(|_| response.polled = None)?;
                self.reader.pause();
                self.deliver(response, responder).await.inspect_err(|_| response.polled = None)?;
            }
            if response.polled.is_none() {
                return Ok(());
            }
            self.reader.ack_unmatched().await;
        }
    }

    /// Sends the next deliveries of a drain. After the last, leaves the answer in `response`.
    async fn drain(
        &mut self,
        ready: Option<u64>,
        response: &mut ConsumeResponse,
        responder: &mut Deliveries,
    ) -> Result<(), Error> {
        let ready_messages = match ready {
            Some(ready) => ready,
            None => self.reader.drain().await?,
        };
        if ready.is_none() {
            self.take_waiting();
        }
        self.deliver(response, responder).await?;
        // Messages that the group does not want have taken credit, which is free again now.
        let is_handed_all = !self.reader.ack_unmatched().await;
        self.ordered_request = Some(OrderedRequest::Drain(is_handed_all.then_some(ready_messages)));
        if is_handed_all && self.items.is_empty() {
            (self.ordered_request, response.polled) = (None, Some(Polled { ready_messages }));
        }
        Ok(())
    }

    /// Sends the next deliveries. If there are any, `response` goes with the first ones.
    async fn deliver(
        &mut self,
        response: &mut ConsumeResponse,
        responder: &mut Deliveries,
    ) -> Result<(), Error> {
        if self.items.is_empty() {
            return Ok(());
        }
        let (count, bytes) = self.next_items();
        let reservation = self.reader.reserve(bytes, STREAMED_BYTES).await?;
        let mut packer = Packer::default();
        let read = self.read(count, &mut packer).await;
        let first_renewal = || Instant::now() + self.reader.renewal_period();
        self.renew_at = self.reader.awaits_cold().then(|| self.renew_at.unwrap_or_else(first_renewal));
        let charge = reservation.hand_over(packer.bytes(), &self.context);
        for deliveries in packer.into_responses() {
            let response = ConsumeResponse { deliveries, ..mem::take(response) };
            responder.send(Charged { response, charge: charge.clone() });
        }
        read
    }

    /// Gives back all unsent items, which costs no attempt. The consumer gets nothing more.
    async fn give_back(&mut self) {
        self.take_waiting();
        self.reader.leave_unsent(&self.items).await;
        self.items.clear();
        (self.items_bytes, self.renew_at) = (0, None);
    }

    /// Takes all that is in the outbox now.
    fn take_waiting(&mut self) {
        while self.subscription.outbox().take_waiting(&mut self.items) {
            self.items_bytes += self.items.last().map_or(0, estimate);
        }
    }

    /// Returns how many of the items fill a response, and about how many bytes they have.
    fn next_items(&self) -> (usize, usize) {
        let mut bytes = 0;
        let filling = self.items.iter().take_while(|item| {
            let has_capacity = bytes < STREAMED_BYTES;
            bytes += if has_capacity { estimate(item) } else { 0 };
            has_capacity
        });
        (filling.count(), bytes)
    }

    /// Reads the first `count` items, or fewer if they are larger than estimated. Leaves the others in `items`.
    async fn read(&mut self, count: usize, packer: &mut Packer<DeliveryBatch>) -> Result<(), Error> {
        let mut waiting = mem::take(&mut self.items).into_iter();
        for _ in 0..count {
            let Some(item) = waiting.next() else { break };
            self.items_bytes -= estimate(&item);
            if item.leased_until <= Instant::now() {
                // The client is so slow that the messages are being delivered again already.
                continue;
            }
            let (matched, rest) = match self.reader.read(&item).await {
                Ok(read) => read,
                Err(unreadable) => {
                    self.items.extend(waiting);
                    self.reader.handle_unreadable(item, &mut self.items).await;
                    return Err(unreadable);
                }
            };
            for MatchedMessages { first, count, batch } in matched.into_iter().flat_map(response_size::pieces)
            {
                let (attempt, published_at_ms) = (item.delivery.attempt, item.slice.published_at_ms);
                packer.push(DeliveryBatch {
                    first_offset: first.get(),
                    count,
                    attempt,
                    published_at_ms,
                    batch,
                    maybe_redelivered: self.subscription.maybe_redelivered(&item),
                    annotations: item.annotations().and_then(|encoded| prost::Message::decode(encoded).ok()),
                });
            }
            if let Some(rest) = rest {
                self.items_bytes += estimate(&rest);
                self.items.push(rest);
                break;
            }
            if packer.bytes() >= STREAMED_BYTES {
                break;
            }
        }
        self.items.extend(waiting);
        self.reader.pause();
        Ok(())
    }
}

fn estimate(item: &OutboxItem) -> usize {
    super::budgeted_reader::estimate(&item.slice)
}

const fn first_set(new: u32, old: u32) -> u32 {
    if new == 0 { old } else { new }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
