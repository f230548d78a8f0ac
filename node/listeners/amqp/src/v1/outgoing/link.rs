//! One link on which the node sends.

use std::{
    collections::VecDeque,
    mem,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use skein_amqp1::{Error, message::Outgoing, types::performatives::Flow};
use skein_node_service::{ReplyMailbox, meter::MeterCharge};
use skein_proto::schema::node::position::Position;

use crate::{
    consumers::{arguments, consumer::Consumer, streams::Streams},
    context::ChannelContext,
    counters::Count,
    v1::{delivery::Deliveries, link::Link, queue_source::QueueSource, writer::remaining},
};

pub(super) struct OutgoingLink {
    pub(super) link: Link,
    pub(super) feed: Feed,
    is_draining: bool,
    owes_flow: bool,
    /// The flag `closed` and the error of its `detach`, which is sent when its messages are back in their queue.
    pub(super) ending: Option<(bool, Option<Error>)>,
}

pub(super) enum Feed {
    Queue(QueueSource),
    Replies(ReplyMailbox),
    /// The responses to management requests.
    Responses(VecDeque<(Bytes, MeterCharge)>),
}

impl OutgoingLink {
    pub(super) const fn new(link: Link, feed: Feed) -> Self {
        Self { link, feed, is_draining: false, owes_flow: false, ending: None }
    }

    pub(super) const fn consumer(&self) -> Option<u64> {
        match &self.feed {
            Feed::Queue(source) => Some(source.consumer),
            Feed::Replies(_) | Feed::Responses(_) => None,
        }
    }

    pub(super) fn on_flow(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            self.link.credit = remaining(credit, flow.delivery_count.unwrap_or(0), self.link.delivery_count);
        }
        self.is_draining = flow.drain;
        self.owes_flow |= flow.echo;
        if let Feed::Queue(source) = &mut self.feed {
            source.is_polled = false;
        }
    }

    /// Begins to detach the link.
    pub(super) fn end(
        &mut self,
        is_closed: bool,
        error: Option<Error>,
        streams: &mut Streams,
        deliveries: &mut Deliveries,
    ) {
        self.ending.get_or_insert((is_closed, error));
        deliveries.window.abandon(&self.link);
        if let Some(id) = self.consumer() {
            deliveries.tags.take_of(id, drop);
            streams.get_mut(id).into_iter().for_each(Consumer::release);
        }
    }

    /// Takes the link's next steps. Returns whether it has more to send.
    pub(super) fn advance(
        &mut self,
        cx: &Context<'_>,
        context: &ChannelContext,
        streams: &mut Streams,
        deliveries: &mut Deliveries,
    ) -> Result<bool, Error> {
        if self.link.request.is_some() && !self.accept(context, streams)? {
            return Ok(false);
        }
        let is_empty = self.send(cx, context, streams, deliveries)?;
        let mut consumer = self.consumer().and_then(|id| streams.get_mut(id));
        let mut is_drained = self.is_draining && (is_empty || self.link.credit == 0);
        if let (Feed::Queue(source), Some(consumer)) = (&mut self.feed, &mut consumer)
            && is_drained
            && self.link.credit > 0
        {
            source.grant(consumer, self.link.credit);
            is_drained = source.drain(consumer);
        }
        // The client takes a flow to mean that no message is under way.
        if !deliveries.window.has_unfinished(&self.link)
            && (is_drained || (self.owes_flow && !self.is_draining))
        {
            self.link.advance(if is_drained { self.link.credit } else { 0 });
            self.link.send_flow(mem::take(&mut self.is_draining));
            self.owes_flow = false;
        }
        if let (Feed::Queue(source), Some(consumer)) = (&mut self.feed, consumer) {
            let due = source.grant(consumer, self.link.credit);
            streams.wake_at(due);
        }
        Ok(!is_empty && self.link.credit > 0)
    }

    /// Answers the client's `attach` if the leaders have taken the consumer, and returns whether they have.
    fn accept(&mut self, context: &ChannelContext, streams: &mut Streams) -> Result<bool, Error> {
        if let Some(id) = self.consumer() {
            let Some(consumer) = streams.get_mut(id).filter(|consumer| consumer.is_answered()) else {
                return Ok(false);
            };
            arguments::check_stream(consumer, context.vhost())?;
            let terms = &mut consumer.terms;
            terms.timeout = context.service.amqp().consumer_timeout(&context.request, &terms.subscribe.queue);
            consumer.counts_deliveries =
                context.service.amqp().is_quorum_queue(&context.request, &terms.subscribe.queue);
            if let Some(options) = &mut terms.as_stream {
                // For partitions that are added later.
                options.start = Some(Position::Offset(0));
            }
        }
        self.link.accept();
        Ok(true)
    }

    /// Sends messages for one turn, and returns whether this node has no more of them.
    fn send(
        &mut self,
        cx: &Context<'_>,
        context: &ChannelContext,
        streams: &mut Streams,
        deliveries: &mut Deliveries,
    ) -> Result<bool, Error> {
        let link = &mut self.link;
        match &mut self.feed {
            Feed::Queue(source) => {
                let Some(consumer) = streams.get_mut(source.consumer) else { return Ok(true) };
                if !source.check_queue(consumer)? {
                    return Ok(true);
                }
                source.send(context, consumer, link, deliveries)?;
                Ok(consumer.backlog_count() == 0)
            }
            Feed::Replies(mailbox) => {
                while link.credit > 0 && deliveries.is_ready() {
                    let Poll::Ready(reply) = mailbox.poll_next(cx) else { return Ok(true) };
                    let mut message = BytesMut::new();
                    Outgoing { stored: &reply, ..Outgoing::default() }.encode(&mut message);
                    deliveries.send_settled(link, &message)?;
                    context.request.count_outbound(1);
                    context.counters.add(Count::DeliveredWithoutAck, 1);
                }
                Ok(false)
            }
            Feed::Responses(waiting) => {
                while let Some((response, _)) =
                    waiting.pop_front_if(|_| link.credit > 0 && deliveries.is_ready())
                {
                    deliveries.send_settled(link, &response)?;
                }
                Ok(waiting.is_empty())
            }
        }
    }
}
