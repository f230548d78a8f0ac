//! Tests consuming over AMQP: deliveries, settlements, prefetch and cancellation.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, future};
use lapin::{
    BasicProperties, Channel, Connection, Consumer,
    message::{BasicGetMessage, Delivery},
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicGetOptions, BasicNackOptions, BasicQosOptions,
        BasicRecoverOptions, QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable},
};
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{
    amqp,
    cluster::Setup,
    scenario::{self, Scenario},
};

const LIMIT: Duration = Duration::from_secs(90);

/// The node that the clients are connected to. It stays up, and does not lead at first.
const HOME: u64 = 1;

/// A channel with a queue of its own, whose messages are numbers.
struct TestQueue {
    channel: Channel,
    queue: &'static str,
}

impl TestQueue {
    async fn open(connection: &Connection, queue: &'static str) -> Result<Self> {
        Ok(Self { channel: amqp::confirming_channel(connection).await?, queue })
    }

    /// Declares the queue, and publishes `count` messages.
    async fn filled(
        connection: &Connection,
        queue: &'static str,
        arguments: FieldTable,
        count: u64,
    ) -> Result<Self> {
        let fixture = Self::open(connection, queue).await?;
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        fixture.channel.queue_declare(queue.into(), options, arguments).await?;
        fixture.publish(0..count).await?;
        Ok(fixture)
    }

    async fn publish(&self, numbers: Range<u64>) -> Result<()> {
        let mut confirms = Vec::new();
        for body in numbers.map(|number| number.to_string()) {
            let (options, properties) = (Default::default(), BasicProperties::default());
            let publish = self.channel.basic_publish(
                "".into(),
                self.queue.into(),
                options,
                body.as_bytes(),
                properties,
            );
            confirms.push(publish.await?);
        }
        ensure!(future::try_join_all(confirms).await?.iter().all(|confirm| confirm.is_ack()));
        Ok(())
    }

    async fn qos(&self, prefetch: u16, global: bool) -> Result<()> {
        Ok(self.channel.basic_qos(prefetch, BasicQosOptions { global }).await?)
    }

    async fn consume(&self) -> Result<Consumer> {
        self.consume_with(BasicConsumeOptions::default(), FieldTable::default()).await
    }

    async fn consume_with(&self, options: BasicConsumeOptions, arguments: FieldTable) -> Result<Consumer> {
        Ok(self.channel.basic_consume(self.queue.into(), "".into(), options, arguments).await?)
    }

    async fn cancel(&self, consumer: &Consumer) -> Result<()> {
        Ok(self.channel.basic_cancel(consumer.tag(), Default::default()).await?)
    }

    async fn get(&self) -> Result<Option<BasicGetMessage>> {
        Ok(self.channel.basic_get(self.queue.into(), BasicGetOptions::default()).await?)
    }

    /// Gets all ready messages. Returns their numbers, and whether they are flagged as redelivered.
    async fn get_all(&self) -> Result<Vec<(u64, bool)>> {
        let mut all = Vec::new();
        while let Some(BasicGetMessage { delivery, .. }) = self.get().await? {
            all.push((number(&delivery)?, delivery.redelivered));
        }
        Ok(all)
    }

    async fn ack(&self, tag: u64, multiple: bool) -> Result<()> {
        Ok(self.channel.basic_ack(tag, BasicAckOptions { multiple }).await?)
    }

    async fn nack(&self, tag: u64, requeue: bool) -> Result<()> {
        Ok(self.channel.basic_nack(tag, BasicNackOptions { multiple: false, requeue }).await?)
    }

    /// Returns the number of ready messages and of consumers.
    async fn counts(&self) -> Result<(u32, u32)> {
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        let queue = self.channel.queue_declare(self.queue.into(), options, FieldTable::default()).await?;
        Ok((queue.message_count(), queue.consumer_count()))
    }

    async fn close(&self) -> Result<()> {
        Ok(self.channel.close(200, "".into()).await?)
    }
}

fn table(name: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), value);
    table
}

fn number(delivery: &Delivery) -> Result<u64> {
    Ok(str::from_utf8(&delivery.data)?.parse()?)
}

/// Returns the tag and the number of the next delivery, and whether it is flagged as redelivered.
async fn next(consumer: &mut Consumer) -> Result<(u64, u64, bool)> {
    let delivery = consumer.next().await.context("the consumer was cancelled")??;
    Ok((delivery.delivery_tag, number(&delivery)?, delivery.redelivered))
}

