//! Publishers and consumers of either version of the protocol.

use std::{net::SocketAddr, ops::RangeInclusive};

use anyhow::{Result, bail};
use bytes::Bytes;
use skein_amqp::{Ack, Payload, Published, encode};
use skein_amqp1::{
    address::of_queue,
    frame::{Body, Outcome},
    types::performatives::Attach,
};
use skein_cluster_tests::amqp1::{self, Event, frames};
use tokio::net::TcpStream;

use crate::client::{Client, FRAMING};

/// A consumer's prefetch, or its credit.
pub(crate) const PREFETCH: u16 = 2_000;

const LINK: u32 = 0;

type ClientV1 = Box<amqp1::Client<TcpStream>>;

/// A connection, and the messages that it repeats.
pub(crate) enum Publisher {
    V0(Client, Vec<Published>),
    V1(ClientV1, Bytes),
}

impl Publisher {
    pub(crate) async fn connect_v1(node: SocketAddr, queue: &str, body: &[u8]) -> Result<Self> {
        let mut client = attach(node, &frames::sender(LINK, &of_queue(queue))).await?;
        while client.session.links[&LINK].credit() == 0 {
            client.next_event().await?.unless_ended()?;
        }
        Ok(Self::V1(client, frames::message(body)))
    }

    /// Buffers the message with this number. Numbers begin at 0.
    pub(crate) fn push(&mut self, number: usize) {
        match self {
            Self::V0(client, messages) => {
                encode::publish(&mut client.output, FRAMING, &messages[number % messages.len()]);
            }
            Self::V1(client, message) => _ = client.send(LINK, message.clone()),
        }
    }

    pub(crate) async fn send(&mut self) -> Result<()> {
        match self {
            Self::V0(client, _) => client.send().await,
            Self::V1(client, _) => Ok(client.flush().await?),
        }
    }

    /// Waits for more input. Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<()> {
        match self {
            Self::V0(client, _) => client.receive().await,
            Self::V1(client, _) => Ok(client.exchange().await?),
        }
    }

    /// Returns the numbers of the messages in the next confirm that has arrived.
    pub(crate) fn next_confirm(&mut self) -> Result<Option<RangeInclusive<usize>>> {
        match self {
            Self::V0(client, _) => {
                let Some(frame) = client.next_frame()? else { return Ok(None) };
                let Payload::Ack(Ack { delivery_tag, multiple }) = frame else {
                    bail!("no confirm: {frame:?}")
                };
                let last = usize::try_from(delivery_tag - 1)?;
                Ok(Some(if multiple { 0 } else { last }..=last))
            }
            Self::V1(client, _) => loop {
                match client.decode_event()? {
                    Some(Event::Frame(Body::Disposition(it))) if it.outcome == Some(Outcome::Accepted) => {
                        return Ok(Some(it.first as usize..=it.last as usize));
                    }
                    Some(Event::Frame(Body::Flow(_) | Body::Heartbeat)) => {}
                    Some(other) => bail!("no confirm: {other:?}"),
                    None => return Ok(None),
                }
            },
        }
    }
}

pub(crate) enum Consumer {
    V0(Client),
    V1(ClientV1),
}

impl Consumer {
    pub(crate) async fn connect_v1(node: SocketAddr, queue: &str) -> Result<Self> {
        attach(node, &frames::receiver(LINK, &of_queue(queue))).await.map(Self::V1)
    }

    /// Waits for input, and returns how many messages it had. Acks each individually, as most applications do.
    pub(crate) async fn consume(&mut self) -> Result<u64> {
        let mut count = 0;
        match self {
            Self::V0(client) => {
                client.exchange().await?;
                while let Some(frame) = client.next_frame()? {
                    if let Payload::Deliver(deliver) = frame {
                        encode::ack(&mut client.output, FRAMING.channel, deliver.delivery_tag, false);
                        count += 1;
                    }
                }
            }
            Self::V1(client) => {
                if client.session.links[&LINK].credit() <= i32::from(PREFETCH / 2) {
                    client.credit(LINK, PREFETCH.into());
                }
                client.exchange().await?;
                while let Some(event) = client.decode_event()? {
                    if let Event::Delivery(delivery) = event.unless_ended()? {
                        client.accept(delivery.id);
                        count += 1;
                    }
                }
            }
        }
        Ok(count)
    }
}

async fn attach(node: SocketAddr, link: &Attach) -> Result<ClientV1> {
    let socket = TcpStream::connect(node).await?;
    socket.set_nodelay(true)?;
    let mut client = amqp1::Client::guest(socket, &frames::open(), &frames::begin()).await?;
    client.attach(link).await?;
    Ok(Box::new(client))
}
