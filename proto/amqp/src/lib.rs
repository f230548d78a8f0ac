//! AMQP 0-9-1 frames, and how their content maps to Skein's messages.
//!
//! [`decode`] reads frames and [`encode`] writes them, for servers and clients alike. The frames that every message
//! takes are handled here, on shared bytes; other methods are those of `amq-protocol`. Properties stay in their wire
//! form from publisher to consumer: [`Published`] puts them into a `Message`, and [`Outgoing`] takes them out again.

pub mod arguments;
pub mod dead_letter;
pub mod encode;
mod exception;
mod frame;
mod outgoing;
mod properties;
mod published;
mod readable;
mod stored;
mod table;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod value_body;

pub use amq_protocol::{protocol, protocol::AMQPClass, types};

pub use self::{
    encode::Framing,
    exception::{Code, Exception},
    frame::{Ack, BadFrame, ContentHeader, Deliver, Frame, Payload, Publish, decode, missing_bytes},
    outgoing::Outgoing,
    properties::Properties,
    published::{Prepared, Published, PublishedRef},
    stored::Headers,
    table::{Array, Field, Table},
};

/// The header that a client sends first, and a server answers to any other beginning.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";

/// The smallest `frame_max` of the specification, in bytes.
pub const FRAME_BYTES_MIN: u32 = 4_096;

/// The `frame_max` that nodes offer, in bytes: RabbitMQ's. It also bounds a message's properties.
pub const FRAME_BYTES_MAX: u32 = 128 << 10;

/// The bytes of a frame beside its payload: type, channel, length and end marker.
pub const FRAME_OVERHEAD_BYTES: usize = 8;

/// The longest short string, such as a routing key, in bytes.
pub const SHORT_STRING_BYTES_MAX: usize = 255;
