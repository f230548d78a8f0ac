//! A minimal AMQP client, so that a benchmark measures the broker and not the client.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use bytes::BytesMut;
use skein_amqp::{
    AMQPClass, FRAME_BYTES_MAX, Framing, PROTOCOL_HEADER, Payload, decode, encode,
    protocol::{channel, connection},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// The only channel.
pub(crate) const FRAMING: Framing = Framing { channel: 1, frame_max: FRAME_BYTES_MAX };

/// One connection of `guest`, without heartbeats.
pub(crate) struct Client {
    socket: TcpStream,
    input: BytesMut,
    /// The output that the next [`Self::exchange`] sends.
    pub(crate) output: BytesMut,
    read_bytes: usize,
}

impl Client {
    /// Connects, and opens the channel. Each read reserves `read_bytes` of buffer space.
    pub(crate) async fn connect(address: SocketAddr, read_bytes: usize) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut client =
            Self { socket, input: BytesMut::new(), output: PROTOCOL_HEADER[..].into(), read_bytes };
        client.answer().await?;
        let (mechanism, response, locale) = ("PLAIN".into(), "\0guest\0guest".into(), "en_US".into());
        let start = connection::StartOk { mechanism, response, locale, ..Default::default() };
        let tune = connection::TuneOk { channel_max: 1, frame_max: FRAME_BYTES_MAX, heartbeat: 0 };
        let open = connection::Open { virtual_host: "/".into() };
        encode::method(&mut client.output, 0, &AMQPClass::Connection(connection::AMQPMethod::StartOk(start)));
        client.answer().await?;
        encode::method(&mut client.output, 0, &AMQPClass::Connection(connection::AMQPMethod::TuneOk(tune)));
        encode::method(&mut client.output, 0, &AMQPClass::Connection(connection::AMQPMethod::Open(open)));
        client.answer().await?;
        client.call(&AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}))).await?;
        Ok(client)
    }

    /// Sends a method, and waits for its answer.
    pub(crate) async fn call(&mut self, method: &AMQPClass) -> Result<()> {
        encode::method(&mut self.output, FRAMING.channel, method);
        self.answer().await
    }

    /// Sends the output, and waits for more input.
    pub(crate) async fn exchange(&mut self) -> Result<()> {
        self.send().await?;
        self.receive().await
    }

    /// Sends the output.
    pub(crate) async fn send(&mut self) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Waits for more input. Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<()> {
        self.input.reserve(self.read_bytes);
        ensure!(self.socket.read_buf(&mut self.input).await? > 0, "the broker has closed the connection");
        Ok(())
    }

    /// Returns the next frame that has arrived.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Payload>> {
        match decode(&mut self.input, FRAME_BYTES_MAX)?.map(|frame| frame.payload) {
            Some(Payload::Method(
                close @ (AMQPClass::Connection(connection::AMQPMethod::Close(_))
                | AMQPClass::Channel(channel::AMQPMethod::Close(_))),
            )) => bail!("{close:?}"),
            payload => Ok(payload),
        }
    }

    async fn answer(&mut self) -> Result<()> {
        while self.next_frame()?.is_none() {
            self.exchange().await?;
        }
        Ok(())
    }
}
