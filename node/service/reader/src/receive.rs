//! Consuming without a stream: a client takes some messages, and settles them by their lease tokens.

use std::{collections::BTreeMap, time::Duration};

use skein_node_core::{
    batch,
    dispatch::{ConsumerId, Credit, GroupKey},
    offsets::OffsetRange,
};
use skein_node_env::tasks;
use skein_node_service_base::{
    Charged, Error, RequestContext,
    durations::check_duration,
    errors,
    resolver::QueueRef,
    response_size::{self, MatchedMessages},
};
use skein_node_shard::{
    ConsumerOptions, JoinMode, LeaseToken, OutboxItem, ReportedErrors, SettleItem, SettleKind, UnsettledRange,
};
use skein_proto::{
    ids::Offset,
    limits,
    schema::node::{
        Reason, ReceiveRequest, ReceiveResponse, ReceivedMessage, SettleRequest, SettleResponse, TokenFailure,
    },
};
use tokio::time::Instant;

use super::{budgeted_reader, filtered_reader::FilteredReader, subscriptions::Subscriptions, wire};

/// The longest that a call waits for a message.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

/// The least time that a call spends on skipping messages that its group does not want.
const SKIP_MIN: Duration = Duration::from_secs(1);

/// The least time that a call waits for older partitions to be done: it has to ask their leaders.
const OLDER_WAIT_MIN: Duration = Duration::from_millis(100);

/// Once an answer has this many bytes of messages, no further batch is read for it: most of that might not fit.
const ENOUGH_BYTES: u64 = 2 << 20;

/// The most messages in one answer.
const RECEIVE_MESSAGES_MAX: u32 = 10_000;

