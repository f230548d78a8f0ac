//! Tests a queue's limits across leader deaths: changed settings, full queues, times to live, and dead messages.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use skein_client::{
    Client, Filter, Message, Offset, Overflow, Position, QueueSettings, QueueUpdate, Reason, RedriveError,
    RedriveOptions, Settlement,
};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, body, expect_nothing, next, send, take_bodies},
    scenario, wait,
};
use skein_proto::broker::{self, broker_client::BrokerClient};
use tokio::time::{self, Instant};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

/// Work in the background is done within this time.
const SOON: Duration = Duration::from_secs(15);

const QUEUE: &str = "orders";
const DLQ: &str = "graveyard";

fn header(message: &Message, name: &str) -> String {
    message.headers.get(name).map(|value| String::from_utf8_lossy(value).into_owned()).unwrap_or_default()
}

#[tokio::test]
async fn settings_of_a_living_queue_change() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        send(&client, QUEUE, &["poison"]).await?;
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        next(&mut consumer).await?.nack().await?;

        let update = QueueUpdate::new().max_deliveries(2).dead_letter_queue(DLQ);
        let updated = client.update_queue(QUEUE, update).await?;
        ensure!(updated.settings.max_deliveries == Some(2), "{updated:?}");
        scenario.lose_leader(QUEUE).await?;
        // This nack is the second one, so the message is dead-lettered.
        next(&mut consumer).await?.nack().await?;
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        ensure!(body(&next(&mut graves).await?.message) == "poison", "another message was given up");

        let delayed = QueueUpdate::new().redelivery_delay(Duration::from_secs(1)).max_deliveries(9);
        client.update_queue(QUEUE, delayed).await?;
        send(&client, QUEUE, &["later"]).await?;
        let first = next(&mut consumer).await?;
        let returned = Instant::now();
        first.nack().await?;
        let again = next(&mut consumer).await?;
        ensure!(returned.elapsed() >= Duration::from_secs(1), "it came after {:?}", returned.elapsed());
        again.ack().await?;

        let before = client.get_queue(QUEUE).await?.settings;
        for (update, reason, part) in [
            (QueueUpdate::new().max_age(Duration::from_secs(5)), Reason::InvalidSetting, "max_age_ms"),
            (QueueUpdate::new().overflow(Overflow::DropOldest), Reason::InvalidSetting, "overflow"),
            (QueueUpdate::new().dead_letter_queue(QUEUE), Reason::InvalidSetting, "dead_letter_queue"),
            (QueueUpdate::new().dead_letter_queue("unknown"), Reason::QueueNotFound, "unknown"),
        ] {
            let refused = client.update_queue(QUEUE, update).await.expect_err("the update is invalid");
            ensure!(refused.reason() == reason && refused.to_string().contains(part), "{refused}");
        }
        let cycle = QueueUpdate::new().dead_letter_queue(QUEUE);
        let refused = client.update_queue(DLQ, cycle).await.expect_err("it is a cycle");
        ensure!(refused.reason() == Reason::InvalidSetting, "{refused}");
        ensure!(client.get_queue(QUEUE).await?.settings == before, "a refused change changed something");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_full_queue_refuses_or_lets_the_oldest_go() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let settings = QueueSettings {
            max_messages: Some(4),
            dead_letter_queue: Some(DLQ.to_owned()),
            ..QueueSettings::default()
        };
        client.create_queue(QUEUE, settings).await?;
        client.create_group(QUEUE, "mail", Position::First).await?;
        send(&client, QUEUE, &["0", "1", "2", "3"]).await?;
        scenario.lose_leader(QUEUE).await?;
        let refused =
            client.send(QUEUE, vec![Message::new("4")]).await.expect_err("a full queue stores no more");
        ensure!(refused.reason() == Reason::QueueFull, "{refused}");
        ensure!(client.get_queue(QUEUE).await?.next_offset == Offset::new(4), "it was stored all the same");

        let mut consumer = client.consumer(QUEUE, "mail").credit_messages(1).build().await?;
        ensure!(take_bodies(&mut consumer, 1).await? == ["0"], "the oldest comes first");
        consumer.close().await;
        send(&client, QUEUE, &["4"]).await?;

        client.update_queue(QUEUE, QueueUpdate::new().overflow(Overflow::DropOldest)).await?;
        send(&client, QUEUE, &["5", "6"]).await?;
        scenario.lose_leader(QUEUE).await?;
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        for expected in ["1", "2"] {
            let dead = next(&mut graves).await?;
            let reason = header(&dead.message, "skein-dead-letter-reason");
            ensure!((body(&dead.message).as_str(), reason.as_str()) == (expected, "overflow"), "{dead:?}");
            ensure!(!header(&dead.message, "skein-dead-letter-time-ms").is_empty(), "{dead:?}");
            dead.ack().await?;
        }
        expect_nothing(&mut graves).await?;
        let mut consumer = client.consumer(QUEUE, "mail").credit_messages(1).build().await?;
        ensure!(take_bodies(&mut consumer, 4).await? == ["3", "4", "5", "6"], "others were dropped");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn expired_messages_become_dead() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        // However slow the machine is, the first message is delivered within this time.
        let ttl = Duration::from_secs(3);
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let settings = QueueSettings {
            message_ttl: Some(ttl),
            dead_letter_queue: Some(DLQ.to_owned()),
            ..QueueSettings::default()
        };
        client.create_queue(QUEUE, settings).await?;
        client.create_group(QUEUE, "mail", Position::First).await?;
        // Messages that this group filters out are not dead-lettered, whether they expire or are skipped first.
        client.create_filtered_group(QUEUE, "none", Position::First, Filter::key_equals("none")).await?;
        let message = |text: &'static str| Message::new(text);
        let brief = message("brief").ttl(Duration::from_millis(200));
        let mut consumer = client.consumer(QUEUE, "mail").credit_messages(1).build().await?;
        client.send(QUEUE, vec![message("held"), message("long"), brief]).await?;

        // A leased message does not expire: its consumer may be almost done with it.
        let unacked = next(&mut consumer).await?;
        ensure!(body(&unacked.message) == "held", "{unacked:?}");
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        for expected in ["brief", "long"] {
            let dead = next(&mut graves).await?;
            let reason = header(&dead.message, "skein-dead-letter-reason");
            ensure!((body(&dead.message).as_str(), reason.as_str()) == (expected, "expired"), "{dead:?}");
            dead.ack().await?;
        }
        unacked.ack().await?;
        client.send(QUEUE, vec![message("later").delay(Duration::from_secs(8))]).await?;
        expect_nothing(&mut consumer).await?;
        // A time to live counts from when the message is due.
        scenario.lose_leader(QUEUE).await?;
        ensure!(take_bodies(&mut consumer, 1).await? == ["later"], "it was given up before it was due");
        let group = client.get_group(QUEUE, "mail").await?;
        ensure!((group.dead_lettered_count, group.unacked_count) == (2, 0), "{group:?}");
        wait::until("the other group to be done as well", SOON, async || {
            let group = client.get_group(QUEUE, "none").await?;
            ensure!(group.unacked_count == 0, "{group:?}");
            Ok(())
        })
        .await?;
        let dead_letters = client.get_queue(DLQ).await?.next_offset;
        ensure!(dead_letters == Offset::new(2), "{dead_letters} dead letters");

        // Messages also expire without a consumer, and without a dead-letter queue to go to.
        consumer.close().await;
        client.update_queue(QUEUE, QueueUpdate::new().no_dead_letter_queue()).await?;
        send(&client, QUEUE, &["nobody", "cares"]).await?;
        wait::until("both to be dropped", SOON, async || {
            let group = client.get_group(QUEUE, "mail").await?;
            ensure!((group.dropped_count, group.unacked_count) == (2, 0), "{group:?}");
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn dead_letters_go_back_to_where_they_came_from() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let settings = QueueSettings {
            max_deliveries: Some(1),
            dead_letter_queue: Some(DLQ.to_owned()),
            ..QueueSettings::default()
        };
        client.create_queue(QUEUE, settings).await?;
        let messages = ["eu", "us", "eu"].map(|region| Message::new(region).header("region", region));
        client.send(QUEUE, messages.to_vec()).await?;
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        for _ in 0..3 {
            next(&mut consumer).await?.nack().await?;
        }
        wait_for_graves(&client, 3).await?;
        scenario.lose_leader(QUEUE).await?;
        let only_eu = RedriveOptions::new().header("region", "eu");
        let moved = client.redrive(DLQ, only_eu, |_| {}).await?;
        ensure!((moved.moved_count, moved.left_count) == (2, 1), "{moved:?}");
        for _ in 0..2 {
            let back = next(&mut consumer).await?;
            ensure!(body(&back.message) == "eu" && back.attempt == 1, "{back:?}");
            ensure!(back.message.headers.len() == 1, "the headers of its death stayed: {:?}", back.message);
            back.ack().await?;
        }
        let moved = client.redrive(DLQ, RedriveOptions::new(), |_| {}).await?;
        ensure!((moved.moved_count, moved.left_count) == (1, 0), "{moved:?}");
        ensure!(take_bodies(&mut consumer, 1).await? == ["us"], "another one came back");
        expect_nothing(&mut consumer).await
    })
    .await;
}

