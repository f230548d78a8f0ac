//! Tests request and reply over queues while the leader of either queue dies, and long-running work.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::future;
use skein_client::{Client, Message, QueueSettings, QueueUpdate};
use skein_cluster_tests::{
    by_hand::next,
    cluster::Setup,
    faults::kill::{KILL_LEADER, kill_leader},
    scenario::{self, Scenario},
};
use tokio::time;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Every request is answered within this time, whichever node dies meanwhile.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

/// How many requests are made at a time, and in how many rounds.
const AT_ONCE: usize = 8;
const ROUNDS: usize = 40;

/// A leader dies when a quarter of a phase's rounds is over, and comes back when three quarters are.
const DIES_AT: usize = ROUNDS / 4;
const COMES_BACK_AT: usize = 3 * ROUNDS / 4;

/// The pause between rounds, so that some of them coincide with a leader's death.
const PAUSE: Duration = Duration::from_millis(5);

const QUESTIONS: &str = "tax";

/// The lease of queues whose consumers are slow. No process freezes for that long.
const LEASE: Duration = Duration::from_secs(3);

/// How many messages wait in a consumer, and how long it takes for each: for all of them, longer than a lease.
const ORDERS: u64 = 30;
const ORDER_TAKES: Duration = Duration::from_millis(120);

#[tokio::test]
async fn every_question_is_answered_while_leaders_of_either_queue_die() {
    scenario::run(LIMIT, async |scenario| {
        scenario.require(KILL_LEADER);
        let client = scenario.client().await?;
        client.create_queue(QUESTIONS, QueueSettings::default()).await?;
        let server = client.clone();
        let answer = async |question: Message| Ok(Message::new([&b"re: "[..], &question.body].concat()));
        let serving = async move { server.serve(QUESTIONS, answer).await };
        tokio::select! {
            served = serving => served.context("the server ended"),
            asked = ask_all(scenario, &client) => asked,
        }
    })
    .await;
}

/// However many messages a consumer has prefetched, and however long it takes, it keeps each lease until it settles.
#[tokio::test]
async fn work_that_takes_longer_than_a_lease_is_done_once() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let settings = QueueSettings { lease: Some(LEASE), ..QueueSettings::default() };
        client.create_queue(QUESTIONS, settings).await?;
        // The lease becomes shorter while the consumer is there.
        client.create_queue("orders", QueueSettings::default()).await?;
        let mut consumer = client.consumer("orders", "mail").build().await?;
        client.send("orders", vec![Message::new("0")]).await?;
        next(&mut consumer).await?.ack().await?;
        client.update_queue("orders", QueueUpdate::new().lease(LEASE)).await?;

        client.send("orders", (1..=ORDERS).map(|number| Message::new(number.to_string())).collect()).await?;
        for number in 1..=ORDERS {
            let delivery = next(&mut consumer).await?;
            ensure!((delivery.offset.get(), delivery.attempt) == (number, 1), "{delivery:?}");
            time::sleep(ORDER_TAKES).await;
            delivery.ack().await.with_context(|| format!("ack {number}"))?;
        }

        let (server, handled) = (client.clone(), AtomicU32::new(0));
        let answer = async |question: Message| {
            handled.fetch_add(1, Ordering::Relaxed);
            time::sleep(LEASE * 3 / 2).await;
            Ok(question)
        };
        let requester = client.requester().await?;
        tokio::select! {
            served = server.serve(QUESTIONS, answer) => served.context("the server ended")?,
            answered = requester.request(QUESTIONS, Message::new("19 %"), ANSWER_LIMIT) => drop(answered?),
        }
        let handled = handled.load(Ordering::Relaxed);
        ensure!(handled == 1, "the question was handled {handled} times");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_answer_waits_for_room_in_its_queue() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUESTIONS, QueueSettings::default()).await?;
        let settings = QueueSettings { max_messages: Some(1), ..QueueSettings::default() };
        client.create_queue("answers", settings).await?;
        client.send("answers", vec![Message::new("in the way")]).await?;
        client.send(QUESTIONS, vec![Message { reply_to: "answers".into(), ..Message::new("19 %") }]).await?;

        let handled = AtomicU32::new(0);
        let answer = async |question: Message| {
            if handled.fetch_add(1, Ordering::Relaxed) == 1 {
                client.purge_queue("answers").await?;
            }
            Ok(question)
        };
        let mut answers = client.consumer("answers", "asker").build().await?;
        let answered = async {
            let in_the_way = next(&mut answers).await?;
            let answer = next(&mut answers).await?;
            ensure!(answer.message.body == "19 %", "{in_the_way:?}, {answer:?}");
            anyhow::Ok(())
        };
        tokio::select! {
            served = client.serve(QUESTIONS, answer) => served.context("the server ended"),
            answered = answered => answered,
        }
    })
    .await;
}

/// Makes requests in two phases: the leader of the request queue dies in the first, that of the reply queue in the
/// second.
async fn ask_all(scenario: &mut Scenario, client: &Client) -> Result<()> {
    let requester = client.requester().await?;
    for queue in [QUESTIONS, requester.reply_queue()] {
        let mut dead = None;
        for round in 0..ROUNDS {
            let ask = |number: usize| {
                let question = format!("{queue} {round} {number}");
                let asked = requester.request(QUESTIONS, Message::new(question.clone()), ANSWER_LIMIT);
                async move { (question, asked.await) }
            };
            let asking = future::join_all((0..AT_ONCE).map(ask));
            let dying = async {
                if round == DIES_AT {
                    time::sleep(PAUSE / 2).await;
                    dead = Some(kill_leader(&mut scenario.cluster, &scenario.recorder, queue).await?);
                }
                anyhow::Ok(())
            };
            let (answered, died) = tokio::join!(asking, dying);
            died?;
            for (question, answer) in answered {
                let answer = answer.with_context(|| question.clone())?;
                ensure!(answer.body == format!("re: {question}"), "{question} got {answer:?}");
            }
            if round == COMES_BACK_AT {
                scenario.cluster.restart(dead.take().context("nobody died")?)?;
                scenario.cluster.wait_ready().await?;
            }
            time::sleep(PAUSE).await;
        }
    }
    requester.close().await;
    Ok(())
}
