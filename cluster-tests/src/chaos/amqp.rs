//! AMQP publishers and consumers, which reconnect to any node when their connection breaks.
//!
//! AMQP has no offsets, so the history records each message's uuid instead. When the run ends, the queue, which retains
//! every message, is browsed to replace the uuids by offsets. The checks are then the same as for any queue.

mod v1;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use lapin::{
    BasicProperties, Channel, Confirmation, Connection,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicNackOptions, BasicPublishOptions, BasicQosOptions,
        QueueDeclareOptions,
    },
    types::FieldTable,
};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use skein_client::{Client, Position};
use skein_proto::names::DEFAULT_GROUP;
use tokio::{sync::watch, task::JoinSet, time};

use super::logins::{Secrets, USER};
use crate::{
    amqp,
    cluster::Cluster,
    history::{History, Outcome, Reader, SettlementKind},
    recorder::{Call, Recorder},
    replicas,
    rules::MessageOptions,
    stamp::{self, Identity},
    wait,
    workload::{KEEPING_GROUP, join_all},
};

const QUEUE: &str = "amqp";

const BURST_EVERY: Duration = Duration::from_millis(20);
const BURST_MESSAGES_MAX: u64 = 10;
const BODY_BYTES_MAX: usize = 2_000;
const PREFETCH: u16 = 50;
const NACK_PERCENT: u32 = 3;

/// A paused node accepts connections, and never responds.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
const CONNECT_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Publishing ends, and the queue drains, within this time once the cluster is healthy.
const END_LIMIT: Duration = Duration::from_secs(60);

/// The running clients. Dropping this stops them at once.
pub(super) struct AmqpWorkload {
    client: Client,
    recorder: Recorder,
    stop_publishing: watch::Sender<bool>,
    publishers: JoinSet<Result<()>>,
    /// Also has the tasks of the TLS tunnels, if there are any.
    consumers: JoinSet<()>,
}

/// One publisher or consumer.
struct Member {
    addresses: Arc<[SocketAddr]>,
    secrets: Option<Secrets>,
    recorder: Recorder,
    random: SmallRng,
    /// The client's id in the history. It changes with each connection: order is only guaranteed within one.
    number: u64,
}

impl AmqpWorkload {
    /// Declares the queue, and starts the clients.
    pub(super) async fn start(
        cluster: &Cluster,
        client: Client,
        secrets: Option<&Secrets>,
        recorder: &Recorder,
        seed: u64,
    ) -> Result<Self> {
        let mut consumers = JoinSet::new();
        let addresses: Arc<[_]> = addresses(cluster, &mut consumers).await?.into();
        let mut seeds = SmallRng::seed_from_u64(seed);
        let mut member = || Member {
            addresses: Arc::clone(&addresses),
            secrets: secrets.cloned(),
            recorder: recorder.clone(),
            random: SmallRng::seed_from_u64(seeds.next_u64()),
            number: 0,
        };
        let (_connection, channel) =
            time::timeout(END_LIMIT, member().connect()).await.context("no node takes AMQP")?;
        channel.queue_declare(QUEUE.into(), QueueDeclareOptions::durable(), FieldTable::default()).await?;
        client.create_group(QUEUE, KEEPING_GROUP, Position::First).await?;
        recorder.with(|history| {
            history.kept.insert(QUEUE.to_owned());
            history.readers.insert(reader());
        });
        let stop_publishing = watch::Sender::new(false);
        let mut publishers = JoinSet::new();
        publishers.spawn(member().publish(stop_publishing.subscribe()));
        consumers.spawn(member().consume());
        publishers.spawn(v1::publish(member(), stop_publishing.subscribe()));
        consumers.spawn(v1::consume(member()));
        Ok(Self { client, recorder: recorder.clone(), stop_publishing, publishers, consumers })
    }

    /// Drains the queue, and puts the offsets into the history. The cluster must be healthy.
    pub(super) async fn finish(mut self, cluster: &Cluster) -> Result<()> {
        self.stop_publishing.send_replace(true);
        time::timeout(END_LIMIT, join_all(&mut self.publishers))
            .await
            .context("publishers did not end")??;
        wait::until("the queue drained", END_LIMIT, async || {
            let left = self.client.get_group(QUEUE, DEFAULT_GROUP).await?.unacked_count;
            ensure!(left == 0, "{left} messages are left");
            Ok(())
        })
        .await?;
        self.consumers.shutdown().await;
        wait::until("the queue browsed", END_LIMIT, async || {
            replicas::view(cluster, &self.recorder, QUEUE).await
        })
        .await?;
        self.recorder.with(|history| {
            fill_in_offsets(history);
            check_flags(history)
        })
    }
}

impl Member {
    fn login(&self) -> (&'static str, String) {
        self.secrets
            .as_ref()
            .map_or_else(|| ("guest", "guest".to_owned()), |secrets| (USER, secrets.password()))
    }

    /// Records that a publish begins, and returns it with the message's uuid and body.
    fn draw_message(&mut self, sequence: &mut u64) -> (Call, u64, Bytes) {
        *sequence += 1;
        let uuid = self.random.next_u64();
        let identity = Identity { queue: QUEUE.to_owned(), producer: self.number, sequence: *sequence, uuid };
        let body = stamp::seal(&identity, self.random.random_range(0..=BODY_BYTES_MAX));
        (self.recorder.publish_invoked(identity, MessageOptions::default()), uuid, body)
    }

