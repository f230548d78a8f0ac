//! The gRPC service `Broker`.

use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use skein_node_service::{Charged, Responses, ServiceSlot};
use skein_proto::schema::node::{
    BrowseRequest, BrowseResponse, ConsumeRequest, ConsumeResponse, PublishRequest, PublishResponse,
    ReceiveRequest, ReceiveResponse, SendRequest, SendResponse, SettleRequest, SettleResponse,
    broker_server::Broker, consume_request::Request::Subscribe, publish_request::Request::Open,
};
use tonic::{Request, Response, Status, Streaming};

use super::{
    delivery_body::BodySlot,
    request::{context_of, context_with_failover, failover_of, split_first, wrong_first_message},
    status,
};

type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// Publishing and consuming.
#[derive(Clone)]
pub struct BrokerService(pub ServiceSlot);

#[tonic::async_trait]
impl Broker for BrokerService {
    type PublishStream = Stream<PublishResponse>;
    type ConsumeStream = Stream<ConsumeResponse>;
    type BrowseStream = Stream<BrowseResponse>;

    async fn publish(
        &self,
        mut request: Request<Streaming<PublishRequest>>,
    ) -> Result<Response<Self::PublishStream>, Status> {
        // The Rust library of the first release recovers from SEQUENCE_GAP, but fails every waiting message for a
        // reason that it does not know. Nothing but its user agent tells it from other clients.
        let agent = request.metadata().get("user-agent");
        let may_be_library = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"tonic/"));
        let (context, failover) = (context_of(&mut request)?, failover_of(&request)?);
        let (PublishRequest { request: Some(Open(open)) }, batches, failure) =
            split_first(request.into_inner()).await?
        else {
            return Err(wrong_first_message("a publish stream begins with open; send PublishOpen first"));
        };
        let responses =
            failure.after(self.0.service()?.native().publish(&context, open, batches, failover).await?);
        Ok(status::stream(if may_be_library {
            responses.map_err(status::forgotten_as_gap).boxed()
        } else {
            responses
        }))
    }

    async fn consume(
        &self,
        mut request: Request<Streaming<ConsumeRequest>>,
    ) -> Result<Response<Self::ConsumeStream>, Status> {
        let (context, failover, body) =
            (context_of(&mut request)?, failover_of(&request)?, BodySlot::of(&request));
        let (ConsumeRequest { request: Some(Subscribe(subscribe)) }, requests, failure) =
            split_first(request.into_inner()).await?
        else {
            return Err(wrong_first_message("a consume stream begins with subscribe; send Subscribe first"));
        };
        let responses = self.0.service()?.native().consume(&context, subscribe, requests, failover).await?;
        Ok(deliveries(body, failure.after(responses)))
    }

    async fn send(&self, mut request: Request<SendRequest>) -> Result<Response<SendResponse>, Status> {
        let context = context_with_failover(&mut request)?;
        Ok(Response::new(self.0.service()?.native().send(&context, request.into_inner()).await?))
    }

    async fn receive(
        &self,
        mut request: Request<ReceiveRequest>,
    ) -> Result<Response<ReceiveResponse>, Status> {
        let (context, body) = (context_with_failover(&mut request)?, BodySlot::of(&request));
        let received = self.0.service()?.native().receive(&context, request.into_inner()).await?;
        let Some(body) = body else { return Ok(Response::new(received.response)) };
        body.fill(stream::iter([Ok(received)]).boxed());
        Ok(Response::new(ReceiveResponse::default()))
    }

    async fn settle(&self, mut request: Request<SettleRequest>) -> Result<Response<SettleResponse>, Status> {
        let context = context_with_failover(&mut request)?;
        Ok(Response::new(self.0.service()?.native().settle(&context, request.into_inner()).await?))
    }

    async fn browse(
        &self,
        mut request: Request<BrowseRequest>,
    ) -> Result<Response<Self::BrowseStream>, Status> {
        let (context, body) = (context_of(&mut request)?, BodySlot::of(&request));
        Ok(deliveries(body, self.0.service()?.native().browse(&context, request.into_inner()).await?))
    }
}

/// Sends deliveries as a body of their own, or through tonic if this service is mounted without that layer.
fn deliveries<T: prost::Message + 'static>(
    body: Option<BodySlot>,
    responses: Responses<Charged<T>>,
) -> Response<Stream<T>> {
    let Some(body) = body else {
        return status::stream(responses.map_ok(|charged| charged.response).boxed());
    };
    body.fill(responses);
    Response::new(stream::empty().boxed())
}
