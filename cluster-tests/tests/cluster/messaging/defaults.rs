//! Tests that, with default settings, no work is lost when workers die, fail or are slow.
//!
//! Queues have a dead-letter queue, only so that the tests see the dead messages.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, Message, QueueSettings, Settlement};
use skein_cluster_tests::{
    by_hand::{ARRIVES_WITHIN, body, next, stored_bodies},
    cluster::Setup,
    scenario::{self, Scenario},
    wait,
};
use skein_proto::broker::{
    ConsumeRequest, ConsumeResponse, Credit, OffsetRange, StreamSettle, Subscribe,
    broker_client::BrokerClient, consume_request::Request,
};
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

/// Timeout for a whole test, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);

const QUEUE: &str = "orders";
const GROUP: &str = "mail";
const DEAD: &str = "dead";

const ATTEMPTS_DEFAULT: u32 = 20;

/// A worker on a consume stream, which uses only generated gRPC code.
struct PlainWorker {
    requests: mpsc::UnboundedSender<ConsumeRequest>,
    responses: Streaming<ConsumeResponse>,
    /// Offsets and attempts.
    prefetched: VecDeque<(u64, u32)>,
}

impl PlainWorker {
    async fn start(scenario: &Scenario) -> Result<Self> {
        Self::with_credit(scenario, None).await
    }

    async fn with_credit(scenario: &Scenario, credit: Option<Credit>) -> Result<Self> {
        let address = format!("http://{}", scenario.cluster.grpc_address(1)?);
        let (requests, stream) = mpsc::unbounded_channel();
        let subscribe =
            Subscribe { queue: QUEUE.to_owned(), group: GROUP.to_owned(), credit, ..Subscribe::default() };
        requests.send(ConsumeRequest { request: Some(Request::Subscribe(subscribe)) })?;
        let mut broker = BrokerClient::connect(address).await?;
        let responses = broker.consume(UnboundedReceiverStream::new(stream)).await?.into_inner();
        Ok(Self { requests, responses, prefetched: VecDeque::new() })
    }

    async fn next(&mut self) -> Result<(u64, u32)> {
        loop {
            if let Some(next) = self.prefetched.pop_front() {
                return Ok(next);
            }
            self.read().await?;
        }
    }

    /// Reads a response. Returns whether it answers a settlement.
    async fn read(&mut self) -> Result<bool> {
        let response = time::timeout(ARRIVES_WITHIN, self.responses.message()).await;
        let response = response.context("nothing came")??.context("the stream ended")?;
        for batch in response.deliveries {
            let offsets = batch.first_offset..batch.first_offset + u64::from(batch.count);
            self.prefetched.extend(offsets.map(|offset| (offset, batch.attempt)));
        }
        Ok(!response.settled.is_empty())
    }

    fn ack(&self, offset: u64) -> Result<()> {
        let acks = vec![OffsetRange { first: offset, count: 1 }];
        let settle = StreamSettle { acks, ..StreamSettle::default() };
        Ok(self.requests.send(ConsumeRequest { request: Some(Request::Settle(settle)) })?)
    }
}

/// Creates the queue, and publishes messages whose bodies are their offsets.
async fn fill(scenario: &Scenario, settings: QueueSettings, count: u64) -> Result<Client> {
    let client = scenario.client().await?;
    client.create_queue(DEAD, QueueSettings::default()).await?;
    client
        .create_queue(QUEUE, QueueSettings { dead_letter_queue: Some(DEAD.to_owned()), ..settings })
        .await?;
    client.send(QUEUE, (0..count).map(|offset| Message::new(offset.to_string())).collect()).await?;
    Ok(client)
}

/// Waits until the group is done, and checks that it has dead-lettered exactly these messages.
async fn ends_with_dead_letters(client: &Client, expected: &[u64]) -> Result<()> {
    wait::until("the group to be done", ARRIVES_WITHIN, async || {
        let group = client.get_group(QUEUE, GROUP).await?;
        ensure!(group.unacked_count == 0, "{group:?}");
        Ok(())
    })
    .await?;
    let dead = stored_bodies(client, DEAD).await?;
    let is_expected = dead.iter().cloned().eq(expected.iter().map(u64::to_string));
    ensure!(is_expected, "{} were given up, first {:?}", dead.len(), dead.first());
    Ok(())
}

