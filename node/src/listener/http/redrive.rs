//! Moves a bounded number of dead letters back, by the rules and under the producer ids of the client library: a
//! message is stored once, whichever of the two moves it, and however often.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, channel::mpsc};
use prost::Message as _;
use skein_client::{
    DeadLetterReason, REDRIVE_GROUP, RedriveOptions,
    gateway::{self, Revived},
};
use skein_proto::{
    broker::{Message, MessageBatch},
    features::FeatureLevel,
    ids::{Offset, QueueId},
    node::{
        ConsumeRequest, ConsumeResponse, CreateGroupRequest, Credit, DeleteGroupRequest, DeliveryBatch,
        GetClusterRequest, GetGroupRequest, Leave, OffsetRange, Queue, Reason, RedriveRequest,
        RedriveResponse, Routed, SendRequest, StreamExtend, StreamSettle, Subscribe,
        consume_request::Request,
    },
};
use tokio::time::{self, Instant};

use super::{
    browse::{describe, end_of, needs_partition, parts_of},
    failure::Failure,
    from_json::must_be,
};
use crate::service::{Charged, FailoverBy, RequestContext, Responses, Service};

const MESSAGES_MAX: u32 = 1_000;

/// The most messages of a partition that are looked at and left. They stay leased until the end, or they would come
/// again at once; their bodies are not kept.
const LEFT_MAX: u32 = 100_000;

/// No further message is taken after this time, which leaves the rest of the call's deadline for ending in order.
const MOVE_FOR: Duration = Duration::from_secs(10);

/// The lease of messages that are left. It outlasts the call.
const LEASE_MS: u32 = 60_000;

/// How long no message arrives before the group is asked whether any are left.
const IDLE: Duration = Duration::from_millis(50);

/// How long the last acks may take. If they are lost, the next redrive finds duplicates.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);

/// One call.
struct Redrive {
    service: Arc<Service>,
    context: RequestContext,
    options: RedriveOptions,
    offset: Option<u64>,
    messages_max: u32,
    until: Instant,
    /// Below feature level 4, a call cannot name a queue by its id, and no topic has a queue's name.
    names_ids: bool,
    /// The id of each target, 0 if it has partitions; `None` if it does not exist.
    targets: BTreeMap<String, Option<u64>>,
    done: RedriveResponse,
}

/// The subscription to a dead-letter queue without partitions, or to one partition.
struct Source {
    name: String,
    id: QueueId,
    /// Messages from here on have come since the call began. They may be ones that it has moved.
    end: u64,
    /// How many messages before `end` the group had not acked, and have not arrived yet.
    awaited: u64,
    /// How many messages have arrived and stay.
    held: u64,
    has_dead_letters: bool,
    /// Bounded by the messages that are delivered, each of which causes one request at most.
    requests: mpsc::UnboundedSender<ConsumeRequest>,
    responses: Responses<Charged<ConsumeResponse>>,
}

/// Messages that one call moves: they have consecutive offsets, the same target and the same producer.
struct Round {
    first: u64,
    send: SendRequest,
    messages: Vec<Message>,
}

pub(super) async fn run(
    service: Arc<Service>,
    context: RequestContext,
    request: RedriveRequest,
) -> Result<RedriveResponse, Failure> {
    let options = options_of(&request)?;
    let parts = parts_of(&describe(&service, &context, &request.queue).await?);
    if request.offset.is_some() && parts.len() > 1 {
        return Err(needs_partition(&request.queue));
    }
    if !request.to.is_empty() {
        describe(&service, &context, &request.to).await?;
    }
    let topology = service.get_cluster(&context, GetClusterRequest {}).await?.topology.unwrap_or_default();
    let mut redrive = Redrive {
        service,
        context,
        options,
        offset: request.offset,
        messages_max: if request.messages_max == 0 {
            MESSAGES_MAX
        } else {
            request.messages_max.min(MESSAGES_MAX)
        },
        until: Instant::now() + MOVE_FOR,
        names_ids: topology.feature_level >= FeatureLevel::FOURTH.get(),
        targets: BTreeMap::new(),
        done: RedriveResponse::default(),
    };
    for (_, name) in parts {
        if redrive.is_at_limit() {
            redrive.done.more = true;
            break;
        }
        Box::pin(redrive.empty(name)).await?;
    }
    Ok(redrive.done)
}

