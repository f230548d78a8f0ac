//! The links of a session on which the client sends. Their requests are served in order.

use std::{collections::BTreeMap, future::poll_fn, sync::Arc, time::Duration};

use bytes::Bytes;
use skein_amqp1::{Condition, Error, address::Address, message::Sections};
use skein_node_service::{PublishOutcomes, Publisher};
use tokio::{task::consume_budget, time};

use super::{
    assembly::{Content, Message},
    confirms::{Confirms, Pending},
    link::{ATTACH_BYTES, Link, unless_fatal},
    management,
    numbers::Number,
    outgoing,
    terminus::{self, Target},
    writer::SessionWriter,
};
use crate::{
    context::ChannelContext,
    counters::{Count, Opened},
    exceptions::{check_user_id, refused_publish},
    inbox::{Burst, Inbox, Queued},
};

/// A link gets credit for about so many bytes of its usual messages, within the bounds on their number.
const CREDIT_BYTES: usize = 1 << 20;
const CREDIT_MIN: usize = 8;
const CREDIT_MAX: usize = 4_096;

/// The size that messages are taken to have before the first has come, and for how many messages the past counts.
const MESSAGE_BYTES_GUESS: usize = 16 << 10;
const AVERAGE_WEIGHT: usize = 16;

/// No credit is granted while a session has so much unconfirmed. Its publisher has room for twice as much.
const UNCONFIRMED_BYTES_MAX: usize = 4 << 20;

/// How often a link that lacks credit looks whether the node has disk and memory again.
const PRESSURE_PERIOD: Duration = Duration::from_millis(100);

/// Links are named by the node's handle.
pub(super) enum Request {
    Attach(Box<Link>),
    Message(u16, Message),
    Echo(u16),
    /// With the flag `closed`.
    Detach(Number, bool),
}

impl Queued for Request {
    fn bytes(&self) -> usize {
        match self {
            Self::Message(_, Message { content: Content::Whole(payload), .. }) => payload.len(),
            Self::Attach(_) => ATTACH_BYTES,
            _ => 0,
        }
    }

    fn detach(&mut self) {
        if let Self::Message(_, Message { content: Content::Whole(payload), .. }) = self {
            *payload = Bytes::copy_from_slice(payload);
        }
    }
}

pub(super) struct IncomingLinks {
    context: ChannelContext,
    links: BTreeMap<u16, Box<IncomingLink>>,
    publisher: Publisher,
    confirms: Confirms,
    /// For the responses to management requests.
    outgoing: Inbox<outgoing::Request>,
}

struct IncomingLink {
    link: Link,
    target: Target,
    message_bytes: usize,
    /// Why it is to be detached. It takes no more messages then.
    failure: Option<Error>,
    /// The flag `closed` of the client's `detach`, which is answered once its messages have their outcomes.
    is_closed: Option<bool>,
    _counted: Option<Opened>,
}

impl IncomingLinks {
    pub(super) fn boxed(writer: &Arc<SessionWriter>, outgoing: Inbox<outgoing::Request>) -> Box<Self> {
        let context = writer.context.clone();
        let publisher = context.service.amqp().publisher(&context.request);
        Box::new(Self {
            context,
            links: BTreeMap::new(),
            publisher,
            confirms: Confirms::new(writer),
            outgoing,
        })
    }

    /// Serves the inbox until it is finished or a request fails, calls `finish`, and waits for the messages in flight.
    pub(super) async fn run(
        mut self: Box<Self>,
        inbox: &Inbox<Request>,
        finish: impl FnOnce(),
    ) -> Result<(), Error> {
        let served = self.serve(inbox).await;
        finish();
        drop(inbox.take());
        Box::pin(self.close(served)).await
    }

    async fn serve(&mut self, inbox: &Inbox<Request>) -> Result<(), Error> {
        loop {
            let Burst { requests, is_last, charge } = inbox.take();
            for request in requests {
                // The rare calls are boxed, so that an idle session stays small.
                match request {
                    Request::Message(handle, message) => self.receive(handle, message).await?,
                    Request::Attach(link) => Box::pin(self.attach(*link)).await?,
                    Request::Detach(handle, is_closed) => {
                        _ = self.links.entry(*handle).and_modify(|found| found.is_closed = Some(is_closed));
                    }
                    Request::Echo(handle) => {
                        self.links.get(&handle).into_iter().for_each(|found| found.link.send_flow(false));
                    }
                }
            }
            self.publisher.flush();
            drop(charge);
            while let Some((&handle, _)) = self
                .links
                .iter()
                .find(|(handle, found)| found.is_ending() && !self.confirms.has_any_of(**handle))
            {
                Box::pin(self.detach(handle)).await?;
            }
            if is_last {
                return Ok(());
            }
            self.confirms.record_stats();
            let is_held_back = self.grant();
            tokio::select! {
                biased;
                outcomes = poll_fn(|cx| self.publisher.poll_finished(cx)) => self.answer(outcomes)?,
                () = poll_fn(|cx| inbox.poll_ready(cx)) => {}
                () = async { time::sleep(PRESSURE_PERIOD).await }, if is_held_back => {}
            }
            consume_budget().await;
        }
    }