#[tokio::test]
async fn a_message_that_kills_its_worker_takes_no_other_along() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = fill(scenario, QueueSettings::default(), 1_000).await?;
        let mut worker = PlainWorker::start(scenario).await?;
        let (mut deaths, mut handled) = (0, 0);
        while deaths < ATTEMPTS_DEFAULT || handled < 999 {
            let (offset, attempt) = worker.next().await?;
            if offset == 0 {
                deaths += 1;
                ensure!(attempt == deaths, "attempt {attempt} brought death {deaths}");
                drop(worker);
                worker = PlainWorker::start(scenario).await?;
            } else {
                ensure!(attempt == 1, "message {offset} has spent attempts: it came in attempt {attempt}");
                handled += 1;
                worker.ack(offset)?;
                // No ack may be in flight when the worker dies.
                while deaths < ATTEMPTS_DEFAULT && !worker.read().await? {}
            }
        }
        ends_with_dead_letters(&client, &[0]).await
    })
    .await;
}

/// The library reports the whole batch as seen when the worker's task ends, as after a panic.
#[tokio::test]
async fn a_message_that_fails_its_whole_batch_is_singled_out() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        const POISON: u64 = 617;
        let settings = QueueSettings { max_deliveries: Some(3), ..QueueSettings::default() };
        let client = fill(scenario, settings, 1_000).await?;
        let work = async {
            loop {
                let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
                while let Some(batch) = consumer.next_batch().await.transpose()? {
                    let first = batch.first_offset().get();
                    if (first..first + u64::from(batch.message_count())).contains(&POISON) {
                        break;
                    }
                    batch.ack().await?;
                }
                consumer.close().await;
            }
        };
        tokio::select! {
            failed = work => failed,
            ended = ends_with_dead_letters(&client, &[POISON]) => ended,
        }
    })
    .await;
}

/// The worker settles all received messages together. Only the expiry of its leases shows that it died.
#[tokio::test]
async fn a_message_that_kills_a_worker_without_a_stream_takes_no_other_along() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        const POISON: u64 = 617;
        let lease = Some(Duration::from_millis(700));
        let settings = QueueSettings { lease, max_deliveries: Some(2), ..QueueSettings::default() };
        let client = fill(scenario, settings, 1_000).await?;
        let work = async {
            loop {
                let received = client.receive(QUEUE, GROUP, 1_000, ARRIVES_WITHIN).await?;
                if received.iter().all(|received| received.offset.get() != POISON) {
                    let tokens = received.into_iter().map(|received| received.lease_token);
                    client.settle(QUEUE, GROUP, tokens.fold(Settlement::new(), Settlement::ack)).await?;
                }
            }
        };
        tokio::select! {
            failed = work => failed,
            ended = ends_with_dead_letters(&client, &[POISON]) => ended,
        }
    })
    .await;
}

#[tokio::test]
async fn messages_outlast_a_worker_that_nacks_while_its_database_is_away() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = fill(scenario, QueueSettings::default(), 100).await?;
        let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
        let back_at = Instant::now() + Duration::from_secs(3);
        let mut handled = 0;
        while handled < 100 {
            let delivery =
                next(&mut consumer).await.with_context(|| format!("after {handled} were handled"))?;
            if Instant::now() < back_at {
                drop(delivery.nack());
            } else {
                drop(delivery.ack());
                handled += 1;
            }
        }
        ends_with_dead_letters(&client, &[]).await
    })
    .await;
}

#[tokio::test]
async fn a_single_active_consumer_keeps_its_order_while_it_backs_off() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let settings = QueueSettings { single_active_consumer: true, ..QueueSettings::default() };
        let client = fill(scenario, settings, 2).await?;
        let mut consumer = client.consumer(QUEUE, GROUP).credit_messages(1).build().await?;
        let began = Instant::now();
        for attempt in 1..=7 {
            let delivery = next(&mut consumer).await?;
            ensure!((delivery.offset.get(), delivery.attempt) == (0, attempt), "{delivery:?}");
            delivery.nack().await?;
        }
        ensure!(began.elapsed() >= Duration::from_millis(690), "it came again at once");
        Ok(())
    })
    .await;
}

/// Together the jobs take three leases. The worker forgets one of them.
const JOBS: u64 = 300;
const JOB: Duration = Duration::from_millis(10);
const LEASE: Duration = Duration::from_secs(1);
const FORGOTTEN: u64 = 5;

/// Checks that each job ran once, in its first attempt, but for the one that was forgotten.
fn check_runs(runs: &BTreeMap<u64, Vec<u32>>) -> Result<()> {
    for offset in 0..JOBS {
        let attempts = runs.get(&offset).map_or(&[][..], Vec::as_slice);
        let is_right =
            if offset == FORGOTTEN { matches!(attempts, [1, again] if *again > 1) } else { attempts == [1] };
        ensure!(is_right, "job {offset} ran in the attempts {attempts:?}");
    }
    Ok(())
}

