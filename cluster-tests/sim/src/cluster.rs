//! The simulated machines, and what faults do to them.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::LocalBoxFuture;
use skein_node::node::Node;
use skein_node_env::{
    Env,
    clock::{Clock, TimeSource},
    disk::FreeSpace,
    random::Random,
};
use skein_node_storage::checkpoint::{Checkpoints, engine::memory::MemoryEngine};
use tokio_util::sync::CancellationToken;

use crate::{
    disk::TimedDisk,
    network::{CLIENTS, Host, Interface},
    process::Process,
    system, trace,
    world::{Fault, Kind, World},
};

pub(crate) struct Cluster {
    world: World,
    network: Interface,
    machines: Vec<Machine>,
}

struct Machine {
    id: Host,
    network: Interface,
    disk: TimedDisk,
    checkpoints: MemoryEngine,
    faults: Vec<Kind>,
    node: Option<RunningNode>,
}

struct RunningNode {
    process: Process,
    main: LocalBoxFuture<'static, Result<()>>,
    stop: CancellationToken,
}

/// The real source would report the simulator's CPU time.
struct SimulatedTime;

impl Cluster {
    pub(crate) fn new(world: World, network: Interface) -> Self {
        let machines = (1..=world.nodes).map(|id| Machine::new(id, network.of(id))).collect();
        let mut cluster = Self { world, network, machines };
        cluster.set_faults(&[]);
        cluster
    }

    /// Sets the faults that are in effect. Call it whenever one begins or ends.
    pub(crate) fn set_faults(&mut self, faults: &[&Fault]) {
        let hosts = || (1..=self.world.nodes).chain([CLIENTS]);
        let links = hosts().flat_map(|from| hosts().map(move |to| (from, to))).filter_map(|(from, to)| {
            let latency =
                faults.iter().try_fold(self.world.latency, |latency, fault| fault.on_link(from, to, latency));
            Some(((from, to), latency?))
        });
        self.network.set_links(links.collect());
        for machine in &mut self.machines {
            trace::enter(machine.id);
            let (id, mut sync_time) = (machine.id, self.world.sync_time);
            machine.faults.clear();
            for fault in faults.iter().filter(|fault| fault.nodes.contains(&id)) {
                machine.faults.push(fault.kind);
                match fault.kind {
                    Kind::SlowDisk(time) => sync_time = sync_time.max(time),
                    Kind::StalledDisk => sync_time = Duration::MAX,
                    kind if fault.during.start == system::now() => machine.begin(kind),
                    _ => {}
                }
            }
            machine.disk.set_sync_time_max(sync_time);
        }
    }

    /// Runs every node for one tick. Fails if one exits with an error, which no simulated fault should cause.
    pub(crate) fn step(&mut self) -> Result<()> {
        self.network.deliver();
        for machine in self.machines.iter_mut().filter(|machine| !machine.faults.contains(&Kind::Freeze)) {
            trace::enter(machine.id);
            machine.step(&self.world).with_context(|| format!("node {} exited", machine.id))?;
        }
        Ok(())
    }
}

impl Machine {
    fn new(id: Host, network: Interface) -> Self {
        let disk = TimedDisk::new();
        disk.files.set_free_space(Some(FreeSpace { free_bytes: 1 << 40, total_bytes: 1 << 40 }));
        Self { id, network, disk, checkpoints: MemoryEngine::default(), faults: Vec::new(), node: None }
    }

    fn begin(&mut self, fault: Kind) {
        match fault {
            Kind::Crash => self.kill(),
            Kind::PowerLoss => {
                self.kill();
                self.disk.files.restart();
                self.network.lose_outgoing();
            }
            Kind::Stop => self.node.iter().for_each(|node| node.stop.cancel()),
            Kind::ResetConnections => self.network.reset_connections(),
            _ => {}
        }
    }

    fn step(&mut self, world: &World) -> Result<()> {
        let Some(node) = &mut self.node else {
            if !self.faults.iter().any(|fault| matches!(fault, Kind::Crash | Kind::PowerLoss | Kind::Stop)) {
                self.node = Some(self.start(world)?);
            }
            return Ok(());
        };
        if node.process.step(node.main.as_mut()).transpose()?.is_some() {
            self.kill();
        }
        Ok(())
    }

    fn start(&self, world: &World) -> Result<RunningNode> {
        let (disk, network) = (Arc::new(self.disk.clone()), Arc::new(self.network.clone()));
        let env = Env::new(
            Clock::from_source(Arc::new(SimulatedTime)),
            Random::seeded(rand::random()),
            disk,
            network,
        );
        let (config, engine, stop) =
            (world.config(self.id)?, self.checkpoints.clone(), CancellationToken::new());
        let stopped = stop.clone();
        let main = Box::pin(async move {
            let open = move |path: &_| Checkpoints::open_on(Arc::new(engine.clone()), path);
            let starting = Box::pin(Node::start_with_store(env, config, None, &open));
            let Some(mut node) = stopped.run_until_cancelled(starting).await.transpose()? else {
                return Ok(());
            };
            if let Some(failure) = stopped.run_until_cancelled(Box::pin(node.failed())).await {
                return Err(failure.into());
            }
            Box::pin(node.stop()).await;
            Ok(())
        });
        Ok(RunningNode { process: Process::new(), main, stop })
    }

    fn kill(&mut self) {
        self.disk.files.end_process();
        if let Some(RunningNode { process, main, .. }) = self.node.take() {
            process.kill(main);
        }
        self.checkpoints.crash(|unflushed| rand::random_range(0..=unflushed));
    }
}

impl TimeSource for SimulatedTime {
    fn monotonic(&self) -> Duration {
        system::now()
    }

    fn wall(&self) -> Duration {
        system::EPOCH + system::now()
    }
}
