//! The beginning of a connection: protocol header, login, limits and virtual host.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use futures::FutureExt as _;
use skein_amqp::{
    AMQPClass, Code, Exception, FRAME_BYTES_MIN, Frame, PROTOCOL_HEADER, Payload, encode,
    protocol::connection::{self, AMQPMethod as Method},
    types::{AMQPValue, FieldTable},
};
use skein_node_config::ListenerPolicy;
use skein_node_env::net::ConnectionInfo;
use skein_node_service::{
    ErrorKind, OpenConnection, Principal, RequestContext, Service,
    connection_stats::ConnectionStats,
    listener::{IncomingConnection, retry_while_unavailable},
};
use skein_proto::{limits, names, schema::node::Reason};
use tokio::time;

use super::{
    channels::during,
    context::{Capabilities, ChannelContext, Client},
    exceptions::go_elsewhere,
    sasl,
    shared::Shared,
    wire::Wire,
};

/// The protocol header that clients sent before the specification had its own.
const OLD_PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x01\x01\x00\x09";

/// The largest frame before the limits are agreed, as with RabbitMQ.
const FIRST_FRAME_BYTES_MAX: u32 = 8 << 10;

/// How long a handshake may take.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a refused client has to read why. Closing with unread bytes would reset the connection.
const LINGER: Duration = Duration::from_secs(1);

/// The length to which a client's description of itself is truncated.
const DESCRIPTION_BYTES_MAX: usize = 255;

/// The extensions of the protocol that nodes have.
const CAPABILITIES: [&str; 9] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "consumer_priorities",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];

/// A connection whose client may open channels.
pub(super) struct NegotiatedConnection {
    pub(super) wire: Wire,
    pub(super) info: ConnectionInfo,
    pub(super) context: ChannelContext,
    pub(super) tuned: connection::TuneOk,
    pub(super) admitted: OpenConnection,
}

struct Handshake<'a> {
    shared: &'a Shared,
    wire: Wire,
    info: ConnectionInfo,
    listener: Arc<ListenerPolicy>,
    stats: Arc<ConnectionStats>,
    frame_max: u32,
}

/// How a handshake ends that opens no connection.
enum Failure {
    /// Without another word.
    Silent,
    Refused(Exception),
    /// With the header of the protocol that the node speaks.
    OtherProtocol,
    ClosedByClient,
}

impl From<Exception> for Failure {
    fn from(exception: Exception) -> Self {
        Self::Refused(exception)
    }
}

/// Makes the handshake. `None` if the client has gone, or was refused.
pub(super) async fn open(shared: &Shared, incoming: IncomingConnection) -> Option<NegotiatedConnection> {
    let IncomingConnection { socket, info, listener, stats, lacks_tls, admit, .. } = incoming;
    let mut handshake = Handshake {
        shared,
        wire: Wire::new(socket),
        info,
        listener,
        stats,
        frame_max: FIRST_FRAME_BYTES_MAX,
    };
    match time::timeout(HANDSHAKE_WAIT_MAX, handshake.run(lacks_tls, &*admit)).await {
        Ok(Ok((context, tuned, admitted))) => Some(NegotiatedConnection {
            wire: handshake.wire,
            info: handshake.info,
            context,
            tuned,
            admitted,
        }),
        Ok(Err(failure)) => {
            handshake.end(failure).await;
            None
        }
        Err(_) => None,
    }
}

