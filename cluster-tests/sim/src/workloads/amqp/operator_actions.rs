//! An operator changes AMQP queues that hold messages: it binds a queue while its messages are delayed, and gives a
//! backlog a policy.

use std::{collections::BTreeSet, io, time::Duration};

use anyhow::{Result, bail, ensure};
use futures::future::try_join;
use skein_amqp::{AMQPClass, Payload, protocol::confirm};
use skein_client::{DeclaredBinding, Message, Policy, QueueDeclaration, Routing, TopicDeclaration};
use skein_cluster_tests::by_hand::stored_bodies;
use skein_proto::names::DEFAULT_GROUP;
use tokio::time;

use super::{RECONNECT_PAUSE, connection::Connection, pause};
use crate::{clients::Clients, system, trace};

/// Each is an exchange, and a queue of the same name. The second is bound only after the faults.
const BOUND: &str = "amqp.delayed";
const BOUND_LATER: &str = "amqp.unbound";

const DELAY: Duration = Duration::from_secs(6);

/// How long after the faults the messages of [`BOUND_LATER`] are due.
const BINDING_TIME: Duration = Duration::from_secs(10);

/// Nodes whose clocks are this close take them to agree.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

const BACKLOG: &str = "amqp.backlog";
const BACKLOG_COUNT: u64 = 20;
const BODY: &str = "four";

/// A message that was sent once, by its number.
struct Sent {
    exchange: &'static str,
    due_at: Duration,
    is_confirmed: bool,
}

pub(in crate::workloads) async fn run(cx: &Clients) -> Result<()> {
    // When all clocks jump, no delay has a right length.
    if cx.faults.iter().any(|fault| !fault.clock_error().is_zero()) {
        return limit_backlog(cx).await;
    }
    try_join(delay(cx), limit_backlog(cx)).await.map(drop)
}

async fn delay(cx: &Clients) -> Result<()> {
    let bind =
        async |name| Ok(cx.client.declare_binding(DeclaredBinding::to_queue(name, name)).await.map(drop)?);
    cx.retry("declaring delayed exchanges", async || {
        for name in [BOUND, BOUND_LATER] {
            let mut exchange = TopicDeclaration::new(Routing::Fanout).argument("x-delayed-type", "fanout");
            exchange.delayed = true;
            cx.client.declare_queue(name, QueueDeclaration::new()).await?;
            cx.client.declare_topic(name, exchange).await?;
        }
        bind(BOUND).await
    })
    .await?;
    let mut sent = Vec::new();
    while cx.is_running() {
        match publish(cx, &mut sent).await {
            Err(error) if error.is::<io::Error>() => time::sleep(RECONNECT_PAUSE).await,
            ended => ended?,
        }
        if let Ok(Ok(bodies)) = time::timeout(RECONNECT_PAUSE, stored_bodies(&cx.client, BOUND)).await {
            arrived(&sent, &bodies)?;
        }
    }
    cx.retry("binding", async || bind(BOUND_LATER).await).await?;
    let is_in_time = system::now() + CLOCK_TOLERANCE < cx.world.healed_at + BINDING_TIME;
    for name in [BOUND, BOUND_LATER].into_iter().filter(|name| *name == BOUND || is_in_time) {
        let confirmed =
            (0..sent.len()).filter(|number| sent[*number].exchange == name && sent[*number].is_confirmed);
        let confirmed: BTreeSet<_> = confirmed.collect();
        let checked = cx.retry("the delayed messages", async || {
            let numbers = arrived(&sent, &stored_bodies(&cx.client, name).await?);
            let lacks = numbers.as_ref().ok().and_then(|numbers| confirmed.difference(numbers).next());
            ensure!(lacks.is_none(), "{name} lacks the message {lacks:?}");
            Ok(numbers)
        });
        checked.await??;
        let binding = if name == BOUND { "routed when due" } else { "routed by a later binding" };
        trace::count(&format!("delayed AMQP messages {binding}"), confirmed.len());
    }
    Ok(())
}

/// Publishes a few messages through one node, each after the confirm of the one before.
async fn publish(cx: &Clients, sent: &mut Vec<Sent>) -> Result<()> {
    let mut connection = Connection::open(&cx.network, rand::random_range(1..=cx.world.nodes)).await?;
    connection.call(&AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default()))).await?;
    for exchange in [BOUND, BOUND_LATER, BOUND] {
        pause(cx).await;
        let (now, number) = (system::now(), sent.len());
        let due_at =
            (now + DELAY).max(if exchange == BOUND { now } else { cx.world.healed_at + BINDING_TIME });
        sent.push(Sent { exchange, due_at, is_confirmed: false });
        connection.publish_delayed(exchange, number.to_string(), due_at - now);
        match connection.next().await? {
            Payload::Ack(_) => sent[number].is_confirmed = true,
            other => bail!("no confirm: {other:?}"),
        }
    }
    connection.close().await
}

/// Returns the numbers of stored messages. Fails if one is there twice, or early.
fn arrived(sent: &[Sent], bodies: &[String]) -> Result<BTreeSet<usize>> {
    let mut numbers = BTreeSet::new();
    for body in bodies {
        let number: usize = body.parse()?;
        ensure!(numbers.insert(number), "the delayed message {number} was routed twice");
        let due_at = sent[number].due_at;
        ensure!(system::now() + CLOCK_TOLERANCE >= due_at, "the message {number} is due only at {due_at:?}");
    }
    Ok(numbers)
}

/// A policy's time to live spares the backlog, and its limit of bytes counts only the bodies.
async fn limit_backlog(cx: &Clients) -> Result<()> {
    let client = &cx.client;
    cx.retry(BACKLOG, async || Ok(client.declare_queue(BACKLOG, QueueDeclaration::new()).await?)).await?;
    let producer = cx.retry("a producer", async || Ok(client.producer(BACKLOG).build().await?)).await?;
    for _ in 0..BACKLOG_COUNT {
        drop(producer.send(Message::new(BODY).key("a key that does not count")).await?);
    }
    producer.close().await?;
    time::sleep(cx.world.healed_at.saturating_sub(system::now()).mul_f64(rand::random())).await;
    let kept_count = BACKLOG_COUNT / 2;
    let bytes_max = i64::try_from(kept_count * BODY.len() as u64)?;
    let policy =
        Policy::new(BACKLOG, format!("^{BACKLOG}$")).set("message-ttl", 1).set("max-length-bytes", bytes_max);
    cx.retry("the policy", async || Ok(client.set_policy(policy.clone()).await?)).await?;
    cx.until_healed().await;
    cx.retry("the backlog to be cut to its limit", async || {
        let group = client.get_group(BACKLOG, DEFAULT_GROUP).await?;
        ensure!(group.unacked_count == kept_count, "{group:?}");
        Ok(())
    })
    .await?;
    trace::count("backlogs cut by a policy", 1);
    Ok(())
}
