//! The errors of requests about ACLs and users.

use skein_kafka::{ResponseError, StrBytes};
use skein_node_service::{Error, ErrorKind};
use skein_proto::schema::node::Reason;

/// An error with its message. Cheap to clone.
#[derive(Clone)]
pub(super) struct AccessRefusal(ResponseError, StrBytes);

impl AccessRefusal {
    pub(super) fn new(code: ResponseError, message: &'static str) -> Self {
        Self(code, StrBytes::from_static_str(message))
    }
}

impl From<Error> for AccessRefusal {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            _ if error.reason_code() == Some(Reason::FeatureLevelTooLow) => ResponseError::UnsupportedVersion,
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => {
                ResponseError::ClusterAuthorizationFailed
            }
            ErrorKind::InvalidArgument => ResponseError::InvalidRequest,
            ErrorKind::NotFound => ResponseError::ResourceNotFound,
            ErrorKind::FailedPrecondition | ErrorKind::ResourceExhausted => ResponseError::PolicyViolation,
            _ => ResponseError::RequestTimedOut,
        };
        Self(code, StrBytes::from_string(error.message().to_owned()))
    }
}

/// Returns the error code and the message of a response.
pub(super) fn status<T>(result: &Result<T, AccessRefusal>) -> (i16, Option<StrBytes>) {
    result
        .as_ref()
        .err()
        .map_or((0, None), |AccessRefusal(code, message)| (code.code(), Some(message.clone())))
}
