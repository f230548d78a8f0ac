//! Filtered groups, single active consumers that join and leave, and requests with their replies.

use std::{cell::Cell, convert::Infallible, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::{Filter, Message, Position, QueueSettings};
use skein_cluster_tests::by_hand::body;
use tokio::time::{self, Instant};

use crate::{
    clients::{Clients, STEP_LIMIT},
    trace,
};

const QUEUE: &str = "groups.ledger";
const REQUESTS: &str = "groups.requests";

const GROUP: &str = "book";
/// A group without consumers, whose filter the leader therefore applies in the background.
const IDLE_GROUP: &str = "idle";

const WANTED_KEY: &str = "wanted";

/// The time to live of a request, which is longer than any clock jump.
const REQUEST_TTL: Duration = Duration::from_secs(300 * 24 * 3_600);

pub(super) async fn run(cx: &Clients) -> Result<()> {
    tokio::try_join!(take_turns(cx), request_and_reply(cx)).map(drop)
}

async fn take_turns(cx: &Clients) -> Result<()> {
    cx.retry("creating the groups", async || {
        let settings = QueueSettings { single_active_consumer: true, ..QueueSettings::default() };
        cx.client.create_queue(QUEUE, settings).await?;
        for group in [GROUP, IDLE_GROUP] {
            cx.client
                .create_filtered_group(QUEUE, group, Position::First, Filter::key_equals(WANTED_KEY))
                .await?;
        }
        Ok(())
    })
    .await?;
    let handled = Cell::new(0);
    let drained = async {
        let wanted = publish(cx).await?;
        cx.retry("draining the groups", async || {
            ensure!(handled.get() == wanted, "{} of {wanted} messages were handled", handled.get());
            for (group, unacked) in [(GROUP, 0), (IDLE_GROUP, wanted)] {
                let group = cx.client.get_group(QUEUE, group).await?;
                ensure!(group.unacked_count == unacked, "{unacked} should be unacked: {group:?}");
            }
            Ok(())
        })
        .await
    };
    tokio::select! {
        drained = drained => drained,
        Err(error) = consume(cx, &handled) => Err(error),
        Err(error) = consume(cx, &handled) => Err(error),
    }
}

/// Publishes numbered messages among others that the filter excludes. Returns how many are numbered.
async fn publish(cx: &Clients) -> Result<u64> {
    let producer = cx.client.producer(QUEUE).build().await?;
    let mut wanted = 0;
    while cx.is_running() {
        for is_wanted in rand::random::<[bool; 5]>() {
            let key = if is_wanted { WANTED_KEY } else { "other" };
            drop(producer.send(Message::new(wanted.to_string()).key(key)).await?);
            wanted += u64::from(is_wanted);
        }
        time::sleep(Duration::from_millis(rand::random_range(0..1_600))).await;
    }
    producer.close().await.context("publishing")?;
    Ok(wanted)
}

/// Runs one consumer after another. After a fault, two may receive the same message, but none may skip ahead.
async fn consume(cx: &Clients, handled: &Cell<u64>) -> Result<Infallible> {
    loop {
        let consumer = cx.client.consumer(QUEUE, GROUP).credit_messages(rand::random_range(1..=4));
        let mut consumer = consumer.priority(rand::random_range(0..2)).build().await?;
        let leaves_at = Instant::now() + Duration::from_millis(rand::random_range(1_000..12_000));
        while let Ok(delivery) = time::timeout_at(leaves_at, consumer.next()).await {
            let delivery = delivery.context("the consumer ended")??;
            ensure!(delivery.message.key == WANTED_KEY, "the filter excludes offset {}", delivery.offset);
            let (number, next): (u64, _) = (body(&delivery.message).parse()?, handled.get());
            ensure!(number <= next, "a single active consumer got {number} before {next} was acked");
            trace::count("deliveries to single active consumers", 1);
            if cx.is_running() {
                time::sleep(Duration::from_millis(rand::random_range(0..200))).await;
                if rand::random_ratio(1, 20) {
                    trace::count("active consumers that left with messages", 1);
                    break;
                }
            }
            handled.set(handled.get().max(number + 1));
            drop(delivery.ack());
        }
        consumer.close().await;
    }
}

async fn request_and_reply(cx: &Clients) -> Result<()> {
    let requester = cx
        .retry("creating a requester", async || {
            cx.client.create_queue(REQUESTS, QueueSettings::default()).await?;
            Ok(cx.client.requester().await?)
        })
        .await?;
    let asking = async {
        for number in (0..u32::MAX).take_while(|_| cx.is_running()) {
            let request = Message::new(number.to_string()).ttl(REQUEST_TTL);
            let reply = body(&requester.request(REQUESTS, request, 2 * STEP_LIMIT).await?);
            ensure!(reply == number.to_string(), "request {number} got the reply to {reply}");
            trace::count("replies", 1);
            time::sleep(Duration::from_millis(rand::random_range(0..2_000))).await;
        }
        requester.close().await;
        Ok(())
    };
    let serving = cx.client.serve(REQUESTS, async |request: Message| Ok(Message::new(request.body)));
    tokio::select! {
        asked = asking => asked,
        served = serving => bail!("the server ended: {served:?}"),
    }
}
