//! The login of a connection. The client decides whether it logs in: by SASL, or else by its certificate, or not. After
//! SASL it may log in again on the same connection, before its token expires (KIP-368).

use std::{future, sync::Arc, time::Duration};

use bytes::Bytes;
use skein_kafka::{
    AnyRequest, AnyResponse, Header, Request, ResponseError, StrBytes,
    messages::{ApiKey, SaslAuthenticateResponse, SaslHandshakeResponse},
};
use skein_node_auth::{self as auth, Credentials};
use skein_node_config::{ListenerPolicy, LoginMethod, Logins};
use skein_node_env::{Env, clock, net::ConnectionInfo};
use skein_node_service::{
    Error, ErrorKind, OpenConnection, RequestContext, Service, ServiceSlot, listener::retry_while_unavailable,
};
use skein_proto::names::DEFAULT_NAMESPACE;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time,
};

use super::{
    closing::Closing,
    dispatch::{self, DecodedFrame},
    frames::{IDLE_MAX, Reader, Writer},
    sasl::{self, Claim, Mechanism, ScramExchange},
};

/// How long a SASL exchange may take, with the client's hashing.
const EXCHANGE_WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a client that is denied has to close first. kafka-python drops data that it reads together with EOF.
const LINGER_MAX: Duration = Duration::from_millis(250);
/// The longest lifetime of a login that a client is told. Clients convert it to nanoseconds, which may overflow.
const LIFETIME_MAX: Duration = Duration::from_hours(24);

/// A connection that is admitted to its namespace.
pub(super) struct AdmittedConnection {
    pub(super) service: Arc<Service>,
    pub(super) context: RequestContext,
    pub(super) admitted: OpenConnection,
}

/// A connection while it logs in.
pub(super) struct Login<'a, 'm, R, W> {
    env: &'a Env,
    service: Arc<Service>,
    reader: &'a mut Reader<'m, R>,
    writer: &'a mut Writer<'m, W>,
    /// The SaslAuthenticate that waits for its response. `None` in the first version of SASL, which has bare messages.
    asked: Option<Header>,
}

/// The parts of a new connection that admit it.
#[derive(Clone, Copy)]
pub(super) struct ConnectionGate<'a> {
    pub(super) info: &'a ConnectionInfo,
    pub(super) listener: &'a Arc<ListenerPolicy>,
    pub(super) admit: &'a (dyn Fn() -> bool + Send + Sync),
}

/// Why a client is not admitted.
enum LoginFailure {
    /// For a reason that will not pass, and that clients do not retry.
    Denied(String),
    Closing(Closing),
}

impl From<Closing> for LoginFailure {
    fn from(closing: Closing) -> Self {
        Self::Closing(closing)
    }
}

impl From<sasl::MalformedSasl> for LoginFailure {
    fn from(malformed: sasl::MalformedSasl) -> Self {
        Self::Denied(malformed.to_string())
    }
}

impl From<Error> for LoginFailure {
    fn from(error: Error) -> Self {
        // A throttle is among these: another client at the same address may have caused it.
        match error.kind() {
            ErrorKind::Unavailable | ErrorKind::ResourceExhausted => {
                Closing::Refused(error.to_string()).into()
            }
            _ => Self::Denied(error.to_string()),
        }
    }
}

impl<'a, 'm, R: AsyncRead + Unpin, W: AsyncWrite + Unpin> Login<'a, 'm, R, W> {
    pub(super) async fn run(
        env: &'a Env,
        slot: &'a ServiceSlot,
        gate: ConnectionGate<'a>,
        reader: &'a mut Reader<'m, R>,
        writer: &'a mut Writer<'m, W>,
    ) -> Result<AdmittedConnection, Closing> {
        let service = retry_while_unavailable(|| future::ready(slot.shared())).await;
        let service = service.map_err(|error| Closing::Refused(error.to_string()))?;
        let mut login = Self { env, service, reader, writer, asked: None };
        let outcome = login.log_in(slot, gate).await;
        login.conclude(outcome).await
    }

