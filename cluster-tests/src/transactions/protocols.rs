//! Commits a transfer in a transaction of AMQP or of Kafka's protocol, on an open cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::{Context as _, Result, ensure};

use crate::{
    amqp,
    kafka::{self, Connection, Transactional, messages::FindCoordinatorRequest},
};

pub(super) const THROUGH_AMQP: &str = "transfers through AMQP";
pub(super) const THROUGH_KAFKA: &str = "transfers through Kafka";

const TRANSACTIONAL_ID: &str = "bank.teller";
const TRANSACTION_TIMEOUT_MS: i32 = 5_000;

/// The queues of a transfer, each with a body.
pub(super) type Publishes = [(&'static str, String); 3];

/// Each transfer has new connections, so it needs no recovery from the one before.
#[derive(Debug)]
pub(super) enum Protocol {
    Amqp(SocketAddr),
    /// The listeners, by node.
    Kafka(BTreeMap<u64, SocketAddr>),
}

impl Protocol {
    pub(super) const fn counter(&self) -> &'static str {
        match self {
            Self::Amqp(_) => THROUGH_AMQP,
            Self::Kafka(_) => THROUGH_KAFKA,
        }
    }

    /// After an error, the outcome is unknown.
    pub(super) async fn commit(&self, publishes: Publishes) -> Result<()> {
        match self {
            Self::Amqp(address) => Box::pin(commit_by_amqp(*address, publishes)).await,
            Self::Kafka(nodes) => Box::pin(commit_by_kafka(nodes, publishes)).await,
        }
    }
}

async fn commit_by_amqp(address: SocketAddr, publishes: Publishes) -> Result<()> {
    let connection = amqp::connect_to(&format!("amqp://guest:guest@{address}/%2f")).await?;
    let channel = connection.create_channel().await?;
    channel.tx_select().await?;
    for (queue, body) in publishes {
        let (options, properties) = Default::default();
        channel.basic_publish("".into(), queue.into(), options, body.as_bytes(), properties).await?;
    }
    channel.tx_commit().await?;
    Ok(())
}

async fn commit_by_kafka(nodes: &BTreeMap<u64, SocketAddr>, publishes: Publishes) -> Result<()> {
    let find = FindCoordinatorRequest::default().with_key_type(1).with_key(kafka::text(TRANSACTIONAL_ID));
    let found = connect(nodes, 1).await?.call(3, &find).await?;
    ensure!(found.error_code == 0, "{found:?}");
    let mut coordinator = connect(nodes, found.node_id.0.try_into()?).await?;
    let new = Transactional { name: TRANSACTIONAL_ID, topic: "", bumps_epoch: true, id: -1, epoch: -1 };
    let (code, producer) = new.init(&mut coordinator, TRANSACTION_TIMEOUT_MS).await?;
    ensure!(code == 0, "InitProducerId has the error {code}");
    for (topic, body) in publishes {
        let mut leader = connect(nodes, coordinator.leader_of(topic, 0).await?).await?;
        let record = kafka::record(None, Some(body.as_bytes()));
        let code = Transactional { topic, ..producer }.produce(&mut leader, 0, 0, record).await?;
        ensure!(code == 0, "Produce to {topic} has the error {code}");
    }
    let (code, _) = producer.end(&mut coordinator, true).await?;
    ensure!(code == 0, "EndTxn has the error {code}");
    Ok(())
}

async fn connect(nodes: &BTreeMap<u64, SocketAddr>, node_id: u64) -> Result<Connection> {
    Connection::open(*nodes.get(&node_id).context("no such node")?, None).await
}
