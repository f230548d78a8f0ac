//! Publishes to several queues: through a topic whose bindings change, and with atomic calls.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use skein_client::{Error, Filter, Message, QueueSettings};
use skein_cluster_tests::by_hand::stored_bodies;
use tokio::time;

use crate::{clients::Clients, system, trace};

const TOPIC: &str = "topics.events";
/// A queue with two bindings that overlap and never change.
const STEADY: &str = "topics.steady";
const ALTERNATE: &str = "topics.alternate";
/// A queue that is bound to one key after another.
const CHANGING: &str = "topics.changing";

const UNLIMITED: &str = "topics.unlimited";
/// A queue that fills up during the run, and then makes atomic publishes fail.
const LIMITED: &str = "topics.limited";

/// The number of keys. Each round publishes a message for each key, and one that matches no binding.
const KEYS: usize = 12;

/// A node has caught up with the bindings this long after a fault.
const RECOVERY: Duration = Duration::from_secs(5);

/// The time within which a node saves the commit position of a change.
const SAVED_WITHIN: Duration = Duration::from_secs(1);

/// The period from a call to its response.
type Span = Range<Duration>;

/// The calls that bound and unbound one key. A key is bound only once, so that a call that takes effect late disturbs
/// no other binding.
struct Binding {
    bind: Span,
    unbind: Span,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    tokio::try_join!(route(cx), publish_atomically(cx)).map(drop)
}

async fn route(cx: &Clients) -> Result<()> {
    let setup = timed(cx, "creating the topic", async || {
        let queues = [STEADY, ALTERNATE, CHANGING];
        future::try_join_all(queues.map(|queue| cx.client.create_queue(queue, QueueSettings::default())))
            .await?;
        cx.client.create_topic(TOPIC, Some(ALTERNATE)).await?;
        cx.client.bind(TOPIC, STEADY, Some(Filter::key_matches("orders.*"))).await?;
        Ok(cx.client.bind(TOPIC, STEADY, Some(Filter::key_prefix("orders.1"))).await?)
    });
    if !is_calm(cx, &setup.await?) {
        // A node may lack the steady bindings.
        trace::count("topics created too late to be judged", 1);
        return Ok(());
    }
    let (rounds, bindings) = tokio::try_join!(publish(cx), change_bindings(cx))?;
    let judged = cx.retry("reading the topic's queues", async || {
        for (queue, keys) in [(STEADY, 0..KEYS), (ALTERNATE, KEYS..KEYS + 1)] {
            let mut stored = stored_bodies(&cx.client, queue).await?.into_iter();
            let expected = (0..rounds.len()).flat_map(|round| keys.clone().map(move |key| text(round, key)));
            for expected in expected.map(Some).chain([None]) {
                let found = stored.next();
                ensure!(found == expected, "{queue} has {found:?} instead of {expected:?}");
            }
        }
        check_changing(cx, &rounds, &bindings).await
    });
    trace::count("messages judged against changing bindings", judged.await?);
    Ok(())
}

/// Publishes rounds without waiting for the confirms of earlier ones.
async fn publish(cx: &Clients) -> Result<Vec<Span>> {
    let producer = &cx.client.producer(TOPIC).build().await?;
    let rounds = stream::iter((0..usize::MAX).take_while(|_| cx.is_running())).then(|round| async move {
        time::sleep(Duration::from_millis(rand::random_range(0..800))).await;
        let (sent_at, mut confirms) = (system::now(), Vec::new());
        for key in 0..=KEYS {
            confirms.push(producer.send(Message::new(text(round, key)).key(key_name(key))).await?);
        }
        anyhow::Ok(async move {
            future::try_join_all(confirms).await.with_context(|| format!("publishing round {round}"))?;
            Ok(sent_at..system::now())
        })
    });
    rounds.try_buffered(usize::MAX).try_collect().await
}

async fn change_bindings(cx: &Clients) -> Result<Vec<Binding>> {
    let pause = || time::timeout(Duration::from_millis(rand::random_range(0..3_000)), cx.until_healed());
    let mut bindings = Vec::new();
    while bindings.len() < KEYS && pause().await.is_err() {
        let filter = || Some(Filter::key_equals(key_name(bindings.len())));
        let bind =
            timed(cx, "binding", async || Ok(cx.client.bind(TOPIC, CHANGING, filter()).await?)).await?;
        _ = pause().await;
        let unbind =
            timed(cx, "unbinding", async || Ok(cx.client.unbind(TOPIC, CHANGING, filter()).await?)).await?;
        bindings.push(Binding { bind, unbind });
    }
    Ok(bindings)
}

