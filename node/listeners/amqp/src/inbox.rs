//! The requests that wait for one channel.

use std::{
    mem,
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use skein_amqp::{
    AMQPClass, Ack, Exception, Published,
    protocol::{basic, exchange, queue},
    types::{AMQPValue, FieldTable},
};
use skein_node_env::lock::Mutex;
use skein_node_service::meter::{Meter, MeterCharge};
use tokio::sync::OwnedSemaphorePermit;

/// The cost of a request besides its bytes.
const REQUEST_OVERHEAD_BYTES: usize = size_of::<Request>();

/// The cost of a decoded table that is not empty, and of each value in it, besides their texts.
const TABLE_OVERHEAD_BYTES: usize = 640;
const VALUE_OVERHEAD_BYTES: usize = 128;

/// A smaller message that has to wait is copied: it would keep all of its read in memory.
const COPY_BELOW_BYTES: usize = 4 << 10;

/// A client's request to a channel.
pub(super) enum Request {
    /// With its part of the node's memory for large messages, if it has needed any.
    Publish(Published, Option<OwnedSemaphorePermit>),
    Ack(Ack),
    Method(AMQPClass),
    /// A publish that was refused while it was read.
    Refused(Exception),
}

/// Shared by a channel and the reader of its connection.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Mutex<State>>);

/// All requests that had gathered.
pub(super) struct Burst {
    pub(super) requests: Vec<Request>,
    /// Whether no others will follow.
    pub(super) is_last: bool,
    /// Their part of the connection's backlog.
    pub(super) charge: MeterCharge,
}

struct State {
    requests: Vec<Request>,
    charge: MeterCharge,
    /// `Some` while the channel has nothing to do.
    idle: Option<Waker>,
    is_busy: bool,
    is_finished: bool,
}

impl Inbox {
    /// The requests count towards `backlog`, in bytes.
    pub(super) fn new(backlog: &Meter) -> Self {
        let charge = backlog.charge(0);
        let state = State { requests: Vec::new(), charge, idle: None, is_busy: false, is_finished: false };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Adds a request, unless the inbox is finished.
    pub(super) fn push(&self, mut request: Request) {
        let mut state = self.state();
        if state.is_finished {
            return;
        }
        let bytes = request.bytes();
        if let Request::Publish(message, _) = &mut request
            && state.is_busy
            && bytes < COPY_BELOW_BYTES
        {
            let Published { exchange, routing_key, properties, body, .. } = message;
            for part in [exchange, routing_key, properties, body] {
                *part = Bytes::copy_from_slice(part);
            }
        }
        let amount = state.charge.amount() + bytes + REQUEST_OVERHEAD_BYTES;
        state.charge.set(amount);
        state.requests.push(request);
        state.wake();
    }

    /// Takes no more requests. Those that wait are still served.
    pub(super) fn finish(&self) {
        let mut state = self.state();
        state.is_finished = true;
        state.wake();
    }

    pub(super) fn take(&self) -> Burst {
        let mut state = self.state();
        state.is_busy = true;
        let requests = mem::take(&mut state.requests);
        Burst { requests, is_last: state.is_finished, charge: state.charge.take() }
    }

    /// Waits until [`take`](Self::take) has something to report.
    pub(super) fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.is_finished || !state.requests.is_empty() {
            return Poll::Ready(());
        }
        (state.idle, state.is_busy) = (Some(cx.waker().clone()), false);
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(channel) = self.idle.take() {
            channel.wake();
        }
    }
}

impl Request {
    /// Estimates the memory that it holds.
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
