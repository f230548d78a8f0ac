//! Tests the cost of the gRPC calls, which are generated from the descriptors of the schema.

use std::future::poll_fn;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use skein_cluster_tests::{cluster::Cluster, security::basic};
use skein_proto::{
    DESCRIPTORS, REASON_TRAILER,
    broker::{
        ConsumeRequest, OffsetRange, StreamSettle, Subscribe, broker_client::BrokerClient, consume_request,
    },
    limits::LARGE_GRPC_MESSAGE_BYTES_MAX,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{Service as _, http::Request},
    transport::Endpoint,
};

use super::{
    Case, ERROR_BYTES_MAX, KNOWN, PASSWORD,
    shape::{self, Format, Shape},
};

/// The services that accept large messages, and the size limit of the others.
const TAKE_LARGE: [&str; 3] = ["Broker", "Backups", "Transactions"];
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The element counts to try: the most that a node decodes, and as many as fit.
const COUNTS: &[usize] = &[196_000, usize::MAX];

pub(super) fn cases() -> Result<Vec<Case>> {
    let (pool, mut cases) = (DescriptorPool::decode(DESCRIPTORS)?, Vec::new());
    for service in pool.services().filter(|service| service.package_name() == "skein.broker.v1") {
        let is_large = TAKE_LARGE.contains(&service.name());
        let bytes_max = if is_large { LARGE_GRPC_MESSAGE_BYTES_MAX } else { MESSAGE_BYTES_MAX };
        let format = Format { is_json: false, bytes_max, counts: COUNTS };
        for method in service.methods() {
            let (name, shape) = (method.name().to_owned(), shape_of(&method.input(), &[]));
            let target = format!("/{}/{name}", service.full_name());
            cases.extend(shape::cases(&name, &target, &shape, format));
            cases.push(Case { name, target, body: Box::new(move || shape::plain(&shape, format)) });
        }
    }
    Ok(cases)
}

/// Checks that a stream ends with the refusal of a later message, and not as a success.
pub(super) async fn check_refusal_in_stream(cluster: &Cluster) -> Result<()> {
    let subscribe =
        Subscribe { queue: KNOWN.to_owned(), group: "refused".to_owned(), ..Subscribe::default() };
    let settle = StreamSettle { acks: vec![OffsetRange::default(); 200_000], ..StreamSettle::default() };
    let request = |request| ConsumeRequest { request: Some(request) };
    let (requests, outgoing) = mpsc::unbounded_channel();
    requests.send(request(consume_request::Request::Subscribe(subscribe)))?;
    let mut broker = BrokerClient::new(cluster.admin_channel(1)?);
    let mut responses = broker.consume(UnboundedReceiverStream::new(outgoing)).await?.into_inner();
    requests.send(request(consume_request::Request::Settle(settle)))?;
    let refusal = loop {
        match responses.message().await {
            Ok(response) => ensure!(response.is_some(), "the stream has ended as a success"),
            Err(refusal) => break refusal,
        }
    };
    let reason = refusal.metadata().get(REASON_TRAILER);
    ensure!(reason.is_some_and(|reason| reason == "BATCH_TOO_LARGE"), "{refusal}");
    Ok(())
}

/// Returns the shape of a message type. A recursive occurrence of a type is left empty.
fn shape_of(message: &MessageDescriptor, around: &[&str]) -> Shape {
    if around.contains(&message.name()) {
        return Shape::Record(Vec::new());
    }
    let around = [around, &[message.name()]].concat();
    let single = |field: &FieldDescriptor| match field.kind() {
        Kind::String | Kind::Bytes => Shape::Text,
        Kind::Message(inner) => shape_of(&inner, &around),
        _ => Shape::Scalar,
    };
    let fields = message.fields().map(|field| {
        let shape = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                Shape::Map(Box::new(single(&entry.map_entry_value_field())))
            }
            _ if field.is_list() => Shape::List(Box::new(single(&field))),
            _ => single(&field),
        };
        ((field.name().to_owned(), field.number()), shape)
    });
    Shape::Record(fields.collect())
}

pub(super) async fn send(
    cluster: &Cluster,
    case: &Case,
    message: Bytes,
    user: &'static str,
) -> Result<usize> {
    let mut channel =
        Endpoint::from_shared(format!("http://{}", cluster.grpc_address(1)?))?.connect().await?;
    let framed = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
    let request = Request::post(&case.target)
        .header("content-type", "application/grpc")
        .header("authorization", basic(user, PASSWORD).as_encoded_bytes())
        .body(Body::new(Full::new(Bytes::from(framed))))?;
    poll_fn(|cx| channel.poll_ready(cx)).await?;
    let (head, mut body) = channel.call(request).await?.into_parts();
    if let Some(refusal) = Status::from_header_map(&head.headers) {
        let (code, message) = (refusal.code(), refusal.message());
        ensure!(message.len() <= ERROR_BYTES_MAX && code != Code::Unimplemented, "{code:?}: {message:.500}");
        return Ok(0);
    }
    // A stream may never send a message, so this reads only the data that arrived with its headers.
    let first = futures::future::poll_immediate(body.frame()).await.flatten().transpose()?;
    Ok(first.and_then(|frame| frame.into_data().ok()).map_or(0, |data| data.len()))
}
