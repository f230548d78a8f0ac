//! The messages of a session that wait for a quorum, and the dispositions that answer them.

use std::{collections::VecDeque, sync::Arc};

use skein_amqp1::{
    Error,
    frame::Disposition,
    types::{
        definitions::Role,
        messaging::{DeliveryState, Rejected, Released},
    },
};
use skein_node_service::{ErrorKind, PublishOutcomes};
use skein_proto::schema::node::Reason;

use super::{link::unless_fatal, writer::SessionWriter};
use crate::{
    counters::Count,
    exceptions::{Subject, refusal},
};

pub(super) struct Confirms {
    writer: Arc<SessionWriter>,
    /// Oldest first.
    pending: VecDeque<Pending>,
    bytes: usize,
}

pub(super) struct Pending {
    /// The publisher's number for the message.
    pub(super) number: u64,
    pub(super) delivery_id: Option<u32>,
    pub(super) handle: u16,
    pub(super) bytes: usize,
}

impl Confirms {
    pub(super) fn new(writer: &Arc<SessionWriter>) -> Self {
        Self { writer: Arc::clone(writer), pending: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, pending: Pending) {
        self.bytes += pending.bytes;
        self.pending.push_back(pending);
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_any_of(&self, handle: u16) -> bool {
        self.pending.iter().any(|pending| pending.handle == handle)
    }

    pub(super) fn record_stats(&self) {
        let channel = &mut self.writer.context.stats.lock().channel;
        (channel.confirms, channel.unconfirmed_messages) = (true, self.pending.len() as u64);
    }

    /// Sends the outcomes, and passes the links that have lost a settled message to `on_loss`. A full queue drops those
    /// silently, as it was declared to. An unknown outcome closes the connection, and nothing is answered after it.
    pub(super) fn answer(
        &mut self,
        outcomes: PublishOutcomes,
        mut on_loss: impl FnMut(u16, Error),
    ) -> Result<(), Error> {
        let PublishOutcomes { last_number, mut refusals, .. } = outcomes;
        if let Some(unknown) = refusals.iter().find(|refused| refused.error.kind() == ErrorKind::Unavailable)
        {
            return Err(refusal(&unknown.error, &self.writer.context, Subject::None).into());
        }
        refusals.sort_unstable_by_key(|refused| refused.numbers.start);
        let (mut refusals, mut accepted) = (refusals.iter().peekable(), None::<(u32, u32)>);
        while let Some(Pending { number, delivery_id, handle, bytes }) =
            self.pending.pop_front_if(|pending| pending.number <= last_number)
        {
            self.bytes -= bytes;
            while refusals.next_if(|refused| refused.numbers.end <= number).is_some() {}
            if let Some(refused) = refusals.peek().filter(|refused| refused.numbers.start <= number) {
                let error = unless_fatal(refusal(&refused.error, &self.writer.context, Subject::None))?;
                match (delivery_id, refused.error.reason_code()) {
                    (Some(id), _) => self.reject(id, error),
                    (None, Some(Reason::QueueFull | Reason::QueueNotFound)) => {}
                    (None, _) => on_loss(handle, error),
                }
            } else if let Some(id) = delivery_id {
                match &mut accepted {
                    Some((_, last)) if last.checked_add(1) == Some(id) => *last = id,
                    _ => self.accept(accepted.replace((id, id))),
                }
            }
        }
        self.accept(accepted);
        Ok(())
    }

    /// Accepts the deliveries from a first to a last id.
    pub(super) fn accept(&self, ids: Option<(u32, u32)>) {
        let (Some((first, last)), context) = (ids, &self.writer.context) else { return };
        context.counters.add(Count::Confirmed, u64::from(last - first) + 1);
        context.output.append(|out| Disposition::encode_accepted(out, context.number, first, last));
    }

    pub(super) fn reject(&self, id: u32, error: Error) {
        self.writer.settle(
            Role::Receiver,
            id,
            id,
            Some(DeliveryState::Rejected(Rejected { error: Some(error.into()) })),
        );
    }

    /// Answers a message that no queue gets.
    pub(super) fn release(&self, delivery_id: Option<u32>) {
        self.writer
            .context
            .counters
            .add(if delivery_id.is_some() { Count::Returned } else { Count::Dropped }, 1);
        if let Some(id) = delivery_id {
            self.writer.settle(Role::Receiver, id, id, Some(DeliveryState::Released(Released {})));
        }
    }
}
