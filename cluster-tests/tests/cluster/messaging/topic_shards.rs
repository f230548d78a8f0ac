//! Tests topics with several queues in each shard: their shares are sent together, and each has its own outcome.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, future, stream};
use skein_client::{Client, Filter, QueueSettings};
use skein_cluster_tests::{
    by_hand::stored_bodies,
    cluster::Setup,
    scenario::{self, Scenario},
};
use skein_proto::broker::{
    Confirm, Message, MessageBatch, PublishBatch, PublishOpen, PublishRequest, PublishResponse,
    broker_client::BrokerClient, publish_request::Request,
};
use tonic::{Code, Streaming};

const LIMIT: Duration = Duration::from_secs(60);

const TOPIC: &str = "events";

/// Runs a test with the topic. No node fails here, and each call is made once.
async fn run(shards: u32, test: impl AsyncFnOnce(&Scenario, &Client) -> Result<()>) {
    scenario::run_with(&Setup { shards, ..Setup::patient() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_topic(TOPIC, None).await?;
        test(scenario, &client).await
    })
    .await;
}

/// Creates a queue that gets the messages with a key.
async fn bind(client: &Client, queue: &str, key: &str, settings: QueueSettings) -> Result<()> {
    client.create_queue(queue, settings).await?;
    client.bind(TOPIC, queue, Some(Filter::key_equals(key.to_owned()))).await?;
    Ok(())
}

fn message(key: &str, body: &str) -> Message {
    Message { key: key.to_owned().into(), body: body.to_owned().into(), ..Message::default() }
}

/// Sends batches with the sequences from 1 on, without waiting for confirms. The stream stays open.
async fn publish(
    scenario: &Scenario,
    node_id: u64,
    producer_id: u64,
    batches: Vec<Vec<Message>>,
) -> Result<Streaming<PublishResponse>> {
    let mut requests =
        vec![Request::Open(PublishOpen { queue: TOPIC.to_owned(), producer_id, ..PublishOpen::default() })];
    for (sequence, messages) in (1..).zip(batches) {
        let batch = Some(MessageBatch { messages });
        requests.push(Request::Batch(PublishBatch { sequence, batch, routed: None }));
    }
    let requests: Vec<_> =
        requests.into_iter().map(|request| PublishRequest { request: Some(request) }).collect();
    let mut broker = BrokerClient::new(scenario.cluster.channel(node_id)?);
    Ok(broker.publish(stream::iter(requests).chain(stream::pending())).await?.into_inner())
}

/// Reads `count` confirms. Returns the number of copies of each, and whether it is a duplicate.
async fn confirms(answers: &mut Streaming<PublishResponse>, count: usize) -> Result<Vec<(u32, bool)>> {
    let mut confirms: Vec<Confirm> = Vec::new();
    while confirms.len() < count {
        confirms.extend(answers.message().await?.context("the stream ended")?.confirms);
    }
    Ok(confirms.iter().map(|confirm| (confirm.routed_copies, confirm.duplicate)).collect())
}

#[tokio::test]
async fn a_publisher_has_a_stream_for_each_shard_and_each_queue_stores_its_share_once() {
    const SHARDS: u32 = 3;
    const QUEUES: u32 = 30;
    run(SHARDS, async |scenario, client| {
        let names: Vec<_> = (0..QUEUES).map(|number| format!("q{number}")).collect();
        future::try_join_all(names.iter().map(|name| bind(client, name, name, QueueSettings::default())))
            .await?;
        let batch = |round: u32| -> Vec<Message> {
            names.iter().map(|name| message(name, &format!("{name} {round}"))).collect()
        };
        let mut answers = publish(scenario, 1, 7, (0..3).map(batch).collect()).await?;
        let first = confirms(&mut answers, 3).await?;
        ensure!(first == [(QUEUES, false); 3], "{first:?}");
        let mut streams = 0;
        for node_id in scenario.cluster.node_ids() {
            streams += scenario.cluster.metric(node_id, "skein_streams").await?;
        }
        // The publisher's own stream, one for each shard, and the client's watch of the topology on each node.
        let streams_max = 1 + u64::from(SHARDS) + scenario.cluster.node_ids().len() as u64;
        ensure!((1..=streams_max).contains(&streams), "{streams} streams are open");

        // Through another node, the same batches are duplicates, except where a queue has been bound since.
        let again = confirms(&mut publish(scenario, 2, 7, (0..3).map(batch).collect()).await?, 3).await?;
        ensure!(again == [(QUEUES, true); 3], "{again:?}");
        bind(client, "late", "q0", QueueSettings::default()).await?;
        client.delete_queue("q1").await?;
        client.unbind(TOPIC, "q2", Some(Filter::key_equals("q2"))).await?;
        let changed = confirms(&mut publish(scenario, 3, 7, (0..3).map(batch).collect()).await?, 3).await?;
        ensure!(changed == [(QUEUES - 1, false); 3], "{changed:?}");
        let own = names.iter().filter(|name| *name != "q1").map(|name| (name.as_str(), name.as_str()));
        for (queue, key) in own.chain([("late", "q0")]) {
            let bodies = stored_bodies(client, queue).await?;
            ensure!(bodies == [0, 1, 2].map(|round| format!("{key} {round}")), "{queue} has {bodies:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_queue_stores_nothing_after_a_share_that_it_refused_while_its_neighbour_goes_on() {
    run(1, async |scenario, client| {
        bind(client, "open", "open", QueueSettings::default()).await?;
        bind(client, "small", "small", QueueSettings { max_messages: Some(1), ..QueueSettings::default() })
            .await?;
        // One of the nodes leads the shard, and the others forward.
        for node_id in scenario.cluster.node_ids() {
            let batches = vec![
                vec![message("small", "too"), message("open", "first"), message("small", "many")],
                vec![message("open", "second")],
                vec![message("small", "it would fit")],
            ];
            let refused = confirms(&mut publish(scenario, node_id, node_id, batches).await?, 1).await;
            let status = refused.err().context("it was confirmed")?.downcast::<tonic::Status>()?;
            ensure!(
                status.code() == Code::ResourceExhausted && status.message().contains("small"),
                "{status}"
            );
        }
        let mut last = publish(scenario, 1, 9, vec![vec![message("small", "last")]]).await?;
        ensure!(confirms(&mut last, 1).await? == [(1, false)], "there is room for one");
        ensure!(stored_bodies(client, "small").await? == ["last"], "nothing came after a refused share");
        let open = stored_bodies(client, "open").await?;
        ensure!(open.iter().filter(|body| *body == "first").count() == 3, "{open:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_shares_of_a_shard_may_be_larger_than_any_request() {
    const QUEUES: u32 = 32;
    run(1, async |scenario, client| {
        let names: Vec<_> = (0..QUEUES).map(|number| format!("q{number}")).collect();
        future::try_join_all(names.iter().map(|name| bind(client, name, "all", QueueSettings::default())))
            .await?;
        let large = "x".repeat(900 << 10);
        let follower = scenario.cluster.follower_of("q0").await?;
        let batches = vec![vec![message("all", &large)], vec![message("all", "small")]];
        let confirmed = confirms(&mut publish(scenario, follower, 7, batches).await?, 2).await?;
        ensure!(confirmed == [(QUEUES, false); 2], "{confirmed:?}");
        for name in &names {
            ensure!(stored_bodies(client, name).await? == [large.as_str(), "small"], "{name} has others");
        }
        Ok(())
    })
    .await;
}
