//! `skein-node demo`: makes the leader of a cluster under load fail again and again, and reports what was lost.

mod disk;
mod fault;
mod ledger;
mod links;
mod relay;
mod screen;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use serde::Serialize;
use skein_client::{Client, Message, NodeId, QueueSettings, ShardId};
use skein_node_env::{
    Env,
    clock::Clock,
    tasks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::{AbortHandle, JoinHandle},
};

use self::{
    disk::FsyncTimes,
    fault::Fault,
    ledger::{Ledger, Totals},
    links::Links,
    relay::{Relay, Victim},
    screen::Screen,
};
use super::cluster::LocalCluster;

const NODE_COUNT: u64 = 3;

const QUEUE: &str = "demo";
const GROUP: &str = "demo";

/// The size of a message's body in bytes: its number, padded to the size of a usual event.
const BODY_BYTES: usize = 100;

/// How long a fault lasts at least: long enough to see another leader at work.
const DOWN_FOR: Duration = Duration::from_secs(1);

/// How long confirmed messages may take to arrive once publishing has ended.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long the cluster may take to confirm again during a fault, and to heal after it.
const HEAL_WAIT_MAX: Duration = Duration::from_secs(20);

/// How often the screen is redrawn.
const FRAME: Duration = Duration::from_millis(200);

/// What `skein-node demo` takes.
#[derive(clap::Args)]
pub struct DemoOptions {
    /// How long to publish, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// What happens to the leader.
    #[arg(long, value_enum, default_value_t = Fault::Kill)]
    fault: Fault,
    /// How often the leader fails, such as 5s or 800ms.
    #[arg(long, visible_alias = "every", default_value = "5s", value_parser = parse_duration)]
    kill_every: Duration,
    /// Messages to publish per second.
    #[arg(long, default_value_t = 20_000)]
    rate: u64,
    /// Fail if the median of the longest pauses after each fault exceeds this, such as 700ms.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pause_max: Option<Duration>,
    /// Run with TLS, and as a user who has logged in.
    #[arg(long)]
    secure: bool,
    /// Print nothing but one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

/// The result of a demonstration.
#[derive(Debug, Serialize)]
struct Verdict {
    confirmed: u64,
    consumed: u64,
    lost: u64,
    duplicated: u64,
    redelivered: u64,
    /// The number of faults, of whichever kind.
    kills: u64,
    /// The longest pause between two confirms around each fault: the median and the worst, in milliseconds.
    gap_ms_p50: f64,
    gap_ms_max: f64,
    fault: Fault,
    /// How long an fsync took before the nodes started.
    fsync_ms_p50: f64,
    fsync_ms_max: f64,
}

/// Runs the demonstration.
///
/// # Errors
/// If the cluster does not start or heal, a confirmed message was lost, fewer leaders failed than asked for, or
/// the pauses were longer than allowed.
pub fn demo(options: &DemoOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = run(options) => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    })
}