impl Handshake<'_> {
    async fn run(
        &mut self,
        lacks_tls: bool,
        admit: &(dyn Fn() -> bool + Send + Sync),
    ) -> Result<(ChannelContext, connection::TuneOk, OpenConnection), Failure> {
        let header = self.receive(|wire| Ok(wire.take_header())).await?;
        if ![PROTOCOL_HEADER, OLD_PROTOCOL_HEADER].contains(&&header) {
            return Err(Failure::OtherProtocol);
        }
        if lacks_tls {
            // Said at once: the client would answer `connection.start` with its password.
            let explanation = "this node speaks only TLS; connect with amqps:// and its certificate's CA";
            return Err(Exception::new(Code::AccessRefused, explanation).into());
        }
        let shared = self.shared;
        let service = retry_while_unavailable(|| std::future::ready(shared.slot.shared())).await;
        let service = service.map_err(|error| Exception::new(Code::ConnectionForced, error))?;
        let start = self.start().await?;
        let logged_in = match shared.shedding.refusal(&service, self.info.remote_addr.ip()) {
            Some(reason) => Err(go_elsewhere(&reason)),
            None => tokio::select! {
                biased;
                logged_in = log_in(shared, &service, &self.info, &self.listener, &start) => match logged_in {
                    Err(Failure::Refused(exception)) if exception.code() == Code::ConnectionForced => Err(exception),
                    logged_in => Ok(logged_in?),
                },
                exception = shared.unavailable() => Err(exception),
            },
        };
        let (mut request, mut client) = match logged_in {
            Ok(logged_in) => logged_in,
            Err(exception) => {
                // Clients take a close before `connection.tune` for a wrong password, which some never retry.
                self.tune().await?;
                self.next_method().await?;
                return Err(exception.during(connection::CLASS_ID, connection::Open::METHOD_ID).into());
            }
        };
        self.info.authenticated.cancel();
        request.stats = Some(Arc::clone(&self.stats));
        let has_slot = admit();
        let tuned = self.tune().await?;
        (self.frame_max, client.frame_max) = (tuned.frame_max, tuned.frame_max);
        let Method::Open(open) = self.next_method().await? else { return Err(unexpected("opening")) };
        let entered = match has_slot {
            true => enter(shared, &service, &mut request, open.virtual_host.as_str(), &client.user).await,
            false => {
                Err(Exception::new(Code::NotAllowed, "connection refused: node connection limit is reached"))
            }
        };
        let admitted = entered
            .map_err(|exception| exception.during(connection::CLASS_ID, connection::Open::METHOD_ID))?;
        self.send(Method::OpenOk(connection::OpenOk {}));
        let (output, env) = (self.wire.output.clone(), shared.env.clone());
        let context = ChannelContext::new(service, request, client, output, env, shared.counters.stripe());
        Ok((context, tuned, admitted))
    }

    async fn start(&mut self) -> Result<connection::StartOk, Failure> {
        let (config, certificate) = (&self.shared.config, self.info.client_certificate.clone());
        self.send(Method::Start(connection::Start {
            version_major: 0,
            version_minor: 9,
            server_properties: server_properties(&config.product, &config.version),
            mechanisms: sasl::mechanisms(self.listener.logins, certificate.as_ref()).into(),
            locales: "en_US".into(),
        }));
        let Method::StartOk(start) = self.next_method().await? else { return Err(unexpected("starting")) };
        Ok(start)
    }

    async fn tune(&mut self) -> Result<connection::TuneOk, Failure> {
        let config = &self.shared.config;
        let (channel_max, frame_max, heartbeat) = (config.channel_max, config.frame_max, config.heartbeat_s);
        self.send(Method::Tune(connection::Tune { channel_max, frame_max, heartbeat }));
        let Method::TuneOk(tuned) = self.next_method().await? else { return Err(unexpected("tuning")) };
        check_negotiated("frame_max", tuned.frame_max, FRAME_BYTES_MIN, frame_max)?;
        check_negotiated("channel_max", tuned.channel_max.into(), 1, channel_max.into())?;
        Ok(tuned)
    }

    async fn next_method(&mut self) -> Result<Method, Failure> {
        let frame_max = self.frame_max;
        loop {
            let Frame { channel, payload } =
                self.receive(|wire| wire.next_frame(frame_max).map_err(|bad| bad.exception)).await?;
            return match (channel, payload) {
                (0, Payload::Heartbeat) => continue,
                (0, Payload::Method(AMQPClass::Connection(Method::Close(_)))) => Err(Failure::ClosedByClient),
                (0, Payload::Method(AMQPClass::Connection(method))) => Ok(method),
                (_, other) => {
                    let exception = Exception::new(Code::UnexpectedFrame, "the connection is not open yet");
                    Err(during(exception, &other).into())
                }
            };
        }
    }

    /// Writes pending output, and reads until `take` returns a value.
    async fn receive<T>(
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

    async fn end(mut self, failure: Failure) {
        let is_answered = matches!(failure, Failure::Refused(_));
        match failure {
            Failure::Silent => {}
            Failure::Refused(exception) => {
                self.shared.errors.inc();
                if self.shared.warnings.allows() {
                    let (remote_addr, why) = (self.info.remote_addr, exception.text());
                    tracing::info!(%remote_addr, why, "an AMQP connection is refused");
                }
                self.wire.output.append_own(|out| encode::close(out, 0, &exception));
            }
            Failure::OtherProtocol => {
                self.wire.output.append_own(|out| out.extend_from_slice(PROTOCOL_HEADER));
            }
            Failure::ClosedByClient => self.send(Method::CloseOk(connection::CloseOk {})),
        }
        let last_words = async {
            while is_answered && !self.wire.is_garbled() {
                match self.next_method().await {
                    Ok(Method::CloseOk(_)) | Err(Failure::Silent) => break,
                    Err(Failure::ClosedByClient) => {
                        self.send(Method::CloseOk(connection::CloseOk {}));
                        break;
                    }
                    _ => {}
                }
            }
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
        };
        // However that ends, the connection is over.
        let _ = time::timeout(LINGER, last_words).await;
    }

    fn send(&self, method: Method) {
        self.wire.output.append_own(|out| encode::method(out, 0, &AMQPClass::Connection(method)));
    }
}