/// Expects these messages for the first time, under consecutive tags.
async fn expect(consumer: &mut Consumer, first_tag: u64, numbers: Range<u64>) -> Result<()> {
    for (tag, number) in (first_tag..).zip(numbers) {
        assert_eq!(next(consumer).await?, (tag, number, false));
    }
    Ok(())
}

fn expect_refusal<T>(result: Result<T>, text: &str) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("no refusal with {text:?}"))?);
    ensure!(error.contains(text), "{error}");
    Ok(())
}

async fn prefetch_bounds_what_is_unacked_and_a_requeued_message_comes_first(
    connection: &Connection,
) -> Result<()> {
    let quorum = table("x-queue-type", AMQPValue::LongString("quorum".into()));
    let fixture = TestQueue::filled(connection, "prefetch", quorum, 10).await?;
    fixture.qos(3, false).await?;
    let mut consumer = fixture.consume().await?;
    expect(&mut consumer, 1, 0..3).await?;
    assert_eq!(fixture.counts().await?, (7, 1));
    fixture.ack(2, true).await?;
    expect(&mut consumer, 4, 3..5).await?;
    fixture.nack(4, true).await?;
    let again = consumer.next().await.context("no redelivery")??;
    assert_eq!((again.delivery_tag, number(&again)?, again.redelivered), (6, 3, true));
    assert_eq!(again.properties.headers(), &Some(table("x-delivery-count", AMQPValue::LongLongInt(1))));

    // A cancelled consumer's deliveries can still be settled, and closing the channel requeues the rest.
    fixture.cancel(&consumer).await?;
    fixture.ack(3, false).await?;
    assert_eq!(fixture.counts().await?, (5, 0));
    fixture.close().await?;
    let rest: Vec<_> = (3..10).map(|number| (number, number < 5)).collect();
    assert_eq!(TestQueue::open(connection, fixture.queue).await?.get_all().await?, rest);
    Ok(())
}

async fn a_global_prefetch_is_shared_and_hoards_nothing_after_a_cancel(
    connection: &Connection,
) -> Result<()> {
    let first = TestQueue::filled(connection, "global-1", FieldTable::default(), 5).await?;
    TestQueue::filled(connection, "global-2", FieldTable::default(), 5).await?;
    let second = TestQueue { channel: first.channel.clone(), queue: "global-2" };
    first.qos(2, true).await?;
    let mut consumer = first.consume().await?;
    expect(&mut consumer, 1, 0..2).await?;
    let mut other = second.consume().await?;
    assert_eq!(second.counts().await?, (5, 1));
    first.cancel(&consumer).await?;
    first.ack(1, false).await?;
    expect(&mut other, 3, 0..1).await?;
    first.qos(4, true).await?;
    expect(&mut other, 4, 1..3).await?;
    second.cancel(&other).await?;
    assert_eq!(second.get_all().await?, [(3, false), (4, false)]);

    // A consumer without acks waits too, while the prefetch is used up.
    let no_ack = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    let mut waiting = first.consume_with(no_ack, FieldTable::default()).await?;
    assert_eq!(first.counts().await?, (3, 1));
    first.ack(2, false).await?;
    expect(&mut waiting, 8, 2..5).await?;
    Ok(())
}

async fn gets_are_counted_recovered_and_rejected(connection: &Connection) -> Result<()> {
    let dead = TestQueue::filled(connection, "dead", FieldTable::default(), 0).await?;
    let mut route = table("x-dead-letter-exchange", AMQPValue::LongString("".into()));
    route.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString(dead.queue.into()));
    let fixture = TestQueue::filled(connection, "gets", route.clone(), 3).await?;
    let unacked = fixture.channel.basic_get(fixture.queue.into(), BasicGetOptions { no_ack: true }).await?;
    assert_eq!(unacked.map(|got| (got.delivery.delivery_tag, got.message_count)), Some((1, 2)));
    assert_eq!(fixture.get_all().await?, [(1, false), (2, false)]);
    fixture.channel.basic_recover(BasicRecoverOptions { requeue: true }).await?;
    assert_eq!(fixture.get_all().await?, [(1, true), (2, true)]);
    fixture.nack(5, false).await?;
    expect(&mut dead.consume().await?, 1, 2..3).await?;

    // The stream that served the gets belongs to the queue that is deleted here.
    fixture.channel.queue_delete(fixture.queue.into(), Default::default()).await?;
    TestQueue::filled(connection, fixture.queue, route, 1).await?;
    fixture.ack(4, false).await?;
    assert_eq!(fixture.get_all().await?, [(0, false)]);
    Ok(())
}

