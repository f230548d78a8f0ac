//! Measures a load's Raft entries, durable writes and times. Each becomes a line `measured NAME: VALUE`.

use std::{fmt::Display, time::Duration};

use anyhow::{Context as _, Result};
use futures::{
    StreamExt as _,
    channel::mpsc,
    future::{try_join, try_join_all},
};
use skein_client::{Message, Producer, QueueSettings};
use skein_node_env::net::Network as _;
use skein_proto::{
    ids::{NodeId, ShardId},
    names::DEFAULT_GROUP,
    schema::broker::{
        ConsumeRequest, OffsetRange, StreamSettle, Subscribe, broker_client::BrokerClient,
        consume_request::Request,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time,
};

use super::amqp;
use crate::{
    clients::{Clients, STEP_LIMIT},
    network::address,
    operator::time_until,
    system, trace,
    world::{FAULTS_MS, HTTP_PORT, Load},
};

/// After this time, consumers have joined, deferred acks are applied, and every follower has every entry.
const QUIET_AFTER: Duration = Duration::from_millis(200);

/// After this time, an ack has reached the leader, and has most of its deferral left.
const ACK_ARRIVES_AFTER: Duration = Duration::from_millis(3);

const BACKLOG_MESSAGES: usize = 100;

/// How a consumer acks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Acks {
    /// The library's, whose futures are dropped.
    Dropped,
    /// The library's, whose futures are kept. Like those of released clients, they are not deferrable.
    Kept,
    Amqp,
}

/// Messages that are published to some queues in turns, and consumed.
struct Flow {
    queue_count: usize,
    messages_per_queue: usize,
    /// The time between two messages. Without one, each queue has one message in flight.
    period: Option<Duration>,
    acks: Acks,
    prefetch: u16,
}

pub(super) async fn run(cx: &Clients, load: Load) -> Result<()> {
    // By then, the cluster has formed and spread its leaders.
    time::sleep(Duration::from_millis(FAULTS_MS.start)).await;
    let every = |ms| Some(Duration::from_millis(ms));
    let many =
        Flow { queue_count: 100, messages_per_queue: 10, period: None, acks: Acks::Dropped, prefetch: 10 };
    let all_acks = [Acks::Dropped, Acks::Kept, Acks::Amqp];
    match load {
        Load::Slow => {
            for (acks, prefetch) in all_acks.into_iter().flat_map(|acks| [(acks, 1), (acks, 10)]) {
                let flow =
                    Flow { queue_count: 1, messages_per_queue: 100, period: every(10), acks, prefetch };
                Box::pin(flow.measure(cx, &format!("{acks:?}-{prefetch}"))).await?;
            }
        }
        Load::Spread => {
            let flow = Flow { period: every(1), acks: Acks::Amqp, ..many };
            Box::pin(flow.measure(cx, "spread")).await?;
        }
        Load::Busy => Box::pin(many.measure(cx, "busy")).await?,
        Load::Backlog => {
            for acks in all_acks {
                Box::pin(drain(cx, acks, false)).await?;
                Box::pin(drain(cx, acks, true)).await?;
            }
        }
        Load::Lone => {
            Box::pin(calls_after_an_ack(cx)).await?;
            Box::pin(transfer_after_an_ack(cx)).await?;
        }
        Load::LastAck => Box::pin(fault_after_an_ack(cx)).await?,
    }
    Ok(())
}

impl Flow {
    async fn measure(&self, cx: &Clients, name: &str) -> Result<()> {
        let queues: Vec<_> = (0..self.queue_count).map(|number| format!("{name}-{number}")).collect();
        let mut producers = Vec::new();
        for queue in &queues {
            producers.push(create(cx, queue, false).await?);
        }
        // A first and a last message keep opening and closing out of the counts.
        let count = self.messages_per_queue + 2;
        let consuming =
            try_join_all(queues.iter().map(|queue| consume(cx, queue, self.acks, self.prefetch, count)));
        let publishing = async {
            publish_to_each(&producers, 1).await?;
            let before = counters(cx).await?;
            self.publish(&producers).await?;
            let after = counters(cx).await?;
            note(&format!("{name} entries"), after[0] - before[0]);
            note(&format!("{name} writes"), after[1] - before[1]);
            publish_to_each(&producers, 1).await
        };
        try_join(consuming, Box::pin(publishing)).await.map(drop)
    }

    async fn publish(&self, producers: &[Producer]) -> Result<()> {
        let Some(period) = self.period else {
            return publish_to_each(producers, self.messages_per_queue).await;
        };
        let (mut ticks, mut confirms) = (time::interval(period), Vec::new());
        for producer in producers.iter().cycle().take(self.queue_count * self.messages_per_queue) {
            ticks.tick().await;
            confirms.push(producer.send("message").await?);
        }
        try_join_all(confirms).await?;
        Ok(())
    }
}

/// Times a backlog whose messages come one by one: because they share a key, or else because of the prefetch.
async fn drain(cx: &Clients, acks: Acks, by_key: bool) -> Result<()> {
    let (limit, prefetch) = if by_key { ("key", 100) } else { ("prefetch", 1) };
    let queue = format!("{acks:?}-{limit}");
    let producer = create(cx, &queue, by_key).await?;
    for _ in 0..BACKLOG_MESSAGES {
        drop(producer.send(Message::new("message").key("key")).await?);
    }
    producer.flush().await?;
    timed(&queue, Box::pin(consume(cx, &queue, acks, prefetch, BACKLOG_MESSAGES))).await
}

