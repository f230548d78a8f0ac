//! Reads what the service needs from a gRPC request.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use percent_encoding::percent_decode;
use skein_node_env::net::ConnectionInfo;
use skein_node_service::{Error, ErrorKind, FailoverBy, RequestContext, Requests, Responses};
use skein_proto::{
    FAILOVER_METADATA, NAMESPACE_METADATA, REASON_TRAILER, limits::is_valid_name, schema::node::Reason,
};
use tokio::sync::oneshot;
use tonic::{
    Extensions, Request, Status, Streaming, codegen::http::HeaderMap, transport::server::TcpConnectInfo,
};

/// How long a client may take to send the first message of a stream.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns the context that the login has left in a request. Without a login, the caller is anonymous.
pub(super) fn context_of<T>(request: &mut Request<T>) -> Result<RequestContext, Error> {
    match request.extensions_mut().remove() {
        Some(context) => Ok(context),
        None => describe_caller(request.metadata().as_ref(), request.extensions()),
    }
}

/// Describes a caller that has not logged in. Whatever the metadata claims, it is a client.
pub(super) fn describe_caller(headers: &HeaderMap, extensions: &Extensions) -> Result<RequestContext, Error> {
    let connection = extensions.get::<ConnectionInfo>();
    let of_tonic = || extensions.get::<TcpConnectInfo>()?.remote_addr;
    let remote_addr = connection.map(|connection| connection.remote_addr).or_else(of_tonic);
    let timeout = headers.get("grpc-timeout").and_then(|timeout| parse_timeout(timeout.to_str().ok()?));
    let mut context = RequestContext::anonymous(extensions.get(), remote_addr).with_timeout(timeout);
    // HTTP/2 cannot take back data buffered for one stream, so the whole connection is closed.
    context.evict = connection.map(|connection| connection.closed.clone());
    if let Some(encoded) = headers.get(NAMESPACE_METADATA).filter(|encoded| !encoded.is_empty()) {
        let namespace =
            percent_decode(encoded.as_bytes()).decode_utf8().ok().filter(|name| is_valid_name(name));
        let malformed = || {
            let message =
                format!("{NAMESPACE_METADATA} must be the name of a namespace, as percent-encoded UTF-8");
            Error::new(ErrorKind::InvalidArgument, Reason::InvalidName, message)
        };
        context.namespace = namespace.ok_or_else(malformed)?.into_owned().into();
    }
    Ok(context)
}

/// Returns which side resumes the stream after a leader change.
pub(super) fn failover_of<T>(request: &Request<T>) -> Result<FailoverBy, Error> {
    match request.metadata().get(FAILOVER_METADATA).map(|value| value.as_bytes()) {
        None | Some(b"client") => Ok(FailoverBy::Client),
        Some(b"node") => Ok(FailoverBy::Node),
        Some(_) => {
            let message = format!("{FAILOVER_METADATA} must be node or client");
            Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message))
        }
    }
}

/// Like [`context_of`], for a unary call whose failover the client may leave to the node.
pub(super) fn context_with_failover<T>(request: &mut Request<T>) -> Result<RequestContext, Error> {
    let mut context = context_of(request)?;
    context.fails_over |= failover_of(request) == Ok(FailoverBy::Node);
    Ok(context)
}

/// Why the requests of a stream have ended, unless the client has ended them.
pub(super) struct ReadFailure(oneshot::Receiver<Status>);

impl ReadFailure {
    /// Ends the responses with the failure, so that a client does not take a refused message for a stored one.
    pub(super) fn after<T: Send + 'static>(mut self, responses: Responses<T>) -> Responses<T> {
        let failure = move |_: &mut Context<'_>| {
            Poll::Ready(self.0.try_recv().ok().map(|status| Err(error_of(&status))))
        };
        responses.chain(stream::poll_fn(failure)).boxed()
    }
}

fn error_of(status: &Status) -> Error {
    let kind = ErrorKind::from_code(status.code() as i32).unwrap_or(ErrorKind::Internal);
    let reason =
        status.metadata().get(REASON_TRAILER).and_then(|name| Reason::from_str_name(name.to_str().ok()?));
    Error::new(kind, reason.unwrap_or(Reason::Unspecified), status.message())
}

/// Returns the first message of a stream, which says what the stream is for, and the rest. The rest ends at a message
/// that cannot be read.
pub(super) async fn split_first<T: Send + 'static>(
    mut inbound: Streaming<T>,
) -> Result<(T, Requests<T>, ReadFailure), Status> {
    let first = tokio::time::timeout(OPEN_WAIT_MAX, inbound.message()).await.map_err(|_| {
        wrong_first_message("the stream did not say what it is for; send its first message at once")
    })??;
    let first = first.ok_or_else(|| wrong_first_message("the stream ended before it said what it is for"))?;
    let (report, failure) = oneshot::channel();
    let mut report = Some(report);
    let rest = stream::poll_fn(move |cx| {
        inbound.poll_next_unpin(cx).map(|next| match next? {
            Ok(message) => Some(message),
            Err(status) => {
                // Fails when the responses have ended.
                let _ = report.take()?.send(status);
                None
            }
        })
    });
    Ok((first, rest.fuse().boxed(), ReadFailure(failure)))
}

pub(super) fn wrong_first_message(message: &str) -> Status {
    Error::new(ErrorKind::InvalidArgument, Reason::WrongFirstMessage, message).into()
}

/// Parses up to eight digits and a unit. tonic keeps its own parser private.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_mins(1),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use skein_node_service::Origin;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_is_taken_from_the_client_and_the_origin_is_not() {
        for timeout in [Duration::from_nanos(7), Duration::from_millis(1_500), Duration::from_hours(48)] {
            let mut request = Request::new(());
            request.set_timeout(timeout);
            request.metadata_mut().insert("skein-forwarded", "1".parse().unwrap());
            let context = context_of(&mut request).unwrap();
            assert_eq!(
                (context.deadline, context.origin),
                (Some(tokio::time::Instant::now() + timeout), Origin::Client)
            );
        }
        assert_eq!(["", "S", "5", "-1S", "1ä"].map(parse_timeout), [None; 5]);
    }
}
