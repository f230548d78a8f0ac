//! Reads what the service needs from a gRPC request.

use std::{future::ready, time::Duration};

use futures::StreamExt as _;
use skein_proto::{FAILOVER_METADATA, node::Reason};
use tonic::{Request, Status, Streaming};

use crate::{
    env::net::ConnectionInfo,
    service::{Error, ErrorKind, Principal, RequestContext, Requests},
};

/// How long a client may take to send the first message of a stream.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(10);

/// Describes the caller. Whatever the metadata claims, it is a client.
pub(super) fn context_of<T>(request: &Request<T>) -> RequestContext {
    let connection = request.extensions().get::<ConnectionInfo>();
    let remote_addr = connection.map(|connection| connection.remote_addr).or_else(|| request.remote_addr());
    let timeout =
        request.metadata().get("grpc-timeout").and_then(|timeout| parse_timeout(timeout.to_str().ok()?));
    let mut context = RequestContext::client(Principal::Anonymous, remote_addr).with_timeout(timeout);
    // HTTP/2 cannot take back what it has buffered for one stream, so the whole connection is closed.
    context.evict = connection.map(|connection| connection.closed.clone());
    context
}

/// Whether the client asks the node to carry its stream across leader changes.
pub(super) fn wants_failover<T>(request: &Request<T>) -> Result<bool, Error> {
    match request.metadata().get(FAILOVER_METADATA).map(|value| value.as_bytes()) {
        None | Some(b"client") => Ok(false),
        Some(b"node") => Ok(true),
        Some(_) => {
            let message = format!("{FAILOVER_METADATA} must be node or client");
            Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message))
        }
    }
}

/// Returns the first message of a stream, which says what the stream is for, and the rest. A stream that breaks later
/// just ends: its client is gone.
pub(super) async fn split_first<T: Send + 'static>(
    mut inbound: Streaming<T>,
) -> Result<(T, Requests<T>), Status> {
    let first = tokio::time::timeout(OPEN_WAIT_MAX, inbound.message()).await.map_err(|_| {
        wrong_first_message("the stream did not say what it is for; send its first message at once")
    })??;
    let first = first.ok_or_else(|| wrong_first_message("the stream ended before it said what it is for"))?;
    Ok((first, inbound.scan((), |(), next| ready(next.ok())).fuse().boxed()))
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
    use super::*;
    use crate::service::Origin;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_is_taken_from_the_client_and_the_origin_is_not() {
        for timeout in [Duration::from_nanos(7), Duration::from_millis(1_500), Duration::from_hours(48)] {
            let mut request = Request::new(());
            request.set_timeout(timeout);
            request.metadata_mut().insert("skein-forwarded", "1".parse().unwrap());
            let context = context_of(&request);
            assert_eq!(
                (context.deadline, context.origin),
                (Some(tokio::time::Instant::now() + timeout), Origin::Client)
            );
        }
        assert_eq!(["", "S", "5", "-1S", "1ä"].map(parse_timeout), [None; 5]);
    }
}
