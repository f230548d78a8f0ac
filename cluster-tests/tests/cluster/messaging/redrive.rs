//! Tests that a redrive moves each dead letter once, to the group that failed it, and leaves nothing behind.

mod amqp_queues;
mod faults;
mod guarded;
mod legacy;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skein_client::{
    Client, DeadLetterReason, Filter, Message, Position, QueueSettings, QueueUpdate, Reason, RedriveError,
    RedriveOptions, Retention,
};
use skein_cluster_tests::{
    by_hand::{next, send, stored_bodies, take_bodies},
    cluster::{Cluster, Setup},
    process::command_line_binary,
    scenario::{self, Scenario},
    security::Security,
    wait,
};
use tokio::process::Command;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

/// Work in the background is done within this time.
const SOON: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_message_goes_back_only_to_the_group_that_failed_it() {
    run(async |scenario| {
        let client = scenario.client().await?;
        let plain = QueueSettings::default;
        for (queue, settings) in [
            ("plain", plain()),
            ("ordered", QueueSettings { order_by_key: true, ..plain() }),
            ("partitioned", QueueSettings { partitions: Some(3), ..plain() }),
            ("deduplicating", QueueSettings { dedup_window: Some(LIMIT), ..plain() }),
        ] {
            Box::pin(each_failure_is_redriven_to_its_group(&client, queue, settings)).await.context(queue)?;
        }
        // Both updates let the backlog be consumed quickly. A time to live makes the leader sort all of it.
        let unordered = || QueueUpdate::new().order_by_key(false);
        for (queue, update) in [("unsorted", unordered()), ("sorted", unordered().message_ttl(10 * LIMIT))] {
            Box::pin(a_long_backlog_by_key_skips_it(&client, queue, update)).await.context(queue)?;
        }
        Box::pin(a_group_that_is_gone_or_filters_loses_nothing(&client)).await.context("gone")?;
        Box::pin(expired_or_overflowed_messages_go_to_the_groups_that_missed_them(&client))
            .await
            .context("missed")
    })
    .await;
}

async fn each_failure_is_redriven_to_its_group(
    client: &Client,
    queue: &str,
    settings: QueueSettings,
) -> Result<()> {
    let dead = create_with_groups(client, queue, settings).await?;
    let message = |text: &'static str| vec![Message::new(text).key("k").message_id(text)];
    let mut charge = client.consumer(queue, "charge").build().await?;
    client.send(queue, message("pay 7")).await?;
    ensure!(take_bodies(&mut charge, 1).await? == ["pay 7"]);
    for _ in 0..2 {
        reject(client, queue, "receipt", 1).await?;
        ensure!(redrive(client, &dead, RedriveOptions::new()).await? == (1, 0));
    }
    ensure!(drain(client, queue, "receipt").await? == ["pay 7"]);
    client.send(queue, message("pay 8")).await?;
    let delivery = next(&mut charge).await?;
    ensure!(delivery.message.body == "pay 8", "charge is run again: {delivery:?}");
    delivery.reject().await?;
    charge.close().await;
    reject(client, queue, "receipt", 1).await?;
    // Naming the queue of origin changes nothing.
    ensure!(redrive(client, &dead, RedriveOptions::new().to(queue)).await? == (2, 0));
    for group in ["charge", "receipt"] {
        ensure!(drain(client, queue, group).await? == ["pay 8"], "{group}");
    }
    let dead = client.get_queue(&dead).await?;
    ensure!(dead.message_count == 0 && dead.groups.is_empty(), "{dead:?}");
    Ok(())
}

/// The other group is further behind than the leader sorts ahead.
async fn a_long_backlog_by_key_skips_it(client: &Client, queue: &str, update: QueueUpdate) -> Result<()> {
    const BACKLOG: u64 = 110_000;
    let settings = QueueSettings { order_by_key: true, ..QueueSettings::default() };
    let dead = create_with_groups(client, queue, settings).await?;
    for _ in 0..BACKLOG / 10_000 {
        client.send(queue, vec![Message::new("").key("k"); 10_000]).await?;
    }
    client.send(&dead, vec![letter("again", queue, "receipt")]).await?;
    ensure!(redrive(client, &dead, RedriveOptions::new()).await? == (1, 0));
    send(client, queue, &["last"]).await?;
    let charge = client.get_group(queue, "charge").await?;
    ensure!([charge.unacked_count, charge.ready_count] == [BACKLOG + 1; 2], "{charge:?}");
    client.update_queue(queue, update).await?;
    let mut consumer = client.consumer(queue, "charge").build().await?;
    for offset in 0..BACKLOG {
        let delivery = next(&mut consumer).await?;
        ensure!(delivery.offset.get() == offset, "instead of offset {offset}: {delivery:?}");
        drop(delivery.ack());
    }
    ensure!(take_bodies(&mut consumer, 1).await? == ["last"]);
    Ok(())
}