impl Subscriptions {
    /// Takes messages of a queue whose shard this node leads.
    pub(super) async fn receive(
        &self,
        context: &RequestContext,
        queue: &QueueRef,
        request: ReceiveRequest,
    ) -> Result<Charged<ReceiveResponse>, Error> {
        let wait = Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX);
        let deadline = Instant::now() + wait;
        // Messages that the group does not want are skipped, even if there is no time to wait for others.
        let skip_until = deadline.max(Instant::now() + SKIP_MIN);
        let older_done = || Box::pin(self.expansion.wait_for_older_partitions(queue, &request.group));
        let until = deadline.max(Instant::now() + OLDER_WAIT_MIN);
        let came_later = queue.partitions_before > 0;
        if came_later && tokio::time::timeout_at(until, older_done()).await.is_err() {
            return Ok(Charged::free(ReceiveResponse::default()));
        }
        loop {
            let (received, has_unmatched) = self.receive_once(context, queue, &request, deadline).await?;
            if !received.response.messages.is_empty() || !has_unmatched || Instant::now() >= skip_until {
                return Ok(received);
            }
        }
    }

    /// Takes the messages that are there, or the first that come. Also returns whether any of them were unmatched.
    async fn receive_once(
        &self,
        context: &RequestContext,
        queue: &QueueRef,
        request: &ReceiveRequest,
        deadline: Instant,
    ) -> Result<(Charged<ReceiveResponse>, bool), Error> {
        let bytes_ceiling = limits::BATCH_BYTES_MAX as u64;
        let bytes = if request.bytes_max == 0 { bytes_ceiling } else { request.bytes_max.min(bytes_ceiling) };
        let credit = Credit { messages: request.messages_max.clamp(1, RECEIVE_MESSAGES_MAX), bytes };
        let (key, delivery, mut subscription) = Box::pin(self.subscribe(
            context,
            queue,
            &request.group,
            credit,
            JoinMode::Once,
            ConsumerOptions::default(),
        ))
        .await?;
        let mut items = Vec::new();
        let items_max = credit.messages as usize;
        let mut stopping = self.handles.stopping.clone();
        tokio::select! {
            // Deliver available messages at once, before checking the deadline.
            biased;
            count = subscription.outbox().receive(&mut items, items_max) => if count == 0 {
                return Err(errors::leader_moved());
            },
            _ = stopping.wait_for(|stopping| *stopping) => return Err(errors::shutting_down()),
            () = tokio::time::sleep_until(deadline) => {}
        }
        // Messages handed out meanwhile belong to this answer: no other consumer gets them for the time of a lease.
        let mut outbox = subscription.detach().await;
        while outbox.take_waiting(&mut items) {}
        let reader = self.reader(queue, key, delivery.clone())?;
        let partition = queue.as_partition().map(|(_, partition)| partition);
        let answer = Answer { term: delivery.term(), partition, bytes_max: bytes, ..Answer::default() };
        Box::pin(self.read(context, reader, answer, items)).await
    }

    /// Fills an answer within the node's budget, and releases the messages that it leaves out.
    async fn read(
        &self,
        context: &RequestContext,
        reader: FilteredReader,
        mut answer: Answer,
        items: Vec<OutboxItem>,
    ) -> Result<(Charged<ReceiveResponse>, bool), Error> {
        let bytes: usize = items.iter().map(|item| budgeted_reader::estimate(&item.slice)).sum();
        if items.is_empty() {
            return Ok((Charged::free(ReceiveResponse::default()), false));
        }
        // Only a single large message makes a larger answer.
        let alone = items
            .iter()
            .filter(|item| item.delivery.count == 1)
            .map(|item| budgeted_reader::estimate(&item.slice));
        let bytes_max = alone.fold(limits::RESPONSE_BYTES_MAX, usize::max);
        let full_bytes = usize::try_from(answer.bytes_max.min(ENOUGH_BYTES)).unwrap_or(usize::MAX);
        let mut waiting = UnsentGuard(Some((reader, items)));
        let mut turn = 1;
        let (mut reader, reservation) = loop {
            let (reader, _) = waiting.0.as_mut().expect("only its drop takes them otherwise");
            reader.wait_cold().await?;
            let reservation = reader.reserve(bytes.min(bytes_max), full_bytes).await?;
            let (mut reader, items) = waiting.0.take().expect("they were just there");
            answer = answer.fill(&mut reader, items).await;
            // A turn may only find out that the messages are cold, or in a Kafka batch that needs more memory.
            let should_continue =
                turn < 3 && (reader.is_short() || reader.awaits_cold()) && answer.messages.is_empty();
            if !should_continue {
                break (reader, reservation);
            }
            reader.pause();
            (turn, waiting.0) = (turn + 1, Some((reader, std::mem::take(&mut answer.left))));
        };
        let Answer { messages, encoded_bytes, left, unreadable, .. } = answer;
        let has_unmatched = reader.ack_unmatched().await;
        reader.leave_unsent(&left).await;
        if let Some(unreadable) = unreadable.filter(|_| messages.is_empty()) {
            return Err(unreadable);
        }
        let charge = reservation.hand_over(encoded_bytes, context);
        Ok((Charged { response: ReceiveResponse { messages }, charge }, has_unmatched))
    }

    /// Settles messages taken with Receive from a queue whose shard this node leads.
    pub(super) async fn settle(
        &self,
        queue: &QueueRef,
        request: SettleRequest,
    ) -> Result<SettleResponse, Error> {
        self.shards.open_if_absent(queue).await?;
        // Until a new leader serves, it may not have applied the group's creation.
        let delivery = self.shards.delivery(queue.shard).await?;
        let group = self.shards.find_group(queue, &request.group)?;
        wire::check_settle_count(request.acks.len() + request.nacks.len() + request.extends.len())?;
        let mut settlement = TokenSettlement::new(delivery.term());
        // Extensions come first: a message may be extended and acked by one call.
        for extend in request.extends {
            let lease_ms = check_duration("lease_ms", extend.lease_ms)?;
            settlement.add(extend.lease_token, SettleKind::Extend { lease_ms });
        }
        for token in request.acks {
            settlement.add(token, SettleKind::Ack);
        }
        let mut reported = ReportedErrors::default();
        for nack in request.nacks {
            if let Ok(LeaseToken { offset, .. }) = nack.lease_token.parse() {
                reported.add(OffsetRange::new(offset, 1), &nack.error);
            }
            let kind = wire::returned(nack.delay_ms, nack.reject)?;
            settlement.add(nack.lease_token, kind);
        }
        let key = GroupKey { queue: queue.id, group };
        let items = std::mem::take(&mut settlement.items);
        let unsettled = delivery
            .settle_with(key, items, reported, Vec::new(), false)
            .await
            .await
            .map_err(errors::from_settle)?;
        Ok(SettleResponse { failures: settlement.failures(&unsettled) })
    }
}

/// Leased messages that wait for memory. If the call is refused or cancelled, they go back at no cost of an attempt.
struct UnsentGuard(Option<(FilteredReader, Vec<OutboxItem>)>);

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        if let Some((reader, items)) = self.0.take() {
            tasks::spawn(async move { reader.leave_unsent(&items).await });
        }
    }
}