async fn calls_after_an_ack(cx: &Clients) -> Result<()> {
    let producers = [create(cx, "lone", false).await?];
    let mut consumer = cx.client.consumer("lone", DEFAULT_GROUP).build().await?;
    publish_to_each(&producers, 1).await?;
    time::sleep(QUIET_AFTER).await;
    timed("confirm", publish_to_each(&producers, 1)).await?;
    let mut ack = async || {
        time::sleep(QUIET_AFTER).await;
        drop(consumer.next().await.context("the consumer has ended")??.ack());
        time::sleep(ACK_ARRIVES_AFTER).await;
        anyhow::Ok(())
    };
    ack().await?;
    note("unacked of two", cx.client.get_group("lone", DEFAULT_GROUP).await?.unacked_count);
    ack().await?;
    timed("confirm after an ack", publish_to_each(&producers, 1)).await?;
    ack().await?;
    timed("close", consumer.close()).await;
    Ok(())
}

async fn transfer_after_an_ack(cx: &Clients) -> Result<()> {
    let transfer = async |shard, leader| {
        cx.client.transfer_leader(shard, NodeId::new(leader % u64::from(cx.world.nodes) + 1)).await?;
        Ok(())
    };
    unacked_after(cx, "transfer", system::now() + 2 * QUIET_AFTER, transfer).await
}

async fn fault_after_an_ack(cx: &Clients) -> Result<()> {
    let during = &cx.faults.first().context("the script has no fault")?.during;
    let wait = async |_, _| {
        time::sleep(time_until(during.end)).await;
        Ok(())
    };
    unacked_after(cx, "fault", during.start, wait).await
}

/// Acks a queue's only message just before `at`, and then runs `event` with the queue's shard and leader. Uses a bare
/// stream, because a library would hide the loss of the ack by sending it again.
async fn unacked_after(
    cx: &Clients,
    name: &str,
    at: Duration,
    event: impl AsyncFnOnce(ShardId, u64) -> Result<()>,
) -> Result<()> {
    publish_to_each(&[create(cx, name, false).await?], 1).await?;
    let queue = cx.client.get_queue(name).await?;
    let leader = queue.leader.context("the shard has no leader")?.get();
    let (requests, outbound) = mpsc::unbounded();
    let subscribe = Subscribe { queue: queue.name, group: DEFAULT_GROUP.to_owned(), ..Subscribe::default() };
    requests.unbounded_send(Request::Subscribe(subscribe))?;
    let mut broker = BrokerClient::new(cx.channel(leader.try_into()?));
    let outbound = outbound.map(|request| ConsumeRequest { request: Some(request) });
    let mut responses = broker.consume(outbound).await?.into_inner();
    while responses.message().await?.context("the stream has ended")?.deliveries.is_empty() {}
    time::sleep(time_until(at.saturating_sub(ACK_ARRIVES_AFTER))).await;
    let acks = vec![OffsetRange { first: 0, count: 1 }];
    requests.unbounded_send(Request::Settle(StreamSettle {
        acks,
        deferrable: true,
        ..StreamSettle::default()
    }))?;
    time::sleep(ACK_ARRIVES_AFTER).await;
    event(queue.shard, leader).await?;
    note(&format!("unacked after a {name}"), cx.client.get_group(name, DEFAULT_GROUP).await?.unacked_count);
    Ok(())
}

async fn create(cx: &Clients, queue: &str, order_by_key: bool) -> Result<Producer> {
    Box::pin(cx.client.create_queue(queue, QueueSettings { order_by_key, ..QueueSettings::default() }))
        .await?;
    Ok(Box::pin(cx.client.producer(queue).build()).await?)
}

async fn publish_to_each(producers: &[Producer], count: usize) -> Result<()> {
    let publishing = producers.iter().map(|producer| async move {
        for _ in 0..count {
            producer.send("message").await?.await?;
        }
        anyhow::Ok(())
    });
    try_join_all(publishing).await.map(drop)
}

async fn consume(cx: &Clients, queue: &str, acks: Acks, prefetch: u16, count: usize) -> Result<()> {
    if acks == Acks::Amqp {
        return amqp::ack_each(cx, queue, prefetch, count).await;
    }
    let mut consumer =
        cx.client.consumer(queue, DEFAULT_GROUP).credit_messages(prefetch.into()).build().await?;
    let mut kept = Vec::new();
    for _ in 0..count {
        let settled = consumer.next().await.context("the consumer has ended")??.ack();
        kept.extend((acks == Acks::Kept).then_some(settled));
    }
    consumer.close().await;
    try_join_all(kept).await?;
    Ok(())
}

/// Returns the entries and the durable writes of all nodes, once they are quiet.
async fn counters(cx: &Clients) -> Result<[u64; 2]> {
    time::sleep(QUIET_AFTER).await;
    let mut sums = [0; 2];
    for node in 1..=cx.world.nodes {
        let (host, mut text) = (address(node, HTTP_PORT).to_string(), String::new());
        let mut socket = cx.network.connect(&host, STEP_LIMIT).await?;
        socket.write_all(format!("GET /metrics HTTP/1.0\r\nhost: {host}\r\n\r\n").as_bytes()).await?;
        socket.read_to_string(&mut text).await?;
        for (sum, name) in sums.iter_mut().zip(["skein_confirm_seconds_count ", "skein_log_syncs_total "]) {
            let value = text.lines().find_map(|line| line.strip_prefix(name));
            *sum += value.with_context(|| format!("no {name}in {text}"))?.parse::<u64>()?;
        }
    }
    Ok(sums)
}

async fn timed<T>(name: &str, work: impl Future<Output = T>) -> T {
    let begun = system::now();
    let outcome = work.await;
    note(&format!("{name} ms"), (system::now() - begun).as_millis());
    outcome
}

fn note(name: &str, value: impl Display) {
    trace::note(format_args!("measured {name}: {value}"));
}
