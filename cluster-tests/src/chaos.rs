//! Injects faults into a cluster under load, checks the clients' history, and measures how long the clients waited.
//!
//! Faults of every kind are drawn from a seed and injected one after the other, sometimes two at once, and one time in
//! four after some seconds without faults. Alternatively, each fault is injected alone, in turn, to measure its effect
//! on publishers.

mod amqp;
pub mod contained;
mod fault;
pub mod gaps;
mod gray;
#[doc(hidden)]
pub mod kafka;
mod keyed;
mod load;
mod logins;
mod plan;
mod probe;
mod report;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::SmallRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use skein_client::NodeId;
use skein_proto::limits::SHARD_REPLICAS_DEFAULT;
use tokio::time;

use self::{
    amqp::AmqpWorkload,
    kafka::KafkaWorkload,
    keyed::KeyedWorkload,
    load::Load,
    logins::{Logins, issuer},
    plan::Round,
    probe::Probe,
};
pub use self::{
    fault::Fault,
    plan::{FaultPlan, Order},
    report::{Event, Report, Waits},
};
use crate::{
    amqp::ADMITS_GUEST,
    checks::{Floor, Property},
    cluster::{Cluster, NO_PAGE_MEMORY, Setup},
    faults::{self, gray::GrayFault, kill, links, machine, packets},
    recorder::Recorder,
    rules::Rule,
    scenario::{self, Scenario},
    scopes::Scope,
    transactions::TransactionWorkload,
    wait,
    workload::Plan,
};

/// The former name of [`FaultPlan`].
#[deprecated(note = "use `FaultPlan`")]
pub type Course = FaultPlan;

/// Timeout for starting, draining and comparing the replicas, in addition to the time of the faults.
const OVERHEAD: Duration = Duration::from_secs(240);

/// Publishing resumes within this time after a fault that a majority survived.
const RESUME_LIMIT: Duration = Duration::from_secs(30);

/// A replacement node has all its replicas within this time.
const REPLACE_LIMIT: Duration = Duration::from_secs(60);

/// Within this time after a fault, all nodes reach each other again, and every shard has a leader.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Confirms to wait for before a fault: enough that publishes, deliveries and acks are in flight when it begins.
const WARM_UP_CONFIRMS: usize = 200;

/// This many confirms show that a majority still makes progress.
const CARRIES_ON_CONFIRMS: usize = 50;

/// Waits are counted from a fault's beginning to this long after it was healed: leaders move then as well.
const AFTERMATH: Duration = Duration::from_secs(3);

/// How long a publish may take before its outcome counts as unknown: longer than any outage.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a node runs before it dies again in a restart storm: drawn, so that it dies at any point of its start.
const STORM_MS: std::ops::Range<u64> = 0..1_000;

/// The offset of a skewed clock; negative values set it back. A message that is nacked meanwhile may wait that long.
const CLOCK_AHEAD_MS: std::ops::Range<i64> = -20_000..20_000;

/// The percentage of packets that a bad switch loses.
const LOST_PERCENT: u8 = 5;

/// Replicas of each shard after [`Fault::Replicas`] has raised their number.
const MORE_REPLICAS: u32 = 5;

/// The share of deliveries that must be judged, rather than excused, in a run with faults of every kind.
const JUDGED_MIN: Floor = Floor::Percent(10);

/// The queues whose leaders the faults target.
const QUEUES: [&str; 2] = ["orders", "invoices"];

/// Injects faults under load, and checks the clients' history. Returns a report even if the run failed.
///
/// # Errors
/// With the violations found, or the reason why the run was inconclusive.
pub async fn run(plan: &FaultPlan) -> Result<Report, (Report, String)> {
    run_on(Setup::default(), plan, &[]).await
}

/// Like [`run`], on a cluster with TLS, where the clients log in as users with permissions and no role. Their tokens
/// expire, and their passwords are rotated.
///
/// # Errors
/// Like [`run`].
pub async fn run_secure(plan: &FaultPlan) -> Result<Report, (Report, String)> {
    run_on(Setup::secure(), plan, &[]).await
}