    /// Serves the SASL exchange with which a client renews its login. The next frame is its SaslHandshake.
    pub(super) async fn renew(
        env: &'a Env,
        service: &Arc<Service>,
        context: &RequestContext,
        reader: &'a mut Reader<'m, R>,
        writer: &'a mut Writer<'m, W>,
    ) -> Result<(), Closing> {
        let mut login = Self { env, service: Arc::clone(service), reader, writer, asked: None };
        let outcome = time::timeout(EXCHANGE_WAIT_MAX, login.log_in_again(context)).await;
        login.conclude(outcome.unwrap_or(Err(Closing::Stalled.into()))).await
    }

    /// Tells a client that is denied why that is.
    async fn conclude<T>(mut self, outcome: Result<T, LoginFailure>) -> Result<T, Closing> {
        match outcome {
            Ok(logged_in) => Ok(logged_in),
            Err(LoginFailure::Closing(closing)) => Err(closing),
            Err(LoginFailure::Denied(why)) => {
                if let Some(header) = self.asked.take() {
                    let refusal = SaslAuthenticateResponse::default()
                        .with_error_code(ResponseError::SaslAuthenticationFailed.code())
                        .with_error_message(Some(StrBytes::from_string(why.clone())));
                    self.respond(&header, refusal.into()).await?;
                    let _ = time::timeout(LINGER_MAX, self.reader.next(false)).await;
                }
                Err(Closing::Refused(why))
            }
        }
    }

    async fn log_in(
        &mut self,
        slot: &ServiceSlot,
        gate: ConnectionGate<'_>,
    ) -> Result<AdmittedConnection, LoginFailure> {
        // A client may keep a connection in reserve, and say no more than ApiVersions for minutes. If it needs no
        // SASL, that must not run into the deadline for logins.
        let certificate = gate.info.client_certificate.clone().map(Credentials::Certificate);
        let claim = certificate.map(|credentials| Claim { credentials, namespace: None });
        let logins = gate.listener.logins;
        let needs_sasl =
            claim.is_none() && (slot.requires_authentication() || !logins.allows(LoginMethod::Anonymous));
        let mut implicit = if needs_sasl { None } else { Some(self.enter(gate, claim).await) };
        loop {
            let frame = time::timeout(IDLE_MAX, self.reader.next(matches!(implicit, Some(Ok(_))))).await;
            let frame = frame.unwrap_or(Err(Closing::Ended))?;
            if !frame.is(ApiKey::ApiVersions) && !frame.is(ApiKey::SaslHandshake) {
                self.reader.put_back(frame);
                let missing =
                    "this port requires a login; set security.protocol to SASL_SSL, with a mechanism";
                return implicit.take().unwrap_or_else(|| Err(LoginFailure::Denied(missing.to_owned())));
            }
            match dispatch::decode(&self.service, frame.bytes).map_err(Closing::from)? {
                DecodedFrame::Answered(header, response) => self.respond(&header, response).await?,
                DecodedFrame::Request(header, AnyRequest::Basic(Request::SaslHandshake(request))) => {
                    drop(implicit);
                    let by_sasl = async {
                        let (claim, last_word) = self.exchange(&header, &request.mechanism, logins).await?;
                        let session = self.enter(gate, Some(claim)).await?;
                        self.send(last_word, self.service.login_lifetime(&session.context)).await?;
                        Ok(session)
                    };
                    return time::timeout(EXCHANGE_WAIT_MAX, by_sasl)
                        .await
                        .unwrap_or(Err(Closing::Stalled.into()));
                }
                DecodedFrame::Request(..) => unreachable!("the frame has the key of SaslHandshake"),
            }
        }
    }