/// Leased messages, grouped by outcome.
#[derive(Default)]
struct Answer {
    term: u64,
    partition: Option<u32>,
    /// The most bytes of messages that the caller asked for.
    bytes_max: u64,
    message_bytes: u64,
    /// The bytes of the messages with their lease tokens and other fields.
    encoded_bytes: usize,
    messages: Vec<ReceivedMessage>,
    /// Items to give back: they would make the answer too large, or come after one that cannot be read. The answer can
    /// become too large because credit knows the size of a message in the middle of a batch only on average.
    left: Vec<OutboxItem>,
    unreadable: Option<Error>,
}

impl Answer {
    async fn fill(mut self, reader: &mut FilteredReader, items: Vec<OutboxItem>) -> Self {
        let mut items = items.into_iter();
        while let Some(mut item) = items.next() {
            if self.message_bytes >= ENOUGH_BYTES {
                self.left.push(item);
                continue;
            }
            let (matched, rest) = match reader.read(&item).await {
                Ok(read) => read,
                Err(unreadable) => {
                    self.unreadable = Some(unreadable);
                    self.left.extend(items);
                    reader.handle_unreadable(item, &mut self.left).await;
                    break;
                }
            };
            if let Some(unsent) = self.add(&item, matched) {
                let sent_count =
                    u32::try_from(unsent.since(item.delivery.first)).expect("a part of the item");
                item.delivery.first = unsent;
                item.delivery.count -= sent_count;
                self.left.push(item);
                self.left.extend(items);
                break;
            }
            if let Some(rest) = rest {
                self.left.push(rest);
                self.left.extend(items);
                break;
            }
        }
        self
    }

    /// Adds the matching messages of an item while they fit. Returns the offset of the first one that does not.
    fn add(&mut self, item: &OutboxItem, matched: Vec<MatchedMessages>) -> Option<Offset> {
        let OutboxItem { delivery, slice, .. } = item;
        for MatchedMessages { first, batch, .. } in matched {
            for (position, message) in (0..).zip(batch::messages(&batch)) {
                let offset = first.plus(position);
                self.message_bytes += message.len() as u64;
                let received = ReceivedMessage {
                    offset: offset.get(),
                    attempt: delivery.attempt,
                    published_at_ms: slice.published_at_ms,
                    lease_token: LeaseToken { term: self.term, consumer: delivery.consumer, offset }
                        .to_string(),
                    message,
                    partition: self.partition,
                };
                self.encoded_bytes += response_size::item_bytes(&received);
                let fits = self.encoded_bytes <= response_size::ITEMS_BYTES_MAX
                    && self.message_bytes <= self.bytes_max;
                if !fits && !self.messages.is_empty() {
                    return Some(offset);
                }
                self.messages.push(received);
            }
        }
        None
    }
}

/// The tokens of a settlement, on their way to the dispatcher and back.
struct TokenSettlement {
    term: u64,
    items: Vec<SettleItem>,
    tokens: BTreeMap<(ConsumerId, u64), String>,
    failures: Vec<TokenFailure>,
}

impl TokenSettlement {
    fn new(term: u64) -> Self {
        Self { term, items: Vec::new(), tokens: BTreeMap::new(), failures: Vec::new() }
    }

    fn add(&mut self, text: String, kind: SettleKind) {
        match text.parse::<LeaseToken>() {
            Err(error) => {
                let (reason, message) = errors::malformed_token(error);
                self.fail(text, reason, &message);
            }
            Ok(token) if token.term != self.term => {
                let (reason, message) = errors::TOKEN_OF_ANOTHER_LEADER;
                self.fail(text, reason, message);
            }
            Ok(LeaseToken { consumer, offset, .. }) => {
                self.tokens.insert((consumer, offset.get()), text);
                self.items.push(SettleItem { consumer, range: OffsetRange::new(offset, 1), kind });
            }
        }
    }

    fn failures(mut self, unsettled: &[UnsettledRange]) -> Vec<TokenFailure> {
        for UnsettledRange { consumer, range, refusal } in unsettled {
            let (reason, message) = errors::refusal(*refusal);
            if let Some(token) = self.tokens.remove(&(*consumer, range.first.get())) {
                self.fail(token, reason, message);
            }
        }
        response_size::failures(&mut self.failures, |failure| &mut failure.message);
        self.failures
    }

    fn fail(&mut self, lease_token: String, reason: Reason, message: &str) {
        self.failures.push(TokenFailure { lease_token, reason: reason.into(), message: message.to_owned() });
    }
}
