//! Full queues: one refuses exactly the batches that do not fit, and another dead-letters its oldest messages.

use std::{cell::RefCell, collections::BTreeSet, convert::Infallible, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Error, Message, Offset, Overflow, Position, QueueSettings, Reason};
use skein_cluster_tests::by_hand::{body, stored_bodies};
use tokio::time;

use crate::{clients::Clients, trace};

const REFUSING: &str = "limits.refusing";
const DROPPING: &str = "limits.dropping";
const DROPPED: &str = "limits.dropped";
const GROUP: &str = "slow";

const MESSAGES_MAX: usize = 8;

/// The acks of the refusing queue's consumer. Every answered ack has taken effect, and any other sent ack may have.
#[derive(Default)]
struct Acks {
    sent: BTreeSet<Offset>,
    answered: BTreeSet<Offset>,
    /// The numbers of the batches that the consumer has received.
    batches: BTreeSet<u32>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let refusing = QueueSettings { max_messages: Some(MESSAGES_MAX as u64), ..QueueSettings::default() };
    let dropping = QueueSettings {
        overflow: Some(Overflow::DropOldest),
        dead_letter_queue: Some(DROPPED.to_owned()),
        ..refusing.clone()
    };
    cx.retry("creating the queues", async || {
        cx.client.create_queue(DROPPED, QueueSettings::default()).await?;
        for (queue, settings) in [(REFUSING, &refusing), (DROPPING, &dropping)] {
            cx.client.create_queue(queue, settings.clone()).await?;
            cx.client.create_group(queue, GROUP, Position::First).await?;
        }
        Ok(())
    })
    .await?;
    let acks = RefCell::default();
    tokio::select! {
        filled = async { tokio::try_join!(fill_refusing(cx, &acks), fill_dropping(cx)) } => filled.map(drop),
        Err(error) = consume_slowly(cx, &acks) => Err(error),
    }
}

async fn fill_refusing(cx: &Clients, acks: &RefCell<Acks>) -> Result<()> {
    let (mut confirmed, mut refused) = (BTreeSet::new(), BTreeSet::new());
    let mut stored_max = 0;
    for number in (0..u32::MAX).take_while(|_| cx.is_running()) {
        let count = rand::random_range(1..=3);
        let length_max = (stored_max + count) - acks.borrow().answered.len().min(stored_max);
        match cx.client.send(REFUSING, vec![Message::new(number.to_string()); count]).await {
            Ok(first) => {
                let length_min =
                    usize::try_from(first.get())? + count - acks.borrow().sent.range(..first).count();
                ensure!(
                    length_min <= MESSAGES_MAX,
                    "with batch {number}, the queue had {length_min} messages"
                );
                confirmed.extend((0..count as u64).map(|index| first.plus(index)));
                stored_max += count;
            }
            Err(Error::NotAccepted(cause)) => {
                ensure!(cause.reason == Reason::QueueFull, "batch {number} was refused: {cause}");
                ensure!(length_max > MESSAGES_MAX, "batch {number} was refused, although it fits");
                refused.insert(number);
            }
            Err(Error::OutcomeUnknown(_)) => stored_max += count,
        }
        time::sleep(Duration::from_millis(rand::random_range(0..800))).await;
    }
    cx.retry("draining the full queue", async || {
        let lost: Vec<_> = confirmed.difference(&acks.borrow().sent).copied().collect();
        ensure!(lost.is_empty(), "never delivered: {lost:?}");
        let group = cx.client.get_group(REFUSING, GROUP).await?;
        ensure!(group.unacked_count == 0, "{group:?}");
        Ok(())
    })
    .await?;
    let Acks { sent, batches, .. } = &*acks.borrow();
    ensure!(refused.is_disjoint(batches), "refused batches were delivered: {:?}", &refused & batches);
    ensure!(sent.len() <= stored_max, "{} messages were stored, of {stored_max}", sent.len());
    trace::count("refusals by full queues", refused.len());
    Ok(())
}

async fn consume_slowly(cx: &Clients, acks: &RefCell<Acks>) -> Result<Infallible> {
    let mut consumer = cx.client.consumer(REFUSING, GROUP).credit_messages(3).build().await?;
    loop {
        let delivery = consumer.next().await.context("the consumer ended")??;
        acks.borrow_mut().batches.insert(body(&delivery.message).parse()?);
        if cx.is_running() {
            time::sleep(Duration::from_millis(rand::random_range(0..800))).await;
        }
        acks.borrow_mut().sent.insert(delivery.offset);
        if delivery.ack().await.is_ok() {
            acks.borrow_mut().answered.insert(delivery.offset);
        }
    }
}

async fn fill_dropping(cx: &Clients) -> Result<()> {
    let producer = cx.client.producer(DROPPING).build().await?;
    let mut published = Vec::new();
    while cx.is_running() {
        for _ in 0..rand::random_range(1..=MESSAGES_MAX + 2) {
            let text = format!("{:04}", published.len());
            drop(producer.send(Message::new(text.clone())).await?);
            published.push(text);
        }
        time::sleep(Duration::from_millis(rand::random_range(0..1_600))).await;
    }
    producer.close().await.context("publishing to a queue that drops")?;
    let (oldest, newest) = published.split_at(published.len().saturating_sub(MESSAGES_MAX));
    trace::count("messages dropped by full queues", oldest.len());
    cx.retry("dead-lettering the oldest messages", async || {
        for (queue, expected) in [(DROPPING, newest), (DROPPED, oldest)] {
            let mut stored = stored_bodies(&cx.client, queue).await?;
            stored.sort();
            ensure!(stored == expected, "of {} messages, {queue} has {stored:?}", published.len());
        }
        Ok(())
    })
    .await
}
