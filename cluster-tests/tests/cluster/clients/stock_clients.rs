//! Tests the API with generated gRPC clients and their default limits, through a node that does not lead the queue.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, stream};
use skein_client::{Filter, Message, Position, QueueSettings};
use skein_cluster_tests::{
    cluster::Setup,
    scenario::{self, Scenario},
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        self, BrowseRequest, ConsumeRequest, Credit, GetQueueRequest, ListQueuesRequest, MessageBatch,
        PublishBatch, PublishOpen, PublishRequest, Reason, ReceiveRequest, SendRequest, Subscribe,
        broker_client::BrokerClient, consume_request::Request, publish_request::Request as Publish,
        queues_client::QueuesClient,
    },
};
use tonic::{Status, transport::Channel};

use crate::messaging::parking::wait_parking;

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(90);

const QUEUE: &str = "orders";

async fn follower(scenario: &Scenario, queue: &str) -> Result<Channel> {
    scenario.cluster.channel(scenario.cluster.follower_of(queue).await?)
}

/// Subscribes, and returns offset and attempt of the first `count` messages. Settles none.
async fn consume(
    broker: &mut BrokerClient<Channel>,
    credit: Credit,
    count: usize,
) -> Result<Vec<(u64, u32)>> {
    let (queue, group) = (QUEUE.to_owned(), "stream".to_owned());
    let subscribe = Subscribe { queue, group, credit: Some(credit), ..Subscribe::default() };
    let requests = stream::iter([ConsumeRequest { request: Some(Request::Subscribe(subscribe)) }]);
    let mut responses = broker.consume(requests.chain(stream::pending())).await?.into_inner();
    let mut delivered = Vec::new();
    while delivered.len() < count {
        for delivery in responses.message().await?.context("the stream ended")?.deliveries {
            let messages = delivery.batch.unwrap_or_default().messages;
            ensure!(messages.len() == delivery.count as usize, "the count of a delivery is wrong");
            delivered.extend((delivery.first_offset..).zip(vec![delivery.attempt; messages.len()]));
        }
    }
    Ok(delivered)
}

#[tokio::test]
async fn messages_come_in_responses_of_at_most_four_mebibytes() {
    const BATCHES: [usize; 4] = [400, 4_100, 1_900, 3_000];
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        for count in BATCHES {
            client.send(QUEUE, vec![Message::new(vec![7; 1_000]); count]).await?;
        }
        let count: usize = BATCHES.iter().sum();
        let once: Vec<_> = (0..).zip(vec![1; count]).collect();
        let mut broker = BrokerClient::new(follower(scenario, QUEUE).await?);

        let browse = BrowseRequest { queue: QUEUE.to_owned(), ..BrowseRequest::default() };
        let mut responses = broker.browse(browse).await?.into_inner();
        let mut browsed = Vec::new();
        while let Some(response) = responses.message().await? {
            for batch in response.batches {
                browsed.extend(
                    (batch.first_offset..).zip(vec![1; batch.batch.unwrap_or_default().messages.len()]),
                );
            }
        }
        ensure!(browsed == once, "browsing shows {} of {count} messages", browsed.len());

        let mut received = Vec::new();
        while received.len() < count {
            let (queue, group) = (QUEUE.to_owned(), "calls".to_owned());
            let request = ReceiveRequest { queue, group, messages_max: 10_000, bytes_max: 0, wait_ms: 5_000 };
            let messages = broker.receive(request).await?.into_inner().messages;
            ensure!(!messages.is_empty(), "nothing comes after {} messages", received.len());
            received.extend(messages.iter().map(|message| (message.offset, message.attempt)));
        }
        ensure!(received == once, "what did not fit a response came twice, late, or cost an attempt");

        let consumed = consume(&mut broker, Credit { messages: 10_000, bytes: 64 << 20 }, count).await?;
        ensure!(consumed == once, "the stream delivers other messages");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn queues_with_large_filters_are_described_in_responses_of_at_most_four_mebibytes() {
    const GROUPS: usize = 75;
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        let keys: Vec<_> = (0..60).map(|key| format!("key = k{key:01000}")).collect();
        let filter: Filter = keys.join(" or ").parse()?;
        for queue in ["a", "b"] {
            client.create_queue(queue, QueueSettings::default()).await?;
            for group in 0..GROUPS {
                client
                    .create_filtered_group(queue, &group.to_string(), Position::First, filter.clone())
                    .await?;
            }
        }
        let mut queues = QueuesClient::new(follower(scenario, "a").await?);
        let queue = queues.get_queue(GetQueueRequest { name: "a".to_owned() }).await?.into_inner().queue;
        let groups = queue.and_then(|queue| queue.counts).context("no counts")?.groups;
        ensure!(groups.len() == GROUPS, "{} groups", groups.len());
        let omitted = groups.iter().find(|group| group.filter_omitted).context("all filters fit")?;
        ensure!(client.get_group("a", &omitted.name).await?.filter == Some(filter), "its filter is lost");

        let page = queues.list_queues(ListQueuesRequest::default()).await?.into_inner();
        ensure!((page.queues.len(), page.more) == (1, true), "{} queues on a page", page.queues.len());
        ensure!(client.list_queues().await?.len() == 2, "the next page is missing");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn credit_without_bytes_is_bounded_by_messages_and_received_messages_name_their_partition() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        client.send(QUEUE, vec![Message::new("goose"); 4]).await?;
        let mut broker = BrokerClient::new(follower(scenario, QUEUE).await?);
        let consumed = consume(&mut broker, Credit { messages: 10, bytes: 0 }, 4).await?;
        ensure!(consumed == [(0, 1), (1, 1), (2, 1), (3, 1)], "{consumed:?}");
        let plain = client.receive(QUEUE, "calls", 1, LIMIT).await?;
        ensure!(plain[0].partition.is_none(), "{plain:?}");

        client
            .create_queue("parts", QueueSettings { partitions: Some(3), ..QueueSettings::default() })
            .await?;
        for partition in 0..3 {
            client.send(&format!("parts/{partition}"), vec![Message::new(partition.to_string())]).await?;
        }
        let mut places = BTreeSet::new();
        for _ in 0..3 {
            let (queue, group) = ("parts".to_owned(), "calls".to_owned());
            let request = ReceiveRequest { queue, group, wait_ms: 5_000, ..ReceiveRequest::default() };
            for received in broker.receive(request).await?.into_inner().messages {
                places.insert((
                    received.partition,
                    received.offset,
                    received.message.unwrap_or_default().body,
                ));
            }
        }
        let expected = (0..3_u32).map(|partition| (Some(partition), 0, partition.to_string().into()));
        ensure!(places == expected.collect(), "{places:?}");
        Ok(())
    })
    .await;
}

