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

use super::json_response;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    status: StatusCode,
    body: Value,
}

impl Refusal {
    pub(super) fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    pub(super) fn bad_request(error: &str, reason: &str) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error, reason)
    }

    pub(super) fn read_only() -> Self {
        let reason = "this API only reads; make changes with AMQP or the command skein";
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", reason)
    }

    pub(super) fn unavailable(reason: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", reason)
    }

    pub(super) fn failed_check(reason: &str) -> Self {
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            body: json!({ "status": "failed", "reason": reason }),
        }
    }

    fn new(status: StatusCode, error: &str, reason: &str) -> Self {
        Self { status, body: json!({ "error": error, "reason": reason }) }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error.kind() {
            // RabbitMQ spells the two differently, and answers both with 401.
            ErrorKind::Unauthenticated => {
                Self::new(StatusCode::UNAUTHORIZED, "not_authorized", error.message())
            }
            ErrorKind::PermissionDenied => {
                Self::new(StatusCode::UNAUTHORIZED, "not_authorised", error.message())
            }
            // Nothing has a name that is not valid.
            ErrorKind::NotFound | ErrorKind::InvalidArgument => Self::not_found(),
            _ => Self::unavailable(error.message()),
        }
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
