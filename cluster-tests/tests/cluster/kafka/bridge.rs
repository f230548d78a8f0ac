//! Tests one queue under three protocols, and compaction by key.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use lapin::{
    BasicProperties, Channel, ExchangeKind,
    options::{BasicRejectOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};
use skein_client::RedriveOptions;
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    kafka::{self, Record, record},
    wait,
};
use skein_proto::{
    broker::{
        BindRequest, BrowseRequest, Compaction, ConsumeRequest, CreateQueueRequest, CreateTopicRequest,
        Credit, Filter, GetQueueRequest, Message, MessageBatch, QueueBatch, QueueSettings, ReceiveRequest,
        Retention, SendRequest, SettleRequest, Subscribe, TokenNack, UpdateQueueRequest,
        broker_client::BrokerClient, consume_request, filter, queues_client::QueuesClient,
        topics_client::TopicsClient,
    },
    limits,
};

const LIMIT: Duration = Duration::from_secs(25);

/// The node that native and AMQP clients are connected to. It stays up.
const HOME: u64 = 1;

/// One compressed batch inflates to more than fits a response, and another has more records than a native batch.
const LARGE_COUNT: u64 = 3_000;
const LARGE_BYTES: usize = 2_000;
const ALL_COUNT: u64 = LARGE_COUNT + limits::BATCH_MESSAGES_MAX as u64 + 500;

#[tokio::test]
async fn kafka_records_are_messages_to_the_other_protocols() {
    let cluster = Cluster::start_with(&Setup { variables: Vec::new(), ..Setup::patient() }).await.unwrap();
    let checked = async {
        Box::pin(large_batches_come_in_pieces(&cluster)).await.context("large batches")?;
        Box::pin(amqp_works_on_a_topic(&cluster, "one", 1)).await.context("one partition")?;
        Box::pin(amqp_works_on_a_topic(&cluster, "three", 3)).await.context("three partitions")
    };
    if let Err(error) = checked.await {
        panic!("{error:#}\n{}", cluster.log_tails());
    }
}

#[tokio::test]
async fn compaction_keeps_the_newest_message_of_each_key() {
    let mut cluster =
        Cluster::start_with(&Setup { variables: Vec::new(), ..Setup::default() }).await.unwrap();
    if let Err(error) = Box::pin(compacts(&mut cluster)).await {
        panic!("{error:#}\n{}", cluster.log_tails());
    }
}

async fn large_batches_come_in_pieces(cluster: &Cluster) -> Result<()> {
    kafka::create_topic(cluster, "large", 1, &[]).await?;
    let numbered = |offset: u64| {
        let value = vec![7; if offset < LARGE_COUNT { LARGE_BYTES } else { 1 }];
        record(Some(offset.to_string().as_bytes()), Some(&value))
    };
    let records: Vec<_> = (0..ALL_COUNT).map(numbered).collect();
    let (large, tiny) = records.split_at(LARGE_COUNT as usize);
    produce(cluster, "large", 0, compressed(&kafka::batch(large, None)?)).await?;
    produce(cluster, "large", 0, kafka::batch(tiny, None)?).await?;
    let is_at = |(offset, message): &(u64, Message)| message.key == offset.to_string();

    let browsed = browse(cluster, "large/0", None).await?;
    ensure!(browsed.iter().map(|(offset, _)| *offset).eq(0..ALL_COUNT) && browsed.iter().all(is_at));
    let filter = Filter { filter: Some(filter::Filter::KeyEquals("2999".into())) };
    ensure!(browse(cluster, "large/0", Some(filter)).await? == browsed[2_999..3_000]);

    let mut broker = BrokerClient::new(cluster.channel(HOME)?);
    let subscribe = Subscribe {
        queue: "large/0".to_owned(),
        group: "stream".to_owned(),
        credit: Some(Credit { messages: limits::CREDIT_MESSAGES_MAX, bytes: 1 << 30 }),
        ..Subscribe::default()
    };
    let first = ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) };
    let mut responses = broker.consume(stream::iter([first]).chain(stream::pending())).await?.into_inner();
    let mut delivered = Vec::new();
    while delivered.len() < browsed.len() {
        let response =
            tokio::time::timeout(LIMIT, responses.try_next()).await??.context("the stream has ended")?;
        for delivery in response.deliveries {
            ensure!(delivery.count as usize <= limits::BATCH_MESSAGES_MAX && delivery.attempt == 1);
            delivered.extend((delivery.first_offset..).zip(delivery.batch.unwrap_or_default().messages));
        }
    }
    ensure!(delivered == browsed, "a stream gets other messages");

    let mut next = 0;
    while next < LARGE_COUNT {
        let (queue, group) = ("large".to_owned(), "unary".to_owned());
        let request = ReceiveRequest { queue, group, messages_max: 5_000, bytes_max: 0, wait_ms: 20_000 };
        let received = broker.receive(request).await?.into_inner().messages;
        ensure!(!received.is_empty());
        for received in received {
            ensure!(received.attempt == 1 && received.message.as_ref() == Some(&browsed[next as usize].1));
            next += 1;
        }
    }
    Ok(())
}

