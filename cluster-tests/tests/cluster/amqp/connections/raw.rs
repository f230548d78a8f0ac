//! Tests use this raw AMQP client to send arbitrary frames.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use skein_amqp::{
    AMQPClass, FRAME_BYTES_MAX, Frame, Framing, PROTOCOL_HEADER, Payload, Published, encode,
    protocol::{channel, connection, queue},
    types::{AMQPValue, FieldTable},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

/// Timeout for any one response.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

pub(super) const TUNED: connection::TuneOk =
    connection::TuneOk { channel_max: 3, frame_max: 4_096, heartbeat: 0 };

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub(super) struct Raw {
    stream: Box<dyn Stream>,
    received: BytesMut,
}

impl Raw {
    pub(super) fn over(stream: Box<dyn Stream>) -> Self {
        Self { stream, received: BytesMut::new() }
    }

    pub(super) async fn connect(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self::over(Box::new(stream)))
    }

    /// Returns a guest's connection, with channel 1 open.
    pub(super) async fn guest(address: SocketAddr) -> Result<Self> {
        let mut raw = Self::connect(address).await?;
        raw.open("PLAIN", b"\0guest\0guest", TUNED, "/").await?;
        Ok(raw)
    }

    /// Makes the handshake and opens channel 1. A refusal is an error that begins with its code.
    pub(super) async fn open(
        &mut self,
        mechanism: &str,
        response: &[u8],
        tuned: connection::TuneOk,
        vhost: &str,
    ) -> Result<connection::Start> {
        use connection::AMQPMethod as Method;

        self.write(PROTOCOL_HEADER).await?;
        let AMQPClass::Connection(Method::Start(start)) = self.answer().await? else { bail!("no start") };
        let (mut client_properties, mut capabilities) = (FieldTable::default(), FieldTable::default());
        for name in ["authentication_failure_close", "connection.blocked"] {
            capabilities.insert(name.into(), AMQPValue::Boolean(true));
        }
        client_properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
        let (mechanism, response, locale) = (mechanism.into(), response.into(), "en_US".into());
        let login = connection::StartOk { client_properties, mechanism, response, locale };
        self.call(0, AMQPClass::Connection(Method::StartOk(login))).await?;
        self.write(&method(0, &AMQPClass::Connection(Method::TuneOk(tuned)))).await?;
        self.call(0, AMQPClass::Connection(Method::Open(connection::Open { virtual_host: vhost.into() })))
            .await?;
        self.call(1, open_channel()).await?;
        Ok(start)
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    pub(super) async fn call(&mut self, channel: u16, request: AMQPClass) -> Result<AMQPClass> {
        self.write(&method(channel, &request)).await?;
        self.answer().await
    }

    /// Returns the next method. A close is an error, such as `channel 1: 404 in 50.10: NOT_FOUND - …`.
    pub(super) async fn answer(&mut self) -> Result<AMQPClass> {
        loop {
            let Frame { channel, payload } = self.frame().await?.context("the node has hung up")?;
            match payload {
                Payload::Heartbeat => {}
                Payload::Method(
                    AMQPClass::Connection(connection::AMQPMethod::Close(connection::Close {
                        reply_code,
                        reply_text,
                        class_id,
                        method_id,
                    }))
                    | AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close {
                        reply_code,
                        reply_text,
                        class_id,
                        method_id,
                    })),
                ) => bail!("channel {channel}: {reply_code} in {class_id}.{method_id}: {reply_text}"),
                Payload::Method(method) => return Ok(method),
                other => bail!("expected a method, got {other:?}"),
            }
        }
    }

    /// Returns the next frame; `None` once the node has closed the connection.
    pub(super) async fn frame(&mut self) -> Result<Option<Frame>> {
        loop {
            if let Some(frame) = skein_amqp::decode(&mut self.received, FRAME_BYTES_MAX)? {
                return Ok(Some(frame));
            }
            if !self.read().await? {
                return Ok(None);
            }
        }
    }

    /// Returns all bytes that arrive until the node closes the connection.
    pub(super) async fn rest(&mut self) -> Result<Bytes> {
        while self.read().await? {}
        Ok(self.received.split().freeze())
    }

    /// Returns the number of ready messages of a queue.
    pub(super) async fn count(&mut self, name: &str) -> Result<u32> {
        match self.call(1, declare(queue::Declare { passive: true, ..named(name) })).await? {
            AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) => Ok(declared.message_count),
            other => bail!("expected declare-ok, got {other:?}"),
        }
    }

    /// Answers the close of channel 1, and opens it again.
    pub(super) async fn reopen(&mut self) -> Result<()> {
        self.write(&method(1, &AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {}))))
            .await?;
        self.call(1, open_channel()).await.map(drop)
    }

    async fn read(&mut self) -> Result<bool> {
        let read = time::timeout(ANSWER_LIMIT, self.stream.read_buf(&mut self.received)).await;
        Ok(read.context("the node says nothing")?.is_ok_and(|count| count > 0))
    }
}

/// Checks that `outcome` is an error whose text starts with `beginning`.
pub(super) fn refused<T: std::fmt::Debug>(outcome: Result<T>, beginning: &str) -> Result<()> {
    match outcome {
        Ok(answer) => bail!("expected {beginning:?}, got {answer:?}"),
        Err(error) => {
            ensure!(error.to_string().starts_with(beginning), "expected {beginning:?}, got {error:#}");
        }
    }
    Ok(())
}

pub(super) fn frame(frame_type: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    let mut out = vec![frame_type];
    out.put_u16(channel);
    out.put_u32(payload.len() as u32);
    out.put_slice(payload);
    out.put_u8(0xce);
    out
}

pub(super) fn method(channel: u16, method: &AMQPClass) -> Vec<u8> {
    let mut out = BytesMut::new();
    encode::method(&mut out, channel, method);
    out.to_vec()
}

/// Returns the frames of a message without properties.
pub(super) fn publish(channel: u16, exchange: &str, key: &str, body: &[u8]) -> Vec<u8> {
    let [exchange, routing_key, properties, body] =
        [exchange.as_bytes(), key.as_bytes(), &[0, 0], body].map(Bytes::copy_from_slice);
    let message = Published { exchange, routing_key, mandatory: false, properties, body };
    let mut out = BytesMut::new();
    encode::publish(&mut out, Framing { channel, frame_max: TUNED.frame_max }, &message);
    out.to_vec()
}

pub(super) fn named(name: &str) -> queue::Declare {
    queue::Declare { queue: name.into(), ..queue::Declare::default() }
}

pub(super) const fn declare(declare: queue::Declare) -> AMQPClass {
    AMQPClass::Queue(queue::AMQPMethod::Declare(declare))
}

pub(super) const fn open_channel() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))
}

pub(super) fn close_channel() -> AMQPClass {
    AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close::default()))
}

pub(super) fn close_connection() -> AMQPClass {
    AMQPClass::Connection(connection::AMQPMethod::Close(connection::Close::default()))
}