async fn a_group_that_is_gone_or_filters_loses_nothing(client: &Client) -> Result<()> {
    let dead = create_with_groups(client, "orders", QueueSettings::default()).await?;
    client
        .send("orders", ["eu", "us", "eu"].map(|region| Message::new(region).header("region", region)).into())
        .await?;
    drain(client, "orders", "charge").await?;
    reject(client, "orders", "receipt", 3).await?;
    client.set_filter("orders", "receipt", Some(Filter::header_equals("region", "eu"))).await?;
    let done = client.redrive(&dead, RedriveOptions::new(), drop).await?;
    ensure!((done.moved_count, done.left_count, done.gone_count) == (2, 1, 1), "{done:?}");
    reject(client, "orders", "receipt", 2).await?;

    client.delete_group("orders", "receipt").await?;
    let done = client.redrive(&dead, RedriveOptions::new(), drop).await?;
    ensure!((done.moved_count, done.gone_count) == (0, 3), "{done:?}");
    ensure!(redrive(client, &dead, RedriveOptions::new().to("orders").messages_max(1)).await? == (1, 2));
    ensure!(drain(client, "orders", "charge").await? == ["us"]);

    client.delete_queue("orders").await?;
    ensure!(client.redrive(&dead, RedriveOptions::new(), drop).await?.gone_count == 2);
    let missing = client.redrive(&dead, RedriveOptions::new().to("orders"), drop).await;
    ensure!(
        matches!(&missing, Err(RedriveError::NotSeen(it)) if it.reason() == Reason::QueueNotFound),
        "{missing:?}"
    );
    create_with_groups(client, "late", QueueSettings::default()).await?;
    ensure!(redrive(client, &dead, RedriveOptions::new().to("late")).await? == (2, 0));
    for group in ["charge", "receipt"] {
        ensure!(drain(client, "late", group).await? == ["eu", "eu"], "{group}");
    }
    Ok(())
}

async fn expired_or_overflowed_messages_go_to_the_groups_that_missed_them(client: &Client) -> Result<()> {
    let dead = create_with_groups(client, "news", QueueSettings::default()).await?;
    send(client, "news", &["old", "new"]).await?;
    drain(client, "news", "charge").await?;
    client
        .update_queue("news", QueueUpdate::new().max_messages(1).overflow(skein_client::Overflow::DropOldest))
        .await?;
    wait_stored(client, &dead, 1).await?;
    client
        .update_queue(
            "news",
            QueueUpdate::new()
                .no_max_messages()
                .overflow(skein_client::Overflow::RejectPublish)
                .message_ttl(Duration::from_millis(2)),
        )
        .await?;
    wait_stored(client, &dead, 2).await?;
    client.update_queue("news", QueueUpdate::new().no_message_ttl()).await?;
    ensure!(redrive(client, &dead, RedriveOptions::new().reason(DeadLetterReason::Expired)).await? == (1, 1));
    ensure!(
        redrive(client, &dead, RedriveOptions::new().reason(DeadLetterReason::Overflow)).await? == (1, 0)
    );
    ensure!(drain(client, "news", "receipt").await? == ["new", "old"]);
    ensure!(drain(client, "news", "charge").await?.is_empty());
    Ok(())
}

#[tokio::test]
async fn every_kind_of_dead_letter_queue_gives_up_each_message_once() {
    command_line_binary().expect("the command line builds");
    run(async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("work", QueueSettings::default()).await?;
        client.create_group("work", "g", Position::First).await?;
        Box::pin(without_groups(&scenario.cluster, &client)).await.context("without groups")?;
        Box::pin(with_groups(&client)).await.context("with groups")?;
        Box::pin(behind_many_that_stay(&client)).await.context("many stay")?;
        Box::pin(while_they_expire(&client)).await.context("expiry")?;
        Box::pin(retained_by_limits(scenario, &client)).await.context("limits")
    })
    .await;
}