/// An AMQP worker rejects records, which become exact dead letters, are redriven, and are followed by its own message.
async fn amqp_works_on_a_topic(cluster: &Cluster, name: &str, partitions: i32) -> Result<()> {
    let dead = format!("{name}.dead");
    kafka::create_topic(cluster, name, partitions, &[]).await?;
    kafka::create_topic(cluster, &dead, 1, &[]).await?;
    let settings = QueueSettings { dead_letter_queue: dead.clone(), ..QueueSettings::default() };
    update(cluster, name, settings, "dead_letter_queue").await?;
    let mut odd = Record { timestamp: 5_000, ..record(Some(b""), None) };
    odd.headers.extend([(kafka::text(&"n".repeat(300)), Some("v".into())), (kafka::text("null"), None)]);
    let sent = [record(None, Some(b"job")), odd];
    produce(cluster, name, partitions - 1, kafka::batch(&sent, None)?).await?;

    let connection = amqp::connect(cluster, HOME).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    for passive in [true, false] {
        let options = QueueDeclareOptions { passive, durable: true, ..QueueDeclareOptions::default() };
        let declared = channel.queue_declare(name.into(), options, FieldTable::default()).await?;
        ensure!(declared.message_count() == 2, "{declared:?}");
    }
    let reject = BasicRejectOptions { requeue: false };
    let got = channel.basic_get(name.into(), Default::default()).await?.context("basic.get finds nothing")?;
    ensure!(got.delivery.data == b"job");
    got.delivery.acker.reject(reject).await?;
    let mut consumer =
        channel.basic_consume(name.into(), "".into(), Default::default(), Default::default()).await?;
    let delivery =
        tokio::time::timeout(LIMIT, consumer.try_next()).await??.context("the consumer has ended")?;
    let headers = delivery.properties.headers().clone().unwrap_or_default();
    ensure!(headers.contains_key("skein-tombstone") && *delivery.properties.timestamp() == Some(5));
    delivery.acker.reject(reject).await?;
    channel.basic_cancel(consumer.tag(), Default::default()).await?;

    let is_same = |got: &Record, sent: &Record| {
        let own = got.headers.iter().filter(|(name, _)| !name.starts_with("skein-"));
        (&got.key, &got.value, got.timestamp) == (&sent.key, &sent.value, sent.timestamp)
            && own.eq(&sent.headers)
    };
    wait::until("the dead letters", LIMIT, async || {
        let letters = fetch(cluster, &dead, 0).await?;
        ensure!(
            letters.len() == 2 && sent.iter().all(|sent| letters.iter().any(|got| is_same(got, sent))),
            "{letters:?}"
        );
        Ok(())
    })
    .await?;
    let client = skein_client::Client::connect(cluster.addresses()).await?;
    ensure!(client.redrive(&dead, RedriveOptions::new(), |_| ()).await?.moved_count == 2);
    ensure!(publish(&channel, ("", name), b"reply", BasicProperties::default()).await?);
    let mut all = Vec::new();
    for partition in 0..partitions {
        all.extend(fetch(cluster, name, partition).await?);
    }
    ensure!(sent.iter().all(|sent| all.iter().filter(|got| is_same(got, sent)).count() == 2), "{all:?}");
    ensure!(all.len() == 5 && all.iter().any(|got| got.value.as_deref() == Some(b"reply")), "{all:?}");
    Ok(())
}

