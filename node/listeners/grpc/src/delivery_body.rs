//! Encodes responses with messages in tonic's place, so that their memory is counted until it is written to the socket.
//!
//! tonic would drop a response, and its charge, once it has copied it. It also keeps a buffer of the size of the
//! largest response for as long as a stream is open.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{BufMut as _, Bytes};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http_body::Frame;
use prost::Message;
use skein_node_env::lock::Mutex;
use skein_node_service::{Charged, Responses};
use tonic::{
    Status,
    body::Body,
    codegen::{Service, http},
    server::NamedService,
};

/// A gRPC message follows a flag for compression and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Lets the handlers of a gRPC service replace the bodies of their responses.
#[derive(Clone)]
pub(super) struct WithDeliveryBodies<S>(pub S);

/// Where a handler leaves its body.
#[derive(Clone, Default)]
pub(super) struct BodySlot(Arc<Mutex<Option<Body>>>);

/// `None` after the trailers.
struct DeliveryBody<T>(Option<Responses<Charged<T>>>);

impl<S: NamedService> NamedService for WithDeliveryBodies<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for WithDeliveryBodies<S>
where
    S: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error = Infallible,
            Future: Send + 'static,
        >,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let slot = BodySlot::default();
        request.extensions_mut().insert(slot.clone());
        let response = self.0.call(request);
        async move { Ok(response.await?.map(|body| slot.replace(None).unwrap_or(body))) }.boxed()
    }
}

impl BodySlot {
    pub(super) fn of<T>(request: &tonic::Request<T>) -> Option<Self> {
        request.extensions().get().cloned()
    }

    /// Makes these responses the body, whatever the handler returns.
    pub(super) fn fill<T: Message + 'static>(self, responses: Responses<Charged<T>>) {
        self.replace(Some(Body::new(DeliveryBody(Some(responses)))));
    }

    fn replace(&self, body: Option<Body>) -> Option<Body> {
        std::mem::replace(&mut self.0.lock(), body)
    }
}

impl<T: Message> http_body::Body for DeliveryBody<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(responses) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(responses.poll_next_unpin(context)) {
            Some(Ok(response)) => return Poll::Ready(Some(encode(response).map(Frame::data))),
            Some(Err(error)) => Status::from(error),
            None => Status::ok(""),
        };
        self.0 = None;
        let mut trailers = http::HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

fn encode<T: Message>(Charged { response, charge }: Charged<T>) -> Result<Bytes, Status> {
    let length = response.encoded_len();
    let mut encoded = Vec::with_capacity(PREFIX_BYTES + length);
    encoded.put_u8(0);
    encoded.put_u32(u32::try_from(length).map_err(|error| Status::internal(error.to_string()))?);
    response.encode(&mut encoded).map_err(|error| Status::internal(error.to_string()))?;
    Ok(charge.attach(encoded))
}