/// There are more dead letters than are moved in one batch, and the target has space for less than a batch.
#[tokio::test]
async fn dead_letters_wait_in_order_until_there_is_room() {
    scenario::run(LIMIT, async |scenario| {
        const DEAD: usize = 600;
        const CAPACITY: u64 = 30;
        let client = scenario.client().await?;
        let small = QueueSettings { max_messages: Some(CAPACITY), ..QueueSettings::default() };
        client.create_queue(DLQ, small).await?;
        client.create_group(DLQ, "undertaker", Position::First).await?;
        create_hopeless_queue(&client).await?;
        let expected: Vec<_> = (0..DEAD).map(|number| number.to_string()).collect();
        let texts: Vec<_> = expected.iter().map(String::as_str).collect();
        send(&client, QUEUE, &texts).await?;
        wait_for_graves(&client, CAPACITY).await?;
        scenario.lose_leader(QUEUE).await?;
        wait_for_graves(&client, CAPACITY).await?;
        client.update_queue(DLQ, QueueUpdate::new().no_max_messages()).await?;
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        ensure!(take_bodies(&mut graves, DEAD).await? == expected, "they came in another order");
        wait_for_graves(&client, DEAD as u64).await
    })
    .await;
}

/// The messages are dead-lettered again as soon as they are redriven.
#[tokio::test]
async fn a_redrive_moves_only_messages_present_at_its_start() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        create_hopeless_queue(&client).await?;
        client.send(QUEUE, vec![Message::new("late"); 5]).await?;
        wait_for_graves(&client, 5).await?;
        let moved = client.redrive(DLQ, RedriveOptions::new(), |_| {});
        let moved = time::timeout(SOON, moved).await.context("it chases what it has moved")??;
        ensure!((moved.moved_count, moved.left_count) == (5, 0), "{moved:?}");
        wait_for_graves(&client, 10).await
    })
    .await;
}

