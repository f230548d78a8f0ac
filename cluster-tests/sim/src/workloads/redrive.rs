//! Groups reject messages, and two callers redrive them concurrently, sometimes cancelling halfway.
//!
//! A message's body is its number, which determines how many of its copies each group rejects. The group must receive
//! exactly one copy more. Copies have different offsets, which distinguishes them from redeliveries.

use std::{cell::RefCell, collections::BTreeMap};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use skein_client::{Message, Offset, Position, QueueSettings, RedriveOptions, Retention};
use skein_cluster_tests::by_hand::{body, stored_bodies};
use skein_proto::names::DEFAULT_GROUP;
use tokio::time;

use super::amqp::{draw_pause, pause};
use crate::{
    clients::{Clients, STEP_LIMIT},
    trace,
};

const QUEUE: &str = "redrive";
const DEAD: &str = "redrive.dead";

/// Each group's name, and how often it rejects a message, by the message's number.
type Group = (&'static str, [usize; 6]);

const GROUPS: [Group; 2] = [("charge", [1, 1, 0, 2, 0, 0]), ("receipt", [0, 1, 0, 0, 1, 0])];

/// A partition, and an offset in it.
type Place = (Option<u32>, Offset);

struct Workload<'a> {
    cx: &'a Clients,
    /// The copies that each group received of each message that was confirmed or delivered.
    copies: RefCell<BTreeMap<(Group, usize), Vec<Place>>>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let (is_kept, has_group) = (rand::random::<bool>(), rand::random_ratio(1, 3));
    let kept = QueueSettings {
        retention: Retention::Limits,
        max_messages: Some(100_000),
        ..QueueSettings::default()
    };
    let of_dead = if is_kept { kept } else { QueueSettings::default() };
    let settings = QueueSettings {
        dead_letter_queue: Some(DEAD.to_owned()),
        max_deliveries: Some(1_000),
        partitions: rand::random_ratio(1, 4).then_some(2),
        ..QueueSettings::default()
    };
    cx.retry("creating queues", async || {
        cx.client.create_queue(DEAD, of_dead.clone()).await?;
        if has_group {
            cx.client.create_group(DEAD, DEFAULT_GROUP, Position::First).await?;
        }
        cx.client.create_queue(QUEUE, settings.clone()).await?;
        for (group, _) in GROUPS {
            cx.client.create_group(QUEUE, group, Position::First).await?;
        }
        Ok(())
    })
    .await?;
    let workload = Workload { cx, copies: RefCell::default() };
    let working = async {
        let ((), moved) =
            futures::join!(workload.publish(), try_join_all([workload.redrive(), workload.redrive()]));
        moved?;
        cx.retry("draining", async || workload.drain().await).await
    };
    tokio::select! {
        biased;
        Err(error) = try_join_all(GROUPS.map(|group| workload.consume(group))) => return Err(error),
        drained = working => drained?,
    }
    if is_kept && settings.partitions.is_none() {
        cx.retry("comparing the order", async || workload.check_order().await).await?;
    }
    trace::count("redriven messages", workload.copies.borrow().values().map(|places| places.len() - 1).sum());
    Ok(())
}

impl Workload<'_> {
    async fn publish(&self) {
        let mut numbers = 0..0;
        while self.cx.is_running() {
            numbers = numbers.end..numbers.end + rand::random_range(1..=4);
            let messages = numbers.clone().map(|number: usize| Message::new(number.to_string())).collect();
            if self.cx.client.send(QUEUE, messages).await.is_ok() {
                for key in numbers.clone().flat_map(|number| GROUPS.map(|group| (group, number))) {
                    self.copies.borrow_mut().entry(key).or_default();
                }
            }
            pause(self.cx).await;
        }
    }

    /// Rejects each message's copies as often as the group specifies, and acks the next one. Returns only with an
    /// error.
    async fn consume(&self, group: Group) -> Result<()> {
        let (cx, name) = (self.cx, group.0);
        let mut consumer =
            cx.retry("subscribing", async || Ok(cx.client.consumer(QUEUE, name).build().await?)).await?;
        loop {
            let delivery = consumer.next().await.context("a consumer ended")??;
            ensure!(delivery.message.headers.is_empty(), "a dead letter's headers are left: {delivery:?}");
            let (number, place) = (body(&delivery.message).parse()?, (delivery.partition, delivery.offset));
            let mut copies = self.copies.borrow_mut();
            let (places, rejects) = (copies.entry((group, number)).or_default(), rejects(group, number));
            if !places.contains(&place) {
                places.push(place);
            }
            ensure!(
                places.len() <= rejects + 1,
                "{name} rejected message {number} {rejects} times, and got {places:?}"
            );
            // If the settlement fails, the copy is redelivered.
            drop(if places.get(rejects) == Some(&place) { delivery.ack() } else { delivery.reject() });
        }
    }

    async fn redrive(&self) -> Result<()> {
        while self.cx.is_running() {
            let messages_max = 1 << rand::random_range(0..8);
            let moving = self.cx.client.redrive(DEAD, RedriveOptions::new().messages_max(messages_max), drop);
            let patience = if rand::random_ratio(1, 4) { draw_pause(self.cx) } else { STEP_LIMIT };
            if let Ok(Ok(done)) = time::timeout(patience, moving).await {
                ensure!(
                    done.moved_count <= messages_max && done.gone_count == 0,
                    "of {messages_max}: {done:?}"
                );
                trace::count("messages that a redrive found moved", done.duplicate_count.try_into()?);
            } else {
                trace::count("interrupted redrives", 1);
            }
            pause(self.cx).await;
        }
        Ok(())
    }

    /// Redrives once more, and succeeds if all copies had arrived and no other is in flight.
    async fn drain(&self) -> Result<()> {
        let done = self.cx.client.redrive(DEAD, RedriveOptions::new(), drop).await?;
        ensure!(done.moved_count + done.duplicate_count + done.left_count == 0, "{done:?}");
        for (name, _) in GROUPS {
            let group = self.cx.client.get_group(QUEUE, name).await?;
            ensure!(group.unacked_count + group.dead_letters_waiting_count == 0, "{group:?}");
        }
        for (&(group, number), places) in &*self.copies.borrow() {
            ensure!(
                places.len() > rejects(group, number),
                "{} lost message {number} after {places:?}",
                group.0
            );
        }
        Ok(())
    }

    /// Checks that the messages were redriven in the order of the dead-letter queue, which has retained them.
    async fn check_order(&self) -> Result<()> {
        let dead = stored_bodies(&self.cx.client, DEAD).await?;
        let mut moved = BTreeMap::new();
        for ((_, number), places) in &*self.copies.borrow() {
            moved.extend(places[1..].iter().map(|place| (*place, number.to_string())));
        }
        ensure!(moved.values().eq(&dead), "the dead letters {dead:?} came back as {:?}", moved.values());
        trace::count("redriven messages held to their order", dead.len());
        Ok(())
    }
}

fn rejects((_, counts): Group, number: usize) -> usize {
    counts[number % counts.len()]
}
