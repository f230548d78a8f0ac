//! A keyed queue that gains partitions under load, published to directly or through a topic. It must preserve its
//! groups and each key's order.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{TryStreamExt as _, future};
use skein_client::{Message, Offset, Position, QueueSettings, QueueUpdate};
use skein_cluster_tests::{by_hand::body, key_order::KeyOrder};
use skein_proto::partitions;
use tokio::{sync::Notify, time};

use crate::{clients::Clients, system, trace};

const QUEUE: &str = "partitions.meters";
const TOPIC: &str = "partitions.readings";
/// A queue with a backlog from before it gained partitions, which no group ever consumes.
const BLOCKED: &str = "partitions.blocked";

const GROUP: &str = "charts";
/// A group without consumers, which makes every partition that has it retain all messages.
const IDLE_GROUP: &str = "idle";

const KEYS: usize = 10;
const PARTITIONS_MAX: u32 = 5;
const BLOCKED_PARTITIONS: u32 = 3;

struct Growth {
    begun: Notify,
    /// The number of partitions after the last change that has returned.
    partitions: Cell<u32>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    tokio::try_join!(grow_under_load(cx), probe_barrier(cx)).map(drop)
}

async fn grow_under_load(cx: &Clients) -> Result<()> {
    let growth = Growth { begun: Notify::new(), partitions: Cell::new(rand::random_range(1..=2)) };
    let settings = QueueSettings {
        partitions: Some(growth.partitions.get()),
        order_by_key: true,
        ..QueueSettings::default()
    };
    cx.retry("creating the queue", async || {
        cx.client.create_queue(QUEUE, settings.clone()).await?;
        for group in [GROUP, IDLE_GROUP] {
            cx.client.create_group(QUEUE, group, Position::First).await?;
        }
        // Unlike a binding, the alternate queue is in effect on every node that knows the topic.
        Ok(cx.client.create_topic(TOPIC, Some(QUEUE)).await?)
    })
    .await?;
    let order = KeyOrder::open(KEYS).under_any_fault();
    let work = || order.clone().work(cx.client.clone(), QUEUE, GROUP, usize::MAX);
    let judged = async {
        let (counts, ()) = tokio::try_join!(publish(cx, &order, &growth), grow(cx, &growth))?;
        let published = counts.len() * KEYS;
        let drained = cx.retry("draining the partitions", async || {
            ensure!(order.done_count() == published, "{} of {published} are handled", order.done_count());
            let group = cx.client.get_group(QUEUE, GROUP).await?;
            ensure!(group.unacked_count == 0, "{group:?}");
            check_stored(cx, &counts, growth.partitions.get()).await
        });
        let drained = drained.await;
        trace::count("keyed messages in growing queues", published);
        order.check().and(drained)
    };
    tokio::select! {
        judged = judged => judged,
        Err(error) = future::try_join(work(), work()) => Err(error),
    }
}

/// Publishes until the faults end. Returns, for each position in the keys' order, the minimum number of partitions that
/// the queue had when that position was published.
async fn publish(cx: &Clients, order: &KeyOrder, growth: &Growth) -> Result<Vec<u32>> {
    let destination = if rand::random() { QUEUE } else { TOPIC };
    trace::note(format_args!("keyed messages go to {destination}"));
    let producer = cx.client.producer(destination).build().await?;
    let mut counts = Vec::new();
    while cx.is_running() {
        // Several batches should be in flight while the queue grows.
        let is_growing = time::timeout(Duration::from_secs(1), growth.begun.notified()).await.is_ok();
        for _ in 0..if is_growing { 5 } else { 1 } {
            let pause = (cx.world.latency + cx.world.sync_time) * rand::random_range(0..4);
            counts.push(growth.partitions.get());
            order.publish(&producer, counts.len() - 1..counts.len(), pause).await?;
        }
        order.check()?;
    }
    producer.close().await.context("publishing")?;
    Ok(counts)
}