/// Like [`run`], with each of these gray failures once. Clients of every protocol, on every node, must be served while
/// each lasts. The faults must fit into [one cluster](faults::gray::setup).
///
/// # Errors
/// Like [`run`].
pub async fn run_gray(faults: &[GrayFault], nodes: u64, seed: u64) -> Result<Report, (Report, String)> {
    let (length, order) = (faults.iter().map(|_| gray::ROUND_LIMIT).sum(), Order::Drawn);
    let plan = FaultPlan { seed, nodes, length, rounds_max: 0, faults: Vec::new(), order, load_per_s: 0 };
    run_on(faults::gray::setup(faults), &plan, faults).await
}

async fn run_on(base: Setup, plan: &FaultPlan, gray: &[GrayFault]) -> Result<Report, (Report, String)> {
    let (_keys, issuer, jwt_section) = issuer().map_err(|error| (Report::default(), format!("{error:#}")))?;
    let setup = setup_for(base, plan, &jwt_section);
    let mut report = Report::default();
    let ended = scenario::attempt(&setup, plan.seed, plan.length + OVERHEAD, async |scenario| {
        let Logins { client, renewing, rotation } = Logins::start(&scenario.cluster, issuer).await?;
        let secrets = rotation.as_ref().map(|rotation| &rotation.secrets);
        let workload = Plan { queues: QUEUES.map(str::to_owned).into(), ..Plan::default() };
        let mut work = scenario.start_as(client.clone(), &workload).await?;
        if plan.order == Order::Drawn {
            for (seed, rule) in (plan.seed.wrapping_add(1)..).zip(Rule::ALL) {
                work.0.add(&rule.plan(), seed).await?;
            }
        }
        // Only the full set of faults has a floor: a subset may disturb every shard all the time.
        if plan.order == Order::Drawn && plan.faults == Fault::among(plan.nodes) {
            for property in [Property::RedeliveryJustified, Property::DeliveredInOrder] {
                scenario.recorder.require_judged(property, JUDGED_MIN);
            }
        }
        let mut probes = Vec::new();
        for queue in QUEUES {
            probes.push(Probe::start(&renewing, &scenario.recorder, queue).await?);
        }
        let load = Load::start(&client, plan.load_per_s).await?;
        let amqp =
            AmqpWorkload::start(&scenario.cluster, client.clone(), secrets, &scenario.recorder, plan.seed)
                .await?;
        let kafka = KafkaWorkload::start(&scenario.cluster, secrets, &scenario.recorder, plan.seed)?;
        let transactions = TransactionWorkload::start(client.clone(), &[]).await?;
        let keyed = KeyedWorkload::start(client).await?;
        let mut chaos = Chaos::new(&setup, keyed, probes);
        let injected = chaos.run_faults(scenario, plan, &mut report.events).await;
        let probed = chaos.probes.iter().try_for_each(Probe::check);
        let confirmed: Vec<_> = chaos.probes.drain(..).map(|probe| probe.confirmed()).collect();
        report.take_waits(&confirmed, scenario.recorder.now());
        scenario.asks_every_replica = true;
        let mut is_judged = false;
        let finished = async {
            injected.and(probed)?;
            rotation.as_ref().map_or(Ok(()), |rotation| rotation.check(plan.length))?;
            gray::run_faults(scenario, gray).await?;
            load.stop().await?;
            // From here on, every published message should be delivered, so the history is judged even if another check
            // fails.
            let keyed = chaos.keyed.finish().await.context("the queue with partitions");
            let transacted = transactions.finish(DELIVERY_TIMEOUT / 2).await.context("the transactions");
            amqp.finish(&scenario.cluster).await.context("the AMQP clients")?;
            let observed = kafka.finish().await.context("the Kafka clients")?;
            is_judged = true;
            scenario.finish(work).await?;
            scenario.recorder.with(|history| observed.check(history)).context("the Kafka consumer")?;
            transacted.and(keyed)
        };
        let finished = finished.await;
        report.take_counts(&scenario.recorder, is_judged);
        finished
    })
    .await;
    match ended {
        Ok(()) => Ok(report),
        Err(why) => Err((report, why)),
    }
}

