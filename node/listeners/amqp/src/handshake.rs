//! The steps at the beginning of a connection that both versions of the protocol share.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use futures::FutureExt as _;
use skein_amqp::{Code, Exception};
use skein_node_auth::Credentials;
use skein_node_config::ListenerPolicy;
use skein_node_env::net::ConnectionInfo;
use skein_node_service::{
    ErrorKind, OpenConnection, Principal, RequestContext, Service,
    connection_stats::ConnectionStats,
    listener::{IncomingConnection, retry_while_unavailable},
};
use skein_proto::{limits, names, schema::node::Reason};
use tokio::time::Instant;

use super::{
    context::{ChannelContext, Client},
    exceptions::go_elsewhere,
    sasl,
    shared::Shared,
    wire::Wire,
};

/// The largest frame before the limits are agreed, as with RabbitMQ.
pub(super) const FIRST_FRAME_BYTES_MAX: u32 = 8 << 10;

/// How long a handshake may take.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a refused client has to read why. Closing with unread bytes would reset the connection.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// The length to which a client's description of itself is truncated.
const DESCRIPTION_BYTES_MAX: usize = 255;

pub(super) const ONLY_TLS: &str = "this node speaks only TLS; connect with amqps:// and its certificate's CA";

/// A connection that is not open yet.
pub(super) struct Handshake {
    pub(super) shared: Arc<Shared>,
    pub(super) wire: Wire,
    pub(super) info: ConnectionInfo,
    pub(super) is_tls: bool,
    pub(super) lacks_tls: bool,
    pub(super) deadline: Instant,
    listener: Arc<ListenerPolicy>,
    stats: Arc<ConnectionStats>,
    admit: Box<dyn Fn() -> bool + Send + Sync>,
}

/// A client that has logged in.
pub(super) struct Login {
    pub(super) service: Arc<Service>,
    request: RequestContext,
    user: String,
    has_slot: bool,
}

/// How a handshake ends that opens no connection.
pub(super) enum Failure {
    /// Without another word.
    Silent,
    Refused(Exception),
    ClosedByClient,
}

impl From<Exception> for Failure {
    fn from(exception: Exception) -> Self {
        Self::Refused(exception)
    }
}

impl Handshake {
    pub(super) fn new(shared: Arc<Shared>, incoming: IncomingConnection) -> Self {
        let IncomingConnection { socket, info, listener, stats, is_tls, lacks_tls, admit, .. } = incoming;
        let (wire, deadline) = (Wire::new(socket), Instant::now() + HANDSHAKE_WAIT_MAX);
        Self { shared, wire, info, is_tls, lacks_tls, deadline, listener, stats, admit }
    }

    pub(super) async fn receive_header(&mut self) -> Result<[u8; 8], Failure> {
        self.receive(|wire| Ok(wire.take_header())).await
    }

    pub(super) fn send_header(&self, header: [u8; 8]) {
        self.wire.output.append_own(|out| out.extend_from_slice(&header));
    }

    /// Writes pending output, and reads until `take` returns a value.
    pub(super) async fn receive<T>(
        &mut self,
        mut take: impl FnMut(&mut Wire) -> Result<Option<T>, Exception>,
    ) -> Result<T, Failure> {
        poll_fn(|cx| {
            self.wire.write(cx).map_err(|_| Failure::Silent)?;
            loop {
                if let Some(taken) = take(&mut self.wire)? {
                    return Poll::Ready(Ok(taken));
                }
                if !std::task::ready!(self.wire.poll_read(cx)) {
                    return Poll::Ready(Err(Failure::Silent));
                }
            }
        })
        .await
    }

    /// Waits briefly for a node that is starting.
    pub(super) fn service(&self) -> impl Future<Output = Result<Arc<Service>, Exception>> {
        let slot = &self.shared.slot;
        let service = retry_while_unavailable(move || std::future::ready(slot.shared()));
        service.map(|service| service.map_err(|error| Exception::new(Code::ConnectionForced, error)))
    }

    /// Returns the names of the SASL mechanisms for a client with or without a certificate, separated by spaces.
    pub(super) fn mechanisms(&self, certificate: Option<&Arc<str>>) -> String {
        sasl::mechanisms(self.listener.logins, certificate)
    }

