//! Poison messages block their keys until an operator acks, dead-letters or retries them. The group is paused once.
//!
//! Each key is a number, and has a poison message and then a good one. The number determines the operator's action.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use skein_client::{BrowseOptions, Message, Position, QueueSettings};
use skein_cluster_tests::by_hand::body;
use skein_proto::{
    dead_letter::HEADER_ERROR,
    schema::broker::{
        ListUnackedRequest, MessageAction, PauseGroupRequest, ResolveMessageRequest, UnackedState,
    },
};
use tokio::time;

use super::amqp::pause;
use crate::{clients::Clients, trace};

const QUEUE: &str = "poison";
const DEAD: &str = "poison.dead";
const GROUP: &str = "charge";
const HOUR: Duration = Duration::from_secs(3_600);

struct Workload<'a> {
    cx: &'a Clients,
    next_key: Cell<usize>,
    /// The first key that was published after the pause began, for as long as that lasts.
    paused_from: Cell<Option<usize>>,
    confirmed: RefCell<BTreeSet<usize>>,
    /// The keys on which the operator has begun to act.
    resolved: RefCell<BTreeSet<usize>>,
    /// The keys whose good message has arrived.
    passed: RefCell<BTreeSet<usize>>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let settings = QueueSettings {
        dead_letter_queue: Some(DEAD.to_owned()),
        max_deliveries: Some(1_000),
        order_by_key: true,
        partitions: rand::random_ratio(1, 4).then_some(2),
        ..QueueSettings::default()
    };
    cx.retry("creating queues", async || {
        cx.client.create_queue(DEAD, QueueSettings::default()).await?;
        cx.client.create_queue(QUEUE, settings.clone()).await?;
        Ok(cx.client.create_group(QUEUE, GROUP, Position::First).await?)
    })
    .await?;
    let (next_key, paused_from, confirmed, resolved, passed) = Default::default();
    let workload = Workload { cx, next_key, paused_from, confirmed, resolved, passed };
    let working = async {
        futures::join!(workload.publish(), workload.pause_once()).1?;
        cx.retry("draining", async || workload.drain().await).await
    };
    tokio::select! {
        biased;
        ended = workload.consume() => ended,
        ended = workload.operate() => ended,
        drained = working => drained,
    }
}

impl Workload<'_> {
    async fn publish(&self) {
        while self.cx.is_running() {
            let key = self.next_key.replace(self.next_key.get() + 1);
            let pair =
                ["poison", "good"].map(|kind| Message::new(format!("{kind} {key}")).key(key.to_string()));
            if self.cx.client.send(QUEUE, pair.to_vec()).await.is_ok() {
                self.confirmed.borrow_mut().insert(key);
            }
            time::sleep(Duration::from_millis(rand::random_range(0..1_500))).await;
        }
    }

    /// Only once, since an attempt that has timed out may take effect much later.
    async fn pause_once(&self) -> Result<()> {
        let some_time = || time::sleep(Duration::from_millis(rand::random_range(0..12_000)));
        some_time().await;
        self.cx.retry("pausing", async || self.set_paused(true).await).await?;
        self.paused_from.set(Some(self.next_key.get()));
        some_time().await;
        self.paused_from.set(None);
        self.cx.retry("resuming", async || self.set_paused(false).await).await
    }

    async fn set_paused(&self, is_paused: bool) -> Result<()> {
        let request = PauseGroupRequest { queue: QUEUE.into(), group: GROUP.into(), resume: !is_paused };
        Ok(self.cx.client.pause_group(&request).await.map(drop)?)
    }

    /// Returns only with an error.
    async fn consume(&self) -> Result<()> {
        let subscribe = async || Ok(self.cx.client.consumer(QUEUE, GROUP).build().await?);
        let mut consumer = self.cx.retry("subscribing", subscribe).await?;
        loop {
            let delivery = consumer.next().await.context("a consumer ended")??;
            let text = body(&delivery.message);
            let key = text.rsplit(' ').next().unwrap_or_default().parse()?;
            ensure!(self.paused_from.get().is_none_or(|first| key < first), "a paused group got {text}");
            let is_resolved = self.resolved.borrow().contains(&key);
            if text.starts_with("good") {
                ensure!(is_resolved, "{text} has passed its poison message");
                self.passed.borrow_mut().insert(key);
            } else if !is_resolved || action(key) != MessageAction::Retry {
                drop(delivery.nack_after_with(HOUR, &text));
                continue;
            }
            drop(delivery.ack());
        }
    }

    /// Returns only with an error. A call that fails is repeated in the next round.
    async fn operate(&self) -> Result<()> {
        let list = ListUnackedRequest { queue: QUEUE.into(), group: GROUP.into(), messages_max: 100 };
        loop {
            pause(self.cx).await;
            let listed = self.cx.client.list_unacked(&list).await.unwrap_or_default().messages;
            // A message has no key here while its body is being repaired.
            for message in
                listed.iter().filter(|it| it.state() == UnackedState::Delayed && !it.key.is_empty())
            {
                let key = str::from_utf8(&message.key)?.parse()?;
                ensure!(message.error == format!("poison {key}"), "its error is lost: {message:?}");
                self.resolved.borrow_mut().insert(key);
                let request = ResolveMessageRequest {
                    queue: QUEUE.into(),
                    group: GROUP.into(),
                    offset: Some(message.offset),
                    partition: message.partition,
                    action: action(key).into(),
                };
                if self.cx.client.resolve_message(&request).await.is_ok() {
                    trace::count("messages resolved by an operator", 1);
                }
            }
        }
    }

    async fn drain(&self) -> Result<()> {
        self.set_paused(false).await?;
        let group = self.cx.client.get_group(QUEUE, GROUP).await?;
        ensure!(group.unacked_count == 0, "{group:?}");
        let letters: Vec<_> =
            self.cx.client.browse_with(DEAD, BrowseOptions::new()).await?.try_collect().await?;
        let passed = self.passed.borrow();
        ensure!(self.confirmed.borrow().is_subset(&passed), "only the keys {passed:?} have passed");
        let dead = passed.iter().filter(|key| action(**key) == MessageAction::DeadLetter);
        let mut expected: BTreeSet<_> = dead.map(|key| format!("poison {key}")).collect();
        for message in letters.iter().map(|letter| &letter.message) {
            let has_error = message.headers.get(HEADER_ERROR) == Some(&message.body);
            ensure!(expected.remove(&body(message)) && has_error, "a wrong dead letter: {message:?}");
        }
        ensure!(expected.is_empty(), "these are not among the dead letters: {expected:?}");
        Ok(())
    }
}

const fn action(key: usize) -> MessageAction {
    [MessageAction::Ack, MessageAction::DeadLetter, MessageAction::Retry][key % 3]
}