async fn run(options: &DemoOptions) -> anyhow::Result<()> {
    let mut screen = Screen::new(options.json, options.fault.words());
    let fsync = disk::settle(&screen).await?;
    screen.say("Starting three nodes...");
    let victim = watch::Sender::new(None);
    let (mut cluster, _links) = start(options, &victim.subscribe()).await?;
    let client = cluster.wait_ready().await?;
    client.create_queue(QUEUE, QueueSettings::default()).await?;
    let shard = client.get_queue(QUEUE).await?.shard;
    let _relay = offer_console(&cluster, &screen, victim.subscribe()).await?;

    let clock = Clock::real();
    let ledger = Arc::new(Ledger::new(clock.clone()));
    let (stop_publishing, publishing) = watch::channel(false);
    let consumer = tasks::spawn(consume(client.clone(), Arc::clone(&ledger)));
    let publisher = tasks::spawn(publish(client.clone(), Arc::clone(&ledger), options.rate, publishing));

    let mut scene = FaultPhase {
        cluster: &mut cluster,
        client: &client,
        shard,
        ledger: &ledger,
        screen: &mut screen,
        clock: &clock,
        victim: &victim,
        publisher: publisher.abort_handle(),
    };
    let kills = scene.play(options).await?;
    stop_publishing.send_replace(true);
    publisher.await.context("the publisher panicked")??;
    scene.drain().await?;
    stop(consumer).await?;
    drop(client);
    cluster.stop()?;

    let asked_for = kills_asked_for(options);
    let verdict = verdict(&ledger, kills, options.fault, fsync);
    screen.verdict(&verdict)?;
    if verdict.lost > 0 {
        bail!("{} confirmed messages were lost", verdict.lost);
    }
    if kills < asked_for {
        bail!("the leader failed {kills} times, and {asked_for} times was asked for");
    }
    if let Some(pause_max) = options.pause_max
        && verdict.gap_ms_p50 > pause_max.as_secs_f64() * 1e3
    {
        bail!("half of the faults cost {} ms or more, and {pause_max:?} was allowed", verdict.gap_ms_p50);
    }
    Ok(())
}

/// Starts the nodes, and the relays between them if the fault needs those.
async fn start(options: &DemoOptions, victim: &Victim) -> anyhow::Result<(LocalCluster, Vec<Relay>)> {
    let env = Env::real();
    let links = match options.fault {
        Fault::CutOff => Links::listen(&env, NODE_COUNT).await.context("no free ports on loopback")?,
        Fault::Kill | Fault::Freeze => Links::default(),
    };
    let cluster = LocalCluster::start_for_faults(NODE_COUNT, options.secure, &links.routes())?;
    let relays = links.serve(&env, cluster.nodes(), victim);
    Ok((cluster, relays))
}

async fn offer_console(cluster: &LocalCluster, screen: &Screen, victim: Victim) -> anyhow::Result<Relay> {
    let nodes = cluster.nodes().iter().map(|node| (node.id, node.http.clone())).collect();
    let relay = Relay::to_any(Env::real(), nodes, victim)
        .await
        .context("no free port on loopback for the console")?;
    screen.say(&format!("Watch it in the console: {}", cluster.console_at(&relay.address.to_string())));
    if cluster.login().is_some() {
        screen.say(&format!("The CA and the login are in {}", cluster.dir().join("cluster.json").display()));
    }
    Ok(relay)
}

/// Returns how many faults fit before the end, each with time to recover from it.
fn kills_asked_for(options: &DemoOptions) -> u64 {
    let seconds = Duration::from_secs(options.seconds);
    let fitting = seconds.saturating_sub(DOWN_FOR).as_millis() / options.kill_every.as_millis().max(1);
    u64::try_from(fitting).unwrap_or(u64::MAX)
}

/// The part of the demonstration in which leaders fail.
struct FaultPhase<'a> {
    cluster: &'a mut LocalCluster,
    client: &'a Client,
    shard: ShardId,
    ledger: &'a Arc<Ledger>,
    screen: &'a mut Screen,
    clock: &'a Clock,
    victim: &'a watch::Sender<Option<u64>>,
    publisher: AbortHandle,
}

