//! Runs several clusters at once. Each has its own network, so they share only the bucket.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    mem::ManuallyDrop,
    time::Duration,
};

use anyhow::{Context as _, Result};
use skein_cluster_tests::{recorder::Recorder, wait};

use crate::{
    clients::{Clients, STEP_LIMIT},
    cluster::Cluster,
    network::{CLIENTS, HOSTS_PER_SITE, Host, Interface},
    system::{self, TICK},
    trace,
    world::{Fault, Kind, World},
};

/// The end of a power cut that the operator has yet to end.
const OPEN_END: Duration = Duration::MAX;

/// Changes take effect in the next step, since one process cannot end another from within its runtime.
#[derive(Default)]
pub(super) struct Sites {
    /// They are never dropped, since their destructors need their runtimes.
    running: RefCell<BTreeMap<u8, ManuallyDrop<Cluster>>>,
    faults: RefCell<Vec<Fault>>,
    to_start: RefCell<Vec<Site>>,
    to_empty: Cell<Option<(u8, Host)>>,
}

#[derive(Clone)]
pub(super) struct Site {
    pub(super) world: World,
    network: Interface,
}

impl Site {
    pub(super) fn new(world: World) -> Self {
        Self { world, network: Interface::default() }
    }

    pub(super) async fn connect(&self) -> Result<Clients> {
        wait::until("a connection", STEP_LIMIT, async || {
            Box::pin(Clients::connect(&self.world, &[], self.network.of(CLIENTS), &Recorder::start())).await
        })
        .await
    }
}

impl Sites {
    pub(super) fn new(faults: &[Fault]) -> Self {
        Self { faults: RefCell::new(faults.to_vec()), ..Self::default() }
    }

    pub(super) fn start(&self, site: &Site) {
        trace::note(format_args!("operator: starts site {}", site.world.site));
        self.to_start.borrow_mut().push(site.clone());
    }

    pub(super) fn stop(&self, site: u8) {
        self.running.borrow_mut().remove(&site);
    }

    pub(super) fn empty_directory(&self, site: u8, node: Host) {
        trace::note(format_args!("operator: empties the directory of node {node} of site {site}"));
        self.to_empty.set(Some((site, node)));
    }

    /// Without a time, the cut lasts until [`Self::restore_power`].
    pub(super) fn cut_power(&self, site: u8, node: Host, time: Option<Duration>) {
        let (start, nodes) = (system::now() + TICK, vec![site * HOSTS_PER_SITE + node]);
        let during = start..time.map_or(OPEN_END, |time| start + time);
        self.faults.borrow_mut().push(Fault { kind: Kind::PowerLoss, nodes, during });
    }

    pub(super) fn restore_power(&self) {
        for fault in self.faults.borrow_mut().iter_mut().filter(|fault| fault.during.end == OPEN_END) {
            fault.during.end = system::now() + TICK;
        }
    }

    pub(super) fn fenced_exits(&self, site: u8) -> Vec<u32> {
        self.running.borrow()[&site].fenced_exits()
    }

    pub(super) fn step(&self) -> Result<()> {
        let (now, faults, mut running) = (system::now(), self.faults.borrow(), self.running.borrow_mut());
        let mut has_changed = false;
        for Site { world, network } in self.to_start.take() {
            running.insert(world.site, ManuallyDrop::new(Cluster::new(world, network)));
            has_changed = true;
        }
        for fault in faults.iter().filter(|fault| [fault.during.start, fault.during.end].contains(&now)) {
            trace::note(format!("{}: {fault}", if fault.during.start == now { "FAULT" } else { "HEALED" }));
            has_changed = true;
        }
        let to_empty = self.to_empty.take();
        for (&site, cluster) in running.iter_mut() {
            trace::enter_site(site);
            if has_changed {
                let active = faults.iter().filter(|fault| fault.during.contains(&now));
                let own: Vec<_> = active.map(|fault| at_site(fault, site)).collect();
                cluster.set_faults(&own.iter().collect::<Vec<_>>());
            }
            if let Some((_, node)) = to_empty.filter(|(of, _)| *of == site) {
                cluster.empty_directory(node);
            }
            cluster.step().with_context(|| format!("site {site}"))?;
        }
        Ok(())
    }
}

/// Returns a fault with only the nodes of one site, by their ids.
fn at_site(fault: &Fault, site: u8) -> Fault {
    let own = fault.nodes.iter().filter(|node| **node / HOSTS_PER_SITE == site);
    Fault { nodes: own.map(|node| node % HOSTS_PER_SITE).collect(), ..fault.clone() }
}