    async fn close(&mut self, served: Result<(), Error>) -> Result<(), Error> {
        let mut ending = served.err().map(unless_fatal).transpose();
        self.publisher.flush();
        while self.publisher.is_in_flight() {
            let outcomes = self.publisher.wait().await;
            ending = ending.and_then(|error| self.answer(outcomes).map(|()| error));
        }
        let mut error = ending?;
        while let Some((_, mut found)) = self.links.pop_first() {
            terminus::delete_dynamic_queue(&self.context, &mut found.link).await;
            match found.is_closed {
                Some(is_closed) => found.link.detach(is_closed, found.failure),
                None => error = error.or(found.failure),
            }
        }
        error.map_or(Ok(()), Err)
    }

    async fn attach(&mut self, mut link: Link) -> Result<(), Error> {
        self.publisher.flush();
        // Clients match the answers by name.
        if let Some((&old, _)) =
            self.links.iter().find(|(_, old)| old.is_ending() && old.link.name == link.name)
        {
            self.detach(old).await?;
        }
        match terminus::open_target(&self.context, &mut link, &mut self.publisher).await {
            Ok(target) => {
                link.accept();
                let open = || self.context.counters.open(Count::PublishersOpened, Count::PublishersClosed);
                let (handle, _counted) = (*link.handle, (target != Target::Management).then(open));
                let link = IncomingLink {
                    link,
                    target,
                    message_bytes: MESSAGE_BYTES_GUESS,
                    failure: None,
                    is_closed: None,
                    _counted,
                };
                self.links.insert(handle, Box::new(link));
                // Some clients send without waiting for credit.
                self.grant();
            }
            Err(error) => link.detach(true, Some(unless_fatal(error)?)),
        }
        Ok(())
    }

    /// Detaches a link once its messages have their outcomes.
    async fn detach(&mut self, handle: u16) -> Result<(), Error> {
        while self.confirms.has_any_of(handle) {
            let outcomes = self.publisher.wait().await;
            self.answer(outcomes)?;
        }
        if let Some(mut found) = self.links.remove(&handle) {
            terminus::delete_dynamic_queue(&self.context, &mut found.link).await;
            found.link.detach(found.is_closed.unwrap_or(true), found.failure);
        }
        Ok(())
    }

    /// Renews the credit of the links that have used half of it. Returns whether one has to wait.
    fn grant(&mut self) -> bool {
        let mut is_held_back = None;
        let is_short = || {
            self.confirms.bytes() >= UNCONFIRMED_BYTES_MAX || self.context.service.amqp().pressure().is_some()
        };
        for IncomingLink { link, target, message_bytes, .. } in
            self.links.values_mut().map(Box::as_mut).filter(|found| !found.is_ending())
        {
            let credit = (CREDIT_BYTES / *message_bytes).clamp(CREDIT_MIN, CREDIT_MAX) as u32;
            if link.credit <= credit / 2
                && (*target == Target::Management || !*is_held_back.get_or_insert_with(is_short))
            {
                link.credit = credit;
                link.send_flow(false);
            }
        }
        is_held_back == Some(true)
    }