fn options_of(request: &RedriveRequest) -> Result<RedriveOptions, Failure> {
    use DeadLetterReason::{Expired, MaxDeliveries, Overflow, Rejected};
    let mut options = RedriveOptions::new();
    if request.to == request.queue {
        return Err(must_be("to", "another queue than the dead-letter queue"));
    }
    if !request.to.is_empty() {
        options = options.to(&request.to);
    }
    if !request.reason.is_empty() {
        let reasons = [MaxDeliveries, Expired, Overflow, Rejected];
        let reason = reasons.into_iter().find(|reason| reason.as_str() == request.reason);
        let unknown =
            || must_be("reason", &format!("one of {}", reasons.map(DeadLetterReason::as_str).join(", ")));
        options = options.reason(reason.ok_or_else(unknown)?);
    }
    Ok(request.headers.iter().fold(options, |options, (name, value)| options.header(name, value.clone())))
}

impl Redrive {
    /// Duplicates do not count: a call that begins at the first message again would never get past them.
    fn is_at_limit(&self) -> bool {
        self.done.moved >= self.messages_max || Instant::now() >= self.until
    }

    async fn empty(&mut self, name: String) -> Result<(), Failure> {
        let group = REDRIVE_GROUP.to_owned();
        let create = CreateGroupRequest { queue: name.clone(), group: group.clone(), ..Default::default() };
        let is_new = self.service.create_group(&self.context, create).await?.created;
        let mut source = self.subscribe(describe(&self.service, &self.context, &name).await?).await?;
        let moved = Box::pin(self.move_all(&mut source)).await;
        let has_dead_letters = source.has_dead_letters;
        source.leave().await;
        if is_new && !has_dead_letters {
            // The group would keep every message of a queue that has nothing to do with dead letters.
            self.service.delete_group(&self.context, DeleteGroupRequest { queue: name, group }).await?;
        }
        moved
    }

    async fn subscribe(&self, queue: Queue) -> Result<Source, Failure> {
        let end = end_of(&queue)?;
        let mut groups = queue.counts.iter().flat_map(|counts| &counts.groups);
        let awaited =
            groups.find(|group| group.name == REDRIVE_GROUP).map_or(u64::MAX, |group| group.unacked_messages);
        let subscribe = Subscribe {
            queue: queue.name.clone(),
            group: REDRIVE_GROUP.to_owned(),
            credit: Some(Credit { messages: LEFT_MAX, bytes: 1 << 40 }),
            name: "redrive over HTTP".to_owned(),
            ..Subscribe::default()
        };
        let (requests, inbound) = mpsc::unbounded();
        let consuming = self.service.consume(&self.context, subscribe, inbound.boxed(), FailoverBy::Client);
        let (responses, id) = (Box::pin(consuming).await?, QueueId::new(queue.queue_id));
        Ok(Source {
            name: queue.name,
            id,
            end,
            awaited,
            held: 0,
            has_dead_letters: false,
            requests,
            responses,
        })
    }

