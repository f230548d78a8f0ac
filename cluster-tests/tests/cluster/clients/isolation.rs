//! Tests that clients cannot disrupt each other: with generated gRPC clients, through a node that does not lead.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use skein_client::{Client, Message, QueueSettings};
use skein_cluster_tests::{
    cluster::Setup,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        self, BrowseRequest, ConsumeRequest, ConsumeResponse, Credit, DeliveryBatch, MessageBatch, Reason,
        ReceiveRequest, SendRequest, Subscribe, broker_client::BrokerClient, consume_request,
    },
    limits::MESSAGE_BYTES_MAX_DEFAULT,
};
use tokio::{sync::oneshot, time};
use tonic::{
    Request, Status, Streaming,
    transport::{Channel, Endpoint},
};

const LIMIT: Duration = Duration::from_secs(150);

/// A call that is not blocked is answered within this time.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

const QUEUE: &str = "orders";

/// Another queue of the same shard, whose calls share a link with those to [`QUEUE`].
const NEIGHBOUR: &str = "invoices";

const CROWD: usize = 20_000;

type Broker = BrokerClient<Channel>;

/// The queues, and the nodes that do and do not lead them.
struct Stage {
    client: Client,
    leader: u64,
    follower: u64,
}

async fn stage(scenario: &Scenario) -> Result<Stage> {
    let client = scenario.client().await?;
    // No lease ends while a test runs.
    let settings = QueueSettings { lease: Some(2 * LIMIT), ..QueueSettings::default() };
    for name in [QUEUE, NEIGHBOUR] {
        client.create_queue(name, settings.clone()).await?;
    }
    let (leader, follower) =
        (scenario.cluster.leader_of(QUEUE).await?, scenario.cluster.follower_of(QUEUE).await?);
    Ok(Stage { client, leader, follower })
}

fn one_shard() -> Setup {
    Setup { shards: 1, ..Setup::patient() }
}

/// Returns a client with its own connection, and HTTP/2's default stream window.
async fn connect(scenario: &Scenario, node: u64) -> Result<Broker> {
    let endpoint = Endpoint::from_shared(format!("http://{}", scenario.cluster.grpc_address(node)?))?;
    Ok(BrokerClient::new(endpoint.initial_stream_window_size(65_535).connect().await?))
}

async fn fill(client: &Client, count: usize, bytes: usize) -> Result<()> {
    let (producer, message) = (client.producer(QUEUE).build().await?, Message::new(vec![7; bytes]));
    for _ in 0..count {
        drop(producer.send(message.clone()).await?);
    }
    Ok(producer.flush().await?)
}

fn one_message(bytes: usize) -> SendRequest {
    let messages = vec![broker::Message { body: vec![7; bytes].into(), ..broker::Message::default() }];
    SendRequest {
        queue: NEIGHBOUR.to_owned(),
        batch: Some(MessageBatch { messages }),
        ..SendRequest::default()
    }
}

async fn another_client_is_confirmed(scenario: &Scenario, node: u64) -> Result<()> {
    let mut broker = connect(scenario, node).await?;
    for bytes in [10, 500_000] {
        time::timeout(ANSWER_LIMIT, broker.send(one_message(bytes)))
            .await
            .context("another client is held up")??;
    }
    Ok(())
}

/// A consume stream, both sides of which end when this is dropped.
struct Consumer {
    responses: Streaming<ConsumeResponse>,
    _requests: oneshot::Sender<()>,
}

impl Consumer {
    async fn next_deliveries(&mut self) -> Result<Vec<DeliveryBatch>> {
        loop {
            let response = self.responses.message().await?.context("the stream ended")?;
            if !response.deliveries.is_empty() {
                return Ok(response.deliveries);
            }
        }
    }
}

async fn subscribe(mut broker: Broker, group: &str, messages: u32) -> Result<Consumer, Status> {
    let credit = Some(Credit { messages, bytes: 0 });
    let subscribe =
        Subscribe { queue: QUEUE.to_owned(), group: group.to_owned(), credit, ..Subscribe::default() };
    let first = ConsumeRequest { request: Some(consume_request::Request::Subscribe(subscribe)) };
    let (requests, dropped) = oneshot::channel();
    let outgoing = stream::iter([first]).chain(stream::pending()).take_until(dropped);
    Ok(Consumer { responses: broker.consume(outgoing).await?.into_inner(), _requests: requests })
}

fn long_poll() -> ReceiveRequest {
    ReceiveRequest {
        queue: QUEUE.to_owned(),
        group: "workers".to_owned(),
        wait_ms: 60_000,
        ..ReceiveRequest::default()
    }
}

