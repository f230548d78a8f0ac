//! Tests dead-letter routes, as AMQP clients use them: retry loops, cycles, routes that lead nowhere, and failover.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future;
use lapin::{
    BasicProperties, Channel, ExchangeKind,
    message::Delivery,
    options::{BasicGetOptions, BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    wait,
};
use skein_proto::{
    broker::{
        GetQueueRequest, QueueCounts, ReceiveRequest, broker_client::BrokerClient,
        queues_client::QueuesClient,
    },
    dead_letter, names,
};

const LIMIT: Duration = Duration::from_secs(25);

#[tokio::test]
async fn dead_letters_follow_their_routes() {
    let mut cluster =
        Cluster::start_with(&Setup { variables: Vec::new(), ..Setup::default() }).await.unwrap();
    let checked = async {
        let connection = amqp::connect(&cluster, 1).await?;
        let channel = amqp::confirming_channel(&connection).await?;
        let client = Client { cluster: &cluster, node_id: 1, channel };
        Box::pin(a_retry_loop_counts_and_does_not_grow(&client)).await.context("retry loop")?;
        Box::pin(unroutable_letters_are_dropped(&client)).await.context("dropping")?;
        Box::pin(a_held_letter_blocks_no_other(&client)).await.context("holding")?;
        Box::pin(each_target_gets_a_letter_once_across_a_failover(&mut cluster)).await.context("failover")
    };
    if let Err(error) = checked.await {
        panic!("{error:#}\n{}", cluster.log_tails());
    }
}

async fn a_retry_loop_counts_and_does_not_grow(client: &Client<'_>) -> Result<()> {
    client.declare("work", route("", Some("wait"))).await?;
    client.declare("wait", with(route("", Some("work")), "x-message-ttl", AMQPValue::LongInt(5))).await?;
    let properties = BasicProperties::default().with_expiration("600000".into());
    client.publish("work", b"job", properties).await?;
    let mut sizes = Vec::new();
    for turn in 0..5 {
        let delivery = client.take("work").await?;
        let headers = delivery.properties.headers().clone().unwrap_or_default();
        if turn > 0 {
            ensure!(deaths(&headers)? == [format!("wait expired {turn}"), format!("work rejected {turn}")]);
            ensure!(headers.inner().get("x-first-death-queue") == Some(&text("work")), "{headers:?}");
            ensure!(!headers.contains_key(dead_letter::HEADER_QUEUE), "{headers:?}");
            ensure!(delivery.properties.expiration().is_none());
        }
        ensure!(delivery.routing_key.as_str() == "work" && delivery.data == b"job");
        sizes.push(client.counts("work").await?.bytes);
        delivery.acker.reject(BasicRejectOptions { requeue: false }).await?;
    }
    ensure!(sizes[1] > sizes[0] && sizes[4] == sizes[1], "{sizes:?}");

    let (queue, group) = ("work".to_owned(), names::DEFAULT_GROUP.to_owned());
    let request = ReceiveRequest { queue, group, messages_max: 1, bytes_max: 0, wait_ms: 20_000 };
    let mut received = BrokerClient::new(client.cluster.channel(2)?).receive(request).await?.into_inner();
    let native =
        received.messages.pop().and_then(|received| received.message).context("it did not come back")?;
    ensure!(native.headers[dead_letter::HEADER_QUEUE] == "wait" && native.deaths[0].count == 5, "{native:?}");
    Ok(())
}

async fn unroutable_letters_are_dropped(client: &Client<'_>) -> Result<()> {
    for (queue, route) in [("circle", route("", None)), ("astray", route("no-such-exchange", None))] {
        client.declare(queue, at_once(route)).await?;
        client.publish(queue, b"lost", BasicProperties::default()).await?;
        let group = client.until_moved(queue).await?.groups.remove(0);
        ensure!((group.dropped_total, group.dead_lettered_total) == (1, 0), "{queue}: {group:?}");
    }
    // A full queue gets the messages that fit, and blocks no other queue.
    client.fan_out("both", [("small", bounded(3)), ("large", FieldTable::default())]).await?;
    client.declare("busy", at_once(route("both", None))).await?;
    client.publish_numbers("busy", 20).await?;
    client.until_moved("busy").await?;
    let stored = (client.counts("small").await?.messages, client.counts("large").await?.messages);
    ensure!(stored == (3, 20), "{stored:?}");
    Ok(())
}

async fn a_held_letter_blocks_no_other(client: &Client<'_>) -> Result<()> {
    client.declare("patient", at_once(holding(route("", None)))).await?;
    client.declare("early", FieldTable::default()).await?;
    client
        .channel
        .queue_bind("patient".into(), "amq.fanout".into(), "".into(), Default::default(), Default::default())
        .await?;
    for key in ["late", "early"] {
        let (exchange, properties) = ("amq.fanout".into(), BasicProperties::default());
        client
            .channel
            .basic_publish(exchange, key.into(), Default::default(), b"", properties)
            .await?
            .await?;
    }
    client.take("early").await?;
    wait::until("only the first letter to wait", LIMIT, async || {
        let group = client.counts("patient").await?.groups.remove(0);
        ensure!((group.dead_letters_waiting, group.dead_lettered_total) == (1, 1), "{group:?}");
        Ok(())
    })
    .await?;
    client.declare("late", FieldTable::default()).await?;
    ensure!(client.take("late").await?.routing_key.as_str() == "late");
    Ok(())
}

/// A full target blocks the dead letters in their source queue after another target has received them. So the next
/// leader is certain to send them again.
async fn each_target_gets_a_letter_once_across_a_failover(cluster: &mut Cluster) -> Result<()> {
    const COUNT: u64 = 100;
    let connection = amqp::connect(cluster, 1).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    let client = Client { cluster, node_id: 1, channel };
    client.fan_out("pair", [("stuck", bounded(1)), ("copies", FieldTable::default())]).await?;
    client.declare("source", at_once(holding(route("pair", Some("dead"))))).await?;
    cluster.make_leader("source", 2).await?;
    client.publish_numbers("source", COUNT).await?;
    wait::until("all copies", LIMIT, async || {
        let stored = client.counts("copies").await?.messages;
        ensure!(stored == COUNT, "there are {stored}");
        Ok(())
    })
    .await?;
    ensure!(client.counts("source").await?.messages >= COUNT - 1, "the letters did not wait for room");
    cluster.kill(cluster.leader_of("source").await?)?;

    let node_id = cluster.running()[0];
    let connection = amqp::connect(cluster, node_id).await?;
    let client = Client { cluster, node_id, channel: connection.create_channel().await? };
    client.channel.queue_delete("stuck".into(), Default::default()).await?;
    client.until_moved("source").await?;
    let copies = client.counts("copies").await?;
    ensure!(copies.next_offset == COUNT, "{copies:?}");
    for number in 0..COUNT {
        let delivery = client.take("copies").await?;
        ensure!(delivery.data == number.to_be_bytes(), "{:?} came in the place of {number}", delivery.data);
        ensure!((delivery.exchange.as_str(), delivery.routing_key.as_str()) == ("pair", "dead"));
    }
    Ok(())
}

struct Client<'a> {
    cluster: &'a Cluster,
    node_id: u64,
    channel: Channel,
}

