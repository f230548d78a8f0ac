//! The beginning of a connection: login, limits and virtual host.

use skein_amqp::{
    AMQPClass, Code, Exception, FRAME_BYTES_MIN, Frame, PROTOCOL_HEADER, Payload, encode,
    protocol::connection::{self, AMQPMethod as Method},
    types::{AMQPValue, FieldTable},
};
use skein_node_service::OpenConnection;
use tokio::time::{self, Instant};

use super::{channels::during, frames::Frames};
use crate::{
    connection::Connection,
    context::{Capabilities, ChannelContext, Client},
    handshake::{FIRST_FRAME_BYTES_MAX, Failure, Handshake, LINGER, ONLY_TLS, describe_node, description},
    liveness::Liveness,
};

/// The protocol header that clients sent before the specification had its own.
const OLD_PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x01\x01\x00\x09";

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

struct Negotiation {
    handshake: Handshake,
    frame_max: u32,
}

/// Makes the handshake. `None` if the client has gone, or was refused.
pub(crate) async fn open(handshake: Handshake, header: [u8; 8]) -> Option<Box<Connection>> {
    let (deadline, mut negotiation) =
        (handshake.deadline, Negotiation { handshake, frame_max: FIRST_FRAME_BYTES_MAX });
    match time::timeout_at(deadline, negotiation.run(header)).await.ok()? {
        Ok((context, tuned, admitted)) => {
            let frames = Box::new(Frames::new(&negotiation.handshake.shared, &context, tuned.channel_max));
            let liveness = Liveness::new(tuned.heartbeat, Instant::now());
            Some(Connection::boxed(negotiation.handshake, context, admitted, liveness, frames))
        }
        Err(failure) => {
            // However that ends, the connection is over.
            let _ = time::timeout(LINGER, negotiation.end(failure)).await;
            None
        }
    }
}

impl Negotiation {
    async fn run(
        &mut self,
        header: [u8; 8],
    ) -> Result<(ChannelContext, connection::TuneOk, OpenConnection), Failure> {
        if ![PROTOCOL_HEADER, OLD_PROTOCOL_HEADER].contains(&&header) {
            self.handshake.send_header(*PROTOCOL_HEADER);
            return Err(Failure::Silent);
        } else if self.handshake.lacks_tls {
            // Said at once: the client would answer `connection.start` with its password.
            return Err(Exception::new(Code::AccessRefused, ONLY_TLS).into());
        }
        let service = self.handshake.service().await?;
        let start = self.start().await?;
        let mut client = describe_client(&start.client_properties);
        let of_open =
            |exception: Exception| exception.during(connection::CLASS_ID, connection::Open::METHOD_ID);
        let login =
            match self.handshake.log_in(service, start.mechanism.as_str(), start.response.as_bytes()).await {
                Ok(login) => login,
                Err(exception) => {
                    return Err(match exception.code() {
                        Code::ConnectionForced => {
                            // Clients take an earlier close for a wrong password, which some never retry.
                            self.tune().await?;
                            self.next_method().await?;
                            of_open(exception).into()
                        }
                        Code::AccessRefused if !client.capabilities.authentication_failure_close => {
                            Failure::Silent
                        }
                        _ => exception.into(),
                    });
                }
            };
        let tuned = self.tune().await?;
        (self.frame_max, client.frame_max) = (tuned.frame_max, tuned.frame_max);
        client.consumer_timeout = self.handshake.shared.config.consumer_timeout;
        let Method::Open(open) = self.next_method().await? else { return Err(unexpected("opening")) };
        let entered = self.handshake.enter(login, client, open.virtual_host.as_str(), Code::NotAllowed).await;
        let (context, admitted) = entered.map_err(of_open)?;
        self.send(Method::OpenOk(connection::OpenOk {}));
        Ok((context, tuned, admitted))
    }

    async fn start(&mut self) -> Result<connection::StartOk, Failure> {
        let config = &self.handshake.shared.config;
        self.send(Method::Start(connection::Start {
            version_major: 0,
            version_minor: 9,
            server_properties: server_properties(&config.product, &config.version),
            mechanisms: self.handshake.mechanisms(self.handshake.info.client_certificate.as_ref()).into(),
            locales: "en_US".into(),
        }));
        let Method::StartOk(start) = self.next_method().await? else { return Err(unexpected("starting")) };
        Ok(start)
    }

    async fn tune(&mut self) -> Result<connection::TuneOk, Failure> {
        let config = &self.handshake.shared.config;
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
            let Frame { channel, payload } = self
                .handshake
                .receive(|wire| wire.next_frame(frame_max).map_err(|bad| bad.exception))
                .await?;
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

    async fn end(mut self, failure: Failure) {
        let is_answered = matches!(failure, Failure::Refused(_));
        match failure {
            Failure::Silent => {}
            Failure::Refused(exception) => {
                self.handshake.report(exception.text());
                self.handshake.wire.output.append_own(|out| encode::close(out, 0, &exception));
            }
            Failure::ClosedByClient => self.send(Method::CloseOk(connection::CloseOk {})),
        }
        while is_answered && !self.handshake.wire.is_garbled() {
            match self.next_method().await {
                Ok(Method::CloseOk(_)) | Err(Failure::Silent) => break,
                Err(Failure::ClosedByClient) => {
                    self.send(Method::CloseOk(connection::CloseOk {}));
                    break;
                }
                _ => {}
            }
        }
        self.handshake.linger().await;
    }

    fn send(&self, method: Method) {
        self.handshake.wire.output.append_own(|out| encode::method(out, 0, &AMQPClass::Connection(method)));
    }
}

fn server_properties(product: &str, version: &str) -> FieldTable {
    let (mut properties, mut capabilities) = (FieldTable::default(), FieldTable::default());
    for name in CAPABILITIES {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    for (name, text) in describe_node(product, version) {
        properties.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    properties
}

fn describe_client(properties: &FieldTable) -> Client {
    let text = |name: &str| match properties.inner().get(name) {
        Some(AMQPValue::LongString(text)) => description(text.as_bytes()),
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
