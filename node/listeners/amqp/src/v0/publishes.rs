//! The publishing half of a channel: checks messages, and answers with returns, confirms or a commit.

use std::{future::poll_fn, ops::Range, sync::Arc};

use bytes::BytesMut;
use skein_amqp::{Code, Exception, Framing, Prepared, Published, encode};
use skein_node_service::{DeadLetterSources, Error, ErrorKind, PublishOutcomes, Publisher};
use skein_proto::{names::DIRECT_REPLY_TO, schema::node::Reason};

use crate::{
    context::ChannelContext,
    counters::{Count, Opened},
    exceptions::{Subject, check_user_id, failed_commit, refusal, refused_publish},
};

/// The ids of `basic.publish`.
const PUBLISH: (u16, u16) = (60, 40);

/// The most bytes of unroutable messages that a transaction keeps in order to return them.
const RETURNS_BYTES_MAX: usize = 32 << 20;

/// Publishes the messages of one channel.
pub(super) struct Publishes {
    context: ChannelContext,
    /// Created for the first message: many channels only consume.
    publisher: Option<Box<Publisher>>,
    mode: Mode,
    /// Set by the first message.
    counted: Option<Opened>,
}

enum Mode {
    Plain,
    Confirms(Confirms),
    Transactions {
        /// The frames of `basic.return`, which are sent on commit.
        returns: BytesMut,
        /// Whether a queue has refused a message of the commit.
        has_failed: bool,
    },
}

/// Turns the numbers of messages into delivery tags.
struct Confirms {
    /// The number of the last message before `confirm.select`.
    base: u64,
    /// The number of the last message that is answered.
    answered: u64,
}

impl Publishes {
    pub(super) const fn new(context: ChannelContext) -> Self {
        Self { context, publisher: None, mode: Mode::Plain, counted: None }
    }

    pub(super) fn select_confirms(&mut self) -> Result<(), Exception> {
        match self.mode {
            Mode::Plain => {
                let base = self.publisher.as_ref().map_or(0, |publisher| publisher.last_number());
                self.mode = Mode::Confirms(Confirms { base, answered: base });
                Ok(())
            }
            Mode::Confirms(_) => Ok(()),
            Mode::Transactions { .. } => Err(precondition_failed("cannot switch from tx to confirm mode")),
        }
    }

    pub(super) fn select_tx(&mut self) -> Result<(), Exception> {
        match self.mode {
            Mode::Plain => {
                self.mode = Mode::Transactions { returns: BytesMut::new(), has_failed: false };
                self.publisher().begin();
                Ok(())
            }
            Mode::Confirms(_) => Err(precondition_failed("cannot switch from confirm to tx mode")),
            Mode::Transactions { .. } => Ok(()),
        }
    }

    /// Takes a message. Waits while too much is unconfirmed.
    pub(super) async fn publish(&mut self, message: Published) -> Result<(), Exception> {
        if let Some(finished) = self.publisher().take_finished() {
            self.answer(finished)?;
        }
        while !self.publisher().has_room() {
            let finished = Box::pin(self.publisher().wait()).await;
            self.answer(finished)?;
        }
        let counters = &self.context.counters;
        self.counted.get_or_insert_with(|| counters.open(Count::PublishersOpened, Count::PublishersClosed));
        counters.add(Count::Received, 1);
        counters.add(Count::ReceivedToConfirm, matches!(self.mode, Mode::Confirms(_)).into());
        match self.route(&message).await {
            Ok(false) if message.mandatory => self.return_unroutable(&message),
            Ok(is_routed) => {
                self.context.counters.add(Count::Dropped, (!is_routed).into());
                Ok(())
            }
            Err(exception) => {
                if !exception.is_hard() {
                    // Their confirms tell the client which message it was.
                    Box::pin(self.drain()).await?;
                }
                Err(exception.during(PUBLISH.0, PUBLISH.1))
            }
        }
    }

    /// Sends the buffered messages, because the client's input is drained.
    pub(super) fn flush(&mut self) {
        if let Some(publisher) = &mut self.publisher {
            publisher.flush();
        }
    }

    pub(super) fn record_stats(&self) {
        match &self.mode {
            Mode::Plain => {}
            Mode::Transactions { .. } => self.context.stats.lock().channel.transactional = true,
            Mode::Confirms(Confirms { answered, .. }) => {
                let last = self.publisher.as_ref().map_or(0, |publisher| publisher.last_number());
                let channel = &mut self.context.stats.lock().channel;
                (channel.confirms, channel.unconfirmed_messages) = (true, last.saturating_sub(*answered));
            }
        }
    }