fn one_message() -> Option<MessageBatch> {
    Some(MessageBatch { messages: vec![broker::Message::default()] })
}

fn reason(refused: &Status) -> Option<Reason> {
    Reason::from_str_name(refused.metadata().get(REASON_TRAILER)?.to_str().ok()?)
}

/// Publishes one batch on a new stream, and returns why it is refused.
async fn refusal_on_a_stream(channel: Channel, producer_id: u64, sequence: u64) -> Result<Option<Reason>> {
    let open = PublishOpen { queue: QUEUE.to_owned(), producer_id, ..PublishOpen::default() };
    let batch = PublishBatch { sequence, batch: one_message(), routed: None };
    let requests =
        [Publish::Open(open), Publish::Batch(batch)].map(|request| PublishRequest { request: Some(request) });
    let mut responses = BrokerClient::new(channel).publish(stream::iter(requests)).await?.into_inner();
    responses.message().await?;
    Ok(responses.message().await.err().as_ref().and_then(reason))
}

#[tokio::test]
async fn a_producer_that_idles_while_many_others_publish_is_told_how_to_go_on() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        wait_parking(&client, QUEUE).await?;
        let address = scenario.cluster.grpc_address(scenario.cluster.follower_of(QUEUE).await?)?;
        let other_language = Channel::from_shared(format!("http://{address}"))?.user_agent("grpc-go")?;
        let channel = other_language.connect().await?;
        let send = |channel: &Channel, producer_id, sequence| {
            let (mut broker, queue) = (BrokerClient::new(channel.clone()), QUEUE.to_owned());
            let request =
                SendRequest { queue, producer_id, sequence, batch: one_message(), ..SendRequest::default() };
            async move { broker.send(request).await }
        };
        let library = client.producer(QUEUE).build().await?;
        library.send(Message::new("first")).await?.await?;
        send(&channel, 1, 1).await?;
        let leader = scenario.cluster.channel(scenario.cluster.leader_of(QUEUE).await?)?;
        let mut others = stream::iter(100..10_600).map(|id| send(&leader, id, 1)).buffer_unordered(256);
        while let Some(sent) = others.next().await {
            sent?;
        }

        let refused = send(&channel, 1, 2).await.err().context("it is stored")?;
        ensure!(reason(&refused) == Some(Reason::ProducerForgotten), "{refused}");
        ensure!(refused.message().contains("new producer_id from sequence 1"), "{refused}");
        ensure!(refusal_on_a_stream(channel.clone(), 1, 2).await? == Some(Reason::ProducerForgotten));
        ensure!(
            refusal_on_a_stream(leader.clone(), 1, 2).await? == Some(Reason::SequenceGap),
            "for the old library"
        );
        send(&channel, 2, 1).await?;
        let offset = library.send(Message::new("second")).await?.await?;
        ensure!(offset.get() == 10_503, "the library's message is at {offset}");
        Ok(())
    })
    .await;
}
