//! Lets another listener of this node make gRPC calls without a socket.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use http_body_util::{BodyExt as _, Full};
use skein_node_env::net::ConnectionInfo;
use skein_node_peer::Identity;
use skein_node_service::{Error, ErrorKind, ListenerPolicy, RequestContext, ServiceSlot};
use skein_proto::{ASKED_NODE_METADATA, REASON_TRAILER, schema::node::Reason};
use tokio::sync::watch;
use tonic::{
    Code, Extensions, Status,
    codegen::{
        Service as _,
        http::{HeaderMap, Request, header::CONTENT_TYPE},
    },
    metadata::MetadataMap,
    service::{Interceptor as _, Routes},
};

use super::{SameCluster, delivery_body::PREFIX_BYTES, login::authenticate};

/// The node's services for clients.
pub struct InProcess {
    slot: ServiceSlot,
    routes: Routes,
    same_cluster: SameCluster,
}

impl InProcess {
    /// Builds the gRPC routes for calls from within this process.
    pub fn new(slot: &ServiceSlot, identity: watch::Receiver<Identity>) -> Self {
        let routes = super::routes(slot, identity.clone()).prepare();
        Self { slot: slot.clone(), routes, same_cluster: SameCluster(identity) }
    }

    /// Authenticates the caller, as if these were the headers of a gRPC call.
    pub async fn log_in(
        &self,
        headers: &HeaderMap,
        connection: &ConnectionInfo,
        listener: &Arc<ListenerPolicy>,
    ) -> Result<RequestContext, Error> {
        let head =
            tonic::Request::from_parts(MetadataMap::from_headers(headers.clone()), Extensions::new(), ());
        self.same_cluster.clone().call(head).map_err(|refused| error_of(&refused))?;
        let mut extensions = Extensions::new();
        extensions.insert(connection.clone());
        extensions.insert(Arc::clone(listener));
        authenticate(&self.slot, headers, &extensions).await
    }

    /// Makes a unary call, such as `skein.broker.v1.Queues/GetQueue`, for a caller that has logged in.
    pub async fn call(
        &self,
        context: RequestContext,
        headers: &HeaderMap,
        method: &str,
        message: Bytes,
    ) -> Result<Bytes, Error> {
        let mut body = Vec::with_capacity(PREFIX_BYTES + message.len());
        body.put_u8(0);
        body.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
        body.put(message);
        let mut request =
            Request::post(format!("/{method}")).header(CONTENT_TYPE, "application/grpc").extension(context);
        if let Some(node) = headers.get(ASKED_NODE_METADATA) {
            request = request.header(ASKED_NODE_METADATA, node);
        }
        let request = request.body(Full::new(Bytes::from(body))).expect("the names of methods are paths");
        let Ok(response) = self.routes.clone().call(request).await;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|broken| error_of(&broken))?;
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
        match status.unwrap_or_else(|| Status::internal("the call has ended without a status")) {
            status if status.code() == Code::Ok => {
                let framed = body.to_bytes();
                Ok(framed.slice(PREFIX_BYTES.min(framed.len())..))
            }
            refused => Err(error_of(&refused)),
        }
    }
}

fn error_of(status: &Status) -> Error {
    let reason =
        status.metadata().get(REASON_TRAILER).and_then(|name| Reason::from_str_name(name.to_str().ok()?));
    let kind = ErrorKind::from_code(status.code().into()).unwrap_or(ErrorKind::Internal);
    Error::new(kind, reason.unwrap_or(Reason::Unspecified), status.message())
}