impl FaultPhase<'_> {
    async fn play(&mut self, options: &DemoOptions) -> anyhow::Result<u64> {
        let start = self.clock.monotonic();
        let asked_for = kills_asked_for(options);
        let (mut kills, mut last_faults) = (0, BTreeMap::new());
        while kills < asked_for {
            let next = start + options.kill_every * u32::try_from(kills + 1).unwrap_or(u32::MAX);
            if options.fault != Fault::Kill {
                self.rotate(&last_faults).await?;
            }
            self.watch_until(next).await?;
            let leader = self.leader().await?;
            self.fail(leader, options.fault).await?;
            last_faults.insert(leader, kills);
            kills += 1;
        }
        self.watch_until(start + Duration::from_secs(options.seconds)).await?;
        Ok(kills)
    }

    /// Hands the shard to the node whose last fault is longest ago. Otherwise two nodes could take all the faults, and
    /// the failure detector is more patient with a node that keeps pausing.
    async fn rotate(&mut self, last_faults: &BTreeMap<u64, u64>) -> anyhow::Result<()> {
        let leader = self.leader().await?;
        let next = (1..=NODE_COUNT).min_by_key(|id| (last_faults.get(id), *id != leader)).unwrap_or(leader);
        // If the transfer is refused, the present leader will do.
        if next != leader && self.client.transfer_leader(self.shard, NodeId::new(next)).await.is_ok() {
            self.screen.note(format!("handed the queue to node {next}, so that the nodes take turns"));
        }
        Ok(())
    }

    /// Keeps a fault up until messages are confirmed without the node: its return must not be what ends the pause.
    async fn fail(&mut self, leader: u64, fault: Fault) -> anyhow::Result<()> {
        let words = fault.words();
        self.ledger.mark_fault();
        self.victim.send_replace(Some(leader));
        fault.begin(self.cluster, leader)?;
        self.screen.note(format!("{} node {leader}, the leader", words.began));
        let began = self.clock.monotonic();
        self.watch_until(began + DOWN_FOR / 2).await?;
        // By now, the confirms that were on their way have arrived.
        let confirmed = self.ledger.totals().confirmed;
        self.watch_until(began + DOWN_FOR).await?;
        // A publisher that has failed reports why at the end.
        while self.ledger.totals().confirmed == confirmed && !self.publisher.is_finished() {
            if self.clock.monotonic() > began + HEAL_WAIT_MAX {
                bail!("nothing was confirmed for {HEAL_WAIT_MAX:?} while node {leader} was {}", words.state);
            }
            self.watch_until(self.clock.monotonic() + FRAME).await?;
        }
        fault.end(self.cluster, leader)?;
        self.victim.send_replace(None);
        self.screen.note(format!("{} node {leader} again", words.ended));
        // For a moment, the node may still say that it leads.
        self.watch_until(self.clock.monotonic() + FRAME).await
    }

    /// Returns the node that leads the queue's shard, once every node is back: losing a second of three nodes would
    /// stop publishing, which is not what this demonstrates.
    async fn leader(&mut self) -> anyhow::Result<u64> {
        let deadline = self.clock.monotonic() + HEAL_WAIT_MAX;
        loop {
            if let Ok(topology) = self.client.topology_of_leaders().await
                && topology.nodes.iter().all(|node| node.reachable)
                && topology.shard(self.shard).is_some_and(|shard| shard.behind.is_empty())
                && let Some(leader) = topology.leader_of(self.shard)
                && self.cluster.nodes().iter().all(|node| node.pid().is_some())
            {
                return Ok(leader.id.get());
            }
            if self.clock.monotonic() > deadline {
                bail!("the cluster did not heal within {HEAL_WAIT_MAX:?}");
            }
            tokio::time::sleep(FRAME).await;
            self.draw().await?;
        }
    }

    async fn watch_until(&mut self, until: Duration) -> anyhow::Result<()> {
        loop {
            let left = until.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(FRAME)).await;
            self.draw().await?;
        }
    }

    /// Waits until every confirmed message was consumed, or until it is clear that some never will be.
    async fn drain(&mut self) -> anyhow::Result<()> {
        self.screen.note("publishing has ended; waiting for the rest to arrive".to_owned());
        let deadline = self.clock.monotonic() + DRAIN_WAIT_MAX;
        while self.ledger.totals().lost > 0 && self.clock.monotonic() < deadline {
            tokio::time::sleep(FRAME).await;
            self.draw().await?;
        }
        Ok(())
    }

    async fn draw(&mut self) -> anyhow::Result<()> {
        self.cluster.check_alive()?;
        if self.screen.is_shown() {
            // The node that is asked may be frozen.
            let leader = tokio::time::timeout(FRAME, self.client.topology())
                .await
                .ok()
                .and_then(Result::ok)
                .and_then(|topology| topology.leader_of(self.shard).map(|node| node.id.get()));
            let (victim, totals) = (*self.victim.current(), self.ledger.totals());
            self.screen.draw(self.cluster.nodes(), leader, victim, &totals, self.clock.monotonic());
        }
        Ok(())
    }
}