async fn acks_in_a_transaction_count_from_its_commit(connection: &Connection) -> Result<()> {
    let filled = TestQueue::filled(connection, "transacted", FieldTable::default(), 3).await?;
    let fixture = TestQueue { channel: connection.create_channel().await?, queue: filled.queue };
    fixture.channel.tx_select().await?;
    assert_eq!(fixture.get_all().await?.len(), 3);
    fixture.ack(2, true).await?;
    fixture.channel.tx_rollback().await?;
    fixture.ack(2, false).await?;
    fixture.channel.tx_commit().await?;
    fixture.ack(0, true).await?;
    fixture.close().await?;
    assert_eq!(filled.get_all().await?, [(0, true), (2, true)]);
    Ok(())
}

async fn consumers_are_exclusive_prioritised_and_told_of_a_deletion(connection: &Connection) -> Result<()> {
    let fixture = TestQueue::filled(connection, "ranked", FieldTable::default(), 0).await?;
    let exclusive = BasicConsumeOptions { exclusive: true, ..BasicConsumeOptions::default() };
    let alone = fixture.consume_with(exclusive, FieldTable::default()).await?;
    expect_refusal(TestQueue::open(connection, fixture.queue).await?.consume().await, "in exclusive use")?;
    fixture.cancel(&alone).await?;

    let mut low = fixture.consume().await?;
    fixture.qos(2, false).await?;
    let mut high =
        fixture.consume_with(Default::default(), table("x-priority", AMQPValue::LongInt(5))).await?;
    fixture.publish(0..3).await?;
    let numbers = [next(&mut high).await?.1, next(&mut high).await?.1, next(&mut low).await?.1];
    assert_eq!(numbers, [0, 1, 2]);

    fixture.channel.queue_delete(fixture.queue.into(), Default::default()).await?;
    ensure!(low.next().await.is_none() && high.next().await.is_none(), "a consumer was not cancelled");
    fixture.ack(3, true).await?;
    expect_refusal(fixture.consume().await, "NOT_FOUND - no queue 'ranked' in vhost '/'")
}

async fn the_next_active_consumer_begins_with_what_a_closed_channel_held(
    connection: &Connection,
) -> Result<()> {
    let single = table("x-single-active-consumer", AMQPValue::Boolean(true));
    let first = TestQueue::filled(connection, "handed-over", single, 6).await?;
    first.qos(2, false).await?;
    let mut active = first.consume().await?;
    expect(&mut active, 1, 0..2).await?;
    let second = TestQueue::open(connection, first.queue).await?;
    let mut successor = second.consume().await?;
    first.close().await?;
    for number in 0..6 {
        assert_eq!(next(&mut successor).await?, (number + 1, number, number < 2));
    }
    Ok(())
}

async fn an_unknown_tag_closes_the_channel_and_no_ack_needs_no_tags(connection: &Connection) -> Result<()> {
    // More messages than the first credit window.
    let fixture = TestQueue::filled(connection, "no-ack", FieldTable::default(), 1_000).await?;
    fixture.qos(1, false).await?;
    let no_ack = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
    let mut consumer = fixture.consume_with(no_ack, FieldTable::default()).await?;
    expect(&mut consumer, 1, 0..1_000).await?;
    fixture.ack(7, false).await?;
    expect_refusal(next(&mut consumer).await, "PRECONDITION_FAILED - unknown delivery tag 7")?;
    assert_eq!(TestQueue::open(connection, fixture.queue).await?.counts().await?, (0, 0));
    Ok(())
}

async fn a_partitioned_queue_is_consumed_under_one_tag(
    connection: &Connection,
    client: &Client,
) -> Result<()> {
    client.create_queue("parts", QueueSettings { partitions: Some(3), ..QueueSettings::default() }).await?;
    for partition in ["parts/0", "parts/1", "parts/2"] {
        TestQueue::open(connection, partition).await?.publish(0..4).await?;
    }
    let fixture = TestQueue::open(connection, "parts").await?;
    fixture.qos(2, false).await?;
    let mut consumer = fixture.consume().await?;
    let mut sum = 0;
    for _ in 0..11 {
        let (tag, number, _) = next(&mut consumer).await?;
        sum += number;
        fixture.ack(tag, false).await?;
    }
    let (_, last, _) = next(&mut consumer).await?;
    assert_eq!(sum + last, 18);
    fixture.close().await?;
    assert_eq!(TestQueue::open(connection, "parts").await?.get_all().await?, [(last, true)]);
    Ok(())
}

