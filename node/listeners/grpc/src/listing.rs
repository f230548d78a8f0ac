//! Shows a gRPC connection in the list of connections, from its first call as a client.

use std::sync::{Arc, OnceLock};

use skein_node_service::{ListedConnection, RequestContext, Service};
use skein_proto::node::ClientProtocol;
use tonic::codegen::http::{HeaderMap, header::USER_AGENT};

/// Shared by a connection and its requests. The connection leaves the list with the last clone.
#[derive(Clone)]
pub struct Listing {
    is_tls: bool,
    listed: Arc<OnceLock<ListedConnection>>,
}

impl Listing {
    /// Creates the listing of a connection, which is added to the list on its first authenticated call.
    pub fn new(is_tls: bool) -> Self {
        Self { is_tls, listed: Arc::default() }
    }

    /// Notes a call that has authenticated.
    pub(super) fn note_call(&self, service: &Service, context: &RequestContext, headers: &HeaderMap) {
        let listed = self.listed.get_or_init(|| {
            let listed = service.add_to_list(context, ClientProtocol::Grpc, self.is_tls);
            if let Some(agent) = headers.get(USER_AGENT) {
                listed.set_client_name(&String::from_utf8_lossy(agent.as_bytes()));
            }
            listed
        });
        listed.set_caller(context);
    }
}
