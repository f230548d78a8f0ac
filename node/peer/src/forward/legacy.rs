//! Forwards to a node that knows no links, during a rolling upgrade: through its client API, marked by metadata.
//!
//! This version sets that metadata for older ones, and never reads it.

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use skein_proto::{REASON_TRAILER, limits::GRPC_MESSAGE_BYTES_MAX, status::was_never_sent};
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataValue,
    transport::Channel,
};

use super::call::{CallEvent, CallHeader, Failure, ForwardError};

/// Keeps an older node from forwarding the call again.
const FORWARDED: &str = "skein-forwarded";

/// Makes an older node allow for the headers of dead letters.
const DEAD_LETTER: &str = "skein-dead-letter";

/// On the wire, every gRPC call is a stream in both directions.
pub(super) async fn call(
    channel: Channel,
    header: &CallHeader,
    first: Bytes,
    rest: Option<BoxStream<'static, Bytes>>,
) -> Result<Streaming<Bytes>, ForwardError> {
    let path =
        format!("/skein.broker.v1.{}", header.method).parse().map_err(|_| ForwardError::Unreachable)?;
    let rest = rest.unwrap_or_else(|| stream::empty().boxed());
    let mut request = Request::new(stream::iter([first]).chain(rest).boxed());
    request.metadata_mut().insert(FORWARDED, MetadataValue::from_static("1"));
    if header.dead_letter {
        request.metadata_mut().insert(DEAD_LETTER, MetadataValue::from_static("1"));
    }
    let mut grpc = Grpc::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(|_| ForwardError::Unreachable)?;
    grpc.streaming(request, path, PassThroughCodec)
        .await
        .map(tonic::Response::into_inner)
        .map_err(|status| failed(&status))
}

pub(super) async fn next(replies: &mut Streaming<Bytes>) -> Result<CallEvent, ForwardError> {
    let reply = replies.message().await.map_err(|status| failed(&status))?;
    Ok(reply.map_or(CallEvent::End, CallEvent::Message))
}

fn failed(status: &Status) -> ForwardError {
    let message = status.message().to_owned();
    match status.metadata().get(REASON_TRAILER).and_then(|reason| reason.to_str().ok()) {
        Some(reason) => {
            ForwardError::Refused(Failure { code: status.code().into(), reason: reason.to_owned(), message })
        }
        None if was_never_sent(status) => ForwardError::Unreachable,
        None => ForwardError::Broken(message),
    }
}

/// Passes messages through as they are encoded.
struct PassThroughCodec;

impl Codec for PassThroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassThroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for PassThroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