async fn compacts(cluster: &mut Cluster) -> Result<()> {
    let retention = Retention::Limits.into();
    create(cluster, "table", QueueSettings { retention, ..QueueSettings::default() }).await?;
    // Blocks with several messages, from before the queue had compaction.
    produce(
        cluster,
        "table",
        0,
        kafka::batch(&["a", "b"].map(|key| record(Some(key.as_bytes()), Some(b"0"))), None)?,
    )
    .await?;
    send(cluster, to("table", &["c", "pin"])).await?;
    let compaction = Some(Compaction { tombstone_ms: Some(100), min_lag_ms: 0 });
    update(cluster, "table", QueueSettings { compaction, ..QueueSettings::default() }, "compaction").await?;
    let connection = amqp::connect(cluster, HOME).await?;
    let channel = amqp::confirming_channel(&connection).await?;
    Box::pin(keys_are_required(cluster, &channel)).await?;
    let channel = amqp::confirming_channel(&connection).await?;

    send(cluster, to("table", &["a", "a", "d"])).await?;
    let deletions = ["b", "c"].map(|key| record(Some(key.as_bytes()), None));
    produce(cluster, "table", 0, kafka::batch(&deletions, None)?).await?;
    let mut flag = FieldTable::default();
    flag.insert("skein-tombstone".into(), AMQPValue::Boolean(true));
    ensure!(publish(&channel, ("changes", "d"), b"", BasicProperties::default().with_headers(flag)).await?);
    cluster.make_leader("table", 2).await?;
    // `c` is erased from the block that `pin` keeps alive. The dead letter without a key is not compacted.
    until_retained(cluster, &[(3, "pin"), (4, ""), (6, "a")]).await?;

    send(cluster, to("table", &["pin", "a"])).await?;
    cluster.kill(2)?;
    until_retained(cluster, &[(4, ""), (11, "pin"), (12, "a")]).await?;
    let fetched = fetch(cluster, "table", 0).await?;
    ensure!(fetched.iter().map(|record| record.offset).eq([4, 11, 12]), "{fetched:?}");
    Ok(())
}

/// Stores one message in the queue: a dead letter. The channel ends up closed.
async fn keys_are_required(cluster: &Cluster, channel: &Channel) -> Result<()> {
    create(cluster, "work", QueueSettings { dead_letter_queue: "table".to_owned(), ..Default::default() })
        .await?;
    let mut topics = TopicsClient::new(cluster.channel(HOME)?);
    topics.create_topic(CreateTopicRequest { name: "both".to_owned(), ..Default::default() }).await?;
    for queue in ["work", "table"] {
        topics.bind(BindRequest { topic: "both".to_owned(), queue: queue.to_owned(), filter: None }).await?;
    }
    let also = vec![QueueBatch { queue: "table".to_owned(), batch: to("", &[""]).batch }];
    wait::until("every node to know of the compaction", LIMIT, async || {
        for node_id in cluster.running() {
            let request = GetQueueRequest { name: "table".to_owned() };
            let queue =
                QueuesClient::new(cluster.channel(node_id)?).get_queue(request).await?.into_inner().queue;
            ensure!(queue.and_then(|queue| queue.settings?.compaction).is_some());
        }
        Ok(())
    })
    .await?;
    for request in [to("table", &["k", ""]), to("both", &[""]), SendRequest { also, ..to("work", &["k"]) }] {
        let refusal = send(cluster, request).await.err().context("a message without a key is stored")?;
        ensure!(refusal.to_string().contains("has no key"), "{refusal}");
    }
    channel
        .exchange_declare("changes".into(), ExchangeKind::Fanout, Default::default(), Default::default())
        .await?;
    channel
        .queue_bind("table".into(), "changes".into(), "".into(), Default::default(), Default::default())
        .await?;
    let answer = publish(channel, ("changes", ""), b"", BasicProperties::default()).await;
    ensure!(answer.is_err(), "{answer:?}");

    send(cluster, to("work", &[""])).await?;
    let mut broker = BrokerClient::new(cluster.channel(HOME)?);
    let (queue, group) = ("work".to_owned(), "workers".to_owned());
    let request = ReceiveRequest {
        queue: queue.clone(),
        group: group.clone(),
        messages_max: 9,
        bytes_max: 0,
        wait_ms: 20_000,
    };
    let received = broker.receive(request).await?.into_inner().messages;
    ensure!(received.len() == 1, "a refused batch is stored in another queue");
    let nacks =
        vec![TokenNack { lease_token: received[0].lease_token.clone(), delay_ms: None, reject: true }];
    broker.settle(SettleRequest { queue, group, nacks, ..SettleRequest::default() }).await?;
    until_retained(cluster, &[(0, "a"), (1, "b"), (2, "c"), (3, "pin"), (4, "")]).await
}