impl Client<'_> {
    async fn declare(&self, queue: &str, arguments: FieldTable) -> Result<()> {
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        Ok(self.channel.queue_declare(queue.into(), options, arguments).await.map(drop)?)
    }

    async fn fan_out(&self, exchange: &str, queues: [(&str, FieldTable); 2]) -> Result<()> {
        let none = FieldTable::default;
        self.channel
            .exchange_declare(exchange.into(), ExchangeKind::Fanout, Default::default(), none())
            .await?;
        for (queue, arguments) in queues {
            self.declare(queue, arguments).await?;
            self.channel
                .queue_bind(queue.into(), exchange.into(), "".into(), Default::default(), none())
                .await?;
        }
        Ok(())
    }

    async fn publish(&self, queue: &str, body: &[u8], properties: BasicProperties) -> Result<()> {
        let confirm =
            self.channel.basic_publish("".into(), queue.into(), Default::default(), body, properties);
        ensure!(confirm.await?.await?.is_ack(), "{queue} has refused a message");
        Ok(())
    }

    async fn publish_numbers(&self, queue: &str, count: u64) -> Result<()> {
        let mut confirms = Vec::new();
        for number in 0..count {
            let (body, properties) = (number.to_be_bytes(), BasicProperties::default());
            confirms.push(
                self.channel
                    .basic_publish("".into(), queue.into(), Default::default(), &body, properties)
                    .await?,
            );
        }
        ensure!(future::try_join_all(confirms).await?.iter().all(|confirm| confirm.is_ack()));
        Ok(())
    }

    async fn take(&self, queue: &str) -> Result<Delivery> {
        wait::until(&format!("a message in {queue}"), LIMIT, async || {
            let got = self.channel.basic_get(queue.into(), BasicGetOptions::default()).await?;
            Ok(got.context("there is none")?.delivery)
        })
        .await
    }

    async fn counts(&self, queue: &str) -> Result<QueueCounts> {
        wait::until(&format!("the counts of {queue}"), LIMIT, async || {
            let mut queues = QueuesClient::new(self.cluster.channel(self.node_id)?);
            let described = queues.get_queue(GetQueueRequest { name: queue.to_owned() }).await?.into_inner();
            described.queue.and_then(|queue| queue.counts).context("there are none")
        })
        .await
    }

    /// Waits until a queue that has had messages is empty.
    async fn until_moved(&self, queue: &str) -> Result<QueueCounts> {
        wait::until(&format!("{queue} to be empty"), LIMIT, async || {
            let counts = self.counts(queue).await?;
            ensure!(counts.next_offset > 0 && counts.messages == 0, "{counts:?}");
            Ok(counts)
        })
        .await
    }
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn with(mut arguments: FieldTable, name: &str, value: AMQPValue) -> FieldTable {
    arguments.insert(name.into(), value);
    arguments
}