    async fn receive(&mut self, handle: u16, mut message: Message) -> Result<(), Error> {
        if let Some(outcomes) = self.publisher.take_finished() {
            self.answer(outcomes)?;
        }
        if !self.publisher.has_room()
            && self.links.get(&handle).is_some_and(|found| found.target != Target::Management)
        {
            Box::pin(self.wait_for_room(&mut message)).await?;
        }
        let (Self { context, links, publisher, confirms, outgoing }, delivery_id) =
            (self, message.delivery_id);
        let Some(found) = links.get_mut(&handle) else { return Ok(()) };
        if found.link.credit == 0 || found.failure.is_some() {
            found.failure.get_or_insert_with(|| {
                Error::new(Condition::TRANSFER_LIMIT_EXCEEDED, "the link has no credit")
            });
            confirms.release(delivery_id);
            return Ok(());
        }
        found.link.advance(1);
        let published = match &message.content {
            Content::Aborted => return Ok(()),
            Content::Refused(error) => Err(Error::clone(error)),
            Content::Whole(payload) if found.target == Target::Management => {
                publisher.flush();
                let response = Box::pin(management::serve(context, payload)).await?;
                confirms.accept(delivery_id.zip(delivery_id));
                outgoing.push(outgoing::Request::Response(found.link.name.clone(), response.freeze()));
                return Ok(());
            }
            Content::Whole(payload) => {
                let bytes = payload.len() + size_of::<Request>();
                found.message_bytes = (found.message_bytes * AVERAGE_WEIGHT + bytes) / (AVERAGE_WEIGHT + 1);
                let routed = publish(context, publisher, &found.target, payload, delivery_id.is_some()).await;
                let pending = Pending { number: publisher.last_number(), delivery_id, handle, bytes };
                routed.map(|is_routed| is_routed.then_some(pending))
            }
        };
        match published {
            Ok(Some(pending)) => confirms.push(pending),
            Ok(None) => found.on_unrouted(confirms, delivery_id),
            Err(error) => found.on_refused(confirms, delivery_id, unless_fatal(error)?),
        }
        Ok(())
    }

    /// Refuses a message instead of waiting for disk space. The connection would soon be left unread, and with it the
    /// settlements that free the space.
    async fn wait_for_room(&mut self, message: &mut Message) -> Result<(), Error> {
        while !self.publisher.has_room() && matches!(message.content, Content::Whole(_)) {
            if self.context.service.amqp().is_short_of_disk() {
                let error =
                    Error::new(Condition::RESOURCE_LIMIT_EXCEEDED, "low on disk; publish it again later");
                message.content = Content::Refused(Box::new(error));
            } else if let Ok(outcomes) = time::timeout(PRESSURE_PERIOD, self.publisher.wait()).await {
                self.answer(outcomes)?;
            }
        }
        Ok(())
    }

    fn answer(&mut self, outcomes: PublishOutcomes) -> Result<(), Error> {
        self.confirms.answer(outcomes, |handle, error| {
            if let Some(found) = self.links.get_mut(&handle) {
                found.failure.get_or_insert(error);
            }
        })
    }
}

impl IncomingLink {
    const fn is_ending(&self) -> bool {
        self.failure.is_some() || self.is_closed.is_some()
    }

    fn on_unrouted(&mut self, confirms: &Confirms, delivery_id: Option<u32>) {
        confirms.release(delivery_id);
        if let Target::Fixed(address) = &self.target {
            self.failure = address.queue().map(terminus::deleted);
        }
    }

    /// The link ends if its target is gone or forbidden, or if the client could not learn of the refusal otherwise.
    fn on_refused(&mut self, confirms: &Confirms, delivery_id: Option<u32>, error: Error) {
        match (delivery_id, &self.target, error.condition) {
            (None, ..) => {}
            (_, Target::Fixed(_), Condition::NOT_FOUND) => confirms.release(delivery_id),
            (Some(id), Target::Fixed(_), Condition::UNAUTHORIZED_ACCESS) => {
                confirms.reject(id, error.clone());
            }
            (Some(id), ..) => return confirms.reject(id, error),
        }
        self.failure = Some(error);
    }
}

/// Routes a message, and returns whether any queue gets it.
async fn publish(
    context: &ChannelContext,
    publisher: &mut Publisher,
    target: &Target,
    payload: &[u8],
    expects_outcome: bool,
) -> Result<bool, Error> {
    context.counters.add(Count::Received, 1);
    context.counters.add(Count::ReceivedToConfirm, expects_outcome.into());
    let sections = Sections::parse(payload)?;
    let no_address =
        || Error::new(Condition::PRECONDITION_FAILED, "anonymous terminus requires 'to' address to be set");
    let address = match target {
        Target::Fixed(address) => address,
        _ => &Address::parse(sections.to().ok_or_else(no_address)?)?,
    };
    let refused = |error| refused_publish(&error, context, &address.exchange);
    let is_delayed = publisher.select_topic(&address.exchange).await.map_err(refused)?;
    check_user_id(sections.user_id().filter(|user| !user.is_empty()), context)?;
    let extra_keys = sections.encode_entry(address, is_delayed, publisher.buffer())?;
    Ok(publisher.publish(address.key.as_bytes(), &extra_keys, expects_outcome).await.map_err(refused)?)
}