fn is_refused<T>(answer: Result<T, Status>, reason: Reason) -> Result<()> {
    let Err(status) = answer else { bail!("the call was served") };
    ensure!(
        status.metadata().get(REASON_TRAILER).is_some_and(|given| given == reason.as_str_name()),
        "{status}"
    );
    Ok(())
}

async fn wait_metric(scenario: &Scenario, node: u64, name: &str, holds: impl Fn(u64) -> bool) -> Result<()> {
    wait::until(name, LIMIT / 3, async || {
        let value = scenario.cluster.metric(node, name).await?;
        ensure!(holds(value), "it is {value} on node {node}");
        Ok(())
    })
    .await
}

/// Prints a node's peak memory. This is only a measurement, which no test checks.
#[allow(clippy::print_stdout, reason = "shown with --nocapture")]
fn show_peak_memory(scenario: &Scenario, role: &str, node: u64) -> Result<()> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", scenario.cluster.process(node)?.id()));
    let peak =
        status.ok().and_then(|status| Some(status.split_once("VmHWM:")?.1.lines().next()?.trim().to_owned()));
    println!("peak memory of the {role}: {}", peak.as_deref().unwrap_or("unknown"));
    Ok(())
}

#[tokio::test]
async fn clients_that_pause_while_they_browse_hold_up_no_other() {
    const MESSAGES: usize = 800;
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let Stage { client, follower, .. } = stage(scenario).await?;
        fill(&client, MESSAGES, 100_000).await?;
        let mut paused = Vec::new();
        for _ in 0..8 {
            let browse = BrowseRequest { queue: QUEUE.to_owned(), ..BrowseRequest::default() };
            let mut responses = connect(scenario, follower).await?.browse(browse).await?.into_inner();
            let first =
                time::timeout(ANSWER_LIMIT, responses.message()).await.context("a browser is held up")??;
            paused.push((first.context("the queue is empty")?, responses));
        }
        // One client reads the whole queue, while the others have time to fill their buffers.
        let (first, rest) = paused.pop().context("there are eight")?;
        let batches = stream::iter([Ok(first)]).chain(rest).map_ok(|response| response.batches).try_concat();
        let batches = time::timeout(ANSWER_LIMIT, batches).await.context("a browser is held up")??;
        let offsets =
            batches.iter().flat_map(|batch| batch.first_offset..batch.first_offset + u64::from(batch.count));
        ensure!(offsets.eq(0..MESSAGES as u64), "the browser has not seen each message once");
        another_client_is_confirmed(scenario, follower).await
    })
    .await;
}

#[tokio::test]
async fn twenty_thousand_workers_of_one_group_are_served_through_a_follower() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let Stage { client, leader, follower } = stage(scenario).await?;
        let broker = connect(scenario, follower).await?;
        let work = |broker| async move {
            let mut consumer = subscribe(broker, "workers", 1).await?;
            anyhow::Ok((consumer.next_deliveries().await?[0].first_offset, consumer))
        };
        let workers: Vec<_> = (0..CROWD).map(|_| tokio::spawn(work(broker.clone()))).collect();
        wait::until("all workers", LIMIT / 3, async || {
            let count = client.get_group(QUEUE, "workers").await?.consumer_count;
            ensure!(count as usize == CROWD, "{count} are there");
            Ok(())
        })
        .await?;
        another_client_is_confirmed(scenario, follower).await?;

        fill(&client, CROWD, 100).await?;
        let (mut offsets, mut served) = (BTreeSet::new(), Vec::new());
        for worker in workers {
            let (offset, consumer) = worker.await??;
            offsets.insert(offset);
            served.push(consumer);
        }
        ensure!(offsets.len() == CROWD, "{} different messages were delivered", offsets.len());
        show_peak_memory(scenario, "leader", leader)?;
        show_peak_memory(scenario, "follower", follower)?;
        drop((served, broker));
        wait_metric(scenario, leader, "skein_streams", |open| open < 10).await
    })
    .await;
}

#[tokio::test]
async fn twenty_thousand_long_polls_are_served_through_a_follower() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let Stage { client, leader, follower } = stage(scenario).await?;
        let broker = connect(scenario, follower).await?;
        let poll = |mut broker: Broker| async move { broker.receive(long_poll()).await };
        let polls: Vec<_> = (0..CROWD).map(|_| tokio::spawn(poll(broker.clone()))).collect();
        wait_metric(scenario, leader, "skein_streams", |open| open >= CROWD as u64).await?;
        another_client_is_confirmed(scenario, follower).await?;

        fill(&client, CROWD, 100).await?;
        let mut offsets = BTreeSet::new();
        for poll in polls {
            offsets.extend(poll.await??.into_inner().messages.iter().map(|message| message.offset));
        }
        ensure!(offsets.len() == CROWD, "{} different messages were received", offsets.len());
        show_peak_memory(scenario, "leader", leader)?;
        show_peak_memory(scenario, "follower", follower)
    })
    .await;
}

