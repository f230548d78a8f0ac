//! A Kafka client that sends one request at a time, with a third-party codec.

mod offsets;
mod quotas;
mod records;
mod routing;
mod scram;
mod share;
mod transactional;

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
pub use kafka_protocol::{ResponseError, messages, protocol::StrBytes, records::Record};
use kafka_protocol::{
    messages::{
        RequestHeader, ResponseHeader, SaslAuthenticateRequest, SaslAuthenticateResponse,
        SaslHandshakeRequest, TopicName,
    },
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, Request},
};
use skein_client::connector::Stream;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

pub use self::{
    records::{Sequenced, batch, record, records_in},
    routing::{coordinator, create_topic, leader},
    share::ShareSession,
    transactional::Transactional,
};
use crate::{cluster::Cluster, tls::Connector};

/// A connection to one node.
pub struct Connection {
    stream: Box<dyn Stream>,
    client_id: StrBytes,
    sent: i32,
    received: i32,
}

/// Converts a string to the type that requests use.
pub fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Converts a topic name to the type that requests use.
pub fn topic(name: &str) -> TopicName {
    TopicName(text(name))
}

/// Connects to a node, with TLS if the cluster is secure, and does not log in.
///
/// # Errors
/// When the node does not accept the connection.
pub async fn connect(cluster: &Cluster, node_id: u64) -> Result<Connection> {
    let tls = cluster.security().map(|security| security.connector(None)).transpose()?;
    Connection::open(cluster.kafka_address(node_id)?, tls.as_ref()).await
}

impl Connection {
    /// Connects to an address.
    ///
    /// # Errors
    /// When the connection is not accepted.
    pub async fn open(address: SocketAddr, tls: Option<&Connector>) -> Result<Self> {
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(tls.connect(&address.ip().to_string(), address.port()).await?),
            None => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
        };
        Ok(Self::over(stream))
    }

    /// Speaks over a stream that is connected already.
    pub fn over(stream: Box<dyn Stream>) -> Self {
        Self { stream, client_id: text("cluster-tests"), sent: 0, received: 0 }
    }

    /// Sets the client id for requests.
    #[must_use]
    pub fn with_client_id(self, client_id: &str) -> Self {
        Self { client_id: text(client_id), ..self }
    }

    /// Logs in by SASL PLAIN.
    ///
    /// # Errors
    /// When the node refuses, with its message.
    pub async fn log_in(&mut self, user: &str, password: &str) -> Result<()> {
        self.call(1, &SaslHandshakeRequest::default().with_mechanism(text("PLAIN"))).await?;
        self.authenticate(format!("\0{user}\0{password}")).await.map(drop)
    }

    /// Logs in by SASL OAUTHBEARER, or reauthenticates. Returns the session's lifetime in milliseconds.
    ///
    /// # Errors
    /// When the node refuses, with its message.
    pub async fn log_in_by_token(&mut self, token: &str) -> Result<i64> {
        self.call(1, &SaslHandshakeRequest::default().with_mechanism(text("OAUTHBEARER"))).await?;
        Ok(self.sasl_step(format!("n,,\u{1}auth=Bearer {token}\u{1}\u{1}")).await?.session_lifetime_ms)
    }

    /// Makes one step of a SASL exchange.
    ///
    /// # Errors
    /// When the node refuses, with its message.
    pub async fn authenticate(&mut self, message: String) -> Result<Bytes> {
        Ok(self.sasl_step(message).await?.auth_bytes)
    }

    async fn sasl_step(&mut self, message: String) -> Result<SaslAuthenticateResponse> {
        let answer =
            self.call(2, &SaslAuthenticateRequest::default().with_auth_bytes(message.into())).await?;
        ensure!(answer.error_code == 0, "{}", answer.error_message.unwrap_or_default().as_str());
        Ok(answer)
    }

    /// Sends a request, and reads its response.
    ///
    /// # Errors
    /// When the connection ends, or the response is malformed.
    pub async fn call<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response> {
        self.send(version, request).await?;
        self.receive::<R>(version).await
    }

    /// Sends a request. Its response, if it has one, is left for [`Self::receive`].
    ///
    /// # Errors
    /// When the connection ends, or the request has fields that the version lacks.
    pub async fn send<R: Request>(&mut self, version: i16, request: &R) -> Result<()> {
        self.sent += 1;
        let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
        let header = header.with_correlation_id(self.sent).with_client_id(Some(self.client_id.clone()));
        let mut frame = BytesMut::new();
        header.encode(&mut frame, R::header_version(version))?;
        request.encode(&mut frame, version)?;
        self.send_frame(&frame).await
    }

    /// Reads the next response, which must answer a later request than the previous response did.
    ///
    /// # Errors
    /// When the connection ends, or the response is malformed.
    pub async fn receive<R: Request>(&mut self, version: i16) -> Result<R::Response> {
        let mut frame = self.receive_frame().await?;
        let header = ResponseHeader::decode(&mut frame, R::Response::header_version(version))?;
        ensure!(
            (self.received + 1..=self.sent).contains(&header.correlation_id),
            "a response is out of order"
        );
        self.received = header.correlation_id;
        let response = R::Response::decode(&mut frame, version)?;
        ensure!(frame.is_empty(), "{} bytes follow the response", frame.len());
        Ok(response)
    }

    /// Sends arbitrary bytes with a length prefix.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn send_frame(&mut self, frame: &[u8]) -> Result<()> {
        let mut framed = Vec::with_capacity(4 + frame.len());
        framed.put_i32(frame.len().try_into()?);
        framed.extend_from_slice(frame);
        self.send_bytes(&framed).await
    }

    /// Sends any bytes.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads the next frame, without its length.
    ///
    /// # Errors
    /// When the connection ends.
    pub async fn receive_frame(&mut self) -> Result<Bytes> {
        let length = self.stream.read_u32().await.context("the node has closed the connection")?;
        let mut frame = vec![0; length as usize];
        self.stream.read_exact(&mut frame).await?;
        Ok(frame.into())
    }
}
