//! Tests a plain generated client at a node that does not lead: the node forwards every call.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{NodeId, QueueSettings, ShardId};
use skein_cluster_tests::{
    cluster::Setup,
    faults::links,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::broker::{
    BrowseRequest, ConsumeRequest, ConsumeResponse, CreateQueueRequest, CreateTopicRequest, Credit,
    DeleteQueueRequest, GetGroupRequest, Message, MessageBatch, OffsetRange, PublishBatch, PublishOpen,
    PublishRequest, ReceiveRequest, SendRequest, SettleRequest, StreamSettle, Subscribe,
    broker_client::BrokerClient, consume_request, publish_request, queues_client::QueuesClient,
    topics_client::TopicsClient,
};
use tokio::{sync::mpsc, time};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming, transport::Channel};

const LIMIT: Duration = Duration::from_secs(60);

/// An answer comes within this time.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

const QUEUE: &str = "orders";

/// How often a queue is deleted and created again.
const ROUNDS: u32 = 20;

/// Runs a test with long election timeouts: no node fails here, and no call is retried.
async fn run(test: impl AsyncFnOnce(&mut Scenario) -> Result<()>) {
    scenario::run_with(&Setup::patient(), LIMIT, test).await;
}

fn batch(bodies: &[&'static str]) -> MessageBatch {
    let message = |body: &&'static str| Message { body: (*body).into(), ..Message::default() };
    MessageBatch { messages: bodies.iter().map(message).collect() }
}

async fn answer<T>(answers: &mut Streaming<T>) -> Result<T> {
    let answer = time::timeout(ANSWER_LIMIT, answers.message()).await.context("no answer")??;
    answer.context("the stream ended")
}

/// Creates a queue, and returns a channel to a node that does not lead it.
async fn follower(scenario: &Scenario) -> Result<Channel> {
    let any = scenario.cluster.channel(1)?;
    let request = CreateQueueRequest { name: QUEUE.to_owned(), ..CreateQueueRequest::default() };
    QueuesClient::new(any).create_queue(request).await?;
    let leader = scenario.cluster.leader_of(QUEUE).await?;
    let mut followers = scenario.cluster.node_ids().into_iter().filter(|node_id| *node_id != leader);
    scenario.cluster.channel(followers.next_back().context("no follower")?)
}

#[tokio::test]
async fn streams_work_through_any_node() {
    run(async |scenario| {
        let channel = follower(scenario).await?;
        let mut broker = BrokerClient::new(channel.clone());

        let (requests, outgoing) = mpsc::channel(16);
        let open = PublishOpen { queue: QUEUE.to_owned(), producer_id: 77, ..PublishOpen::default() };
        requests.send(PublishRequest { request: Some(publish_request::Request::Open(open)) }).await?;
        // The last batch is sent again with its sequence, as by a producer that got no answer: it is stored once.
        for (sequence, bodies) in [(1, ["a", "b"]), (2, ["c", "d"]), (2, ["c", "d"])] {
            let batch = PublishBatch { sequence, batch: Some(batch(&bodies)), routed: None };
            requests.send(PublishRequest { request: Some(publish_request::Request::Batch(batch)) }).await?;
        }
        let mut answers = broker.publish(ReceiverStream::new(outgoing)).await?.into_inner();
        let mut confirms = Vec::new();
        while confirms.len() < 3 {
            confirms.extend(answer(&mut answers).await?.confirms);
        }
        let offsets: Vec<_> = confirms.iter().map(|confirm| (confirm.first_offset, confirm.count)).collect();
        ensure!(offsets == [(0, 2), (2, 2), (2, 2)], "a repeated batch has new offsets: {confirms:?}");
        ensure!(confirms[2].duplicate && !confirms[1].duplicate, "{confirms:?}");
        drop(requests);
        let end = time::timeout(ANSWER_LIMIT, answers.message()).await.context("the stream does not end")?;
        ensure!(matches!(end, Ok(None)), "{end:?}");

        consume_four(&mut broker).await?;
        let request = GetGroupRequest { queue: QUEUE.to_owned(), group: "mail".to_owned() };
        let group =
            QueuesClient::new(channel).get_group(request).await?.into_inner().group.unwrap_or_default();
        ensure!(group.unacked_messages == 0, "{group:?}");
        Ok(())
    })
    .await;
}

/// A queue that is deleted and created again may be in another shard. The old shard's leader must not accept messages
/// for the deleted queue.
#[tokio::test]
async fn a_queue_that_is_created_again_has_what_any_node_confirms() {
    run(async |scenario| {
        let client = scenario.client().await?;
        for round in 0..ROUNDS {
            // A queue goes to the shard with the fewest queues, so creating another one first makes it change shards
            // when it is created again.
            for name in ["in-the-way", QUEUE] {
                client.create_queue(name, QueueSettings::default()).await?;
            }
            let leader = scenario.cluster.leader_of(QUEUE).await?;
            let mut broker = BrokerClient::new(scenario.cluster.channel(leader)?);
            for name in ["in-the-way", QUEUE] {
                client.delete_queue(name).await?;
            }
            client.create_queue(QUEUE, QueueSettings::default()).await?;
            let batch = Some(batch(&["a"]));
            broker.send(SendRequest { queue: QUEUE.to_owned(), batch, ..SendRequest::default() }).await?;
            let queue = client.get_queue(QUEUE).await?;
            ensure!(queue.message_count == 1, "round {round}: {queue:?}");
            client.delete_queue(QUEUE).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_node_whose_catalog_lags_does_not_deny_a_topic_that_replaced_a_queue() {
    let setup = Setup { shards: 1, links: true, ..Setup::patient() }.without_failure_timeout();
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let (client, cluster) = (scenario.client().await?, &scenario.cluster);
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        cluster.make_leader(QUEUE, 3).await?;
        let transfer = async || Ok(client.transfer_leader(ShardId::new(0), NodeId::new(2)).await?);
        wait::until("node 2 to lead the catalog", LIMIT, transfer).await?;
        let request = SendRequest { queue: QUEUE.into(), batch: Some(batch(&["a"])), ..Default::default() };
        let send = async || Ok(BrokerClient::new(cluster.channel(1)?).send(request.clone()).await?);
        wait::until("node 1 to reach the queue", LIMIT, send).await?;

        links::cut_pair(cluster, &scenario.recorder, 1, 2)?;
        let deletion = DeleteQueueRequest { name: QUEUE.into(), queue_id: 0 };
        QueuesClient::new(cluster.channel(2)?).delete_queue(deletion).await?;
        let creation = CreateTopicRequest { name: QUEUE.into(), ..Default::default() };
        TopicsClient::new(cluster.channel(2)?).create_topic(creation).await?;
        let sent = BrokerClient::new(cluster.channel(1)?).send(request).await;
        ensure!(sent.as_ref().err().is_none_or(|status| status.code() == Code::Unavailable), "{sent:?}");
        Ok(())
    })
    .await;
}

/// Takes a, b, c and d from a stream and acks them.
async fn consume_four(broker: &mut BrokerClient<Channel>) -> Result<()> {
    let (requests, outgoing) = mpsc::channel(16);
    let subscribe = Subscribe {
        queue: QUEUE.to_owned(),
        group: "mail".to_owned(),
        credit: Some(Credit { messages: 100, bytes: 1 << 20 }),
        ..Subscribe::default()
    };
    requests.send(ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) }).await?;
    let mut answers = broker.consume(ReceiverStream::new(outgoing)).await?.into_inner();
    let mut bodies = Vec::new();
    while bodies.len() < 4 {
        for delivery in answer(&mut answers).await?.deliveries {
            bodies
                .extend(delivery.batch.unwrap_or_default().messages.into_iter().map(|message| message.body));
        }
    }
    ensure!(bodies == ["a", "b", "c", "d"], "{bodies:?}");
    let settle = StreamSettle {
        settle_id: 9,
        acks: vec![OffsetRange { first: 0, count: 4 }],
        ..StreamSettle::default()
    };
    requests.send(ConsumeRequest { request: Some(consume_request::Request::Settle(settle)) }).await?;
    let settled = loop {
        let ConsumeResponse { settled, .. } = answer(&mut answers).await?;
        if let Some(result) = settled.into_iter().next() {
            break result;
        }
    };
    ensure!(settled.settle_id == 9 && settled.failures.is_empty(), "{settled:?}");
    Ok(())
}

#[tokio::test]
async fn unary_calls_work_through_any_node() {
    run(async |scenario| {
        let mut broker = BrokerClient::new(follower(scenario).await?);
        let request = SendRequest {
            queue: QUEUE.to_owned(),
            batch: Some(batch(&["a", "b"])),
            ..SendRequest::default()
        };
        let confirm = broker.send(request).await?.into_inner().confirm.unwrap_or_default();
        ensure!((confirm.first_offset, confirm.count) == (0, 2), "{confirm:?}");

        let request = ReceiveRequest {
            queue: QUEUE.to_owned(),
            group: "mail".to_owned(),
            messages_max: 10,
            wait_ms: 2_000,
            ..ReceiveRequest::default()
        };
        let received = broker.receive(request).await?.into_inner().messages;
        ensure!(received.len() == 2, "{received:?}");
        let acks = received.into_iter().map(|message| message.lease_token).collect();
        let request = SettleRequest {
            queue: QUEUE.to_owned(),
            group: "mail".to_owned(),
            acks,
            ..SettleRequest::default()
        };
        let failures = broker.settle(request).await?.into_inner().failures;
        ensure!(failures.is_empty(), "{failures:?}");

        // Browses the unacked messages: a second batch.
        let request =
            SendRequest { queue: QUEUE.to_owned(), batch: Some(batch(&["c"])), ..SendRequest::default() };
        broker.send(request).await?;
        let request = BrowseRequest { queue: QUEUE.to_owned(), from_offset: 2, ..BrowseRequest::default() };
        let mut browsed = broker.browse(request).await?.into_inner();
        let batches = answer(&mut browsed).await?.batches;
        let bodies: Vec<_> =
            batches.into_iter().flat_map(|batch| batch.batch.unwrap_or_default().messages).collect();
        ensure!(bodies.len() == 1 && bodies[0].body == "c", "{bodies:?}");
        Ok(())
    })
    .await;
}