/// The message is dead-lettered from its dead-letter queue as well, and redriven back the same way.
#[tokio::test]
async fn a_message_dead_lettered_twice_keeps_its_first_origin() {
    scenario::run(LIMIT, async |scenario| {
        const SECOND_DLQ: &str = "crypt";
        let client = scenario.client().await?;
        client.create_queue(SECOND_DLQ, QueueSettings::default()).await?;
        for (queue, dead_letter_queue) in [(DLQ, SECOND_DLQ), (QUEUE, DLQ)] {
            let dead_letter_queue = Some(dead_letter_queue.to_owned());
            client.create_queue(queue, QueueSettings { dead_letter_queue, ..Default::default() }).await?;
        }
        send(&client, QUEUE, &["poison"]).await?;
        let reject = async |queue, group| -> Result<Message> {
            let mut consumer = client.consumer(queue, group).build().await?;
            let delivery = next(&mut consumer).await?;
            delivery.reject().await?;
            Ok(delivery.message)
        };
        let told = |message: &Message| {
            let names = ["queue", "group", "offset", "reason"];
            names.map(|name| header(message, &format!("skein-dead-letter-{name}"))).join(" ")
        };
        ensure!(told(&reject(QUEUE, "mail").await?).trim().is_empty(), "it has died before");
        let dead = reject(DLQ, "undertaker").await?;
        ensure!(told(&dead) == "orders mail 0 rejected", "{dead:?}");
        scenario.lose_leader(QUEUE).await?;
        let mut crypt = client.consumer(SECOND_DLQ, "watch").build().await?;
        let twice = next(&mut crypt).await?.message;
        ensure!(told(&twice) == "graveyard undertaker 0 rejected", "{twice:?}");
        ensure!(header(&twice, "skein-dead-letter-first-group") == "mail", "{twice:?}");

        client.redrive(SECOND_DLQ, RedriveOptions::new(), |_| {}).await?;
        let back = reject(DLQ, "watch").await?;
        ensure!(back.headers.keys().eq(dead.headers.keys()) && told(&back) == told(&dead), "{back:?}");
        client.redrive(DLQ, RedriveOptions::new(), |_| {}).await?;
        let alive = reject(QUEUE, "mail").await?;
        ensure!(alive.headers.is_empty(), "{alive:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn dead_letters_that_a_full_queue_refuses_stay_dead_letters() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let small = QueueSettings { max_messages: Some(2), ..QueueSettings::default() };
        client.create_queue(QUEUE, small).await?;
        let letter = |text| Message::new(text).header("skein-dead-letter-queue", QUEUE);
        client.send(DLQ, ["one", "two", "three"].map(letter).into()).await?;
        let mut moved_count = 0;
        let options = RedriveOptions::new;
        let ended = client.redrive(DLQ, options(), |so_far| moved_count = so_far.moved_count).await;
        let refused = ended.err().context("more was moved than there is room for")?;
        let is_full = refused.reason() == Reason::QueueFull;
        let is_third = matches!(refused, RedriveError::NotMoved { offset, .. } if offset.get() == 2);
        ensure!(is_full && is_third && moved_count == 2, "{refused}, after {moved_count}");
        client.update_queue(QUEUE, QueueUpdate::new().no_max_messages()).await?;
        let moved = client.redrive(DLQ, options(), |_| {}).await?;
        ensure!((moved.moved_count, moved.left_count) == (1, 0), "{moved:?}");
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        ensure!(take_bodies(&mut consumer, 3).await? == ["one", "two", "three"]);
        expect_nothing(&mut consumer).await
    })
    .await;
}

/// Creates a queue with a group that dead-letters every message at once.
async fn create_hopeless_queue(client: &Client) -> Result<()> {
    let settings = QueueSettings {
        message_ttl: Some(Duration::from_millis(1)),
        dead_letter_queue: Some(DLQ.to_owned()),
        ..QueueSettings::default()
    };
    client.create_queue(QUEUE, settings).await?;
    client.create_group(QUEUE, "mail", Position::First).await?;
    Ok(())
}

/// Each leader sends the messages that it finds: more than its predecessor, or only a part of those.
#[tokio::test]
async fn overlapping_routed_batches_store_each_message_once() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        for (places, stored) in [(vec![0, 1], 2), (vec![1, 2, 3], 4), (vec![2], 4), (vec![0, 5], 5)] {
            let messages = places
                .iter()
                .map(|place: &u32| broker::Message { body: vec![*place as u8].into(), ..Default::default() });
            let request = broker::SendRequest {
                queue: QUEUE.to_owned(),
                producer_id: 7,
                sequence: 1,
                batch: Some(broker::MessageBatch { messages: messages.collect() }),
                routed: Some(broker::Routed { follows: 0, places }),
                ..Default::default()
            };
            wait::until("a leader to take them", SOON, async || {
                let leader = scenario.cluster.leader_of(QUEUE).await?;
                BrokerClient::new(scenario.cluster.channel(leader)?).send(request.clone()).await?;
                Ok(())
            })
            .await?;
            let next_offset = client.get_queue(QUEUE).await?.next_offset;
            ensure!(next_offset == Offset::new(stored), "{next_offset} are stored, not {stored}");
            scenario.lose_leader(QUEUE).await?;
            scenario.cluster.wait_ready().await?;
        }
        let bodies = client.browse(QUEUE, Offset::ZERO, None).await?.map_ok(|seen| seen.message.body[0]);
        let bodies: Vec<_> = bodies.try_collect().await?;
        ensure!(bodies == [0, 1, 2, 3, 5], "{bodies:?}");
        Ok(())
    })
    .await;
}