async fn without_groups(cluster: &Cluster, client: &Client) -> Result<()> {
    client.create_queue("bare", QueueSettings::default()).await?;
    let letters = ["a", "b", "c", "d"].map(|text| letter(text, "work", "g").header("name", text));
    client.send("bare", letters.into()).await?;
    let done = skein_redrive(cluster, &["bare", "--header", "name=b"])?.await?;
    let expected = json!({
        "queue": "bare", "moved_count": 1, "duplicate_count": 0, "left_count": 3, "gone_count": 0,
        "stopped_early": false
    });
    ensure!(done == expected, "{done}");
    ensure!(skein_redrive(cluster, &["bare", "--count", "1"])?.await?["left_count"] == 2);
    ensure!(stored_bodies(client, "bare").await? == ["c", "d"]);
    ensure!(redrive(client, "bare", RedriveOptions::new().header("name", "d")).await? == (1, 1));
    wait_stored(client, "bare", 1).await?;
    client.create_group("bare", "later", Position::First).await?;
    ensure!(drain(client, "bare", "later").await? == ["c"]);
    ensure!(drain(client, "work", "g").await? == ["b", "a", "d"]);
    Ok(())
}

async fn with_groups(client: &Client) -> Result<()> {
    client.create_queue("watched", QueueSettings { max_deliveries: Some(1), ..Default::default() }).await?;
    for group in ["default", "audit"] {
        client.create_group("watched", group, Position::First).await?;
    }
    client.send("watched", ["a", "b", "c"].map(|text| letter(text, "work", "g")).into()).await?;
    for _ in 0..3 {
        ensure!(redrive(client, "watched", RedriveOptions::new().header("no", "match")).await? == (0, 3));
    }
    let mut worker = client.consumer("watched", "default").credit_messages(1).build().await?;
    let unacked = next(&mut worker).await?;
    ensure!(unacked.attempt == 1, "looking has cost an attempt: {unacked:?}");
    ensure!(redrive(client, "watched", RedriveOptions::new()).await? == (2, 1));
    ensure!(drain(client, "work", "g").await? == ["b", "c"]);
    ensure!(drain(client, "watched", "audit").await? == ["a", "b", "c"]);
    unacked.ack().await?;
    send(client, "watched", &["next"]).await?;
    ensure!(take_bodies(&mut worker, 1).await? == ["next"]);
    ensure!(redrive(client, "watched", RedriveOptions::new()).await?.0 == 0, "a handled one came back");
    Ok(())
}

async fn behind_many_that_stay(client: &Client) -> Result<()> {
    client.create_queue("long", QueueSettings::default()).await?;
    for _ in 0..11 {
        client.send("long", vec![Message::new(""); 10_000]).await?;
    }
    client.send("long", vec![letter("last", "work", "g")]).await?;
    ensure!(redrive(client, "long", RedriveOptions::new()).await? == (1, 110_000));
    ensure!(drain(client, "work", "g").await? == ["last"]);
    Ok(())
}

/// Each message is either redriven or expires.
async fn while_they_expire(client: &Client) -> Result<()> {
    const COUNT: u64 = 300;
    for queue in ["back", "onward"] {
        client.create_queue(queue, QueueSettings::default()).await?;
    }
    let settings = QueueSettings { dead_letter_queue: Some("onward".to_owned()), ..QueueSettings::default() };
    client.create_queue("brief", settings).await?;
    client.create_group("brief", "idle", Position::First).await?;
    client.send("brief", vec![letter("held", "back", "charge")]).await?;
    let mut worker = client.consumer("brief", "idle").build().await?;
    let unacked = next(&mut worker).await?;
    ensure!(redrive(client, "brief", RedriveOptions::new()).await? == (0, 1), "it is taken from its worker");
    unacked.ack().await?;
    worker.close().await;
    // The last ones expire first, and so race with the redrive.
    let letters = (0..COUNT).zip(slow_letters("back", 0..COUNT));
    let letters = letters.map(|(number, letter)| letter.ttl(Duration::from_millis(3 * (COUNT - number))));
    client.send("brief", letters.collect()).await?;
    let (moved, _) = redrive(client, "brief", RedriveOptions::new()).await?;
    wait_stored(client, "brief", 0).await?;
    let mut all = [stored_bodies(client, "back").await?, stored_bodies(client, "onward").await?].concat();
    all.sort_unstable();
    ensure!(all == numbers(0..COUNT), "after {moved} were moved: {all:?}");
    Ok(())
}

