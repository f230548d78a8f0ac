//! The one place where errors become gRPC statuses.

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use skein_proto::{REASON_TRAILER, node::Reason};
use tonic::{Code, Response, Status, metadata::MetadataValue};

use crate::service::{Error, Responses};

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let mut status = Self::new(Code::from_i32(error.kind() as i32), error.message());
        if let Some(reason) = error.reason() {
            status.metadata_mut().insert(REASON_TRAILER, MetadataValue::from_static(reason.as_str_name()));
        }
        status
    }
}

pub(super) fn stream<T: 'static>(responses: Responses<T>) -> Response<BoxStream<'static, Result<T, Status>>> {
    Response::new(responses.map_err(Status::from).boxed())
}

/// Gives a forgotten producer the reason that the first release has for it. Other errors stay as they are.
pub(super) fn forgotten_as_gap(error: Error) -> Error {
    match error.reason() {
        Some(Reason::ProducerForgotten) => Error::new(error.kind(), Reason::SequenceGap, error.message()),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::ErrorKind;

    #[test]
    fn each_kind_is_the_status_code_of_its_name() {
        for kind in (0..=16).filter_map(ErrorKind::from_code) {
            let status = Status::from(Error::new(kind, Reason::Busy, "why"));
            assert_eq!(format!("{:?}", status.code()), format!("{kind:?}"));
            assert_eq!(
                (status.metadata().get(REASON_TRAILER).unwrap().as_bytes(), status.message()),
                (&b"BUSY"[..], "why")
            );
        }
    }
}