async fn wait_for_graves(client: &Client, count: u64) -> Result<()> {
    wait::until("the dead letters to be moved", SOON, async || {
        let dead_letters = client.get_queue(DLQ).await?.next_offset;
        ensure!(dead_letters == Offset::new(count), "{dead_letters} were");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_unused_queue_expires() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let expires = Duration::from_secs(5);
        let settings = QueueSettings { expires: Some(expires), ..QueueSettings::default() };
        client.create_queue(QUEUE, settings.clone()).await?;
        client.create_queue("other", settings.clone()).await?;
        client.create_queue("polled", settings).await?;
        let consumer = client.consumer(QUEUE, "mail").build().await?;
        wait::until("the unused queue to go", SOON, async || {
            // A call that does not wait is over before the broker checks whether the queue is in use.
            client.receive("polled", "mail", 1, Duration::ZERO).await?;
            let names: Vec<_> = client.list_queues().await?.into_iter().map(|queue| queue.name).collect();
            ensure!(names == [QUEUE, "polled"], "there are {names:?}");
            Ok(())
        })
        .await?;
        scenario.lose_leader(QUEUE).await?;
        time::sleep(expires + Duration::from_secs(2)).await;
        ensure!(client.get_queue(QUEUE).await.is_ok(), "it went while it was consumed from");
        consumer.close().await;
        wait::until("the queue to go after its consumer", SOON, async || {
            let error = client.get_queue(QUEUE).await.err();
            ensure!(error.is_some_and(|error| error.reason() == Reason::QueueNotFound), "it is there");
            Ok(())
        })
        .await
    })
    .await;
}

