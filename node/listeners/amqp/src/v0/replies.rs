//! A channel's consumer of the pseudo-queue `amq.rabbitmq.reply-to`.

use std::task::{Context, Poll};

use bytes::Bytes;
use skein_amqp::{Code, Exception};
use skein_node_service::ReplyMailbox;

use crate::context::ChannelContext;

/// Receives the direct replies to the requests that a channel publishes.
pub(super) struct DirectReplies {
    context: ChannelContext,
    consumer: Option<(String, ReplyMailbox)>,
}

impl DirectReplies {
    pub(super) const fn new(context: ChannelContext) -> Self {
        Self { context, consumer: None }
    }

    /// Gives the channel an address, which its requests carry from now on.
    pub(super) fn consume(&mut self, tag: &str, no_ack: bool) -> Result<(), Exception> {
        if !no_ack {
            return Err(Exception::new(Code::PreconditionFailed, "reply consumer cannot acknowledge"));
        } else if self.consumer.is_some() {
            return Err(Exception::new(Code::PreconditionFailed, "reply consumer already set"));
        }
        let mailbox = self.context.service.amqp().open_reply_mailbox(&self.context.request);
        self.context.set_reply_address(Some(Bytes::copy_from_slice(mailbox.address().as_bytes())));
        self.consumer = Some((tag.to_owned(), mailbox));
        Ok(())
    }

    /// Returns whether the tag was this consumer's. Replies that were not delivered are dropped.
    pub(super) fn cancel(&mut self, tag: &str) -> bool {
        let is_cancelled = self.consumer.take_if(|(own, _)| own == tag).is_some();
        if is_cancelled {
            self.context.set_reply_address(None);
        }
        is_cancelled
    }

    pub(super) fn tag(&self) -> Option<&str> {
        self.consumer.as_ref().map(|(tag, _)| tag.as_str())
    }

    /// Takes the next reply, as an encoded `Message`. Pending while there is no consumer.
    pub(super) fn poll_next(&self, context: &Context<'_>) -> Poll<Bytes> {
        self.consumer.as_ref().map_or(Poll::Pending, |(_, mailbox)| mailbox.poll_next(context))
    }
}
