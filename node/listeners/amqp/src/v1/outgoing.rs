//! The links of a session on which the node sends. One that waits for its queue's leader holds up no other.

mod link;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::FutureExt as _;
use skein_amqp1::{
    Condition, Error,
    frame::{Disposition, Outcome},
    types::{definitions::Role, performatives::Flow},
};
use skein_node_service::ErrorKind;
use skein_proto::schema::node::Reason;
use tokio::{task::consume_budget, time::Instant};

use self::link::{Feed, OutgoingLink};
use super::{
    delivery::{Deliveries, tags_of},
    link::{ATTACH_BYTES, Link, unless_fatal},
    numbers::Number,
    outcome::{apply, nack_of, released},
    queue_source::QueueSource,
    terminus::{self, Source},
    writer::SessionWriter,
};
use crate::{
    consumers::{
        consumer::Consumer,
        streams::{Event, Failure, Streams},
    },
    counters::Count,
    exceptions::{Subject, refusal},
    inbox::{Burst, Inbox, Queued},
    shared::Shared,
};

/// The most responses to management requests that wait for a link's credit, and the most once all clients together have
/// used up the node's budget.
const RESPONSES_MAX: usize = 1_024;
const RESPONSES_SCARCE: usize = 8;

/// The most events of streams that are handled before the links take their turns.
const EVENTS_MAX: usize = 16;

/// Links are named by the node's handle.
pub(super) enum Request {
    Attach(Box<Link>),
    Flow(Option<u16>, Box<Flow>),
    Disposition(Disposition),
    /// With the flag `closed`.
    Detach(Number, bool),
    /// The response to a management request, for the link of this name.
    Response(String, Bytes),
    /// Ends the session.
    Fail(Error),
}

impl Queued for Request {
    fn bytes(&self) -> usize {
        match self {
            Self::Attach(_) => ATTACH_BYTES,
            Self::Flow(..) => size_of::<Flow>(),
            Self::Response(_, response) => response.len(),
            Self::Disposition(disposition) => match &disposition.outcome {
                Some(Outcome::Rejected(error)) => error.len(),
                Some(Outcome::Modified { annotations, entries, .. }) => annotations.len() + entries.len(),
                _ => 0,
            },
            _ => 0,
        }
    }
}

pub(super) struct OutgoingLinks {
    shared: Arc<Shared>,
    writer: Arc<SessionWriter>,
    links: BTreeMap<u16, Box<OutgoingLink>>,
    /// The handle of each consumer's link.
    by_consumer: BTreeMap<u64, u16>,
    /// The links that may have a step to take, and the one that has sent last.
    turns: BTreeSet<u16>,
    last_turn: u16,
    streams: Streams,
    deliveries: Deliveries,
}

impl OutgoingLinks {
    pub(super) fn boxed(writer: &Arc<SessionWriter>, shared: &Arc<Shared>, window: u32) -> Box<Self> {
        Box::new(Self {
            shared: Arc::clone(shared),
            writer: Arc::clone(writer),
            links: BTreeMap::new(),
            by_consumer: BTreeMap::new(),
            turns: BTreeSet::new(),
            last_turn: 0,
            streams: Streams::new(writer.context.clone()),
            deliveries: Deliveries::new(writer, window),
        })
    }

    /// Serves the inbox until it is finished or a request fails, calls `finish`, and returns the unsettled messages.
    pub(super) async fn run(
        mut self: Box<Self>,
        inbox: &Inbox<Request>,
        finish: impl FnOnce(),
    ) -> Result<(), Error> {
        let served = self.serve(inbox).await;
        finish();
        drop(inbox.take());
        Box::pin(self.close()).await;
        served
    }

    async fn serve(&mut self, inbox: &Inbox<Request>) -> Result<(), Error> {
        loop {
            let Burst { requests, is_last, charge } = inbox.take();
            for request in requests {
                self.on_request(request).await?;
            }
            drop(charge);
            if is_last {
                return Ok(());
            }
            while let Some(handle) = self.turns.iter().copied().find(|handle| self.has_ended(*handle)) {
                Box::pin(self.remove(handle)).await;
            }
            let waker: Waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
            let has_more = self.advance(&Context::from_waker(&waker));
            let mut event = tokio::select! {
                biased;
                event = self.streams.next() => Some(event),
                () = poll_fn(|cx| inbox.poll_ready(cx)) => None,
                () = self.deliveries.output.ready(), if has_more => None,
                // The arrival of a direct reply only wakes this task.
                () = async { futures::pending!() }, if !self.turns.is_empty() => None,
            };
            for count in 1..=EVENTS_MAX {
                let Some(next) = event else { break };
                self.on_event(next)?;
                event = (count < EVENTS_MAX).then(|| self.streams.next().now_or_never()).flatten();
            }
            consume_budget().await;
        }
    }