async fn log_in(
    shared: &Shared,
    service: &Service,
    info: &ConnectionInfo,
    listener: &Arc<ListenerPolicy>,
    start: &connection::StartOk,
) -> Result<(RequestContext, Client), Failure> {
    let (config, certificate) = (&shared.config, &info.client_certificate);
    let mut client = Client {
        message_bytes_max: config.message_bytes_max,
        consumer_timeout: config.consumer_timeout,
        ..describe_client(&start.client_properties)
    };
    let is_told = client.capabilities.authentication_failure_close;
    let refuse = |exception: Exception| match exception.code() {
        Code::AccessRefused if !is_told => Failure::Silent,
        _ => Failure::Refused(exception),
    };
    let mechanism = start.mechanism.as_str();
    let credentials =
        sasl::credentials(mechanism, start.response.as_bytes(), certificate.as_ref()).map_err(refuse)?;
    let mut anonymous = RequestContext::anonymous(Some(listener), Some(info.remote_addr));
    anonymous.evict = Some(info.closed.clone());
    let admits_guest = config.guest.admits(info.remote_addr);
    let request =
        retry_while_unavailable(|| service.log_in(anonymous.clone(), credentials.clone(), admits_guest))
            .await;
    let request = request.map_err(|error| match error.kind() {
        _ if error.reason_code() == Some(Reason::LoginThrottled) => {
            Exception::new(Code::ConnectionForced, error).into()
        }
        ErrorKind::Unavailable => Exception::new(Code::ConnectionForced, error).into(),
        ErrorKind::ResourceExhausted => Exception::new(Code::NotAllowed, error).into(),
        _ => refuse(sasl::refused(mechanism, error.message())),
    })?;
    client.user = match (&request.principal, credentials) {
        (Principal::User(name), _) => name.to_string(),
        (_, credentials) => credentials.claimed_user().unwrap_or_default().to_owned(),
    };
    Ok((request, client))
}

/// Admits a client to a virtual host.
async fn enter(
    shared: &Shared,
    service: &Service,
    request: &mut RequestContext,
    vhost: &str,
    user: &str,
) -> Result<OpenConnection, Exception> {
    if let Some(unavailable) = shared.unavailable().now_or_never() {
        return Err(unavailable);
    }
    let not_found = || Exception::new(Code::NotAllowed, format_args!("vhost {vhost} not found"));
    let namespace = names::namespace_of_vhost(vhost);
    if !limits::is_valid_name(namespace) {
        return Err(not_found());
    }
    request.namespace = namespace.to_owned().into();
    let request = &*request;
    retry_while_unavailable(|| service.open_connection(request)).await.map_err(|error| {
        match (error.reason_code(), error.kind()) {
            (Some(Reason::NamespaceNotFound), _) => not_found(),
            (_, ErrorKind::Unavailable) => Exception::new(Code::ConnectionForced, error),
            _ => {
                let explanation = format!("access to vhost '{vhost}' refused for user '{user}': {error}");
                Exception::new(Code::NotAllowed, explanation)
            }
        }
    })
}

fn server_properties(product: &str, version: &str) -> FieldTable {
    let (mut properties, mut capabilities) = (FieldTable::default(), FieldTable::default());
    for name in CAPABILITIES {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    let texts = [
        ("product", product),
        ("version", version),
        ("skein_version", env!("CARGO_PKG_VERSION")),
        ("platform", "Rust"),
        ("cluster_name", "skein"),
        ("copyright", "The Skein authors"),
        ("information", "Licensed under the Apache License 2.0"),
    ];
    for (name, text) in texts {
        properties.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    properties
}

fn describe_client(properties: &FieldTable) -> Client {
    let text = |name: &str| match properties.inner().get(name) {
        Some(AMQPValue::LongString(text)) => {
            String::from_utf8_lossy(&text.as_bytes()[..text.len().min(DESCRIPTION_BYTES_MAX)]).into_owned()
        }
        _ => String::new(),
    };
    let has = |name: &str| match properties.inner().get("capabilities") {
        Some(AMQPValue::FieldTable(table)) => table.inner().get(name) == Some(&AMQPValue::Boolean(true)),
        _ => false,
    };
    let capabilities = Capabilities {
        consumer_cancel_notify: has("consumer_cancel_notify"),
        connection_blocked: has("connection.blocked"),
        authentication_failure_close: has("authentication_failure_close"),
    };
    Client { product: text("product"), name: text("connection_name"), capabilities, ..Client::default() }
}

fn check_negotiated(field: &str, value: u32, min: u32, max: u32) -> Result<(), Exception> {
    let explanation = match value {
        0 => format!("negotiated {field} = 0 (no limit) is higher than the maximum allowed value ({max})"),
        _ if value > max => {
            format!("negotiated {field} = {value} is higher than the maximum allowed value ({max})")
        }
        _ if value < min => {
            format!("negotiated {field} = {value} is lower than the minimum allowed value ({min})")
        }
        _ => return Ok(()),
    };
    Err(Exception::new(Code::NotAllowed, explanation)
        .during(connection::CLASS_ID, connection::Tune::METHOD_ID))
}

fn unexpected(state: &str) -> Failure {
    Exception::new(Code::ChannelError, format_args!("unexpected method in connection state {state}")).into()
}
