//! Maps the service's errors to reply codes, with the texts that RabbitMQ's clients know.

use skein_amqp::{Code, Exception};
use skein_node_service::{Effect, Error, ErrorKind};
use skein_proto::schema::node::Reason;

use super::context::ChannelContext;

/// The resource that a call refers to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Subject<'a> {
    Queue(&'a str),
    Exchange(&'a str),
    None,
}

/// Maps a failed call's error to the exception that closes its channel or connection.
pub(super) fn refusal(error: &Error, context: &ChannelContext, subject: Subject<'_>) -> Exception {
    let code = code_of(error);
    let resource = match subject {
        Subject::Queue(name) => format!("queue '{name}' in vhost '{}'", context.vhost()),
        Subject::Exchange(name) => format!("exchange '{name}' in vhost '{}'", context.vhost()),
        Subject::None => return Exception::new(code, error),
    };
    let explanation = match (error.reason_code(), subject) {
        (Some(Reason::QueueNotFound), Subject::Queue(_))
        | (Some(Reason::TopicNotFound), Subject::Exchange(_)) => {
            format!("no {resource}")
        }
        (Some(Reason::QueueLocked), _) => format!(
            "cannot obtain exclusive access to locked {resource}. It could be originally declared on another \
             connection or the exclusive property value does not match that of the original declaration."
        ),
        (Some(Reason::ConsumerExclusive), _) => format!("{resource} in exclusive use"),
        (Some(Reason::QueueInUse | Reason::TopicInUse), _) => format!("{resource} in use"),
        (Some(Reason::QueueNotEmpty), _) => format!("{resource} not empty"),
        (Some(Reason::AccessDenied), _) => {
            format!("access to {resource} refused for user '{}': {error}", context.client.user)
        }
        _ => return Exception::new(code, error),
    };
    Exception::new(code, explanation)
}

pub(super) fn refused_publish(error: &Error, context: &ChannelContext, exchange: &str) -> Exception {
    if error.reason_code() == Some(Reason::Reserved) {
        let why = format!("cannot publish to internal exchange '{exchange}' in vhost '{}'", context.vhost());
        return Exception::new(Code::AccessRefused, why);
    }
    refusal(error, context, Subject::Exchange(if exchange.is_empty() { "amq.default" } else { exchange }))
}

/// Refuses a message that names another user than its publisher.
pub(super) fn check_user_id(claimed: Option<&[u8]>, context: &ChannelContext) -> Result<(), Exception> {
    let user = &context.client.user;
    let Some(claimed) = claimed.filter(|claimed| *claimed != user.as_bytes()) else { return Ok(()) };
    let claimed = String::from_utf8_lossy(claimed);
    let why = format!("user_id property set to '{claimed}' but authenticated user was '{user}'");
    Err(Exception::new(Code::PreconditionFailed, why))
}

/// Maps the error of an atomic commit. An unknown outcome closes the connection, so that 406 always means no effect.
pub(super) fn failed_commit(error: &Error) -> Exception {
    match code_of(error) {
        _ if error.effect() == Effect::Unknown => Exception::new(Code::ConnectionForced, error),
        Code::PreconditionFailed | Code::NotFound => rolled_back(error.message()),
        code => Exception::new(code, error),
    }
}

pub(super) fn rolled_back(why: &str) -> Exception {
    Exception::new(Code::PreconditionFailed, format_args!("transaction rolled back: {why}"))
}

/// Returns the exception that sends a client to another node.
pub(super) fn go_elsewhere(reason: &str) -> Exception {
    Exception::new(Code::ConnectionForced, format_args!("{reason}; connect to another one"))
}

fn code_of(error: &Error) -> Code {
    match (error.reason_code(), error.kind()) {
        (Some(Reason::QueueLocked), _) => Code::ResourceLocked,
        (Some(Reason::ConsumerExclusive | Reason::Reserved), _) => Code::AccessRefused,
        (Some(Reason::OverBudget | Reason::DiskFull), _) => Code::ResourceError,
        // Another channel would fare no better, and clients reconnect after this code.
        (Some(Reason::NamespaceNotFound), _)
        | (_, ErrorKind::Unauthenticated | ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) => {
            Code::ConnectionForced
        }
        (_, ErrorKind::NotFound) => Code::NotFound,
        (_, ErrorKind::PermissionDenied) => Code::AccessRefused,
        (_, ErrorKind::Unimplemented) => Code::NotImplemented,
        (_, ErrorKind::Internal | ErrorKind::DataLoss) => Code::InternalError,
        _ => Code::PreconditionFailed,
    }
}
