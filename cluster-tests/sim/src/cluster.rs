//! The simulated machines, and the links between them.

mod machine;
mod mount;
pub(crate) mod roster;

use anyhow::{Context as _, Result};

use self::machine::Machine;
use crate::{
    archive::bucket,
    leaders,
    network::{CLIENTS, Host, Interface},
    observation::Observation,
    system, trace,
    world::{Fault, World},
};

pub(crate) struct Cluster {
    world: World,
    network: Interface,
    machines: Vec<Machine>,
    faults: Vec<Fault>,
}

impl Cluster {
    pub(crate) fn new(world: World, network: Interface) -> Self {
        // A standby continues the terms of its primary.
        if !world.is_standby() {
            leaders::reset();
        }
        let machines = (1..=world.nodes).map(|id| Machine::new(id, network.of(id), None)).collect();
        let mut cluster = Self { world, network, machines, faults: Vec::new() };
        cluster.apply_faults();
        cluster
    }

    /// Sets the faults that are in effect. Call it whenever one begins or ends.
    pub(crate) fn set_faults(&mut self, faults: &[&Fault]) {
        if self.faults.iter().any(|fault| fault.during.end == system::now()) {
            self.machines.iter().for_each(|machine| Observation::Log(machine.observe_log()).note());
        }
        self.faults = faults.iter().copied().cloned().collect();
        self.apply_faults();
        for fault in faults.iter().filter(|fault| fault.during.start == system::now()) {
            for machine in self.machines.iter_mut().filter(|machine| fault.nodes.contains(&machine.id)) {
                trace::enter(machine.id);
                machine.begin(&self.world, fault.kind);
            }
        }
    }

    /// Runs every node for one tick. Fails if one exits with an error that no fault explains.
    pub(crate) fn step(&mut self) -> Result<()> {
        if let Some((id, token)) = roster::with(|roster| roster.to_start.pop()) {
            self.machines.push(Machine::new(id, self.network.of(id), Some(token)));
            self.apply_faults();
        }
        self.network.deliver();
        bucket::step();
        for machine in &mut self.machines {
            trace::enter(machine.id);
            machine.step(&self.world).with_context(|| format!("node {} exited", machine.id))?;
        }
        Ok(())
    }

    /// Restarts a founder with a new disk.
    pub(crate) fn empty_directory(&mut self, node: Host) {
        trace::enter(node);
        self.machines[usize::from(node - 1)].replace_disk();
        self.apply_faults();
    }

    /// Returns how often each node has exited because a standby was promoted.
    pub(crate) fn fenced_exits(&self) -> Vec<u32> {
        self.machines.iter().map(|machine| machine.fenced_exits).collect()
    }

    fn apply_faults(&mut self) {
        bucket::set_faults(&self.faults);
        let hosts = || self.machines.iter().map(|machine| machine.id).chain([CLIENTS]);
        let links = || hosts().flat_map(|from| hosts().map(move |to| (from, to)));
        let latency = |(from, to)| {
            self.faults.iter().try_fold(self.world.latency, |latency, fault| fault.on_link(from, to, latency))
        };
        let delay = |(from, to)| self.faults.iter().find_map(|fault| fault.delay(from, to));
        self.network.set_links(links().filter_map(|link| Some((link, latency(link)?))).collect());
        self.network.set_delays(links().filter_map(|link| Some((link, delay(link)?))).collect());
        let founders: Vec<_> =
            self.machines.iter().take(self.world.nodes.into()).map(Machine::storage).collect();
        for (machine, neighbour) in self.machines.iter_mut().zip(founders.iter().cycle().skip(1)) {
            trace::enter(machine.id);
            machine.set_faults(&self.world, &self.faults, neighbour);
        }
    }
}