#[tokio::test]
async fn a_rejected_message_is_dead_at_once() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(DLQ, QueueSettings::default()).await?;
        let dead_letter_queue = Some(DLQ.to_owned());
        client.create_queue(QUEUE, QueueSettings { dead_letter_queue, ..QueueSettings::default() }).await?;
        send(&client, QUEUE, &["hopeless", "fine", "as bad"]).await?;
        let mut consumer = client.consumer(QUEUE, "mail").build().await?;
        next(&mut consumer).await?.reject().await?;
        ensure!(take_bodies(&mut consumer, 1).await? == ["fine"], "others are not concerned");
        let unacked = next(&mut consumer).await?;
        scenario.lose_leader(QUEUE).await?;
        unacked.reject().await?;
        let mut graves = client.consumer(DLQ, "undertaker").build().await?;
        for expected in ["hopeless", "as bad"] {
            let dead = next(&mut graves).await?;
            let header = |name| header(&dead.message, name);
            let found = (
                body(&dead.message),
                header("skein-dead-letter-reason"),
                header("skein-dead-letter-attempts"),
            );
            ensure!(found == (expected.to_owned(), "rejected".to_owned(), "1".to_owned()), "{dead:?}");
            dead.ack().await?;
        }
        expect_nothing(&mut graves).await?;
        consumer.close().await;

        // The same holds for a unary call, and without a dead-letter queue to go to.
        client.update_queue(QUEUE, QueueUpdate::new().no_dead_letter_queue()).await?;
        send(&client, QUEUE, &["worse"]).await?;
        let mut received = client.receive(QUEUE, "mail", 1, ARRIVES_WITHIN).await?;
        let received = received.pop().context("nothing was received")?;
        let refused = client.settle(QUEUE, "mail", Settlement::new().reject(received.lease_token)).await?;
        ensure!(refused.is_empty(), "{refused:?}");
        let group = client.get_group(QUEUE, "mail").await?;
        ensure!(
            (group.unacked_count, group.dead_lettered_count, group.dropped_count) == (0, 2, 1),
            "{group:?}"
        );
        Ok(())
    })
    .await;
}