async fn retained_by_limits(scenario: &mut Scenario, client: &Client) -> Result<()> {
    let settings =
        QueueSettings { retention: Retention::Limits, partitions: Some(2), ..QueueSettings::default() };
    client.create_queue("log", settings).await?;
    for (partition, text) in [("log/0", "a"), ("log/0", "b"), ("log/1", "c")] {
        client.send(partition, vec![letter(text, "work", "g")]).await?;
    }
    ensure!(redrive(client, "log", RedriveOptions::new().messages_max(1)).await? == (1, 2));
    scenario.lose_leader("log/0").await?;
    ensure!(redrive(client, "log", RedriveOptions::new()).await? == (2, 0));
    // A different target has not seen their producers, so it could not deduplicate them.
    ensure!(redrive(client, "log", RedriveOptions::new().to("back")).await? == (0, 0));
    let log = client.get_queue("log").await?;
    ensure!(log.groups.is_empty() && stored_bodies(client, "log").await?.len() == 3, "{log:?}");
    ensure!(drain(client, "work", "g").await? == ["a", "b", "c"]);
    Ok(())
}

/// Runs a test on a cluster whose queues are in different shards, and in which only a death moves a leader.
async fn run(test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    scenario::run_with(&Setup { shards: 2, variables: Vec::new(), ..Setup::patient() }, LIMIT, test).await;
}

/// Creates a queue with the groups `charge` and `receipt`, and returns the name of its dead-letter queue.
async fn create_with_groups(client: &Client, queue: &str, settings: QueueSettings) -> Result<String> {
    let dead = format!("{queue}.dead");
    client.create_queue(&dead, QueueSettings::default()).await?;
    client.create_queue(queue, QueueSettings { dead_letter_queue: Some(dead.clone()), ..settings }).await?;
    for group in ["charge", "receipt"] {
        client.create_group(queue, group, Position::First).await?;
    }
    Ok(dead)
}

/// Returns how many messages were moved, and how many were left.
async fn redrive(client: &Client, queue: &str, options: RedriveOptions) -> Result<(u64, u64)> {
    let done = client.redrive(queue, options, drop).await?;
    ensure!(done.duplicate_count == 0 && !done.stopped_early, "{done:?}");
    Ok((done.moved_count, done.left_count))
}

/// Starts the command, and returns a future of its JSON.
fn skein_redrive(
    cluster: &Cluster,
    arguments: &[&str],
) -> Result<impl Future<Output = Result<Value>> + use<>> {
    let mut command = Command::new(command_line_binary()?);
    command.envs(cluster.security().into_iter().flat_map(Security::admin_variables)).kill_on_drop(true);
    command.args(["--servers", &cluster.addresses().join(","), "--json", "queue", "redrive"]).args(arguments);
    let output = command.output();
    Ok(async move {
        let output = output.await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    })
}

/// Rejects messages, and waits until all groups' dead letters have been moved.
async fn reject(client: &Client, queue: &str, group: &str, count: usize) -> Result<()> {
    let mut consumer = client.consumer(queue, group).build().await?;
    for _ in 0..count {
        next(&mut consumer).await?.reject().await?;
    }
    consumer.close().await;
    wait::until("the dead letters to be moved", SOON, async || {
        for group in client.get_queue(queue).await?.groups {
            ensure!(client.get_group(queue, &group.name).await?.dead_letters_waiting_count == 0);
        }
        Ok(())
    })
    .await
}

/// Consumes all messages that a group has not acked, and returns their bodies.
async fn drain(client: &Client, queue: &str, group: &str) -> Result<Vec<String>> {
    let counts = wait::until("what is unacked to be ready", SOON, async || {
        let counts = client.get_group(queue, group).await?;
        ensure!(counts.ready_count == counts.unacked_count, "{counts:?}");
        Ok(counts)
    })
    .await?;
    let mut consumer = client.consumer(queue, group).build().await?;
    let bodies = take_bodies(&mut consumer, usize::try_from(counts.unacked_count)?).await?;
    consumer.close().await;
    Ok(bodies)
}

async fn wait_stored(client: &Client, queue: &str, count: u64) -> Result<()> {
    wait::until(&format!("{count} messages in {queue}"), SOON, async || {
        let stored = client.get_queue(queue).await?.message_count;
        ensure!(stored == count, "there are {stored}");
        Ok(())
    })
    .await
}

fn letter(body: &str, queue: &str, group: &str) -> Message {
    let origin =
        [("skein-dead-letter-queue", queue.to_owned()), ("skein-dead-letter-group", group.to_owned())];
    Message::new(body.to_owned()).headers(origin)
}

/// Returns dead letters that two groups have failed in turn, so that each takes a commit of its own.
fn slow_letters(queue: &str, range: std::ops::Range<u64>) -> Vec<Message> {
    let groups = ["charge", "receipt"].into_iter().cycle();
    numbers(range).iter().zip(groups).map(|(body, group)| letter(body, queue, group)).collect()
}

fn numbers(range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|number| format!("{number:04}")).collect()
}