#[tokio::test]
async fn consumers_that_stop_reading_stay_within_the_budget_and_starve_nobody() {
    const MESSAGES: usize = 20_000;
    const MESSAGE_BYTES: usize = 10_000;
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let Stage { client, leader, follower } = stage(scenario).await?;
        fill(&client, MESSAGES, MESSAGE_BYTES).await?;
        show_peak_memory(scenario, "leader before", leader)?;
        // 1,600 consumers with credit for 2 MB each, half of them through the follower.
        let mut sleepers = Vec::new();
        for connection in 0..200 {
            let broker = connect(scenario, if connection % 2 == 0 { leader } else { follower }).await?;
            let group = format!("sleepy-{}", connection % 16);
            // Subscribing fails for consumers that have already been evicted.
            sleepers.push(future::join_all((0..8).map(|_| subscribe(broker.clone(), &group, 200))).await);
        }
        let awake = async {
            another_client_is_confirmed(scenario, follower).await?;
            // The library subscribes again if it has waited too long for memory, as any client must.
            let mut consumer = client.consumer(QUEUE, "awake").build().await?;
            for _ in 0..800 {
                drop(consumer.next().await.context("the consumer ended")??.ack());
            }
            consumer.close().await;
            wait_metric(scenario, leader, "skein_evicted_clients_total", |evicted| evicted > 0).await
        };
        let watching = async {
            loop {
                for node in [leader, follower] {
                    let used = scenario.cluster.metric(node, "skein_delivery_bytes").await?;
                    let budget = scenario.cluster.metric(node, "skein_delivery_limit_bytes").await?;
                    ensure!(
                        used <= budget,
                        "node {node} holds {used} bytes for deliveries, and may hold {budget}"
                    );
                }
                time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! {
            served = awake => served?,
            exceeded = watching => return exceeded,
        }
        show_peak_memory(scenario, "leader", leader)?;
        show_peak_memory(scenario, "follower", follower)?;
        drop(sleepers);
        for node in [leader, follower] {
            wait_metric(scenario, node, "skein_delivery_bytes", |used| used == 0).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn past_the_limit_of_streams_a_client_is_refused_and_others_are_served() {
    let mut setup = one_shard();
    setup.settings += "[limits]\nstreams_max = 64\n";
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let Stage { client, leader, follower } = stage(scenario).await?;
        drop(client);
        let fill_up = async |node, count| {
            let broker = connect(scenario, node).await?;
            let streams =
                future::try_join_all((0..count).map(|_| subscribe(broker.clone(), "workers", 1))).await?;
            anyhow::Ok((broker, streams))
        };
        wait_metric(scenario, leader, "skein_streams", |open| open == 0).await?;
        let (mut greedy, of_greedy) = fill_up(follower, 32).await?;
        is_refused(subscribe(greedy.clone(), "workers", 1).await, Reason::TooMany)?;
        is_refused(greedy.receive(long_poll()).await, Reason::TooMany)?;
        greedy.send(one_message(10)).await.context("short calls do not count")?;

        // The leader counts forwarded streams as well.
        let _others = fill_up(leader, 32).await?;
        let late = connect(scenario, follower).await?;
        is_refused(subscribe(late.clone(), "workers", 1).await, Reason::TooMany)?;
        drop(of_greedy);
        wait_metric(scenario, leader, "skein_streams", |open| open == 32).await?;
        subscribe(late, "workers", 1).await?;
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_metadata_of_nodes_grants_a_client_nothing() {
    scenario::run_with(&one_shard(), LIMIT, async |scenario| {
        let Stage { leader, follower, .. } = stage(scenario).await?;
        let as_node = |bytes| {
            let mut request = Request::new(one_message(bytes));
            for name in ["skein-forwarded", "skein-dead-letter"] {
                request.metadata_mut().insert(name, 1.into());
            }
            request
        };
        for node in [leader, follower] {
            let mut broker = connect(scenario, node).await?;
            is_refused(broker.send(as_node(MESSAGE_BYTES_MAX_DEFAULT + 10)).await, Reason::MessageTooLarge)?;
            broker.send(as_node(10)).await?;
        }
        Ok(())
    })
    .await;
}