    /// Waits for the next outcome, and writes its confirms. Pending while nothing is in flight. Cancel-safe.
    pub(super) async fn progress(&mut self) -> Result<(), Exception> {
        let Some(publisher) = &mut self.publisher else { return std::future::pending().await };
        let finished = poll_fn(|context| publisher.poll_finished(context)).await;
        self.answer(finished)
    }

    /// Waits until all messages are stored and confirmed, except those of an open transaction.
    pub(super) async fn drain(&mut self) -> Result<(), Exception> {
        self.flush();
        while self.publisher.as_ref().is_some_and(|publisher| publisher.is_in_flight()) {
            self.progress().await?;
        }
        Ok(())
    }

    pub(super) fn report_queues(&mut self, sources: &mut DeadLetterSources) {
        if let Some(publisher) = &mut self.publisher {
            publisher.report_queues(sources);
        }
    }

    pub(super) fn can_commit_atomically(&mut self) -> bool {
        matches!(self.mode, Mode::Transactions { .. }) && self.publisher().can_commit_atomically()
    }

    /// Routes the transaction's messages again whose queues have been deleted, and returns those that are unroutable.
    pub(super) async fn reroute(&mut self) -> Result<(), Exception> {
        for message in self.publisher().reroute().await.map_err(|error| failed_commit(&error))? {
            self.return_unroutable(&Published {
                exchange: message.topic.into(),
                routing_key: message.key,
                mandatory: true,
                properties: message.amqp_properties,
                body: message.body,
            })?;
        }
        Ok(())
    }

    /// Returns the transaction's unroutable messages to the client.
    pub(super) fn send_returns(&mut self) -> Result<(), Exception> {
        let returns = self.end_transaction()?;
        if !returns.is_empty() {
            self.context.output.append(|out| out.extend_from_slice(&returns));
        }
        Ok(())
    }

    /// Publishes the transaction's messages to each queue independently, and waits until they are stored.
    pub(super) async fn commit(&mut self) -> Result<(), Exception> {
        self.send_returns()?;
        self.publisher().commit();
        self.drain().await?;
        match self.mode {
            Mode::Transactions { has_failed: true, .. } => Err(precondition_failed("partial tx completion")),
            _ => Ok(()),
        }
    }

    pub(super) fn rollback(&mut self) -> Result<(), Exception> {
        self.end_transaction()?;
        self.publisher().rollback();
        Ok(())
    }

    /// Waits until every publish has its outcome, and tells the client nothing.
    pub(super) async fn close(&mut self) {
        let Some(mut publisher) = self.publisher.take() else { return };
        publisher.flush();
        publisher.rollback();
        while publisher.is_in_flight() {
            publisher.wait().await;
        }
    }

    pub(super) fn publisher(&mut self) -> &mut Publisher {
        publisher(&mut self.publisher, &self.context)
    }

    /// Returns whether any queue gets the message. The checks are in RabbitMQ's order.
    async fn route(&mut self, message: &Published) -> Result<bool, Exception> {
        let (context, exchange) = (&self.context, message.exchange_name());
        let publisher = publisher(&mut self.publisher, context);
        let refused = |error: Error| refused_publish(&error, context, exchange);
        let is_delayed = publisher.select_topic(exchange).await.map_err(refused)?;
        let extra_keys = append(message.prepare(is_delayed)?, context, publisher.buffer())?;
        publisher.publish(&message.routing_key, &extra_keys, message.mandatory).await.map_err(refused)
    }

    /// Returns an unroutable message. That is before its confirm, which needs a later call.
    fn return_unroutable(&mut self, message: &Published) -> Result<(), Exception> {
        self.context.counters.add(Count::Returned, 1);
        let framing = Framing { channel: self.context.number, frame_max: self.context.client.frame_max };
        let encode = |out: &mut BytesMut| encode::returned(out, framing, Code::NoRoute, message);
        match &mut self.mode {
            Mode::Transactions { returns, .. } if returns.len() >= RETURNS_BYTES_MAX => {
                let why =
                    format!("the transaction has {RETURNS_BYTES_MAX} bytes to return; commit more often");
                return Err(precondition_failed(&why).during(PUBLISH.0, PUBLISH.1));
            }
            Mode::Transactions { returns, .. } => encode(returns),
            Mode::Plain | Mode::Confirms(_) => {
                self.context.output.append(encode);
            }
        }
        Ok(())
    }

    fn end_transaction(&mut self) -> Result<BytesMut, Exception> {
        match &mut self.mode {
            Mode::Transactions { returns, has_failed } => {
                // Refusals so far were of messages from before `tx.select`.
                *has_failed = false;
                Ok(std::mem::take(returns))
            }
            Mode::Plain | Mode::Confirms(_) => Err(precondition_failed("channel is not transactional")),
        }
    }

