//! The one place where errors become HTTP statuses and JSON.

use axum::{
    http::{
        HeaderValue, StatusCode,
        header::{ALLOW, CONTENT_TYPE, WWW_AUTHENTICATE},
    },
    response::{IntoResponse, Response},
};
use serde_json::json;
use skein_node_service::{Error, ErrorKind};
use skein_proto::schema::node::Reason;

/// The longest message about a request, in characters. It may quote the request.
pub(super) const MESSAGE_CHARS_MAX: usize = 1_000;

/// Why a request is refused, or has failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub status: StatusCode,
    kind: ErrorKind,
    pub reason: Option<&'static str>,
    pub message: String,
    /// The methods that the path has, if the request's is none of them.
    pub allow: Option<String>,
}

impl Failure {
    pub(super) fn new(kind: ErrorKind, reason: Reason, message: impl AsRef<str>) -> Self {
        Error::new(kind, reason, message.as_ref().chars().take(MESSAGE_CHARS_MAX).collect::<String>()).into()
    }

    pub(super) fn invalid(message: impl AsRef<str>) -> Self {
        Self::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message)
    }

    pub(super) fn internal(message: impl AsRef<str>) -> Self {
        Self::new(ErrorKind::Internal, Reason::Unspecified, message)
    }

    /// A refusal for a reason that only HTTP has.
    pub(super) fn forbidden(reason: &'static str, message: impl AsRef<str>) -> Self {
        Self { reason: Some(reason), ..Self::new(ErrorKind::PermissionDenied, Reason::Unspecified, message) }
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = error.reason_code().filter(|reason| *reason != Reason::Unspecified);
        Self {
            status: status_and_code(error.kind()).0,
            kind: error.kind(),
            reason: reason.map(|reason| reason.as_str_name()),
            message: error.message().to_owned(),
            allow: None,
        }
    }
}

impl From<prost::DecodeError> for Failure {
    fn from(error: prost::DecodeError) -> Self {
        Self::internal(format!("a message of the schema cannot be decoded: {error}"))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let code = status_and_code(self.kind).1;
        let body = json!({ "error": { "code": code, "reason": self.reason, "message": self.message } });
        let mut response =
            (self.status, [(CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            // With `Basic`, a browser would open its own dialog over the console.
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"skein\""));
        }
        if let Some(methods) = self.allow.and_then(|methods| methods.parse().ok()) {
            response.headers_mut().insert(ALLOW, methods);
        }
        response
    }
}

/// Returns the usual HTTP status for a gRPC code, and the code's name.
const fn status_and_code(kind: ErrorKind) -> (StatusCode, &'static str) {
    match kind {
        ErrorKind::InvalidArgument => (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"),
        ErrorKind::FailedPrecondition => (StatusCode::BAD_REQUEST, "FAILED_PRECONDITION"),
        ErrorKind::OutOfRange => (StatusCode::BAD_REQUEST, "OUT_OF_RANGE"),
        ErrorKind::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHENTICATED"),
        ErrorKind::PermissionDenied => (StatusCode::FORBIDDEN, "PERMISSION_DENIED"),
        ErrorKind::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
        ErrorKind::AlreadyExists => (StatusCode::CONFLICT, "ALREADY_EXISTS"),
        ErrorKind::Aborted => (StatusCode::CONFLICT, "ABORTED"),
        ErrorKind::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED"),
        ErrorKind::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL"),
        ErrorKind::DataLoss => (StatusCode::INTERNAL_SERVER_ERROR, "DATA_LOSS"),
        ErrorKind::Unimplemented => (StatusCode::NOT_IMPLEMENTED, "UNIMPLEMENTED"),
        ErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        ErrorKind::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "DEADLINE_EXCEEDED"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
    }
}
