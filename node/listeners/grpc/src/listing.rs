//! Shows a gRPC or HTTP connection in the list of connections, from its first call as a client.

use std::sync::{Arc, OnceLock};

use skein_node_service::{ListedConnection, RequestContext, Service, connection_stats::ConnectionStats};
use skein_proto::schema::node::ClientProtocol;
use tonic::codegen::http::{HeaderMap, header::USER_AGENT};

/// Shared by a connection and its requests. The connection leaves the list with the last clone.
#[derive(Clone)]
pub struct Listing {
    protocol: ClientProtocol,
    is_tls: bool,
    stats: Arc<ConnectionStats>,
    listed: Arc<OnceLock<ListedConnection>>,
}

impl Listing {
    /// Creates the listing of a connection, which is added to the list on its first authenticated call.
    pub fn new(is_tls: bool, stats: Arc<ConnectionStats>) -> Self {
        Self { protocol: ClientProtocol::Grpc, is_tls, stats, listed: Arc::default() }
    }

    /// Lists the connection as HTTP's, for which the released enum has no value.
    #[must_use]
    pub fn for_http(self) -> Self {
        Self { protocol: ClientProtocol::Unspecified, ..self }
    }

    /// Notes a call that has authenticated, and gives it the connection's counters.
    pub fn note_call(&self, service: &Service, context: &mut RequestContext, headers: &HeaderMap) {
        context.stats = Some(Arc::clone(&self.stats));
        let listed = self.listed.get_or_init(|| {
            let listed = service.list_connection(context, self.protocol, self.is_tls);
            if let Some(agent) = headers.get(USER_AGENT) {
                listed.set_client_name(&String::from_utf8_lossy(agent.as_bytes()));
            }
            listed
        });
        listed.set_caller(context);
    }
}