fn setup_for(base: Setup, plan: &FaultPlan, jwt_section: &str) -> Setup {
    // Links, machines and networks cost time, so a cluster has only those that its faults need.
    let links = base.links || plan.faults.iter().any(|fault| fault.needs_links());
    let machines = plan.faults.iter().any(|fault| fault.needs_machines());
    let network = base.network || plan.faults.iter().any(|fault| fault.needs_network());
    // With odd seeds, nodes have no page memory, and read the locations of messages from checkpoints.
    let pages = if plan.seed % 2 == 1 { NO_PAGE_MEMORY } else { "" };
    let settings = [pages, ADMITS_GUEST, if base.is_secure() { jwt_section } else { "" }].concat();
    Setup { node_count: plan.nodes, links, machines, network, settings, ..base.with_default_timers() }
}

/// The state of a cluster under faults.
struct Chaos {
    /// Whether the cluster has links, machines, and a network of its own.
    links: bool,
    machines: bool,
    network: bool,
    keyed: KeyedWorkload,
    paused: BTreeSet<u64>,
    drained: Option<u64>,
    /// Replicas of each shard, once their number was changed.
    replicas: Option<u32>,
    /// Whether a node has been replaced.
    has_replaced: bool,
    /// A probe for each of [`QUEUES`].
    probes: Vec<Probe>,
}

/// The nodes that a fault may hit.
struct Targets {
    /// The index in [`QUEUES`] of the queue whose leader is targeted.
    queue: usize,
    leader: u64,
    follower: u64,
    any: u64,
}

impl Chaos {
    fn new(setup: &Setup, keyed: KeyedWorkload, probes: Vec<Probe>) -> Self {
        let Setup { links, machines, network, .. } = *setup;
        Self {
            links,
            machines,
            network,
            keyed,
            paused: BTreeSet::new(),
            drained: None,
            replicas: None,
            has_replaced: false,
            probes,
        }
    }