async fn until_retained(cluster: &Cluster, expected: &[(u64, &str)]) -> Result<()> {
    wait::until("the queue to keep what it should", LIMIT, async || {
        let retained = browse(cluster, "table", None).await?;
        let retained: Vec<_> = retained.iter().map(|(offset, message)| (*offset, &message.key[..])).collect();
        ensure!(
            retained.iter().copied().eq(expected.iter().map(|(offset, key)| (*offset, key.as_bytes()))),
            "{retained:?}"
        );
        Ok(())
    })
    .await
}

/// Creates a queue in the shard of `table`.
async fn create(cluster: &Cluster, name: &str, settings: QueueSettings) -> Result<()> {
    let colocated_with = if name == "table" { "" } else { "table" }.to_owned();
    let request = CreateQueueRequest { name: name.to_owned(), settings: Some(settings), colocated_with };
    QueuesClient::new(cluster.channel(HOME)?).create_queue(request).await?;
    Ok(())
}

async fn update(cluster: &Cluster, name: &str, settings: QueueSettings, field: &str) -> Result<()> {
    let (name, update_fields) = (name.to_owned(), vec![field.to_owned()]);
    let request = UpdateQueueRequest { name, settings: Some(settings), update_fields };
    QueuesClient::new(cluster.channel(HOME)?).update_queue(request).await?;
    Ok(())
}

/// Returns a request with one message for each key.
fn to(queue: &str, keys: &[&'static str]) -> SendRequest {
    let messages = keys.iter().map(|key| Message { key: (*key).into(), ..Message::default() }).collect();
    SendRequest { queue: queue.to_owned(), batch: Some(MessageBatch { messages }), ..SendRequest::default() }
}

async fn send(cluster: &Cluster, request: SendRequest) -> Result<()> {
    BrokerClient::new(cluster.channel(HOME)?).send(request).await?;
    Ok(())
}

/// Returns whether the message is confirmed.
async fn publish(
    channel: &Channel,
    route: (&str, &str),
    body: &[u8],
    properties: BasicProperties,
) -> Result<bool> {
    let confirm = channel.basic_publish(route.0.into(), route.1.into(), Default::default(), body, properties);
    Ok(confirm.await?.await?.is_ack())
}

async fn browse(cluster: &Cluster, queue: &str, filter: Option<Filter>) -> Result<Vec<(u64, Message)>> {
    let request = BrowseRequest { queue: queue.to_owned(), filter, ..BrowseRequest::default() };
    let mut responses = BrokerClient::new(cluster.channel(HOME)?).browse(request).await?.into_inner();
    let mut all = Vec::new();
    while let Some(response) = responses.try_next().await? {
        for batch in response.batches {
            ensure!(batch.count as usize <= limits::BATCH_MESSAGES_MAX);
            all.extend((batch.first_offset..).zip(batch.batch.unwrap_or_default().messages));
        }
    }
    Ok(all)
}

async fn produce(cluster: &Cluster, name: &str, partition: i32, batch: Bytes) -> Result<()> {
    let (_, mut leader) = kafka::leader(cluster, name, partition).await?;
    let answer = leader.produce(name, partition, batch).await?;
    ensure!(answer.error_code == 0, "{answer:?}");
    Ok(())
}

async fn fetch(cluster: &Cluster, name: &str, partition: i32) -> Result<Vec<Record>> {
    let (_, mut leader) = kafka::leader(cluster, name, partition).await?;
    let fetched = leader.fetch(name, partition, 0, 0).await?;
    ensure!(fetched.error_code == 0, "{fetched:?}");
    kafka::records_in(&fetched)
}

/// Compresses a batch in zstd's format, using only raw and run-length blocks.
fn compressed(batch: &[u8]) -> Bytes {
    let (head, records) = batch.split_at(61);
    // The magic number, no options, and a window of 128 KiB.
    let mut out = [head, &[0x28, 0xb5, 0x2f, 0xfd, 0, 0x38]].concat();
    for run in records.chunk_by(|one, next| (*one == 7) == (*next == 7)) {
        let repeats = run[0] == 7;
        out.extend(&((run.len() << 3) | (usize::from(repeats) << 1)).to_le_bytes()[..3]);
        out.extend(if repeats { &run[..1] } else { run });
    }
    // The last block, which is empty.
    out.extend([1, 0, 0]);
    let length = out.len() as u32 - 12;
    out[8..12].copy_from_slice(&length.to_be_bytes());
    out[22] |= 4;
    let checksum = crc32c::crc32c(&out[21..]);
    out[17..21].copy_from_slice(&checksum.to_be_bytes());
    out.into()
}
