//! A client of one channel, on the project's codec, since stock clients need threads and real sockets.
//!
//! The errors that a fault may cause are [`io::Error`]s. Any other error means that a guarantee was violated.

use std::{io, time::Duration};

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use skein_amqp::{
    AMQPClass, Code, FRAME_BYTES_MAX, Framing, PROTOCOL_HEADER, Payload, Publish, Published, decode, encode,
    protocol::{
        channel,
        connection::{self, AMQPMethod as Method},
    },
};
use skein_node_env::net::{Network as _, Socket};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time,
};

use crate::{
    network::{Host, Interface, address},
    trace,
    world::AMQP_PORT,
};

const CHANNEL: u16 = 1;
pub(super) const CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// After this time without an answer, the client tries another node.
pub(super) const ANSWER_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
    /// Buffered frames, which the next read sends first.
    output: BytesMut,
}

impl Connection {
    pub(super) async fn open(network: &Interface, node: Host) -> Result<Self> {
        let socket = network.connect(&address(node, AMQP_PORT).to_string(), CONNECT_LIMIT).await?;
        let mut this = Self { socket, input: BytesMut::new(), output: PROTOCOL_HEADER[..].into() };
        time::timeout(CONNECT_LIMIT, this.next()).await.map_err(io::Error::from)??;
        let (mechanism, response, locale) = ("PLAIN".into(), "\0guest\0guest".into(), "en_US".into());
        let start = connection::StartOk { mechanism, response, locale, ..Default::default() };
        this.call(&AMQPClass::Connection(Method::StartOk(start))).await?;
        let tune = connection::TuneOk { channel_max: CHANNEL, frame_max: FRAME_BYTES_MAX, heartbeat: 0 };
        this.send(&AMQPClass::Connection(Method::TuneOk(tune)));
        this.call(&AMQPClass::Connection(Method::Open(connection::Open { virtual_host: "/".into() })))
            .await?;
        this.call(&AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await?;
        Ok(this)
    }

    pub(super) fn send(&mut self, method: &AMQPClass) {
        let channel = if matches!(method, AMQPClass::Connection(_)) { 0 } else { CHANNEL };
        encode::method(&mut self.output, channel, method);
    }

    pub(super) fn publish(&mut self, exchange: &'static str, body: String) {
        let to = Publish { exchange: exchange.into(), mandatory: true, ..Publish::default() };
        self.push(&Published::new(to, Bytes::from_static(&[0, 0]), body.into()));
    }

    pub(super) fn publish_delayed(&mut self, exchange: &'static str, body: String, delay: Duration) {
        let delay_ms = u32::try_from(delay.as_millis()).expect("a lifetime takes minutes").to_be_bytes();
        // The flag of the headers, the length of their table, and its one entry.
        let properties = [&b"\x20\x00\x00\x00\x00\x0d\x07x-delayI"[..], &delay_ms].concat();
        let to = Publish { exchange: exchange.into(), ..Publish::default() };
        self.push(&Published::new(to, properties.into(), body.into()));
    }

    fn push(&mut self, message: &Published) {
        encode::publish(&mut self.output, Framing { channel: CHANNEL, frame_max: FRAME_BYTES_MAX }, message);
    }

    /// Sends a method, and waits for its `-ok`.
    pub(super) async fn call(&mut self, method: &AMQPClass) -> Result<()> {
        self.send(method);
        match self.next().await? {
            Payload::Method(answer) if answer.get_amqp_class_id() == method.get_amqp_class_id() => Ok(()),
            other => bail!("{method:?} was answered with {other:?}"),
        }
    }

    /// Reads the content that follows a delivery's method.
    pub(super) async fn body(&mut self) -> Result<String> {
        match (self.next().await?, self.next().await?) {
            (Payload::Header(_), Payload::Body(body)) => Ok(String::from_utf8(body.into())?),
            other => bail!("{other:?} is no content"),
        }
    }

    /// Closes the channel or the connection, and skips confirms and deliveries until the `close-ok`.
    pub(super) async fn close(&mut self) -> Result<()> {
        self.send(&if rand::random() {
            AMQPClass::Connection(Method::Close(connection::Close::default()))
        } else {
            AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close::default()))
        });
        loop {
            match self.next().await? {
                Payload::Method(
                    AMQPClass::Connection(Method::CloseOk(_))
                    | AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)),
                ) => return Ok(()),
                Payload::Method(other) => bail!("a close was answered with {other:?}"),
                _ => {}
            }
        }
    }

    /// Returns the next frame. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Payload> {
        match time::timeout(ANSWER_LIMIT, self.read()).await.map_err(io::Error::from)?? {
            Payload::Method(AMQPClass::Connection(Method::Close(close)))
                if close.reply_code == Code::ConnectionForced.number() =>
            {
                trace::count("AMQP connections forced", 1);
                Err(io::Error::other(close.reply_text.to_string()).into())
            }
            Payload::Method(
                close @ (AMQPClass::Connection(Method::Close(_))
                | AMQPClass::Channel(channel::AMQPMethod::Close(_))),
            ) => bail!("the node sent {close:?}"),
            payload => Ok(payload),
        }
    }

    async fn read(&mut self) -> Result<Payload> {
        self.socket.write_all_buf(&mut self.output).await?;
        loop {
            if let Some(frame) = decode(&mut self.input, FRAME_BYTES_MAX)? {
                return Ok(frame.payload);
            }
            if self.socket.read_buf(&mut self.input).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }
}