    async fn move_all(&mut self, source: &mut Source) -> Result<(), Failure> {
        while source.awaited > 0 {
            if self.is_at_limit() || source.held >= u64::from(LEFT_MAX) {
                self.done.more = true;
                break;
            }
            match time::timeout(IDLE, source.responses.try_next()).await {
                Ok(response) => {
                    let ended = || Failure::internal("the subscription to the dead-letter queue has ended");
                    // Its charge ends here: the client is not to be evicted for the time that moving takes.
                    let deliveries = response?.ok_or_else(ended)?.response.deliveries;
                    for batch in deliveries {
                        self.take(source, batch).await?;
                    }
                }
                Err(_) if self.is_drained(&source.name, source.held).await? => break,
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Whether what has not arrived is delayed, or held by another redrive.
    async fn is_drained(&self, queue: &str, held: u64) -> Result<bool, Failure> {
        let request = GetGroupRequest { queue: queue.to_owned(), group: REDRIVE_GROUP.to_owned() };
        let group = self.service.get_group(&self.context, request).await?.group.unwrap_or_default();
        let is_on_its_way = group.consumers == 1 && group.leased_messages > held;
        Ok(group.unacked_messages <= group.leased_messages + group.delayed_messages && !is_on_its_way)
    }

    async fn take(&mut self, source: &mut Source, batch: DeliveryBatch) -> Result<(), Failure> {
        let offsets = Some(OffsetRange { first: batch.first_offset, count: batch.count });
        source.settle(StreamSettle {
            extends: vec![StreamExtend { offsets, lease_ms: LEASE_MS }],
            ..Default::default()
        });
        let mut round: Option<Round> = None;
        for (offset, message) in (batch.first_offset..).zip(MessageBatch::decode(batch.batch)?.messages) {
            source.has_dead_letters = source.has_dead_letters || gateway::is_dead_letter(&message);
            source.held += 1;
            // Only its confirm tells whether a round reaches the limit.
            let room = self.messages_max.saturating_sub(self.done.moved);
            if let Some(full) = round.take_if(|round| round.count() >= room) {
                self.send(source, full).await?;
            }
            if offset >= source.end || self.is_at_limit() {
                continue;
            }
            source.awaited = if self.offset == Some(offset) { 0 } else { source.awaited.saturating_sub(1) };
            let Some(next) = self.plan((&source.name, source.id), offset, message).await? else {
                self.done.left += 1;
                continue;
            };
            if let Some(full) = Round::add(&mut round, next) {
                self.send(source, full).await?;
            }
        }
        match round {
            Some(round) => self.send(source, round).await,
            None => Ok(()),
        }
    }

    /// Returns how a message is moved; `None` if it stays.
    async fn plan(
        &mut self,
        (queue, id): (&str, QueueId),
        offset: u64,
        message: Message,
    ) -> Result<Option<Round>, Failure> {
        if self.offset.is_some_and(|wanted| wanted != offset) {
            return Ok(None);
        }
        let Some(Revived { to, message }) = gateway::revive(message, &self.options, queue) else {
            return Ok(None);
        };
        let Some(target) = self.target(&to).await? else {
            self.done.gone += 1;
            return Ok(None);
        };
        let (producer, routed) = if target == 0 {
            (gateway::sole_producer(id, Offset::new(offset)), None)
        } else {
            let (producer, place) = gateway::shared_producer(id, Offset::new(offset));
            (producer, Some(Routed { follows: 0, places: vec![place] }))
        };
        let send = SendRequest {
            queue: to,
            queue_id: if self.names_ids { target } else { 0 },
            producer_id: producer.get(),
            sequence: 1,
            ignore_message_ids: true,
            routed,
            ..SendRequest::default()
        };
        Ok(Some(Round { first: offset, send, messages: vec![message] }))
    }

    async fn target(&mut self, name: &str) -> Result<Option<u64>, Failure> {
        if let Some(known) = self.targets.get(name) {
            return Ok(*known);
        }
        let id = match describe(&self.service, &self.context, name).await {
            Ok(queue) => Some(queue.queue_id),
            Err(error) if matches!(error.reason(), Some(Reason::QueueNotFound | Reason::InvalidName)) => None,
            Err(error) => return Err(error.into()),
        };
        self.targets.insert(name.to_owned(), id);
        Ok(id)
    }

    /// Publishes a round, and only then acks it.
    async fn send(&mut self, source: &mut Source, round: Round) -> Result<(), Failure> {
        let (first, count, to) = (round.first, round.count(), round.send.queue.clone());
        let batch = MessageBatch { messages: round.messages }.encode_to_vec().into();
        let sent =
            self.service.send(&self.context, SendRequest { batch, ..round.send }).await.map_err(|error| {
                let (mut failure, moved) = (Failure::from(error), self.done.moved);
                failure.message = format!(
                    "after {moved} moved messages, {to:?} has not taken that at offset {first}: {}",
                    failure.message
                );
                failure
            })?;
        let new_count = sent.confirm.filter(|confirm| !confirm.duplicate).map_or(0, |confirm| confirm.count);
        self.done.moved += new_count;
        self.done.duplicates += count.saturating_sub(new_count);
        source.held -= u64::from(count);
        source.settle(StreamSettle { acks: vec![OffsetRange { first, count }], ..Default::default() });
        Ok(())
    }
}

impl Round {
    fn count(&self) -> u32 {
        u32::try_from(self.messages.len()).unwrap_or(u32::MAX)
    }

    /// Adds a message to the current round. If it cannot go along, it begins the next one, and the current is returned.
    fn add(current: &mut Option<Self>, mut next: Self) -> Option<Self> {
        if let Some(round) = current
            && round.first + u64::from(round.count()) == next.first
            && (round.send.producer_id, &round.send.queue) == (next.send.producer_id, &next.send.queue)
            && let (Some(routed), Some(added)) = (&mut round.send.routed, &mut next.send.routed)
        {
            routed.places.append(&mut added.places);
            round.messages.append(&mut next.messages);
            return None;
        }
        current.replace(next)
    }
}

impl Source {
    fn settle(&self, settle: StreamSettle) {
        // If the stream has ended, its responses say why.
        let _ = self.requests.unbounded_send(ConsumeRequest { request: Some(Request::Settle(settle)) });
    }

    /// Gives back what is held, without using up a delivery, and waits for the acks.
    async fn leave(self) {
        let Self { requests, mut responses, .. } = self;
        let _ = requests.unbounded_send(ConsumeRequest { request: Some(Request::Leave(Leave::default())) });
        drop(requests);
        let _ =
            time::timeout(LEAVE_WITHIN, async { while let Some(Ok(_)) = responses.next().await {} }).await;
    }
}
