//! Reads the body of a request and parses JSON, both within bounds.

use std::time::Duration;

use axum::{body::Body, http::StatusCode};
use bytes::Bytes;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use serde_json::Value as Json;
use skein_node_service::ErrorKind;
use skein_proto::schema::node::Reason;
use tokio::time::{self, Instant};

use super::{budget::Share, failure::Failure};

/// The longest pause within a body, and the longest that all of it may take: the largest message at 3 Mbit/s.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const BODY_WITHIN: Duration = Duration::from_mins(1);

/// Room for the deepest arguments of a declaration, 16 levels, within a request.
const DEPTH_MAX: usize = 24;

/// Eight for each message of the largest batch. Parsed, a value takes up to some hundred bytes however short it is.
pub(super) const VALUES_MAX: usize = 1 << 17;

pub(super) async fn read(mut body: Body, bytes_max: usize, share: &mut Share) -> Result<Bytes, Failure> {
    let (mut bytes, deadline) = (Vec::new(), Instant::now() + BODY_WITHIN);
    loop {
        if body.size_hint().lower().saturating_add(bytes.len() as u64) > bytes_max as u64 {
            return Err(too_large(&format!("{bytes_max} bytes")));
        }
        let Ok(frame) = time::timeout_at(deadline.min(Instant::now() + PAUSE_MAX), body.frame()).await else {
            let message = "the body has come too slowly, and nothing was done";
            let failure = Failure::new(ErrorKind::DeadlineExceeded, Reason::Unspecified, message);
            return Err(failure.with_status(StatusCode::REQUEST_TIMEOUT));
        };
        let Some(frame) = frame else { return Ok(bytes.into()) };
        let frame = frame.map_err(|error| Failure::invalid(format!("the body cannot be read: {error}")))?;
        if let Some(data) = frame.data_ref() {
            share.grow(data.len())?;
            bytes.extend_from_slice(data);
        }
    }
}

/// Parses JSON, which may begin with a byte order mark. `what` names it in errors.
pub(super) fn parse(text: &[u8], what: &str) -> Result<Json, Failure> {
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let (mut depth, mut values, mut is_quoted) = (0_usize, 0, false);
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match (is_quoted, byte) {
            (_, b'"') => is_quoted = !is_quoted,
            (true, b'\\') => _ = bytes.next(),
            (false, b'{' | b'[') => (depth, values) = (depth + 1, values + 1),
            (false, b'}' | b']') => depth = depth.saturating_sub(1),
            (false, b',') => values += 1,
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err(Failure::invalid(format!("{what} is nested more than {DEPTH_MAX} levels deep")));
        }
        if values > VALUES_MAX {
            return Err(too_large(&format!("{VALUES_MAX} JSON values")));
        }
    }
    serde_json::from_slice(text).map_err(|error| Failure::invalid(format!("{what} is not JSON: {error}")))
}

fn too_large(limit: &str) -> Failure {
    let message = format!("the body has more than {limit}, and nothing was done; send less at a time");
    Failure::new(ErrorKind::InvalidArgument, Reason::BatchTooLarge, message)
        .with_status(StatusCode::PAYLOAD_TOO_LARGE)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt as _, stream};

    use super::*;
    use crate::budget::Budget;

    #[tokio::test(start_paused = true)]
    async fn a_body_is_bounded_in_size_and_time() {
        let status = async |count: usize, every_s: u64| {
            let piece = move |_| async move {
                time::sleep(Duration::from_secs(every_s)).await;
                Ok::<_, Infallible>("x")
            };
            let body = Body::from_stream(stream::iter(0..count).then(piece));
            let mut share = Budget::new(100).admit([127, 0, 0, 1].into()).unwrap();
            read(body, 20, &mut share).await.map_or_else(|failure| failure.status.as_u16(), |_| 200)
        };
        assert_eq!([status(20, 1).await, status(21, 1).await], [200, 413]);
        assert_eq!([status(1, 11).await, status(20, 9).await], [408, 408]);
    }

    #[test]
    fn json_is_bounded_by_its_structure_and_not_by_its_strings() {
        let refusal = |text: String| parse(text.as_bytes(), "it").err().map(|failure| failure.message);
        assert_eq!(refusal(format!("\u{feff}[\"\\\"{}\"]\r\n", "[,".repeat(VALUES_MAX))), None);
        assert!(refusal("[".repeat(DEPTH_MAX + 1)).unwrap().contains("nested more than"));
        assert!(refusal(format!("[{}0]", "0,".repeat(VALUES_MAX))).unwrap().contains("JSON values"));
        assert!(refusal("{a}".to_owned()).unwrap().contains("it is not JSON"));
    }
}