    /// Without confirms, a full queue drops messages silently, as it was declared to. No other loss is silent.
    fn answer(
        &mut self,
        PublishOutcomes { last_number, refusals, .. }: PublishOutcomes,
    ) -> Result<(), Exception> {
        let close = |error: &Arc<Error>| refusal(error, &self.context, Subject::None);
        let mut errors = refusals.iter().map(|refusal| &refusal.error);
        if let Some(unknown) = errors.clone().find(|error| error.kind() == ErrorKind::Unavailable) {
            return Err(close(unknown));
        }
        match &mut self.mode {
            Mode::Confirms(confirms) if last_number > confirms.answered => {
                let refused: Vec<_> = refusals.iter().map(|refusal| refusal.numbers.clone()).collect();
                let refused_count = refused.iter().map(|numbers| numbers.end - numbers.start).sum();
                let answered_count = last_number - confirms.answered;
                self.context.counters.add(Count::Confirmed, answered_count.saturating_sub(refused_count));
                self.context
                    .output
                    .append(|out| confirms.write(out, self.context.number, last_number, refused));
                return Ok(());
            }
            Mode::Transactions { has_failed, .. } => *has_failed |= !refusals.is_empty(),
            Mode::Plain | Mode::Confirms(_) => {}
        }
        errors
            .find(|error| !matches!(error.reason_code(), Some(Reason::QueueFull | Reason::QueueNotFound)))
            .map_or(Ok(()), |error| Err(close(error)))
    }
}

impl Confirms {
    /// Answers all messages up to a number, with one frame for each stretch that is stored or refused.
    fn write(&mut self, out: &mut BytesMut, channel: u16, last_number: u64, mut refused: Vec<Range<u64>>) {
        refused.sort_unstable_by_key(|numbers| numbers.start);
        for numbers in refused {
            if let Some((tag, multiple)) = self.advance(numbers.start - 1) {
                encode::ack(out, channel, tag, multiple);
            }
            if let Some((tag, multiple)) = self.advance(numbers.end - 1) {
                encode::nack(out, channel, tag, multiple, false);
            }
        }
        if let Some((tag, multiple)) = self.advance(last_number) {
            encode::ack(out, channel, tag, multiple);
        }
    }

    /// Returns the tag of a message that is not answered yet, and whether those before it are not either.
    fn advance(&mut self, number: u64) -> Option<(u64, bool)> {
        let count = number.checked_sub(self.answered).filter(|count| *count > 0)?;
        self.answered = number;
        Some((number - self.base, count > 1))
    }
}

fn publisher<'a>(slot: &'a mut Option<Box<Publisher>>, context: &ChannelContext) -> &'a mut Publisher {
    slot.get_or_insert_with(|| Box::new(context.service.amqp().publisher(&context.request)))
}

/// Checks a message's sender properties, appends it to the buffer, and returns its CC and BCC keys.
fn append<'a>(
    prepared: Prepared<'a>,
    context: &ChannelContext,
    buffer: &mut BytesMut,
) -> Result<Vec<&'a [u8]>, Exception> {
    let extra_keys = prepared.extra_keys().collect();
    let wants_direct_reply = prepared.properties().reply_to == Some(DIRECT_REPLY_TO.as_bytes());
    let address = wants_direct_reply.then(|| context.reply_address());
    let mut prepared: Prepared<'_> = prepared;
    if let Some(address) = &address {
        let address = address.as_deref().and_then(|address| str::from_utf8(address).ok());
        prepared
            .set_reply_to(address.ok_or_else(|| precondition_failed("fast reply consumer does not exist"))?);
    }
    check_user_id(prepared.properties().user_id, context)?;
    prepared.encode_entry(buffer);
    Ok(extra_keys)
}

fn precondition_failed(why: &str) -> Exception {
    Exception::new(Code::PreconditionFailed, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tag_is_answered_once_and_a_stretch_takes_one_frame() {
        // Two messages came before `confirm.select`.
        let mut confirms = Confirms { base: 2, answered: 2 };
        let (mut written, mut expected) = (BytesMut::new(), BytesMut::new());
        confirms.write(&mut written, 7, 3, Vec::new());
        encode::ack(&mut expected, 7, 1, false);
        confirms.write(&mut written, 7, 12, vec![8..9, 6..9, 1..2, 11..12]);
        encode::ack(&mut expected, 7, 3, true);
        encode::nack(&mut expected, 7, 6, true, false);
        encode::ack(&mut expected, 7, 8, true);
        encode::nack(&mut expected, 7, 9, false, false);
        encode::ack(&mut expected, 7, 10, false);
        confirms.write(&mut written, 7, 12, Vec::new());
        assert_eq!(written, expected);
    }
}