    /// Injects the faults of a plan, round by round.
    async fn run_faults(
        &mut self,
        scenario: &mut Scenario,
        plan: &FaultPlan,
        events: &mut Vec<Event>,
    ) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(plan.seed);
        let until = time::Instant::now() + plan.length;
        for number in 0..plan.rounds_max {
            if number > 0 && time::Instant::now() >= until {
                break;
            }
            let Some(round) = plan.round(number, self.has_replaced, &mut random) else { break };
            scenario.wait_confirmed(WARM_UP_CONFIRMS, RESUME_LIMIT).await.context("before a fault")?;
            let begun = scenario.recorder.now();
            time::sleep(round.calm).await;
            if plan.order == Order::InTurn && !round.calm.is_zero() {
                events.push(Event::calm(begun, scenario.recorder.now()));
            }
            events.push(self.let_happen(scenario, &round, &mut random).await?);
            if plan.order == Order::InTurn {
                time::sleep(AFTERMATH).await;
            }
        }
        Ok(())
    }

    /// Injects the faults of one round, and heals them.
    async fn let_happen(
        &mut self,
        scenario: &mut Scenario,
        round: &Round,
        random: &mut SmallRng,
    ) -> Result<Event> {
        let Round { fault, second, lasts, .. } = *round;
        let begun = scenario.recorder.now();
        let queue = self.inject(scenario, fault, random).await.with_context(|| format!("{fault}"))?;
        if let Some(second) = second {
            let both = || format!("{fault} and {second}");
            match self.inject(scenario, second, random).await {
                // This fault may fail while the catalog's leader and another node are partitioned: `heal` repeats it.
                Err(error) if second.may_have_to_wait() && error.is::<skein_client::Error>() => {}
                injected => drop(injected.with_context(both)?),
            }
        } else if fault.leaves_majority() {
            for probe in &self.probes {
                let carries_on = probe.wait_confirmed(CARRIES_ON_CONFIRMS, RESUME_LIMIT).await;
                carries_on.with_context(|| format!("a queue stands still during {fault}"))?;
            }
        }
        time::sleep(lasts).await;
        let lifted = scenario.recorder.now();
        self.heal(scenario).await.with_context(|| format!("healing after {fault}"))?;
        let ended = scenario.recorder.now();
        Ok(Event { fault: Some(fault), second, queue: Some(queue), begun, lifted, ended })
    }

    /// Injects a fault. Returns the index of the queue whose leader is targeted.
    async fn inject(
        &mut self,
        scenario: &mut Scenario,
        fault: Fault,
        random: &mut SmallRng,
    ) -> Result<usize> {
        let recorder = scenario.recorder.clone();
        let targets = self.targets(scenario, random).await?;
        let Targets { queue, leader, follower, any } = targets;
        let cluster = &mut scenario.cluster;
        match fault {
            Fault::KillLeader => kill::kill(cluster, &recorder, leader)?,
            Fault::KillFollower => kill::kill(cluster, &recorder, follower)?,
            Fault::KillMajority => kill_majority(cluster, &recorder, [leader, follower])?,
            Fault::KillAll => kill::kill_all(cluster, &recorder)?,
            Fault::RestartStorm => restart_storm(cluster, &recorder, any, random).await?,
            Fault::PauseLeader => self.pause(scenario, &recorder, leader)?,
            Fault::PauseFollower => self.pause(scenario, &recorder, follower)?,
            Fault::CutOffLeader => links::cut_off(cluster, &recorder, leader)?,
            Fault::CutOffFollower => links::cut_off(cluster, &recorder, follower)?,
            Fault::NotHeard => links::let_nobody_hear(cluster, &recorder, leader)?,
            Fault::HearsNobody => links::let_hear_nobody(cluster, &recorder, leader)?,
            Fault::CutPair => links::cut_pair(cluster, &recorder, leader, follower)?,
            Fault::Slow => {
                let delay = Duration::from_millis(random.random_range(5..200));
                links::slow_down(cluster, &recorder, leader, delay)?;
            }
            Fault::SetClock => {
                let ahead_ms = random.random_range(CLOCK_AHEAD_MS);
                machine::set_clock(cluster, &recorder, any, ahead_ms)?;
            }
            Fault::SlowDisk => {
                let by = Duration::from_millis(random.random_range(1..50));
                machine::slow_disk_down(cluster, &recorder, any, by)?;
            }
            Fault::Leave => {
                recorder.node_disturbed(any, format!("node {any} is asked to leave"));
                let status = cluster.terminate(any).await?;
                ensure!(status.success(), "node {any} left with {status}");
            }
            Fault::RollingRestart => kill::rolling_restart(cluster, &recorder).await?,
            Fault::Transfer => {
                recorder.node_disturbed(leader, format!("node {leader} hands over"));
                cluster.make_leader(QUEUES[queue], follower).await?;
            }
            Fault::Drain => {
                recorder.node_disturbed(leader, format!("node {leader} is drained"));
                scenario.client().await?.drain_node(NodeId::new(leader)).await?;
                self.drained = Some(leader);
            }
            Fault::Replace => self.replace(scenario, &recorder, any).await?,
            Fault::Grow => {
                let more = random.random_range(1..4);
                recorder.disturbed_in(Scope::Nothing, recorder.now(), "a queue gets more partitions");
                self.keyed.grow(more).await?;
            }
            Fault::Replicas => self.change_replicas(scenario, &recorder).await?,
            Fault::LosePackets => packets::lose(cluster, &recorder, LOST_PERCENT)?,
            Fault::PullCable => packets::pull_cable(cluster, &recorder, leader)?,
        }
        Ok(queue)
    }

    /// Draws the nodes that a fault should hit. With two faults at once there may be no leader; then another node is
    /// taken.
    async fn targets(&self, scenario: &Scenario, random: &mut SmallRng) -> Result<Targets> {
        let queue = random.random_range(0..QUEUES.len());
        let leader = scenario.cluster.leader_of(QUEUES[queue]).await;
        let running = scenario.cluster.running();
        let leader = leader.unwrap_or(running[0]);
        let replicas = scenario.cluster.replicas_of(QUEUES[queue]).await.unwrap_or_default();
        let mut others: Vec<_> = running.iter().copied().filter(|node_id| *node_id != leader).collect();
        others.shuffle(random);
        // Nodes with a replica come first.
        others.sort_by_key(|node_id| !replicas.contains(node_id));
        let follower = others.first().copied().unwrap_or(leader);
        let any = *running.choose(random).context("no node is running")?;
        Ok(Targets { queue, leader, follower, any })
    }

    fn pause(&mut self, scenario: &Scenario, recorder: &Recorder, node_id: u64) -> Result<()> {
        kill::pause(&scenario.cluster, recorder, node_id)?;
        self.paused.insert(node_id);
        Ok(())
    }

    async fn replace(&mut self, scenario: &mut Scenario, recorder: &Recorder, node_id: u64) -> Result<()> {
        kill::kill(&mut scenario.cluster, recorder, node_id)?;
        let invitation = scenario.cluster.invite(Some(node_id)).await?;
        scenario.cluster.join_where_was(node_id, &invitation)?;
        self.has_replaced = true;
        let replicas = self.replicas.unwrap_or(SHARD_REPLICAS_DEFAULT);
        scenario.cluster.wait_replicas(replicas, REPLACE_LIMIT).await?;
        recorder.node_disturbed(
            node_id,
            format!("node {} has taken the place of node {node_id}", invitation.node_id),
        );
        Ok(())
    }

    async fn change_replicas(&mut self, scenario: &Scenario, recorder: &Recorder) -> Result<()> {
        let replicas = match self.replicas {
            None | Some(SHARD_REPLICAS_DEFAULT) => MORE_REPLICAS,
            Some(_) => SHARD_REPLICAS_DEFAULT,
        };
        self.replicas = Some(replicas);
        recorder.disturbed_in(
            Scope::Nothing,
            recorder.now(),
            format!("shards are to have {replicas} replicas"),
        );
        Ok(scenario.client().await?.set_replicas(replicas).await?)
    }

    /// Ends all faults, and waits until the cluster is healthy.
    async fn heal(&mut self, scenario: &mut Scenario) -> Result<()> {
        let recorder = scenario.recorder.clone();
        for node_id in std::mem::take(&mut self.paused) {
            // The node may have been killed while it was paused.
            if scenario.cluster.running().contains(&node_id) {
                kill::resume(&scenario.cluster, &recorder, node_id)?;
            }
        }
        if self.links {
            links::heal(&scenario.cluster, &recorder)?;
        }
        if self.network {
            packets::heal(&scenario.cluster, &recorder)?;
        }
        if self.machines {
            machine::heal(&scenario.cluster, &recorder)?;
        }
        scenario.cluster.heal().await?;
        if let Some(node_id) = self.drained.take() {
            scenario.client().await?.undrain_node(NodeId::new(node_id)).await?;
        }
        wait::until("the cluster to be whole", RECOVERY_LIMIT, async || {
            for topology in scenario.cluster.topologies().await {
                let asked = topology.answering_node_id;
                ensure!(topology.nodes.iter().all(|node| node.reachable), "node {asked} lacks some");
                ensure!(
                    topology.shards.iter().all(|shard| shard.leader_node_id != 0),
                    "node {asked} lacks a leader"
                );
            }
            Ok(())
        })
        .await?;
        // During the fault, changing the number of replicas may have been impossible.
        if let Some(replicas) = self.replicas {
            scenario.client().await?.set_replicas(replicas).await.context("the number of replicas")?;
            scenario.cluster.wait_replicas(replicas, REPLACE_LIMIT).await?;
        }
        self.keyed.grow(0).await.context("the queue with partitions does not grow")
    }
}

/// Kills these nodes, and as many others as it takes to kill a majority of all nodes.
fn kill_majority(cluster: &mut Cluster, recorder: &Recorder, first: [u64; 2]) -> Result<()> {
    let running = cluster.running();
    let first = first.into_iter().filter(|node_id| running.contains(node_id)).collect::<BTreeSet<_>>();
    let others: Vec<_> = running.into_iter().filter(|node_id| !first.contains(node_id)).collect();
    let majority = cluster.node_ids().len() / 2 + 1;
    let mut dead = first.into_iter().chain(others).take(majority);
    dead.try_for_each(|node_id| kill::kill(cluster, recorder, node_id))
}

async fn restart_storm(
    cluster: &mut Cluster,
    recorder: &Recorder,
    node_id: u64,
    random: &mut SmallRng,
) -> Result<()> {
    for _ in 0..random.random_range(3..8) {
        kill::kill(cluster, recorder, node_id)?;
        cluster.restart(node_id)?;
        time::sleep(Duration::from_millis(random.random_range(STORM_MS))).await;
    }
    Ok(())
}
