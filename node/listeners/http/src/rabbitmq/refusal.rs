//! Errors in the form of RabbitMQ's management API.

use axum::{
    http::{
        HeaderValue, StatusCode,
        header::{ALLOW, WWW_AUTHENTICATE},
    },
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use skein_node_service::{Error, ErrorKind};
use skein_proto::schema::node::Reason;

use super::json_response;
use crate::failure::{Failure, MESSAGE_CHARS_MAX};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    status: StatusCode,
    body: Value,
    /// Why a write that fails in this way is a bad request.
    fault: Option<String>,
}

impl Refusal {
    pub(super) fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    pub(super) fn bad_request(error: &str, reason: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error, reason)
    }

    pub(super) fn invalid(reason: impl AsRef<str>) -> Self {
        Failure::invalid(reason).into()
    }

    pub(super) fn unsupported(what: &str) -> Self {
        Self::invalid(format!("Skein does not support {what}"))
    }

    pub(super) fn with_field(mut self, name: &str, value: Value) -> Self {
        self.body[name] = value;
        self
    }

    pub(super) fn is_transient(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE && self.fault.is_none()
    }

    pub(super) fn of_write(self) -> Self {
        self.fault.as_ref().map(Self::invalid).unwrap_or(self)
    }

    /// Names the part of a write's body that has failed.
    pub(super) fn within(self, part: &str) -> Self {
        let missing =
            (self == Self::not_found()).then(|| Self::invalid("it names something that does not exist"));
        let mut refusal = missing.unwrap_or_else(|| self.of_write());
        refusal.body["reason"] = json!(format!(
            "{part:.MESSAGE_CHARS_MAX$}: {}",
            refusal.body["reason"].as_str().unwrap_or_default()
        ));
        refusal
    }

    pub(super) fn read_only(reason: &str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", reason)
    }

    pub(super) fn unavailable(reason: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", reason)
    }

    pub(super) fn failed_check(reason: &str) -> Self {
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            body: json!({ "status": "failed", "reason": reason }),
            fault: None,
        }
    }

    fn new(status: StatusCode, error: &str, reason: &str) -> Self {
        let reason = format!("{reason:.MESSAGE_CHARS_MAX$}");
        Self { status, body: json!({ "error": error, "reason": reason }), fault: None }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error.kind() {
            _ if error.reason_code() == Some(Reason::LoginThrottled) => Self::unavailable(error.message()),
            // RabbitMQ spells the two differently, and answers both with 401.
            ErrorKind::Unauthenticated => {
                Self::new(StatusCode::UNAUTHORIZED, "not_authorized", error.message())
            }
            ErrorKind::PermissionDenied => {
                Self::new(StatusCode::UNAUTHORIZED, "not_authorised", error.message())
            }
            ErrorKind::NotFound => Self::not_found(),
            // Nothing has a name that is not valid.
            ErrorKind::InvalidArgument => Self { fault: Some(error.to_string()), ..Self::not_found() },
            ErrorKind::FailedPrecondition | ErrorKind::AlreadyExists | ErrorKind::ResourceExhausted => {
                Self { fault: Some(error.to_string()), ..Self::unavailable(error.message()) }
            }
            _ => Self::unavailable(error.message()),
        }
    }
}

impl From<Failure> for Refusal {
    fn from(Failure { status, message, .. }: Failure) -> Self {
        let error = status.canonical_reason().unwrap_or_default().to_lowercase().replace(' ', "_");
        Self::new(status, &error, &message)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut response = json_response(self.status, self.body.to_string());
        let header = match self.status {
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, "Basic realm=\"skein\"")),
            StatusCode::METHOD_NOT_ALLOWED => Some((ALLOW, "GET, HEAD")),
            _ => None,
        };
        if let Some((name, value)) = header {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}
