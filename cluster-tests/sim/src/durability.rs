//! Checks that a message was durable on a quorum when it was confirmed. It relies on the disks alone, not on the nodes.

use anyhow::{Result, ensure};
use skein_cluster_tests::history::History;

use crate::{cluster::roster, disk::synced, trace, world::World};

pub(crate) fn check(world: &World, history: &History) -> Result<()> {
    let recovered_at = roster::with(|roster| roster.torn_write_given_up_at);
    for publish in history.publishes.iter().filter(|publish| publish.outcome.is_ok()) {
        // A recovered shard begins with one voter.
        let is_recovered = recovered_at.is_some() && publish.returned >= recovered_at;
        let quorum = if world.nodes >= 3 && !is_recovered { 2 } else { 1 };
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
