//! One machine: its node, which a supervisor restarts, and what faults do to it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Result, ensure};
use futures::future::LocalBoxFuture;
use skein_node::{
    datadir::DataDirError,
    joining::JoinError,
    node::{Node, NodeFailure, StartError},
};
use skein_node_env::{
    Env,
    clock::{Clock, TimeSource},
    random::Random,
};
use tokio_util::sync::CancellationToken;

use super::{mount::Mount, roster};
use crate::{
    archive::bucket::{self, FaultyBucket},
    disk::{DiskFault, Storage},
    lock,
    network::{Host, Interface},
    observation::ObservedLog,
    process::Process,
    system, trace,
    world::{DATA_DIR, Fault, Kind, World},
};

/// The delay before a node that exited with an error is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(1);

const LONE_CLOCK_ERROR: Duration = Duration::from_hours(3 * 365 * 24);

pub(super) struct Machine {
    pub(super) id: Host,
    pub(super) fenced_exits: u32,
    join_token: Option<String>,
    network: Interface,
    storage: Storage,
    /// The wrong directory that is mounted in the place of `storage`.
    mount: Option<Mount>,
    /// The copy that replaces `storage` when its fault ends.
    old_copy: Option<Storage>,
    time: Arc<SimulatedTime>,
    faults: Vec<Fault>,
    down_until: Duration,
    node: Option<RunningNode>,
}

struct RunningNode {
    process: Process,
    main: LocalBoxFuture<'static, Result<()>>,
    stop: CancellationToken,
}

#[derive(Default)]
struct SimulatedTime {
    /// The wall time at the simulation's start, according to this clock.
    epoch: Mutex<Duration>,
}

impl Machine {
    pub(super) fn new(id: Host, network: Interface, join_token: Option<String>) -> Self {
        Self {
            id,
            fenced_exits: 0,
            join_token,
            network,
            storage: Storage::new(id),
            mount: None,
            old_copy: None,
            time: Arc::default(),
            faults: Vec::new(),
            down_until: Duration::ZERO,
            node: None,
        }
    }

    pub(super) fn storage(&self) -> Storage {
        self.storage.clone()
    }

    pub(super) fn replace_disk(&mut self) {
        self.kill();
        self.storage = Storage::new(self.id);
    }

    /// Applies the lasting effects of those faults that name this machine. `neighbour` is the next founder's storage.
    pub(super) fn set_faults(&mut self, world: &World, faults: &[Fault], neighbour: &Storage) {
        self.faults = faults.iter().filter(|fault| fault.nodes.contains(&self.id)).cloned().collect();
        if let Some(copy) =
            self.old_copy.take_if(|_| self.faults.iter().all(|fault| fault.kind != Kind::OldCopy))
        {
            self.kill();
            self.storage = copy;
        }
        let (mut sync_time, mut epoch, mut disk_faults) = (world.sync_time, system::EPOCH, Vec::new());
        for fault in &self.faults {
            match fault.kind {
                Kind::SlowDisk(time) => sync_time = sync_time.max(time),
                Kind::StalledDisk => sync_time = Duration::MAX,
                Kind::Disk(disk) => disk_faults.push(disk),
                Kind::ClockAhead(error) => epoch = system::EPOCH + error,
                Kind::ClockBehind(error) => epoch = system::EPOCH.saturating_sub(error),
                Kind::LoneClock { is_ahead: true } => epoch = system::EPOCH + LONE_CLOCK_ERROR,
                Kind::LoneClock { is_ahead: false } => epoch = system::EPOCH.saturating_sub(LONE_CLOCK_ERROR),
                _ => {}
            }
        }
        self.storage.set_faults(sync_time, &disk_faults);
        *lock(&self.time.epoch) = epoch;
        let directory = self.faults.iter().find_map(|fault| fault.kind.wrong_directory());
        if directory != self.mount.as_ref().map(|mount| mount.directory) {
            self.kill();
            self.mount = directory.map(|directory| Mount::new(directory, self.id, &self.storage, neighbour));
        }
    }

    pub(super) fn begin(&mut self, world: &World, fault: Kind) {
        match fault {
            Kind::PowerLoss => {
                self.kill();
                self.storage.lose_power();
                self.network.lose_outgoing();
            }
            Kind::ReplaceDead | Kind::Death => {
                self.begin(world, Kind::PowerLoss);
                self.retire();
                roster::with(|roster| roster.has_lost_state = true);
            }
            Kind::Disaster => {
                self.begin(world, Kind::PowerLoss);
                roster::with(|roster| roster.kept_off.insert(self.id));
            }
            Kind::OldCopy => {
                self.kill();
                self.old_copy = Some(self.storage.duplicate());
            }
            Kind::Stop => self.node.iter().for_each(|node| node.stop.cancel()),
            Kind::ResetConnections => self.network.reset_connections(),
            Kind::ClockAhead(_) | Kind::ClockBehind(_) => trace::count("clock jumps", 1),
            _ if fault.keeps_down() => self.kill(),
            _ => {}
        }
        if let Kind::Disk(disk) = fault {
            self.storage.begin(disk, world.segment_bytes);
            let loses_state = matches!(disk, DiskFault::LostCheckpoints | DiskFault::DamagedCheckpoints);
            roster::with(|roster| roster.has_lost_state |= loses_state);
        }
    }