fn route(exchange: &str, key: Option<&str>) -> FieldTable {
    let arguments = with(FieldTable::default(), "x-dead-letter-exchange", text(exchange));
    key.into_iter().fold(arguments, |arguments, key| with(arguments, "x-dead-letter-routing-key", text(key)))
}

/// Adds a time to live of 0, so that messages expire as they arrive.
fn at_once(arguments: FieldTable) -> FieldTable {
    with(arguments, "x-message-ttl", AMQPValue::LongInt(0))
}

fn holding(arguments: FieldTable) -> FieldTable {
    let texts = [
        ("x-queue-type", "quorum"),
        ("x-overflow", "reject-publish"),
        ("x-dead-letter-strategy", "at-least-once"),
    ];
    texts.into_iter().fold(arguments, |arguments, (name, value)| with(arguments, name, text(value)))
}

fn bounded(length: i32) -> FieldTable {
    let arguments = with(FieldTable::default(), "x-overflow", text("reject-publish"));
    with(arguments, "x-max-length", AMQPValue::LongInt(length))
}

/// Returns the queue, the reason and the count of each entry of `x-death`.
fn deaths(headers: &FieldTable) -> Result<Vec<String>> {
    let entries = headers.inner().get("x-death").and_then(AMQPValue::as_array).context("no x-death")?;
    let summary = |entry: &AMQPValue| {
        let entry = entry.as_field_table()?.inner();
        let (queue, reason) = (entry.get("queue")?.as_long_string()?, entry.get("reason")?.as_long_string()?);
        Some(format!("{queue} {reason} {}", entry.get("count")?.as_long_long_int()?))
    };
    entries.as_slice().iter().map(summary).collect::<Option<_>>().with_context(|| format!("{entries:?}"))
}
