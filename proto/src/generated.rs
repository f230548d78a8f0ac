//! The macros and functions that the generated code calls. `docs/decisions/0048-released-types.md` explains them.

use prost::Message;
use tonic::{
    Streaming,
    codec::{Codec as _, EncodeBody},
};
use tonic_prost::ProstCodec;

/// Keeps a message that carries secrets out of logs.
macro_rules! redact {
    ($message:ident) => {
        impl std::fmt::Debug for $message {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    };
}

/// Converts between a released type and its newer form, as a peer of the release would see the other on the wire.
macro_rules! convert {
    ($kind:tt $released:ty, $newer:ty) => {
        convert!(@ $kind $released => $newer);
        convert!(@ $kind $newer => $released);
    };
    (@ message $from:ty => $to:ty) => {
        impl From<$from> for $to {
            #[inline]
            fn from(message: $from) -> Self {
                crate::generated::transcode(&message)
            }
        }
    };
    (@ enum $from:ty => $to:ty) => {
        impl From<$from> for $to {
            #[inline]
            fn from(value: $from) -> Self {
                Self::try_from(value as i32).unwrap_or_default()
            }
        }
    };
}

/// Makes every implementation of a service's newer form implement the released form too.
macro_rules! adapt_server {
    ($released:path, $newer:path;
        $($method:ident($requests:tt $request:ty) -> [$responses:tt $($stream:ident)?] $response:ty;)*
    ) => {
        const _: () = {
            use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};

            #[tonic::async_trait]
            impl<T: $newer> $released for T {$(
                $(type $stream = BoxStream<'static, Result<$response, tonic::Status>>;)?

                async fn $method(
                    &self,
                    request: tonic::Request<adapt_server!(@ $requests request $request)>,
                ) -> Result<tonic::Response<adapt_server!(@ $responses response $response)>, tonic::Status> {
                    let request = request.map(adapt_server!(@ $requests to_newer));
                    let response = <T as $newer>::$method(self, request).await?;
                    Ok(response.map(adapt_server!(@ $responses to_released)))
                }
            )*}
        };
    };
    (@ one $side:ident $message:ty) => { $message };
    (@ one $conversion:ident) => { Into::into };
    (@ stream request $message:ty) => { tonic::Streaming<$message> };
    (@ stream response $message:ty) => { BoxStream<'static, Result<$message, tonic::Status>> };
    (@ stream to_newer) => { crate::generated::transcode_stream };
    (@ stream to_released) => { |responses| responses.map_ok(Into::into).boxed() };
}

/// Reads a message as another form of its type.
///
/// # Panics
/// If it is nested more deeply than the wire allows.
pub fn transcode<To: Message + Default>(message: &impl Message) -> To {
    To::decode(message.encode_to_vec().as_slice()).expect("the forms of a type agree on the wire")
}

/// Reads a stream of requests as another form of their type.
pub fn transcode_stream<From, To>(requests: Streaming<From>) -> Streaming<To>
where
    From: Message + 'static,
    To: Message + Default + 'static,
{
    let mut codec = ProstCodec::<From, To>::new();
    let body = EncodeBody::new_client(codec.encoder(), requests, None, None);
    // The first stream has checked the size of each request.
    Streaming::new_request(codec.decoder(), body, None, Some(usize::MAX))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::{TryStreamExt as _, stream};
    use tonic::Status;

    use super::*;
    use crate::{broker, schema, storage};

    fn newer(queue_id: u64) -> storage::current::PublishEach {
        storage::current::PublishEach { queue_id, only_group: Some("mail".to_owned()), ..Default::default() }
    }

    /// A full literal, as a program for the release may have it.
    fn released(queue_id: u64) -> storage::PublishEach {
        storage::PublishEach {
            queue_id,
            producer: None,
            batch: Bytes::new(),
            messages: Vec::new(),
            routed: None,
            partitions: 0,
            partial: false,
            body_lengths: Vec::new(),
        }
    }

    #[test]
    fn a_released_message_keeps_its_fields_and_skips_later_ones() {
        assert_eq!(storage::PublishEach::from(newer(7)), released(7));
        let without_group = storage::current::PublishEach { only_group: None, ..newer(7) };
        assert_eq!(storage::current::PublishEach::from(released(7)), without_group);
    }

    #[test]
    fn a_later_value_of_an_enum_is_the_default_in_its_released_form_and_keeps_its_number_in_a_message() {
        let routing = schema::broker::Routing::ConsistentHash;
        assert_eq!(broker::Routing::from(routing), broker::Routing::default());
        assert_eq!(schema::broker::Routing::from(broker::Routing::Fanout), schema::broker::Routing::Fanout);
        let declaration = schema::broker::TopicDeclaration { routing: routing.into(), ..Default::default() };
        assert_eq!(broker::TopicDeclaration::from(declaration).routing, routing as i32);
    }

    #[test]
    fn a_message_with_a_secret_prints_no_field() {
        let request = broker::SetPasswordRequest { password: "hunter2".to_owned(), ..Default::default() };
        assert_eq!(format!("{request:?}"), "SetPasswordRequest { .. }");
    }

    #[tokio::test]
    async fn a_transcoded_stream_has_each_request_and_then_its_error() {
        let mut codec = ProstCodec::<storage::current::PublishEach, storage::current::PublishEach>::new();
        let sent = stream::iter([Ok(newer(1)), Ok(newer(2)), Err(Status::aborted("reset"))]);
        let body = EncodeBody::new_client(codec.encoder(), sent, None, None);
        let mut requests: Streaming<storage::PublishEach> =
            transcode_stream(Streaming::new_request(codec.decoder(), body, None, None));
        assert_eq!(requests.try_next().await.unwrap(), Some(released(1)));
        assert_eq!(requests.try_next().await.unwrap(), Some(released(2)));
        assert_eq!(requests.try_next().await.unwrap_err().message(), "reset");
    }
}