/// Waiting for the consumer timeout of one queue takes long enough to show that the lease of another was renewed.
async fn the_node_renews_leases_and_times_consumers_out(
    connection: &Connection,
    client: &Client,
) -> Result<()> {
    let lease = Some(Duration::from_secs(2));
    client.create_queue("short-lease", QueueSettings { lease, ..QueueSettings::default() }).await?;
    let holder = TestQueue::open(connection, "short-lease").await?;
    holder.publish(0..1).await?;
    assert_eq!(holder.get_all().await?, [(0, false)]);

    let fixture =
        TestQueue::filled(connection, "timed", table("x-consumer-timeout", AMQPValue::LongInt(2_000)), 1)
            .await?;
    let mut consumer = fixture.consume().await?;
    expect(&mut consumer, 1, 0..1).await?;
    expect_refusal(next(&mut consumer).await, "timed out. Timeout value used: 2000 ms")?;
    assert_eq!(TestQueue::open(connection, fixture.queue).await?.get_all().await?, [(0, true)]);
    assert_eq!(TestQueue::open(connection, holder.queue).await?.get_all().await?, []);
    Ok(())
}

#[tokio::test]
async fn consumers_behave_as_with_rabbitmq_on_a_node_that_does_not_lead() {
    scenario::run_with(&Setup { shards: 1, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue("anchor", QueueSettings::default()).await?;
        let home = scenario.cluster.follower_of("anchor").await?;
        let connection = &amqp::connect(&scenario.cluster, home).await?;
        let checks: [future::LocalBoxFuture<'_, Result<()>>; 9] = [
            Box::pin(prefetch_bounds_what_is_unacked_and_a_requeued_message_comes_first(connection)),
            Box::pin(a_global_prefetch_is_shared_and_hoards_nothing_after_a_cancel(connection)),
            Box::pin(the_next_active_consumer_begins_with_what_a_closed_channel_held(connection)),
            Box::pin(gets_are_counted_recovered_and_rejected(connection)),
            Box::pin(acks_in_a_transaction_count_from_its_commit(connection)),
            Box::pin(consumers_are_exclusive_prioritised_and_told_of_a_deletion(connection)),
            Box::pin(an_unknown_tag_closes_the_channel_and_no_ack_needs_no_tags(connection)),
            Box::pin(a_partitioned_queue_is_consumed_under_one_tag(connection, &client)),
            Box::pin(the_node_renews_leases_and_times_consumers_out(connection, &client)),
        ];
        future::try_join_all(checks).await.map(drop)
    })
    .await;
}

async fn fail_over_under_consumers(scenario: &mut Scenario) -> Result<()> {
    const COUNT: u64 = 600;
    let connection = &amqp::connect(&scenario.cluster, HOME).await?;
    let busy = TestQueue::filled(connection, "busy", FieldTable::default(), COUNT).await?;
    let held = TestQueue::filled(connection, "held", FieldTable::default(), 4).await?;
    scenario.cluster.make_leader(busy.queue, 2).await?;

    // Tags 1 and 2 belong to a consumer that is cancelled, and 3 to a get.
    held.qos(2, false).await?;
    let mut cancelled = held.consume().await?;
    expect(&mut cancelled, 1, 0..2).await?;
    held.cancel(&cancelled).await?;
    held.get().await?.context("nothing to get")?;

    busy.qos(50, false).await?;
    let exclusive = BasicConsumeOptions { exclusive: true, ..BasicConsumeOptions::default() };
    let mut consumer = busy.consume_with(exclusive, FieldTable::default()).await?;
    let mut seen = BTreeSet::new();
    for expected_tag in 1..=COUNT {
        let (tag, number, is_redelivered) = next(&mut consumer).await?;
        ensure!(tag == expected_tag && seen.insert(number), "{number} came under tag {tag}, or twice");
        ensure!(!is_redelivered, "{number} is flagged, although the client never had it");
        // The first ones stay unacked throughout.
        if tag > 5 {
            busy.ack(tag, false).await?;
        }
        if tag == COUNT / 3 {
            scenario.cluster.kill(2)?;
            assert_eq!(held.get_all().await?, [(3, false)]);
        }
    }
    assert_eq!(held.counts().await?, (0, 0));
    busy.ack(5, true).await?;
    held.ack(1, false).await?;
    held.ack(3, false).await?;
    busy.close().await?;
    held.close().await?;
    assert_eq!(TestQueue::open(connection, busy.queue).await?.get_all().await?, []);
    assert_eq!(TestQueue::open(connection, held.queue).await?.get_all().await?, [(1, true), (3, true)]);
    Ok(())
}

#[tokio::test]
async fn tags_outlive_the_leader_and_nothing_comes_twice() {
    // The new leader waits for the consumers however busy the machine is.
    let setup = Setup { shards: 1, settings: "[raft]\ngrace_ms = 10000\n".to_owned(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| Box::pin(fail_over_under_consumers(scenario)).await)
        .await;
}
