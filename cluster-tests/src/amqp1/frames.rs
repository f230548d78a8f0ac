//! Builds the usual frames and messages, and reads the broker's.

use std::fmt;

use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use skein_amqp1::{
    put, serde_amqp,
    types::{
        definitions::{self, Handle, ReceiverSettleMode, Role, SenderSettleMode},
        messaging::{DeliveryState, Modified, Rejected, Released, Source, Target},
        performatives::{Attach, Begin, ChannelMax, Open},
    },
    value::Value,
};

const HEADER: u8 = 0x70;
const DATA: u8 = 0x75;

/// The outcome of a message that was not acted upon.
pub const RELEASED: DeliveryState = DeliveryState::Released(Released {});

/// The outcome of an invalid message.
pub const REJECTED: DeliveryState = DeliveryState::Rejected(Rejected { error: None });

/// Returns the outcome of a message that is given back.
#[must_use]
pub const fn modified(is_failed: bool, is_undeliverable: bool) -> DeliveryState {
    let (delivery_failed, undeliverable_here) = (Some(is_failed), Some(is_undeliverable));
    DeliveryState::Modified(Modified { delivery_failed, undeliverable_here, message_annotations: None })
}

/// Returns an `open` that asks for no heartbeats.
#[must_use]
pub fn open() -> Open {
    Open {
        container_id: "skein-tests".to_owned(),
        hostname: None,
        max_frame_size: skein_amqp::FRAME_BYTES_MAX.into(),
        channel_max: ChannelMax::default(),
        idle_time_out: None,
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}

/// Returns a `begin` with a wide window.
#[must_use]
pub fn begin() -> Begin {
    Begin {
        remote_channel: None,
        next_outgoing_id: 0,
        incoming_window: 1 << 20,
        outgoing_window: u32::MAX,
        handle_max: Handle::default(),
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}

/// Returns the `attach` of a sender that expects outcomes.
#[must_use]
pub fn sender(handle: u32, address: &str) -> Attach {
    Attach {
        initial_delivery_count: Some(0),
        ..attach(handle, Role::Sender, Source::default(), address.into())
    }
}

/// Returns the `attach` of a receiver that settles its messages.
#[must_use]
pub fn receiver(handle: u32, address: &str) -> Attach {
    attach(handle, Role::Receiver, address.into(), Target::default())
}

fn attach(handle: u32, role: Role, source: Source, target: Target) -> Attach {
    Attach {
        name: format!("link-{handle}"),
        handle: handle.into(),
        role,
        snd_settle_mode: SenderSettleMode::Unsettled,
        rcv_settle_mode: ReceiverSettleMode::First,
        source: Some(Box::new(source)),
        target: Some(Box::new(target.into())),
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count: None,
        max_message_size: None,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}

/// Encodes a durable message with one data section.
#[must_use]
pub fn message(body: impl AsRef<[u8]>) -> Bytes {
    let mut out = BytesMut::new();
    put::descriptor(&mut out, HEADER);
    put::list(&mut out, |out| {
        put::boolean(out, true);
        1
    });
    put::descriptor(&mut out, DATA);
    put::binary(&mut out, body.as_ref());
    out.freeze()
}

/// A received message.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The client's handle of its link.
    pub handle: u32,
    /// Its delivery id.
    pub id: u32,
    /// Whether the broker expects no outcome.
    pub is_settled: bool,
    /// Its encoded sections.
    pub message: Bytes,
}

impl Delivery {
    /// Returns the first section with a numeric descriptor.
    #[must_use]
    pub fn section(&self, descriptor: u8) -> Option<Value<'_>> {
        let mut rest = &self.message[..];
        let mut sections = std::iter::from_fn(move || Value::take(&mut rest)?.described());
        sections.find(|(own, _)| own.unsigned() == Some(descriptor.into())).map(|(_, value)| value)
    }

    /// Returns the first data section.
    pub fn body(&self) -> Result<&[u8]> {
        self.section(DATA).and_then(Value::binary).context("a message has no data section")
    }

    /// Whether the header says that no receiver had the message before.
    #[must_use]
    pub fn is_first_acquirer(&self) -> bool {
        self.header()[3].boolean().unwrap_or_default()
    }

    /// Returns the header's number of failed deliveries.
    #[must_use]
    pub fn delivery_count(&self) -> u64 {
        self.header()[4].unsigned().unwrap_or_default()
    }

    fn header(&self) -> [Value<'_>; 5] {
        self.section(HEADER).and_then(Value::fields).unwrap_or_default()
    }
}

/// The broker has closed a link, the session or the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// `detach`, `end` or `close`.
    pub frame: &'static str,
    /// The error's condition, such as `amqp:not-found`. Empty if there is no error.
    pub condition: String,
    /// The error's description.
    pub description: String,
}

impl Ended {
    pub(super) fn new(frame: &'static str, error: Option<definitions::Error>) -> Self {
        let encoded =
            error.as_ref().and_then(|it| serde_amqp::to_vec(&it.condition).ok()).unwrap_or_default();
        let condition = Value::take(&mut &encoded[..]).and_then(Value::text).unwrap_or_default().to_owned();
        Self { frame, condition, description: error.and_then(|it| it.description).unwrap_or_default() }
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with {}: {}", self.frame, self.condition, self.description)
    }
}

impl std::error::Error for Ended {}
