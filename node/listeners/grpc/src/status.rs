//! Adapts the service's streams and errors for gRPC clients.

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use skein_node_service::{Error, Responses};
use skein_proto::schema::node::Reason;
use tonic::{Response, Status};

pub(super) fn stream<T: 'static>(responses: Responses<T>) -> Response<BoxStream<'static, Result<T, Status>>> {
    Response::new(responses.map_err(Status::from).boxed())
}

/// Gives a forgotten producer the reason that the first release has for it. Other errors stay as they are.
pub(super) fn forgotten_as_gap(error: Error) -> Error {
    match error.reason_code() {
        Some(Reason::ProducerForgotten) => Error::new(error.kind(), Reason::SequenceGap, error.message()),
        _ => error,
    }
}
