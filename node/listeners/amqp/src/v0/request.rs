//! A client's request to a channel, and the memory that it holds.

use bytes::Bytes;
use skein_amqp::{
    AMQPClass, Ack, Exception, Published,
    protocol::{basic, exchange, queue},
    types::{AMQPValue, FieldTable},
};
use tokio::sync::OwnedSemaphorePermit;

use crate::inbox::Queued;

/// The cost of a decoded table that is not empty, and of each value in it, besides their texts.
const TABLE_OVERHEAD_BYTES: usize = 640;
const VALUE_OVERHEAD_BYTES: usize = 128;

pub(super) enum Request {
    /// With its part of the node's memory for large messages, if it has needed any.
    Publish(Published, Option<OwnedSemaphorePermit>),
    Ack(Ack),
    Method(AMQPClass),
    /// A publish that was refused while it was read.
    Refused(Exception),
}

impl Queued for Request {
    fn detach(&mut self) {
        if let Self::Publish(Published { exchange, routing_key, properties, body, .. }, _) = self {
            for part in [exchange, routing_key, properties, body] {
                *part = Bytes::copy_from_slice(part);
            }
        }
    }

    fn bytes(&self) -> usize {
        let table = match self {
            Self::Publish(Published { exchange, routing_key, properties, body, .. }, _) => {
                return exchange.len() + routing_key.len() + properties.len() + body.len();
            }
            Self::Method(
                AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume { arguments, .. }))
                | AMQPClass::Exchange(
                    exchange::AMQPMethod::Declare(exchange::Declare { arguments, .. })
                    | exchange::AMQPMethod::Bind(exchange::Bind { arguments, .. })
                    | exchange::AMQPMethod::Unbind(exchange::Unbind { arguments, .. }),
                )
                | AMQPClass::Queue(
                    queue::AMQPMethod::Declare(queue::Declare { arguments, .. })
                    | queue::AMQPMethod::Bind(queue::Bind { arguments, .. })
                    | queue::AMQPMethod::Unbind(queue::Unbind { arguments, .. }),
                ),
            ) => arguments,
            Self::Method(_) | Self::Ack(_) | Self::Refused(_) => return 0,
        };
        table_bytes(table)
    }
}

/// The decoder has bounded the depth.
fn table_bytes(table: &FieldTable) -> usize {
    let entries: usize = table.into_iter().map(|(name, value)| name.len() + value_bytes(value)).sum();
    if entries == 0 { 0 } else { TABLE_OVERHEAD_BYTES + entries }
}

fn value_bytes(value: &AMQPValue) -> usize {
    let inner = match value {
        AMQPValue::LongString(text) => text.len(),
        AMQPValue::ByteArray(bytes) => bytes.len(),
        AMQPValue::FieldArray(array) => array.into_iter().map(value_bytes).sum(),
        AMQPValue::FieldTable(table) => table_bytes(table),
        _ => 0,
    };
    VALUE_OVERHEAD_BYTES + inner
}
