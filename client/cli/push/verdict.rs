//! Decides from the result of a request whether the message or the endpoint is at fault.

use std::time::{Duration, SystemTime};

use chrono::DateTime;
use hyper::{Response, header::RETRY_AFTER};
use skein_client::limits;

use super::endpoint::PostError;

/// A wrong `Retry-After` must not hold a message for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Ack,
    Nack,
    /// Like `Nack`, but no sign that the endpoint works.
    TimedOut,
    Reject,
    /// The endpoint wants fewer requests.
    Busy {
        retry_after: Duration,
    },
    /// The endpoint is unreachable or misconfigured, so every message would fail.
    Down,
    /// Either the endpoint is down behind a proxy, or this message has crashed it.
    Dropped,
}

impl Verdict {
    /// Returns the verdict, and the error text.
    pub(super) fn of(result: Result<Response<Vec<u8>>, PostError>, reject_on: &[u16]) -> (Self, String) {
        let response = match result {
            Ok(response) => response,
            Err(error @ PostError::NotConnected(_)) => return (Self::Down, error.to_string()),
            Err(error @ PostError::Dropped(_)) => return (Self::Dropped, error.to_string()),
            Err(error @ PostError::TimedOut(_)) => return (Self::TimedOut, error.to_string()),
        };
        let status = response.status().as_u16();
        let verdict = match status {
            200..=299 => return (Self::Ack, String::new()),
            _ if reject_on.contains(&status) => Self::Reject,
            429 | 503 => {
                let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
                let delay = header.and_then(|text| retry_after(text, SystemTime::now()));
                Self::Busy { retry_after: delay.unwrap_or_default() }
            }
            300..=399 | 401 | 403..=405 => Self::Down,
            502 => Self::Dropped,
            _ => Self::Nack,
        };
        let body = response.body();
        let start = String::from_utf8_lossy(&body[..body.len().min(limits::ERROR_BYTES_MAX)]);
        let separator = if start.trim().is_empty() { "" } else { ": " };
        (verdict, format!("HTTP {status}{separator}{}", start.trim()))
    }
}

/// Reads seconds, or a date in the future.
fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => SystemTime::from(DateTime::parse_from_rfc2822(text).ok()?).duration_since(now).ok()?,
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        for (text, seconds) in [
            ("7", Some(7)),
            ("99999999999", Some(3_600)),
            ("Thu, 01 Jan 1970 00:01:30 GMT", Some(30)),
            ("Thu, 01 Jan 1970 00:00:30 GMT", None),
            ("soon", None),
        ] {
            assert_eq!(retry_after(text, now), seconds.map(Duration::from_secs), "{text}");
        }
    }

    #[test]
    fn a_status_to_reject_on_loses_its_usual_meaning() {
        let verdict = |reject_on: &[u16]| {
            let response = Response::builder().status(429).header(RETRY_AFTER, "7").body(Vec::new());
            Verdict::of(Ok(response.unwrap()), reject_on).0
        };
        assert_eq!(verdict(&[400]), Verdict::Busy { retry_after: Duration::from_secs(7) });
        assert_eq!(verdict(&[400, 429]), Verdict::Reject);
    }
}
