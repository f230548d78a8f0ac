//! Checks that a message was durable on a quorum when it was confirmed. It relies on the disks alone, not on the nodes.

use anyhow::{Result, ensure};
use skein_cluster_tests::history::History;

use crate::{disk::synced, trace, world::World};

pub(crate) fn check(world: &World, history: &History) -> Result<()> {
    let quorum = if world.nodes >= 3 { 2 } else { 1 };
    for publish in history.publishes.iter().filter(|publish| publish.outcome.is_ok()) {
        let times = synced::times(publish.identity.uuid);
        let copies = times.values().filter(|at| Some(**at) <= publish.returned).count();
        ensure!(
            copies >= quorum,
            "confirmed before {quorum} nodes had synced it: {publish}; synced: {times:?}"
        );
        trace::count("confirms durable on a quorum", 1);
    }
    Ok(())
}