    async fn log_in_again(&mut self, context: &RequestContext) -> Result<(), LoginFailure> {
        let frame = self.reader.next(false).await?.bytes;
        let (header, Request::SaslHandshake(request)) =
            skein_kafka::decode_request(frame).map_err(Closing::from)?
        else {
            unreachable!("the frame has the key of SaslHandshake");
        };
        let (Claim { credentials, namespace }, last_word) =
            self.exchange(&header, &request.mechanism, context.logins()).await?;
        if namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE) != context.namespace {
            return Err(LoginFailure::Denied("a connection cannot change its namespace".to_owned()));
        }
        let service = Arc::clone(&self.service);
        retry_while_unavailable(|| service.renew_login_with(context, &credentials)).await?;
        Ok(self.send(last_word, service.login_lifetime(context)).await?)
    }

    /// Returns the client's claim, and the last message, which is sent once the claim is verified.
    async fn exchange(
        &mut self,
        handshake: &Header,
        name: &str,
        logins: Logins,
    ) -> Result<(Claim, String), LoginFailure> {
        let mechanism =
            Mechanism::offered(logins).find(|(known, _)| *known == name).map(|(_, mechanism)| mechanism);
        let error_code = mechanism.map_or(ResponseError::UnsupportedSaslMechanism.code(), |_| 0);
        let offered = Mechanism::offered(logins).map(|(name, _)| StrBytes::from_static_str(name)).collect();
        let response = SaslHandshakeResponse::default().with_error_code(error_code).with_mechanisms(offered);
        self.respond(handshake, response.into()).await?;
        let mechanism = mechanism
            .ok_or_else(|| LoginFailure::Denied("this port does not offer the SASL mechanism".to_owned()))?;
        let is_bare = handshake.version == 0;
        let first = self.receive(is_bare).await?;
        Ok(match mechanism {
            Mechanism::Plain => (sasl::plain(&first)?, String::new()),
            Mechanism::OAuthBearer => (sasl::bearer(&first)?, String::new()),
            Mechanism::Scram(hash) => {
                let exchange = ScramExchange::begin(&first)?;
                let challenge = self.service.scram_challenge(exchange.user(), hash).await;
                let random = self.env.random();
                let exchange =
                    exchange.challenge(challenge, &format!("{:016x}{:016x}", random.u64(), random.u64()));
                self.send(exchange.server_first().to_owned(), None).await?;
                let (mut claim, last_word) = exchange.finish(&self.receive(is_bare).await?)?;
                if let Credentials::Scram(answer) = &mut claim.credentials {
                    answer.set_client_id(handshake.client_id.as_str());
                }
                (claim, last_word)
            }
        })
    }

    async fn enter(
        &mut self,
        ConnectionGate { info, listener, admit }: ConnectionGate<'_>,
        claim: Option<Claim>,
    ) -> Result<AdmittedConnection, LoginFailure> {
        let mut anonymous = RequestContext::anonymous(Some(listener), Some(info.remote_addr));
        anonymous.is_kafka = true;
        anonymous.evict = Some(info.closed.clone());
        let (credentials, namespace) = claim.map(|claim| (claim.credentials, claim.namespace)).unzip();
        if let Some(namespace) = namespace.flatten() {
            anonymous.namespace = namespace.into();
        }
        let service = Arc::clone(&self.service);
        let mut context =
            retry_while_unavailable(|| service.authenticate(anonymous.clone(), credentials.clone().map(Ok)))
                .await?;
        context.login = context.login.as_ref().map(auth::Login::renewable);
        let admitted = retry_while_unavailable(|| service.open_kafka_connection(&context)).await?;
        info.authenticated.cancel();
        if !admit() {
            return Err(Closing::Refused(
                "the node has as many connections as limits.connections_max".to_owned(),
            )
            .into());
        }
        Ok(AdmittedConnection { service, context, admitted })
    }

    /// Reads the client's next SASL message.
    async fn receive(&mut self, is_bare: bool) -> Result<Bytes, Closing> {
        let frame = self.reader.next(false).await?.bytes;
        if is_bare {
            return Ok(frame);
        }
        let (header, Request::SaslAuthenticate(request)) = skein_kafka::decode_request(frame)? else {
            return Err(Closing::Refused("the client has broken off its SASL exchange".to_owned()));
        };
        self.asked = Some(header);
        Ok(request.auth_bytes)
    }

    /// Answers that message. The last answer says how long the login lasts, if it expires.
    async fn send(&mut self, message: String, lifetime: Option<Duration>) -> Result<(), Closing> {
        let Some(header) = self.asked.take() else {
            self.writer.push_raw(message.as_bytes());
            return self.writer.flush().await;
        };
        // 0 means that it lasts for ever.
        let lifetime_ms = lifetime.map_or(0, |lifetime| clock::millis(lifetime.min(LIFETIME_MAX)).max(1));
        let response = SaslAuthenticateResponse::default().with_auth_bytes(message.into());
        self.respond(&header, response.with_session_lifetime_ms(lifetime_ms.cast_signed()).into()).await
    }

    async fn respond(&mut self, header: &Header, response: AnyResponse) -> Result<(), Closing> {
        self.writer.push(header, response).await?;
        self.writer.flush().await
    }
}