    async fn close(&mut self) {
        self.by_consumer.clear();
        self.deliveries.tags.take_all().for_each(drop);
        self.streams.all_mut().for_each(Consumer::release);
        self.streams.flush(drop);
        while !self.streams.is_empty() {
            let event = self.streams.next().await;
            // It cannot fail: no tag is left to time out, and all streams are meant to end.
            drop(self.on_event(event));
        }
        while let Some((&handle, _)) = self.links.first_key_value() {
            self.remove(handle).await;
        }
    }

    async fn on_request(&mut self, request: Request) -> Result<(), Error> {
        match request {
            Request::Disposition(disposition) => self.settle(disposition)?,
            Request::Flow(handle, flow) => {
                if !self.deliveries.window.is_open() {
                    self.turns.extend(self.links.keys());
                }
                self.deliveries.on_flow(&flow);
                if let Some(found) = handle.and_then(|handle| self.links.get_mut(&handle)) {
                    found.on_flow(&flow);
                    self.turns.extend(handle);
                } else if flow.echo && handle.is_none() {
                    self.writer.send(&self.writer.flow());
                }
            }
            Request::Attach(link) => Box::pin(self.attach(*link)).await?,
            Request::Detach(handle, is_closed) => {
                // Its unsettled deliveries get the source's default outcome.
                if let Some(id) = self.links.get(&handle).and_then(|found| found.consumer()) {
                    self.deliveries.tags.take_of(id, |run| apply(&mut self.streams, run, Some(&released())));
                }
                self.end(*handle, is_closed, None);
            }
            Request::Response(name, response) => self.respond(&name, response)?,
            Request::Fail(error) => return Err(error),
        }
        Ok(())
    }

    async fn attach(&mut self, mut link: Link) -> Result<(), Error> {
        let handle = *link.handle;
        let feed = match terminus::open_source(&self.writer.context, &mut link).await {
            Ok(Source::Queue(settings, expressions)) => {
                let consumer = self.streams.add(*settings);
                self.by_consumer.insert(consumer, handle);
                Feed::Queue(QueueSource::new(consumer, expressions))
            }
            Ok(Source::Replies(mailbox)) => Feed::Replies(mailbox),
            Ok(Source::Management) => Feed::Responses(VecDeque::new()),
            Err(error) => return unless_fatal(error).map(|error| link.detach(true, Some(error))),
        };
        self.links.insert(handle, Box::new(OutgoingLink::new(link, feed)));
        self.turns.insert(handle);
        Ok(())
    }

    fn end(&mut self, handle: u16, is_closed: bool, error: Option<Error>) {
        if let Some(found) = self.links.get_mut(&handle) {
            found.end(is_closed, error, &mut self.streams, &mut self.deliveries);
            self.turns.insert(handle);
        }
    }

    fn has_ended(&self, handle: u16) -> bool {
        let found = self.links.get(&handle).filter(|found| found.ending.is_some());
        found.is_some_and(|found| found.consumer().is_none_or(|id| self.streams.get(id).is_none()))
    }

    async fn remove(&mut self, handle: u16) {
        let Some(mut found) = self.links.remove(&handle) else { return };
        self.by_consumer.retain(|_, other| *other != handle);
        terminus::delete_dynamic_queue(&self.writer.context, &mut found.link).await;
        if let Some((is_closed, error)) = found.ending {
            found.link.detach(is_closed, error);
        }
    }

    /// Gives each link that needs it a turn. Returns whether one can go on as soon as the socket takes more.
    fn advance(&mut self, cx: &Context<'_>) -> bool {
        let (turns, last_turn, mut has_more) = (mem::take(&mut self.turns), self.last_turn, false);
        for &handle in turns.range(last_turn + 1..).chain(turns.range(..=last_turn)) {
            if self.awaits_namesake(handle) {
                self.turns.insert(handle);
                continue;
            }
            let Some(found) = self.links.get_mut(&handle).filter(|found| found.ending.is_none()) else {
                continue;
            };
            let first_tag = self.deliveries.tags.next();
            match found.advance(cx, &self.writer.context, &mut self.streams, &mut self.deliveries) {
                Ok(goes_on) => {
                    has_more |= goes_on && self.deliveries.window.is_open();
                    self.turns.extend((goes_on || matches!(found.feed, Feed::Replies(_))).then_some(handle));
                }
                Err(error) => {
                    self.end(handle, true, Some(error));
                    has_more = true;
                }
            }
            if self.deliveries.tags.next() > first_tag {
                self.last_turn = handle;
            }
        }
        self.streams.flush(drop);
        has_more
    }