#[tokio::test]
async fn jobs_that_wait_in_a_stream_do_not_expire_while_their_worker_acks() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client =
            fill(scenario, QueueSettings { lease: Some(LEASE), ..QueueSettings::default() }, JOBS).await?;
        let mut worker = PlainWorker::start(scenario).await?;
        let mut runs: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for _ in 0..=JOBS {
            let (offset, attempt) = worker.next().await?;
            runs.entry(offset).or_default().push(attempt);
            time::sleep(JOB).await;
            if (offset, attempt) != (FORGOTTEN, 1) {
                worker.ack(offset)?;
            }
        }
        check_runs(&runs)?;
        ends_with_dead_letters(&client, &[]).await
    })
    .await;
}

/// The messages fill all buffers on the way, and the worker reads nothing for longer than the stall timeout.
#[tokio::test]
async fn acks_count_while_their_worker_is_too_busy_to_read() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        const COUNT: u32 = 16_000;
        const SLOW: u32 = 600;
        let client =
            fill(scenario, QueueSettings { lease: Some(2 * LEASE), ..QueueSettings::default() }, 1).await?;
        for _ in 0..COUNT / 2_000 {
            client.send(QUEUE, vec![Message::new(vec![b'x'; 500]); 2_000]).await?;
        }
        let credit = Credit { messages: 2 * COUNT, bytes: 16 << 20 };
        let mut worker = PlainWorker::with_credit(scenario, Some(credit)).await?;
        for job in 0..=COUNT {
            let (offset, attempt) = worker.next().await?;
            ensure!(
                (offset, attempt) == (job.into(), 1),
                "job {offset} came as job {job}, in attempt {attempt}"
            );
            if job < SLOW {
                time::sleep(JOB).await;
            }
            worker.ack(offset)?;
        }
        let reading = async {
            loop {
                worker.read().await?;
                ensure!(worker.prefetched.is_empty(), "{:?} came again", worker.prefetched.front());
            }
        };
        tokio::select! {
            failed = reading => failed,
            ended = ends_with_dead_letters(&client, &[]) => ended,
        }
    })
    .await;
}

#[tokio::test]
async fn jobs_that_were_received_together_do_not_expire_while_their_worker_acks() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client =
            fill(scenario, QueueSettings { lease: Some(LEASE), ..QueueSettings::default() }, JOBS).await?;
        let mut runs: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for _ in 0..2 {
            for received in client.receive(QUEUE, GROUP, 1_000, ARRIVES_WITHIN).await? {
                let (offset, attempt) = (received.offset.get(), received.attempt);
                runs.entry(offset).or_default().push(attempt);
                if (offset, attempt) != (FORGOTTEN, 1) {
                    let ack = client.settle(QUEUE, GROUP, Settlement::new().ack(received.lease_token));
                    // The next job is done meanwhile.
                    let (refused, ()) = tokio::join!(ack, time::sleep(JOB));
                    ensure!(refused?.is_empty(), "the lease of job {offset} was lost");
                }
            }
        }
        check_runs(&runs)?;
        ends_with_dead_letters(&client, &[]).await
    })
    .await;
}

#[tokio::test]
async fn other_keys_flow_past_a_stuck_key_with_a_long_backlog() {
    scenario::run(LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings { order_by_key: true, ..QueueSettings::default() }).await?;
        for batch in 0..22 {
            let message = |n: u64| Message::new((batch * 5_000 + n).to_string()).key("stuck");
            client.send(QUEUE, (0..5_000).map(message).collect()).await?;
        }
        let mut consumer = client.consumer(QUEUE, GROUP).auto_extend().build().await?;
        let mut stuck = next(&mut consumer).await?;
        for has_new_leader in [false, true] {
            if has_new_leader {
                scenario.lose_leader(QUEUE).await?;
            }
            let others = (0..100).map(|n| Message::new("other").key(format!("key {}", n % 10)));
            client.send(QUEUE, others.collect()).await?;
            for _ in 0..100 {
                let delivery = next(&mut consumer).await?;
                ensure!(body(&delivery.message) == "other", "{delivery:?}");
                delivery.ack().await?;
            }
        }
        // Far enough to get past the messages that the leader has in memory.
        for place in 1..600 {
            drop(stuck.ack());
            stuck = next(&mut consumer).await?;
            ensure!(body(&stuck.message) == place.to_string(), "{stuck:?} came in place of {place}");
        }
        Ok(())
    })
    .await;
}