/// Checks the queue with changing bindings. Returns the number of messages whose presence or absence is guaranteed.
async fn check_changing(cx: &Clients, rounds: &[Span], bindings: &[Binding]) -> Result<usize> {
    let mut stored = BTreeSet::new();
    for text in stored_bodies(&cx.client, CHANGING).await? {
        ensure!(stored.insert(text.clone()), "{CHANGING} has {text} twice");
    }
    let mut judged = 0;
    for (key, binding @ Binding { bind, unbind }) in bindings.iter().enumerate() {
        for (round, publish) in rounds.iter().enumerate() {
            let text = text(round, key);
            let is_stored = stored.remove(&text);
            let Some(is_routed) = binding.routes(cx, publish) else { continue };
            ensure!(
                is_stored == is_routed,
                "{CHANGING} {} {text}: published {publish:?}, bound {bind:?}, unbound {unbind:?}",
                if is_stored { "has" } else { "lacks" }
            );
            judged += 1;
        }
    }
    ensure!(stored.is_empty(), "{CHANGING} was never bound to {stored:?}");
    Ok(judged)
}

impl Binding {
    /// Whether the binding applies to a publish; `None` if either is allowed.
    fn routes(&self, cx: &Clients, publish: &Span) -> Option<bool> {
        let follows =
            |change: &Span| change.end < publish.start && (is_saved(cx, change) || is_calm(cx, publish));
        if follows(&self.bind) && publish.end < self.unbind.start {
            return Some(true);
        }
        // After a fault, an abandoned attempt to publish or to bind may still arrive.
        let is_before = publish.end < self.bind.start && is_calm(cx, publish);
        let is_after = follows(&self.unbind) && is_calm(cx, &self.bind);
        (is_before || is_after).then_some(false)
    }
}

async fn publish_atomically(cx: &Clients) -> Result<()> {
    let limited =
        QueueSettings { max_messages: Some(rand::random_range(30..120)), ..QueueSettings::default() };
    cx.retry("creating colocated queues", async || {
        cx.client.create_queue(UNLIMITED, QueueSettings::default()).await?;
        Ok(cx.client.create_colocated_queue(LIMITED, limited.clone(), UNLIMITED).await?)
    })
    .await?;
    let mut calls = Vec::new();
    while cx.is_running() {
        let (text, count) = (calls.len().to_string(), rand::random_range(1..=3));
        let queues = if rand::random() { [UNLIMITED, LIMITED] } else { [LIMITED, UNLIMITED] };
        let batches = queues.map(|queue| (queue, vec![Message::new(text.clone()); count]));
        let outcome = cx.client.send_atomic(batches).await;
        trace::count(if outcome.is_ok() { "atomic publishes" } else { "failed atomic publishes" }, 1);
        calls.push((text, count, outcome));
        time::sleep(Duration::from_millis(rand::random_range(0..1_000))).await;
    }
    cx.retry("reading colocated queues", async || {
        let (stored, other) =
            (stored_bodies(&cx.client, UNLIMITED).await?, stored_bodies(&cx.client, LIMITED).await?);
        ensure!(stored == other, "atomic publishes left {stored:?} in one queue and {other:?} in the other");
        for (text, count, outcome) in &calls {
            let found = stored.iter().filter(|stored| *stored == text).count();
            let is_allowed = match outcome {
                Ok(_) => found == *count,
                Err(Error::NotAccepted(_)) => found == 0,
                Err(Error::OutcomeUnknown(_)) => found == 0 || found == *count,
            };
            ensure!(is_allowed, "atomic publish {text} stored {found} of {count} messages: {outcome:?}");
        }
        Ok(())
    })
    .await
}

async fn timed(cx: &Clients, what: &str, attempt: impl AsyncFnMut() -> Result<bool>) -> Result<Span> {
    let start = system::now();
    cx.retry(what, attempt).await?;
    Ok(start..system::now())
}

/// Whether no fault can have affected a call.
fn is_calm(cx: &Clients, span: &Span) -> bool {
    cx.faults.iter().all(|fault| {
        span.end < fault.during.start || (!fault.may_last() && fault.during.end + RECOVERY < span.start)
    })
}

/// Whether every node has saved a change, and so has it even right after a restart.
fn is_saved(cx: &Clients, change: &Span) -> bool {
    let unsaved = change.end..change.end + SAVED_WITHIN;
    is_calm(cx, change)
        && !cx.faults.iter().any(|fault| fault.kind.keeps_down() && unsaved.contains(&fault.during.start))
}

fn key_name(key: usize) -> String {
    if key < KEYS { format!("orders.{key}") } else { "other".to_owned() }
}

fn text(round: usize, key: usize) -> String {
    format!("round {round} of {}", key_name(key))
}