    pub(super) fn step(&mut self, world: &World) -> Result<()> {
        let now = system::now();
        if self.faults.iter().any(|fault| fault.freezes_at(now)) {
            return Ok(());
        }
        if let Some(node) = &mut self.node {
            if let Some(exit) = node.process.step(node.main.as_mut()) {
                exit.or_else(|error| self.excuse(world, error))?;
                self.kill();
            }
        } else if now >= self.down_until
            && !self.faults.iter().any(|fault| fault.kind.keeps_down())
            && !roster::with(|roster| roster.kept_off.contains(&self.id))
        {
            self.node = Some(self.start(world)?);
        }
        Ok(())
    }

    pub(super) fn observe_log(&self) -> ObservedLog {
        self.storage.observe_log(DATA_DIR)
    }

    /// Schedules the restart after an exit that a fault explains. Returns any other error.
    fn excuse(&mut self, world: &World, error: anyhow::Error) -> Result<()> {
        trace::note(format!("node {}: EXITED: {error:#}", self.id));
        self.down_until = system::now() + RESTART_AFTER;
        let is_removed = roster::with(|roster| roster.removed.contains(&self.id));
        let is_fenced = error.downcast_ref().is_some_and(StartError::is_fenced)
            || error.downcast_ref().is_some_and(NodeFailure::is_fenced);
        match error.downcast_ref() {
            _ if is_fenced && bucket::object_count("promotions") > usize::from(world.site) => {
                trace::count("restarts of fenced nodes refused", usize::from(self.fenced_exits > 0));
                self.fenced_exits += 1;
            }
            _ if self.mount.as_ref().is_some_and(|mount| mount.is_refused_by(&error)) => {}
            Some(StartError::Join(JoinError::DataDir(DataDirError::Removed { .. }))) if is_removed => {
                trace::count("restarts of removed nodes refused", 1);
                self.retire();
            }
            _ if is_removed && matches!(error.downcast_ref(), Some(NodeFailure::Removed { .. })) => {}
            _ if self.storage.excuses_exit(&error) => {}
            _ => return Err(error),
        }
        Ok(())
    }

    fn mounted(&self) -> &Storage {
        self.mount.as_ref().map_or(&self.storage, |mount| &mount.storage)
    }

    fn retire(&mut self) {
        self.down_until = Duration::MAX;
        roster::with(|roster| roster.ended.insert(self.id));
    }

    fn start(&self, world: &World) -> Result<RunningNode> {
        let storage = self.mounted().clone();
        let (clock, network) = (Clock::from_source(self.time.clone()), Arc::new(self.network.clone()));
        let env = Env::new(clock, Random::seeded(rand::random()), storage.disk(), network)
            .with_bucket(Arc::new(FaultyBucket));
        let (config, token, stop) =
            (world.config(self.id)?, self.join_token.clone(), CancellationToken::new());
        let (stopped, is_fenced) = (stop.clone(), self.fenced_exits > 0);
        let main = Box::pin(async move {
            let starting = Box::pin(Node::start_with_store(env, config, token.as_deref(), &storage));
            let Some(mut node) = stopped.run_until_cancelled(starting).await.transpose()? else {
                return Ok(());
            };
            ensure!(!is_fenced, "a fenced node has started again");
            if let Some(failure) = stopped.run_until_cancelled(Box::pin(node.failed())).await {
                return Err(failure.into());
            }
            Box::pin(node.stop()).await;
            Ok(())
        });
        Ok(RunningNode { process: Process::new(), main, stop })
    }

    fn kill(&mut self) {
        self.mounted().end_process();
        if let Some(RunningNode { process, main, .. }) = self.node.take() {
            process.kill(main);
        }
        if self.mount.as_ref().is_some_and(Mount::is_claimed) {
            trace::fail(format!("node {} has claimed an empty directory", self.id));
        }
    }
}

impl TimeSource for SimulatedTime {
    fn monotonic(&self) -> Duration {
        system::now()
    }

    fn wall(&self) -> Duration {
        *lock(&self.epoch) + system::now()
    }
}
