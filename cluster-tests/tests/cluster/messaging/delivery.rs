//! Tests delivery to consumers, end to end and without faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use skein_client::{Client, ConsumeError, Message, Offset, Position, QueueSettings, Reason, Settlement};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, body, next},
    cluster::Setup,
    scenario, wait,
};
use tokio::time::{self, Instant};

/// Timeout for a whole test, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

async fn publish(client: &Client, queue: &str, count: u64) -> Result<()> {
    let producer = client.producer(queue).build().await?;
    for number in 0..count {
        // The close below waits for all confirms.
        drop(producer.send(Message::new(number.to_string())).await?);
    }
    producer.close().await?;
    Ok(())
}

fn number(message: &Message) -> Result<u64> {
    Ok(std::str::from_utf8(&message.body)?.parse()?)
}

#[tokio::test]
async fn a_group_that_is_deleted_ends_its_consumers() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        publish(&client, "orders", 3).await?;
        let mut consumer = client.consumer("orders", "mail").build().await?;
        next(&mut consumer).await?;
        client.delete_group("orders", "mail").await?;
        let end = async {
            loop {
                // Messages that were delivered before may come first.
                if let Err(error) = next(&mut consumer).await {
                    return error;
                }
            }
        };
        let error = time::timeout(ARRIVES_WITHIN, end).await.context("it goes on")?;
        let reason = error.downcast_ref::<ConsumeError>().map(ConsumeError::reason);
        ensure!(reason == Some(Reason::GroupNotFound), "it ended with {error:?}");
        let again = client.get_group("orders", "mail").await;
        ensure!(again.is_err(), "it is there again: {again:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn every_group_gets_everything_in_order() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        // One group is created before the messages, one between them, and one after all are stored and before any is
        // deleted.
        client.create_group("orders", "early", Position::First).await?;
        publish(&client, "orders", 300).await?;
        client.create_group("orders", "late", Position::Next).await?;
        publish(&client, "orders", 200).await?;
        for (group, expected) in [("new", 0..500), ("early", 0..500), ("late", 300..500)] {
            let mut consumer = client.consumer("orders", group).credit_messages(64).build().await?;
            for offset in expected {
                let delivery = next(&mut consumer).await.with_context(|| format!("{group} at {offset}"))?;
                let expected = if offset < 300 { offset } else { offset - 300 };
                ensure!(
                    delivery.offset == Offset::new(offset),
                    "{group} got {} for {offset}",
                    delivery.offset
                );
                ensure!(number(&delivery.message)? == expected, "{group} got another body at {offset}");
                ensure!(delivery.attempt == 1, "attempt {}", delivery.attempt);
                drop(delivery.ack());
            }
            consumer.close().await;
            let left = client.get_group("orders", group).await?.unacked_count;
            ensure!(left == 0, "{group} has {left} left");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn consumers_of_a_group_share() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        let mut one = client.consumer("orders", "mail").credit_messages(10).build().await?;
        let mut other = client.consumer("orders", "mail").credit_messages(10).build().await?;
        wait::until("both to be there", ARRIVES_WITHIN, async || {
            let consumers = client.get_group("orders", "mail").await?.consumer_count;
            ensure!(consumers == 2, "{consumers} consumers");
            Ok(())
        })
        .await?;
        publish(&client, "orders", 400).await?;

        let mut got: BTreeMap<u64, usize> = BTreeMap::new();
        let mut shares = [0, 0];
        while shares.iter().sum::<usize>() < 400 {
            let (who, delivery) = tokio::select! {
                delivery = next(&mut one) => (0, delivery?),
                delivery = next(&mut other) => (1, delivery?),
            };
            shares[who] += 1;
            *got.entry(number(&delivery.message)?).or_default() += 1;
            drop(delivery.ack());
        }
        ensure!(got.len() == 400 && got.values().all(|times| *times == 1), "something came twice");
        ensure!(shares.iter().all(|share| *share >= 50), "not shared: {shares:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_message_given_back_comes_again_after_its_delay() {
    scenario::run(LIMIT, async |scenario| {
        let delay = Duration::from_millis(700);
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        publish(&client, "orders", 2).await?;
        let mut consumer = client.consumer("orders", "mail").build().await?;

        let first = next(&mut consumer).await?;
        let given_back = Instant::now();
        first.nack_after(delay).await?;
        let second = next(&mut consumer).await?;
        ensure!(second.offset == Offset::new(1), "the other message is not held up");
        second.ack().await?;
        let again = next(&mut consumer).await?;
        ensure!(given_back.elapsed() >= delay, "it came after {:?}", given_back.elapsed());
        ensure!((again.offset, again.attempt) == (Offset::ZERO, 2), "attempt {}", again.attempt);
        again.nack().await?;
        let again = next(&mut consumer).await?;
        ensure!((again.offset, again.attempt) == (Offset::ZERO, 3), "attempt {}", again.attempt);
        again.ack().await?;
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_message_that_fails_too_often_goes_to_the_dead_letter_queue() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("graveyard", QueueSettings::default()).await?;
        let settings = QueueSettings {
            max_deliveries: Some(3),
            dead_letter_queue: Some("graveyard".to_owned()),
            ..QueueSettings::default()
        };
        client.create_queue("orders", settings).await?;
        let sent = Message::new("poison").key("k").header("trace", "7").message_id("m-1");
        client.send("orders", vec![sent.clone(), Message::new("1")]).await?;

        let mut consumer = client.consumer("orders", "mail").build().await?;
        let mut attempts = Vec::new();
        while attempts.len() < 3 {
            let delivery = next(&mut consumer).await?;
            if delivery.offset == Offset::ZERO {
                attempts.push(delivery.attempt);
                delivery.nack().await?;
            } else {
                delivery.ack().await?;
            }
        }
        ensure!(attempts == [1, 2, 3], "attempts {attempts:?}");

        let mut graves = client.consumer("graveyard", "undertaker").build().await?;
        let dead = next(&mut graves).await?;
        ensure!(
            dead.message.body == sent.body && dead.message.key == sent.key,
            "it changed: {:?}",
            dead.message
        );
        let trace = dead.message.headers.get("trace");
        ensure!(trace == sent.headers.get("trace"), "it lost a header: {:?}", dead.message);
        dead.ack().await?;
        wait::until("the group to be done", ARRIVES_WITHIN, async || {
            let group = client.get_group("orders", "mail").await?;
            ensure!((group.unacked_count, group.dead_lettered_count) == (0, 1), "{group:?}");
            Ok(())
        })
        .await?;
        let dead_letters = client.get_queue("graveyard").await?.next_offset;
        ensure!(dead_letters == Offset::new(1), "{dead_letters} dead letters");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_lease_that_runs_out_gives_the_message_to_the_next() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let lease = Duration::from_secs(4);
        let client = scenario.client().await?;
        client
            .create_queue("orders", QueueSettings { lease: Some(lease), ..QueueSettings::default() })
            .await?;
        publish(&client, "orders", 1).await?;

        let mut sleeper = client.consumer("orders", "mail").build().await?;
        let unacked = next(&mut sleeper).await?;
        let began = Instant::now();
        // An extension counts from when it is asked for.
        unacked.extend(lease * 2).await.context("the lease ended early")?;
        let mut other = client.consumer("orders", "mail").build().await?;
        let (again, late_ack) = tokio::select! {
            again = next(&mut other) => (again?, unacked.ack()),
            again = next(&mut sleeper) => (again?, unacked.ack()),
        };
        let elapsed = began.elapsed();
        ensure!(elapsed >= lease * 2, "the lease ended early, despite its extension: {elapsed:?}");
        ensure!((again.offset, again.attempt) == (Offset::ZERO, 2), "attempt {}", again.attempt);
        again.ack().await?;
        // This is refused, or, if the same consumer got the message again, taken for the newer lease.
        let _ = late_ack.await;
        ensure!(client.get_group("orders", "mail").await?.unacked_count == 0, "the ack was not kept");

        // A lease that is not extended lasts as long as the queue's setting.
        let began = Instant::now();
        publish(&client, "orders", 1).await?;
        let mut unacked = Vec::new();
        for attempt in [1, 2] {
            let delivery = tokio::select! {
                delivery = next(&mut other) => delivery?,
                delivery = next(&mut sleeper) => delivery?,
            };
            ensure!(delivery.attempt == attempt, "attempt {}", delivery.attempt);
            unacked.push(delivery);
        }
        let elapsed = began.elapsed();
        ensure!(elapsed >= lease, "the lease ended early, after {elapsed:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn unary_calls_do_what_streams_do() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let wait = Duration::from_secs(10);
        let lease = Some(Duration::from_secs(4));
        client.create_queue("orders", QueueSettings { lease, ..QueueSettings::default() }).await?;
        ensure!(client.receive("orders", "mail", 10, Duration::ZERO).await?.is_empty(), "nothing was sent");
        let first = client.send("orders", ["0", "1", "2"].map(Message::new).into()).await?;
        ensure!(first == Offset::ZERO, "the first offset is {first}");

        let received = client.receive("orders", "mail", 10, wait).await?;
        ensure!(received.len() == 3, "{} received", received.len());
        let [zero, one, two] = [0, 1, 2].map(|at: usize| received[at].lease_token.clone());
        let settlement = Settlement::new().ack(zero).nack_after(one, Duration::ZERO);
        let refused = client.settle("orders", "mail", settlement).await?;
        ensure!(refused.is_empty(), "{refused:?}");
        let again = client.receive("orders", "mail", 10, wait).await?;
        // Otherwise message 1 would expire at about the same time as message 2, whose lease began again.
        let one =
            again.iter().find(|message| message.offset.get() == 1).context("given back, it is not there")?;
        client.settle("orders", "mail", Settlement::new().ack(one.lease_token.clone())).await?;
        let again: BTreeSet<_> =
            again.iter().map(|message| (message.offset.get(), message.attempt)).collect();
        ensure!(again.contains(&(1, 2)), "given back, it is not there: {again:?}");

        // The lease of message 2 has expired: its token is no longer valid.
        if !again.contains(&(2, 2)) {
            let again = client.receive("orders", "mail", 10, wait).await?;
            ensure!(
                again.iter().any(|message| (message.offset.get(), message.attempt) == (2, 2)),
                "{again:?}"
            );
        }
        let refused = client.settle("orders", "mail", Settlement::new().ack(two)).await?;
        ensure!(refused.len() == 1 && refused[0].reason == Reason::LeaseLost, "{refused:?}");
        ensure!(refused[0].message.contains(' '), "no sentence: {refused:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn browsing_and_purging_leave_offsets_alone() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        publish(&client, "orders", 1_000).await?;
        for (from, max, expected) in [(0, None, 0..1_000), (990, None, 990..1_000), (3, Some(4), 3..7)] {
            let mut browsed = client.browse("orders", Offset::new(from), max).await?;
            for offset in expected {
                let message = browsed.next().await.context("the end came early")??;
                ensure!(message.offset == Offset::new(offset), "{} for {offset}", message.offset);
                ensure!(number(&message.message)? == offset, "another body at {offset}");
            }
            ensure!(browsed.next().await.is_none(), "more than there is");
        }
        ensure!(client.purge_queue("orders").await? == 1_000, "not everything was purged");
        ensure!(
            client.send("orders", vec![Message::new("x")]).await? == Offset::new(1_000),
            "offsets began anew"
        );
        let mut browsed = client.browse("orders", Offset::ZERO, None).await?;
        let left = browsed.next().await.context("nothing is left")??;
        ensure!(left.offset == Offset::new(1_000), "{} was purged and is there", left.offset);
        client.delete_queue("orders").await?;
        let gone = client.get_queue("orders").await;
        ensure!(gone.is_err_and(|error| error.reason() == Reason::QueueNotFound), "deleted and there");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn many_small_batches_reach_a_consumer_with_credit_for_all() {
    scenario::run(LIMIT, async |scenario| {
        const BATCHES: u64 = 2_000;
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        // Each batch has one message, and many batches wait before a consumer subscribes.
        let producer = client.producer("orders").batch_messages(1).build().await?;
        for number in 0..BATCHES {
            drop(producer.send(Message::new(number.to_string())).await?);
        }
        producer.close().await?;
        let mut consumer = client.consumer("orders", "mail").credit_messages(4_000).build().await?;
        for offset in 0..BATCHES {
            let delivery = next(&mut consumer).await.with_context(|| format!("stuck at {offset}"))?;
            ensure!(delivery.offset == Offset::new(offset), "{} for {offset}", delivery.offset);
            ensure!(delivery.attempt == 1, "{offset} was lost on the way the first time");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_lease_of_one_group_settles_nothing_in_another() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let wait = Duration::from_secs(5);
        client.create_queue("orders", QueueSettings::default()).await?;
        client.create_group("orders", "mail", Position::First).await?;
        client.create_group("orders", "search", Position::First).await?;
        client.send("orders", vec![Message::new("0")]).await?;

        let received = client.receive("orders", "mail", 1, wait).await?;
        let token = received.first().context("nothing was received")?.lease_token.clone();
        let refused = client.settle("orders", "search", Settlement::new().ack(token.clone())).await?;
        ensure!(refused.len() == 1 && refused[0].reason == Reason::LeaseLost, "{refused:?}");

        // Both groups still have the message: it is leased in one, and not yet delivered in the other.
        let refused = client.settle("orders", "mail", Settlement::new().ack(token)).await?;
        ensure!(refused.is_empty(), "{refused:?}");
        ensure!(client.receive("orders", "search", 1, wait).await?.len() == 1, "it is gone from the other");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_largest_message_fits_its_dead_letter_queue_wherever_that_is() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        // Queues are placed on the shards in turn, whose leaders are spread: some dead letters cross nodes.
        for number in 0..3 {
            let (queue, graves) = (format!("orders-{number}"), format!("graveyard-{number}"));
            client.create_queue(&graves, QueueSettings::default()).await?;
            let settings = QueueSettings {
                max_deliveries: Some(1),
                dead_letter_queue: Some(graves.clone()),
                ..QueueSettings::default()
            };
            client.create_queue(&queue, settings).await?;
            let body = vec![b'x'; skein_proto::limits::MESSAGE_BYTES_MAX_DEFAULT - 4];
            client.send(&queue, vec![Message::new(body.clone())]).await?;
            let mut consumer = client.consumer(&queue, "mail").build().await?;
            next(&mut consumer).await?.nack().await?;
            let mut consumer = client.consumer(&graves, "undertaker").build().await?;
            let dead = next(&mut consumer).await.with_context(|| format!("letter {number}"))?;
            ensure!(dead.message.body == body, "letter {number} came out as something else");
        }
        Ok(())
    })
    .await;
}

/// The node that leads a batch's queue logs each stage of the batch.
#[tokio::test]
async fn a_batch_is_followed_from_its_publish_to_its_ack() {
    let setup = Setup { variables: vec![("SKEIN_TRACE_ONE_IN", "1")], ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        publish(&client, "orders", 3).await?;
        let mut consumer = client.consumer("orders", "mail").build().await?;
        for _ in 0..3 {
            next(&mut consumer).await?.ack().await?;
        }
        let leader = scenario.cluster.leader_of("orders").await?;
        wait::until("every stage to be told", LIMIT, async || {
            let log = scenario.cluster.log_text(leader)?;
            let stages = ["queue", "replicate", "append", "wait", "hold"];
            // Each line says which batch it belongs to, so that lines of JSON can be put together.
            let stages = stages.map(|stage| format!(":{stage}{{trace=0}}"));
            for stage in stages.iter().map(String::as_str).chain([""]) {
                let told = |line: &str| {
                    line.contains("queue=\"orders\" bytes=") && line.contains(&format!("}}{stage}: "))
                };
                ensure!(log.lines().any(told), "{stage:?} is not");
            }
            ensure!(log.contains("offset=0"), "nor where it lies");
            Ok(())
        })
        .await
    })
    .await;
}

/// A call's credit allows more messages than fit its response.
#[tokio::test]
async fn messages_that_do_not_fit_a_response_count_as_undelivered() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let settings = QueueSettings { max_deliveries: Some(1), ..QueueSettings::default() };
        client.create_queue("orders", settings).await?;
        for _ in 0..80 {
            client.send("orders", vec![Message::new(vec![0; 50_000])]).await?;
        }
        let (mut taken, mut calls) = (0, 0);
        while taken < 80 {
            let received = client.receive("orders", "mail", 100, Duration::ZERO).await?;
            ensure!(!received.is_empty(), "{} were given up", 80 - taken);
            (taken, calls) = (taken + received.len(), calls + 1);
            let acks = received.into_iter().map(|message| message.lease_token);
            client.settle("orders", "mail", acks.fold(Settlement::new(), Settlement::ack)).await?;
        }
        ensure!(calls > 1, "all of them fit");
        Ok(())
    })
    .await;
}

/// Workers are restarted more often than a message may be delivered, each while it has all waiting messages leased.
#[tokio::test]
async fn unread_messages_of_a_leaving_consumer_count_as_undelivered() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("orders", QueueSettings::default()).await?;
        let numbers: Vec<_> = (0..100).map(|number| number.to_string()).collect();
        client.send("orders", numbers.iter().cloned().map(Message::new).collect()).await?;
        let max_deliveries = 20;
        let mut looked_at = BTreeSet::new();
        for restart in 0..=max_deliveries {
            let mut consumer = client.consumer("orders", "mail").build().await?;
            let delivery = next(&mut consumer).await?;
            ensure!(delivery.attempt == 1, "after {restart} restarts: {delivery:?}");
            looked_at.insert(body(&delivery.message));
            delivery.ack().await?;
            consumer.close().await;
        }
        let mut consumer = client.consumer("orders", "mail").build().await?;
        let unacked = next(&mut consumer).await?;
        consumer.close().await;
        let mut consumer = client.consumer("orders", "mail").build().await?;
        for _ in looked_at.len()..numbers.len() {
            let delivery = next(&mut consumer).await?;
            let attempt = if delivery.offset == unacked.offset { 2 } else { 1 };
            ensure!(delivery.attempt == attempt, "{delivery:?}");
            looked_at.insert(body(&delivery.message));
            delivery.ack().await?;
        }
        ensure!(looked_at.len() == numbers.len(), "some were given up: {looked_at:?}");
        Ok(())
    })
    .await;
}