async fn grow(cx: &Clients, growth: &Growth) -> Result<()> {
    for count in growth.partitions.get() + 1..=PARTITIONS_MAX {
        if time::timeout(Duration::from_millis(rand::random_range(0..13_000)), cx.until_healed())
            .await
            .is_ok()
        {
            break;
        }
        trace::note(format_args!("{QUEUE} grows to {count} partitions"));
        growth.begun.notify_one();
        grow_to(cx, QUEUE, count).await?;
        growth.partitions.set(count);
        trace::count("partitions added under load", 1);
    }
    Ok(())
}

async fn grow_to(cx: &Clients, queue: &str, count: u32) -> Result<()> {
    let update = async || Ok(cx.client.update_queue(queue, QueueUpdate::new().partitions(count)).await?);
    cx.retry("adding partitions", update).await.map(drop)
}

/// Checks that reading the partitions from oldest to newest yields each key's messages once and in order. This holds
/// because keys move only to newer partitions.
async fn check_stored(cx: &Clients, counts: &[u32], final_count: u32) -> Result<()> {
    let mut next_places = BTreeMap::<_, usize>::new();
    for partition in 0..final_count {
        let stored = cx.client.browse(&partitions::name(QUEUE, partition), Offset::ZERO, None).await?;
        for message in stored.map_ok(|stored| stored.message).try_collect::<Vec<_>>().await? {
            let (key, place): (_, usize) = (&message.key, body(&message).parse()?);
            let next = next_places.entry(key.clone()).or_default();
            ensure!(place == *next, "partition {partition} has {place} of {key:?} instead of {next}");
            *next += 1;
            ensure!(
                (counts[place]..=final_count).any(|count| partitions::of_key(key, count) == partition),
                "partition {partition} took {place} of {key:?} after the key had moved"
            );
        }
    }
    let kept: usize = next_places.values().sum();
    ensure!(kept == counts.len() * KEYS, "of {} per key, the idle group has {next_places:?}", counts.len());
    Ok(())
}

/// Checks the expansion barrier: requests messages from newer partitions right after a group was created in the oldest
/// one, when their leaders may not know of that yet.
async fn probe_barrier(cx: &Clients) -> Result<()> {
    let names: Vec<_> =
        (0..BLOCKED_PARTITIONS).map(|partition| partitions::name(BLOCKED, partition)).collect();
    cx.retry("creating a backlog", async || {
        cx.client
            .create_queue(BLOCKED, QueueSettings { partitions: Some(1), ..QueueSettings::default() })
            .await?;
        Ok(cx.client.send(BLOCKED, vec![Message::new("older")]).await?)
    })
    .await?;
    grow_to(cx, BLOCKED, BLOCKED_PARTITIONS).await?;
    for name in &names[1..] {
        cx.retry("publishing", async || Ok(cx.client.send(name, vec![Message::new("newer")]).await?)).await?;
    }
    // It is mostly at the start of a fault that a node lags in one shard while it still leads another.
    let times = cx
        .faults
        .iter()
        .flat_map(|fault| [fault.during.start, rand::random_range(fault.during.start..=fault.during.end)]);
    let probes = times.enumerate().map(|(index, at)| probe(cx, &names, format!("group-{index}"), at));
    future::try_join_all(probes).await.map(drop)
}

async fn probe(cx: &Clients, names: &[String], group: String, at: Duration) -> Result<()> {
    // The groups are created before the fault, since a leader that is cut off can deliver but cannot create a group.
    time::sleep(at.saturating_sub(system::now() + Duration::from_secs(1))).await;
    future::join_all(names[1..].iter().map(|name| cx.client.create_group(name, &group, Position::First)))
        .await;
    time::sleep(at.saturating_sub(system::now())).await;
    if cx.client.create_group(&names[0], &group, Position::First).await.is_err() {
        return Ok(());
    }
    let answers = names[1..].iter().map(|name| cx.client.receive(name, &group, 1, Duration::ZERO));
    for received in future::join_all(answers).await.into_iter().flatten() {
        ensure!(
            received.is_empty(),
            "a newer partition delivered to {group}, which has a backlog in the oldest"
        );
        trace::count("new groups held back by older partitions", 1);
    }
    Ok(())
}