    /// Checks a SASL response. [`Code::ConnectionForced`] says nothing about the credentials, and is worth a retry.
    pub(super) async fn log_in(
        &mut self,
        service: Arc<Service>,
        mechanism: &str,
        response: &[u8],
    ) -> Result<Login, Exception> {
        let Self { shared, info, listener, .. } = self;
        if let Some(reason) = shared.shedding.refusal(&service, info.remote_addr.ip()) {
            return Err(go_elsewhere(&reason));
        }
        let credentials = sasl::credentials(mechanism, response, info.client_certificate.as_ref())?;
        let mut anonymous = RequestContext::anonymous(Some(listener), Some(info.remote_addr));
        anonymous.evict = Some(info.closed.clone());
        let admits_guest = shared.config.guest.admits(info.remote_addr);
        let attempt = || service.log_in(anonymous.clone(), credentials.clone(), admits_guest);
        let request = tokio::select! {
            biased;
            request = retry_while_unavailable(attempt) => request,
            exception = shared.unavailable() => return Err(exception),
        };
        let mut request = request.map_err(|error| match (error.reason_code(), error.kind()) {
            (Some(Reason::LoginThrottled), _) | (_, ErrorKind::Unavailable) => {
                Exception::new(Code::ConnectionForced, error)
            }
            (_, ErrorKind::ResourceExhausted) => Exception::new(Code::NotAllowed, error),
            _ => sasl::refused(mechanism, error.message()),
        })?;
        info.authenticated.cancel();
        request.stats = Some(Arc::clone(&self.stats));
        Ok(Login { service, user: user_name(&request, &credentials), request, has_slot: (self.admit)() })
    }

    /// Admits a client to a virtual host, and returns the context of its connection. `denied` is the code for a user
    /// who has no access to it.
    pub(super) async fn enter(
        &mut self,
        login: Login,
        client: Client,
        vhost: &str,
        denied: Code,
    ) -> Result<(ChannelContext, OpenConnection), Exception> {
        let (Login { service, mut request, user, has_slot }, shared) = (login, &self.shared);
        if !has_slot {
            return Err(Exception::new(
                Code::NotAllowed,
                "connection refused: node connection limit is reached",
            ));
        }
        if let Some(unavailable) = shared.unavailable().now_or_never() {
            return Err(unavailable);
        }
        let not_found = || Exception::new(Code::NotAllowed, format_args!("vhost {vhost} not found"));
        let namespace = names::namespace_of_vhost(vhost);
        if !limits::is_valid_name(namespace) {
            return Err(not_found());
        }
        request.namespace = namespace.to_owned().into();
        let admitted = retry_while_unavailable(|| service.open_connection(&request)).await;
        let admitted = admitted.map_err(|error| match (error.reason_code(), error.kind()) {
            (Some(Reason::NamespaceNotFound), _) => not_found(),
            (_, ErrorKind::Unavailable) => Exception::new(Code::ConnectionForced, error),
            (_, kind) => Exception::new(
                if kind == ErrorKind::PermissionDenied { denied } else { Code::NotAllowed },
                format_args!("access to vhost '{vhost}' refused for user '{user}': {error}"),
            ),
        })?;
        let client = Client { user, message_bytes_max: shared.config.message_bytes_max, ..client };
        let (output, env) = (self.wire.output.clone(), shared.env.clone());
        Ok((ChannelContext::new(service, request, client, output, env, shared.counters.stripe()), admitted))
    }

    pub(super) fn report(&self, why: &str) {
        self.shared.errors.inc();
        if self.shared.warnings.allows() {
            tracing::info!(remote_addr = %self.info.remote_addr, why, "an AMQP connection is refused");
        }
    }

    /// Writes pending output, and waits until the client hangs up.
    pub(super) async fn linger(&mut self) {
        poll_fn(|cx| {
            let is_done = self.wire.write(cx).is_err() || self.wire.is_flushed();
            if !is_done {
                return Poll::Pending;
            }
            self.wire.shut_down(cx);
            Poll::Ready(())
        })
        .await;
        self.wire.discard_input();
        while poll_fn(|cx| self.wire.poll_read(cx)).await {}
    }
}

/// Returns the properties by which a node describes itself.
pub(super) const fn describe_node<'a>(product: &'a str, version: &'a str) -> [(&'static str, &'a str); 7] {
    [
        ("product", product),
        ("version", version),
        ("skein_version", env!("CARGO_PKG_VERSION")),
        ("platform", "Rust"),
        ("cluster_name", "skein"),
        ("copyright", "The Skein authors"),
        ("information", "Licensed under the Apache License 2.0"),
    ]
}

/// Returns a text by which a client describes itself, within a bound.
pub(super) fn description(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(DESCRIPTION_BYTES_MAX)]).into_owned()
}

fn user_name(request: &RequestContext, credentials: &Credentials) -> String {
    match &request.principal {
        Principal::User(name) => name.to_string(),
        _ => credentials.claimed_user().unwrap_or_default().to_owned(),
    }
}