    /// Whether a new link has the name of one that is being detached. Clients match the answers by name.
    fn awaits_namesake(&self, handle: u16) -> bool {
        let new =
            self.links.get(&handle).filter(|found| found.link.request.is_some() && found.ending.is_none());
        new.is_some_and(|new| {
            self.links.values().any(|old| old.ending.is_some() && old.link.name == new.link.name)
        })
    }

    fn respond(&mut self, name: &str, response: Bytes) -> Result<(), Error> {
        let paired = self.links.iter_mut().find_map(|(handle, found)| match &mut found.feed {
            Feed::Responses(waiting) if found.link.name == name => Some((*handle, waiting)),
            _ => None,
        });
        let (handle, waiting) = paired.ok_or_else(|| {
            Error::new(Condition::PRECONDITION_FAILED, "a management link needs a receiver of the same name")
        })?;
        let is_scarce = self.shared.overrun.used() > self.shared.overrun_bytes_max;
        if waiting.len() >= if is_scarce { RESPONSES_SCARCE } else { RESPONSES_MAX } {
            return Err(Error::new(
                Condition::RESOURCE_LIMIT_EXCEEDED,
                "the client does not take its responses",
            ));
        }
        let charge = self.shared.overrun.charge(response.len());
        waiting.push_back((response, charge));
        self.turns.insert(handle);
        Ok(())
    }

    fn settle(
        &mut self,
        Disposition { first, last, is_settled, outcome, .. }: Disposition,
    ) -> Result<(), Error> {
        let context = &self.writer.context;
        let Some(outcome) = outcome.or_else(|| is_settled.then_some(Outcome::Released)) else {
            return Ok(());
        };
        let nack = nack_of(outcome, || context.env.clock().wall_ms())?;
        let tags = &mut self.deliveries.tags;
        tags.take_range(tags_of(first, last, tags.next()), |run| {
            context.counters.add(Count::Acked, if nack.is_none() { run.offsets.count } else { 0 });
            apply(&mut self.streams, run, nack.as_ref());
        });
        if !is_settled {
            self.writer.settle(Role::Sender, first, last, None);
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<(), Error> {
        match event {
            Event::Response(feed, response) => {
                self.turns.extend(self.by_consumer.get(&feed.source.consumer));
                self.streams.on_response(feed, *response, &mut self.deliveries.tags);
            }
            Event::End(source, error) => {
                self.turns.extend(self.by_consumer.get(&source.consumer));
                self.streams.on_end(source, error).map_or(Ok(()), |failure| self.on_failure(failure))?;
            }
            // Unsettled messages have leases, whose renewals bring a tick every few seconds.
            Event::Tick => {
                let (now, first) = (Instant::now(), self.deliveries.tags.first_deadline());
                if let Some((_, timeout)) = first.filter(|(at, _)| *at <= now) {
                    let ms = timeout.as_millis();
                    let why =
                        format!("a delivery was not settled within its queue's consumer timeout of {ms} ms");
                    return Err(Error::new(Condition::CONNECTION_FORCED, why));
                }
                self.streams.on_tick(now);
                self.streams.wake_at(first.map(|(at, _)| at));
                self.turns.extend(self.links.keys());
            }
        }
        Ok(())
    }

    /// Clients do not attach a link again, but they reconnect. So a link gets a new consumer where that helps, and is
    /// detached only if its queue is gone or forbidden.
    fn on_failure(&mut self, failure: Failure) -> Result<(), Error> {
        let Some(found) =
            self.by_consumer.get(&failure.consumer).and_then(|handle| self.links.get_mut(handle))
        else {
            return Ok(());
        };
        let (context, handle, is_attached) =
            (&self.writer.context, *found.link.handle, found.link.request.is_none());
        let (error, queue) = (&failure.error, &failure.terms.subscribe.queue);
        let error = match (&mut found.feed, error.reason_code()) {
            (Feed::Queue(source), reason)
                if reason == Some(Reason::GroupMoved)
                    || (!is_attached && failure.is_of_other_kind(context) && !source.has_retried) =>
            {
                self.deliveries.tags.take_of(failure.consumer, drop);
                self.by_consumer.remove(&failure.consumer);
                source.consumer = self.streams.add(failure.terms);
                (source.is_polled, source.has_retried) = (false, true);
                self.by_consumer.insert(source.consumer, handle);
                return Ok(());
            }
            (_, Some(Reason::InvalidSetting)) if error.message().contains("x-stream-offset") => {
                terminus::not_a_stream()
            }
            _ if is_attached && error.kind() == ErrorKind::NotFound => terminus::deleted(queue),
            _ if is_attached && error.kind() != ErrorKind::PermissionDenied => {
                return Err(Error::new(Condition::CONNECTION_FORCED, error));
            }
            _ => unless_fatal(refusal(error, context, Subject::Queue(queue)))?,
        };
        self.end(handle, true, Some(error));
        Ok(())
    }
}
