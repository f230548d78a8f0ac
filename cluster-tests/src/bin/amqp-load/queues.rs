//! Declares and deletes the queues and the exchange of a load, and connects its clients.

use std::net::SocketAddr;

use anyhow::Result;
use bytes::Bytes;
use skein_amqp::{
    AMQPClass, Publish, Published,
    protocol::{basic, confirm, exchange, queue},
    types::{AMQPValue, FieldTable},
};

use crate::{
    Arguments,
    client::Client,
    roles::{Consumer, PREFETCH, Publisher},
};

/// Encoded message properties that set only `delivery_mode` 2.
const PERSISTENT: &[u8] = &[0x10, 0, 2];

/// The queues of a load. Each is declared through, and used at, one node.
pub(crate) struct Queues<'a>(pub(crate) &'a Arguments);

impl Queues<'_> {
    pub(crate) async fn declare(&self) -> Result<()> {
        let mut clients = self.connect_to_all().await?;
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        for number in 0..self.0.queues {
            let (queue, arguments) = (self.name(number).into(), arguments.clone());
            let declare = queue::Declare { queue, durable: true, arguments, ..Default::default() };
            let client = &mut clients[number % self.0.nodes.len()];
            client.call(&AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await?;
        }
        let Some(bindings) = self.0.bindings else { return Ok(()) };
        let (exchange, kind) = (self.0.name.as_str().into(), "topic".into());
        let declare = exchange::Declare { exchange, kind, durable: true, ..Default::default() };
        clients[0].call(&AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))).await?;
        for number in 0..bindings.get() {
            let bind = queue::Bind {
                queue: self.name(number).into(),
                exchange: self.0.name.as_str().into(),
                routing_key: format!("bench.{number}.*").into(),
                ..Default::default()
            };
            clients[0].call(&AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete(&self) -> Result<()> {
        let mut clients = self.connect_to_all().await?;
        if self.0.bindings.is_some() {
            let delete = exchange::Delete { exchange: self.0.name.as_str().into(), ..Default::default() };
            clients[0].call(&AMQPClass::Exchange(exchange::AMQPMethod::Delete(delete))).await?;
        }
        for number in 0..self.0.queues {
            let delete = queue::Delete { queue: self.name(number).into(), ..Default::default() };
            let client = &mut clients[number % self.0.nodes.len()];
            client.call(&AMQPClass::Queue(queue::AMQPMethod::Delete(delete))).await?;
        }
        Ok(())
    }

    pub(crate) async fn publisher(&self, index: usize, body: &Bytes) -> Result<Publisher> {
        if self.0.amqp1 {
            return Publisher::connect_v1(self.node(index), &self.name(index), body).await;
        }
        let mut client = Client::connect(self.node(index), 1 << 10).await?;
        client.call(&AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await?;
        let routed = |number| Publish {
            exchange: self.0.name.clone().into(),
            routing_key: format!("bench.{number}.event").into(),
            ..Publish::default()
        };
        let destinations = match self.0.bindings {
            Some(bindings) => (0..bindings.get()).map(routed).collect(),
            None => vec![Publish { routing_key: self.name(index).into(), ..Publish::default() }],
        };
        let message = |to| Published::new(to, Bytes::from_static(PERSISTENT), body.clone());
        Ok(Publisher::V0(client, destinations.into_iter().map(message).collect()))
    }

    pub(crate) async fn consumer(&self, index: usize) -> Result<Consumer> {
        if self.0.amqp1 {
            return Consumer::connect_v1(self.node(index), &self.name(index)).await;
        }
        let mut client = Client::connect(self.node(index), 1 << 17).await?;
        let qos = basic::Qos { prefetch_count: PREFETCH, global: false };
        client.call(&AMQPClass::Basic(basic::AMQPMethod::Qos(qos))).await?;
        let subscribe = basic::Consume { queue: self.name(index).into(), ..Default::default() };
        client.call(&AMQPClass::Basic(basic::AMQPMethod::Consume(subscribe))).await?;
        Ok(Consumer::V0(client))
    }

    async fn connect_to_all(&self) -> Result<Vec<Client>> {
        let mut clients = Vec::new();
        for &node in &self.0.nodes {
            clients.push(Client::connect(node, 1 << 10).await?);
        }
        Ok(clients)
    }

    /// Clients and bindings are assigned to the queues in turn.
    fn name(&self, index: usize) -> String {
        format!("{}-{}", self.0.name, index % self.0.queues)
    }

    fn node(&self, index: usize) -> SocketAddr {
        self.0.nodes[index % self.0.queues % self.0.nodes.len()]
    }
}
