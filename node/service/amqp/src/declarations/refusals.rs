//! Why a call on a declared queue is refused. The texts are RabbitMQ's, which clients match.

use skein_node_service_base::{Error, ErrorKind, arguments::resource, errors};
use skein_proto::schema::node::Reason;

pub(super) fn not_found(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, format!("no {}", resource("queue", name)))
}

pub(super) fn is_not_found(error: &Error) -> bool {
    error.reason_code() == Some(Reason::QueueNotFound)
}

pub(super) fn locked(name: &str) -> Error {
    let message = format!(
        "cannot obtain exclusive access to locked {}. It could be originally declared on another connection or the \
         exclusive property value does not match that of the original declaration.",
        resource("queue", name)
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::QueueLocked, message)
}

pub(super) fn in_use(name: &str) -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::QueueInUse,
        format!("{} in use", resource("queue", name)),
    )
}

pub(super) fn not_empty(name: &str) -> Error {
    let message = format!("{} not empty", resource("queue", name));
    Error::new(ErrorKind::FailedPrecondition, Reason::QueueNotEmpty, message)
}

/// Another queue or a topic names the queue in its native settings.
pub(super) fn needed(name: &str) -> Error {
    let queue = resource("queue", name);
    let message =
        format!("{queue} in use: it is the dead_letter_queue of a queue, or the alternate queue of a topic");
    Error::new(ErrorKind::FailedPrecondition, Reason::QueueInUse, message)
}

/// The queue was created, retired or deleted while the call looked at it. The call begins again.
pub(super) fn changing(name: &str) -> Error {
    let message = format!("{} is being created or deleted; try again", resource("queue", name));
    Error::new(ErrorKind::Unavailable, Reason::Busy, message)
}

pub(super) fn no_connection() -> Error {
    errors::invalid_setting("an exclusive queue belongs to a connection, and this call has none that is open")
}

pub(super) fn stream_purged(name: &str) -> Error {
    let message = format!("queue.purge not supported by stream queues {}", resource("queue", name));
    Error::without_reason(ErrorKind::Unimplemented, message)
}