/// Publishes numbered messages at a rate until told to stop; then waits for the last confirm.
async fn publish(
    client: Client,
    ledger: Arc<Ledger>,
    rate: u64,
    mut stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let producer = client.producer(QUEUE).build().await?;
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let per_tick = (rate / 200).max(1);
    let (confirms, mut waiting) = tokio::sync::mpsc::channel(100_000);
    let confirmed = Arc::clone(&ledger);
    let confirmer: JoinHandle<anyhow::Result<()>> = tasks::spawn(async move {
        while let Some((number, confirm)) = waiting.recv().await {
            let confirm: skein_client::Confirm = confirm;
            confirm.await?;
            confirmed.confirmed(number);
        }
        Ok(())
    });
    let mut number = 0;
    while !*stop.current_and_update() {
        ticks.tick().await;
        for _ in 0..per_tick {
            ledger.sent(number);
            let confirm = producer.send(Message::new(body(number))).await?;
            confirms.send((number, confirm)).await.context("the confirms ended early")?;
            number += 1;
        }
    }
    drop(confirms);
    confirmer.await.context("the confirmer panicked")??;
    producer.close().await?;
    Ok(())
}

async fn consume(client: Client, ledger: Arc<Ledger>) -> anyhow::Result<()> {
    let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
    while let Some(delivery) = consumer.next().await {
        let delivery = delivery?;
        let number = number(&delivery.message.body).context("a message that nobody sent was delivered")?;
        ledger.consumed(number, delivery.offset.get());
        // Not awaited: acks are sent together, and one that is lost with a leader only causes a redelivery.
        drop(delivery.ack());
    }
    Ok(())
}

/// Stops the consumer's task. Returns its error if it has already failed.
async fn stop(task: JoinHandle<anyhow::Result<()>>) -> anyhow::Result<()> {
    if task.is_finished() {
        return task.await.context("the consumer panicked")?;
    }
    task.abort();
    Ok(())
}

fn body(number: u64) -> Bytes {
    let mut body = vec![b'.'; BODY_BYTES];
    body[..8].copy_from_slice(&number.to_be_bytes());
    body.into()
}

fn number(body: &Bytes) -> Option<u64> {
    Some(u64::from_be_bytes(body.get(..8)?.try_into().ok()?))
}

fn verdict(ledger: &Ledger, kills: u64, fault: Fault, fsync: FsyncTimes) -> Verdict {
    let Totals { confirmed, consumed, lost, duplicated, redelivered, .. } = ledger.totals();
    let mut gaps = ledger.gaps();
    gaps.sort_unstable();
    Verdict {
        confirmed,
        consumed,
        lost,
        duplicated,
        redelivered,
        kills,
        gap_ms_p50: gaps.get(gaps.len() / 2).copied().map_or(0.0, in_ms),
        gap_ms_max: gaps.last().copied().map_or(0.0, in_ms),
        fault,
        fsync_ms_p50: in_ms(fsync.median),
        fsync_ms_max: in_ms(fsync.worst),
    }
}

fn in_ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e4).round() / 10.0
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or_else(|| format!("{text:?} is no duration above zero; write 5s, 800ms or 1m30s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_or_refused() {
        assert_eq!(parse_duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_duration("800ms"), Ok(Duration::from_millis(800)));
        assert_eq!(parse_duration("007s"), Ok(Duration::from_secs(7)));
        assert_eq!(parse_duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1_500)));
        for wrong in ["", "0", "5", "s", "0s", "0ms", "-1s"] {
            assert!(parse_duration(wrong).is_err(), "{wrong:?}");
        }
    }
}
