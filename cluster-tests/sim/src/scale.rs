//! Compares the work per node between clusters of several sizes, whose shards and load grow with their nodes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use crate::{
    meter::{NAMES, Rates, Work},
    network::Host,
};

/// The limit on the work that load adds to a node, in percent of that in the smallest cluster. It exceeds 100 because
/// in a larger cluster fewer shards share a link, and so a write.
const LOAD_PERCENT_MAX: usize = 130;

/// The limit on the busiest node's work, in percent of the mean.
const BUSIEST_PERCENT_MAX: usize = 200;

/// The measured work for each cluster size, in nodes.
pub(crate) type Sizes = BTreeMap<Host, Work>;

/// Returns the arguments of a lifetime that grows to this size, and is measured.
pub(crate) fn arguments(nodes: Host) -> String {
    // Leaders are balanced in rounds at least 15 s apart, and a larger cluster needs more rounds.
    let end_ms = 30_000 + 1_500 * u32::from(nodes);
    format!("--metered --shards-per-node 2 --script resize={nodes}::1000..{end_ms}")
}

pub(crate) fn table(sizes: &Sizes) -> String {
    let head = format!("| nodes | {} |\n|---|{}", NAMES.join(" | "), "---|".repeat(NAMES.len()));
    let rows = sizes.iter().map(|(nodes, work)| {
        let cells = work.map(|Rates { idle, mean, busiest }| format!("{idle} / {mean} / {busiest}"));
        format!("| {nodes} | {} |", cells.join(" | "))
    });
    let rows = rows.collect::<Vec<_>>().join("\n");
    format!("Per node and second: mean when idle / mean under load / busiest under load\n\n{head}\n{rows}")
}

pub(crate) fn check(sizes: &Sizes) -> Result<()> {
    let Some((fewest, base)) = sizes.first_key_value() else { return Ok(()) };
    let of_load = |rates: &Rates| rates.mean.saturating_sub(rates.idle);
    for (nodes, work) in sizes {
        for ((name, own), base) in NAMES.iter().zip(work).zip(base) {
            let what = format!("{name} on {nodes} nodes");
            ensure!(of_load(own) > 0, "{what}: the load does not show");
            ensure!(
                100 * of_load(own) <= LOAD_PERCENT_MAX * of_load(base),
                "{what}: the load costs more than on {fewest}"
            );
            ensure!(100 * own.busiest <= BUSIEST_PERCENT_MAX * own.mean, "{what}: one node has too many");
            // Every node monitors every other, so idle work is compared per peer.
            let [per_peer, base_per_peer] =
                [(own, nodes), (base, fewest)].map(|(rates, nodes)| rates.idle / usize::from(nodes - 1));
            ensure!(per_peer <= base_per_peer, "{what}: an idle peer costs more than on {fewest}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_may_grow_only_by_the_heartbeats_of_more_peers() {
        let passes = |idle, mean, busiest| {
            let small = Rates { idle: 30, mean: 130, busiest: 150 };
            check(&[(4, [small; _]), (8, [Rates { idle, mean, busiest }; _])].into()).is_ok()
        };
        assert!(passes(70, 170, 200));
        assert!(
            !passes(90, 190, 200) && !passes(70, 220, 220) && !passes(70, 170, 400) && !passes(70, 70, 70)
        );
    }
}
