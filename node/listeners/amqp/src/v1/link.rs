//! The state that every link has, and the frames that attach and detach it.

use std::sync::Arc;

use skein_amqp1::{
    Condition, Error, frame,
    types::{
        definitions::{ReceiverSettleMode, Role, SenderSettleMode},
        performatives::{Attach, Detach, Flow},
    },
};

use super::{numbers::Number, writer::SessionWriter};

/// The longest name of a link, which the node keeps.
const NAME_BYTES_MAX: usize = 1_024;

/// The memory that an `attach` is taken to hold while it waits.
pub(super) const ATTACH_BYTES: usize = 64 << 10;

pub(super) struct Link {
    writer: Arc<SessionWriter>,
    pub(super) handle: Number,
    pub(super) name: String,
    /// The client's `attach`, until it is answered. The answer repeats its source and its target.
    pub(super) request: Option<Box<Attach>>,
    pub(super) delivery_count: u32,
    pub(super) credit: u32,
    /// Whether the messages are sent settled.
    pub(super) is_settled: bool,
    /// The largest message that the client takes.
    pub(super) message_bytes_max: u64,
    /// The queue that was created for the link, and is deleted with it.
    pub(super) dynamic_queue: Option<String>,
}

impl Link {
    pub(super) fn new(writer: &Arc<SessionWriter>, handle: Number, attach: Box<Attach>) -> Self {
        Self {
            writer: Arc::clone(writer),
            handle,
            name: attach.name.clone(),
            delivery_count: attach
                .initial_delivery_count
                .filter(|_| attach.role == Role::Sender)
                .unwrap_or(0),
            credit: 0,
            is_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
            message_bytes_max: attach.max_message_size.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX),
            dynamic_queue: None,
            request: Some(attach),
        }
    }

    /// Returns the client's `attach`, unless it asks for something that no link offers.
    pub(super) fn checked_request(&mut self) -> Result<&mut Attach, Error> {
        let attach = self.request.as_deref_mut().expect("a link is checked before it is answered");
        let settles_second =
            attach.role == Role::Receiver && attach.rcv_settle_mode == ReceiverSettleMode::Second;
        if attach.incomplete_unsettled {
            Err(Error::new(Condition::NOT_IMPLEMENTED, "links cannot be resumed; attach a new one"))
        } else if settles_second && !self.is_settled {
            Err(Error::new(Condition::NOT_IMPLEMENTED, "rcv-settle-mode second is not supported"))
        } else if attach.name.len() > NAME_BYTES_MAX {
            Err(Error::new(
                Condition::INVALID_FIELD,
                format_args!("a link's name has at most {NAME_BYTES_MAX} bytes"),
            ))
        } else {
            Ok(attach)
        }
    }

    /// Answers the client's `attach`, unless that is done.
    pub(super) fn accept(&mut self) {
        let Some(request) = self.request.take() else { return };
        let is_sender = request.role == Role::Receiver;
        let paired = request.properties.into_iter().flatten().find(|(name, _)| name.as_str() == "paired");
        let answer = Attach {
            handle: u32::from(*self.handle).into(),
            role: if is_sender { Role::Sender } else { Role::Receiver },
            snd_settle_mode: if is_sender && !self.is_settled {
                SenderSettleMode::Unsettled
            } else {
                request.snd_settle_mode
            },
            rcv_settle_mode: if is_sender { request.rcv_settle_mode } else { ReceiverSettleMode::First },
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: is_sender.then_some(0),
            max_message_size: (!is_sender).then_some(self.writer.context.client.message_bytes_max as u64),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: paired.map(|entry| [entry].into_iter().collect()),
            ..*request
        };
        let context = &self.writer.context;
        context.output.append(|out| frame::encode_attach(out, context.number, &answer));
    }

    /// Ends the link. One that was not accepted is refused: its `attach` lacks the node's terminus.
    pub(super) fn detach(mut self, is_closed: bool, error: Option<Error>) {
        match self.request.as_deref_mut() {
            Some(Attach { role: Role::Sender, target, .. }) => *target = None,
            Some(Attach { source, .. }) => *source = None,
            None => {}
        }
        self.accept();
        if let Some(error) = &error {
            tracing::debug!(%error, "an AMQP link is detached");
        }
        let handle = u32::from(*self.handle).into();
        self.writer.send(&Detach { handle, closed: is_closed, error: error.map(Into::into) });
    }

    /// Uses up credit, which the link must have.
    pub(super) const fn advance(&mut self, count: u32) {
        self.delivery_count = self.delivery_count.wrapping_add(count);
        self.credit -= count;
    }

    pub(super) fn send_flow(&self, drain: bool) {
        self.writer.send(&Flow {
            handle: Some(u32::from(*self.handle).into()),
            delivery_count: Some(self.delivery_count),
            link_credit: Some(self.credit),
            drain,
            ..self.writer.flow()
        });
    }
}

/// Passes an error on if it closes the connection, and otherwise returns it for a link or a message.
pub(super) fn unless_fatal(error: impl Into<Error>) -> Result<Error, Error> {
    let error = error.into();
    if error.condition == Condition::CONNECTION_FORCED { Err(error) } else { Ok(error) }
}