    /// Records a delivery, and the settlement that the caller must send.
    fn draw_settlement(&mut self, body: &[u8], is_redelivered: bool) -> SettlementKind {
        let (who, identity) = ((&reader(), self.number), stamp::open(body));
        let uuid = identity.as_ref().map_or(0, |identity| identity.uuid);
        self.recorder.delivered(who, uuid, 1 + u32::from(is_redelivered), identity);
        let is_nack = !is_redelivered && self.random.random_range(0..100) < NACK_PERCENT;
        let kind = if is_nack { SettlementKind::Nack } else { SettlementKind::Ack };
        // AMQP has no reply to a settlement, so the outcomes stay unknown.
        let _unanswered = self.recorder.settle_invoked(who, uuid, kind);
        kind
    }

    async fn connect(&mut self) -> (Connection, Channel) {
        loop {
            let address = self.addresses.choose(&mut self.random).expect("a cluster has nodes");
            let (user, password) = self.login();
            let url = format!("amqp://{user}:{password}@{address}/%2f?heartbeat=2");
            let opening = async {
                let connection = amqp::connect_to(&url).await?;
                let channel = amqp::confirming_channel(&connection).await?;
                anyhow::Ok((connection, channel))
            };
            if let Ok(Ok(opened)) = time::timeout(CONNECT_LIMIT, opening).await {
                self.number = self.random.next_u64();
                return opened;
            }
            time::sleep(CONNECT_AGAIN_AFTER).await;
        }
    }

    async fn publish(mut self, stop: watch::Receiver<bool>) -> Result<()> {
        while !*stop.borrow() {
            let (_connection, channel) = self.connect().await;
            let mut sequence = 0;
            while !*stop.borrow() && self.burst(&channel, &mut sequence).await? {
                time::sleep(BURST_EVERY).await;
            }
        }
        Ok(())
    }

    /// Publishes some messages, and returns whether the connection survived. A nack is an error under any fault.
    async fn burst(&mut self, channel: &Channel, sequence: &mut u64) -> Result<bool> {
        let mut sent = Vec::new();
        for _ in 0..self.random.random_range(1..=BURST_MESSAGES_MAX) {
            let (call, uuid, body) = self.draw_message(sequence);
            let mandatory = BasicPublishOptions { mandatory: true, immediate: false };
            let confirm =
                channel.basic_publish("".into(), QUEUE.into(), mandatory, &body, BasicProperties::default());
            sent.push((call, uuid, confirm.await));
        }
        let mut has_lasted = true;
        for (call, uuid, confirm) in sent {
            let outcome = match async { confirm?.await }.await {
                Ok(Confirmation::Ack(None)) => Outcome::Ok(uuid),
                Ok(other) => bail!("a publish was answered with {other:?}"),
                Err(error) => Outcome::Unknown(error.to_string()),
            };
            has_lasted &= outcome.is_ok();
            self.recorder.publish_returned(call, outcome);
        }
        Ok(has_lasted)
    }

    async fn consume(mut self) {
        loop {
            let (_connection, channel) = self.connect().await;
            // The call returns when the connection breaks.
            let _ = self.consume_on(&channel).await;
        }
    }

    async fn consume_on(&mut self, channel: &Channel) -> Result<()> {
        channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
        let options = BasicConsumeOptions::default();
        let mut deliveries =
            channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default()).await?;
        while let Some(delivery) = deliveries.next().await {
            let delivery = delivery?;
            if self.draw_settlement(&delivery.data, delivery.redelivered) == SettlementKind::Nack {
                delivery.nack(BasicNackOptions { multiple: false, requeue: true }).await?;
            } else {
                delivery.ack(BasicAckOptions::default()).await?;
            }
        }
        Ok(())
    }
}

/// Returns an address for each node. On a secure cluster they lead through tunnels.
async fn addresses(cluster: &Cluster, tunnels: &mut JoinSet<()>) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for node_id in cluster.node_ids() {
        let mut address = cluster.amqp_address(node_id)?;
        if let Some(security) = cluster.security() {
            address = amqp::tls_tunnel(security.connector(None)?, address, tunnels).await?;
        }
        addresses.push(address);
    }
    Ok(addresses)
}

fn reader() -> Reader {
    Reader { queue: QUEUE.to_owned(), group: DEFAULT_GROUP.to_owned() }
}

/// Replaces uuids by offsets. A message that is missing from the queue keeps its uuid, and is reported as lost.
fn fill_in_offsets(history: &mut History) {
    let contents = history.views.iter().filter(|view| view.queue == QUEUE).flat_map(|view| &view.contents);
    let offsets: BTreeMap<_, _> =
        contents.filter_map(|(offset, identity)| Some((identity.as_ref().ok()?.uuid, *offset))).collect();
    let confirmed = history.publishes.iter_mut().filter_map(|publish| match &mut publish.outcome {
        Outcome::Ok(uuid) if publish.identity.queue == QUEUE => Some(uuid),
        _ => None,
    });
    let delivered = history.deliveries.iter_mut().filter(|delivery| delivery.reader.queue == QUEUE);
    let settled = history.settlements.iter_mut().filter(|settlement| settlement.reader.queue == QUEUE);
    let places = delivered
        .map(|delivery| &mut delivery.offset)
        .chain(settled.map(|settlement| &mut settlement.offset));
    for place in confirmed.chain(places) {
        *place = offsets.get(place).copied().unwrap_or(*place);
    }
}

/// Of the deliveries of one message, at most one may lack the `redelivered` flag.
fn check_flags(history: &History) -> Result<()> {
    let mut unflagged = BTreeSet::new();
    for delivery in history.deliveries.iter().filter(|delivery| delivery.reader.queue == QUEUE) {
        ensure!(
            delivery.attempt > 1 || unflagged.insert(delivery.offset),
            "not flagged as redelivered: {delivery}"
        );
    }
    ensure!(!unflagged.is_empty(), "nothing was delivered");
    Ok(())
}
