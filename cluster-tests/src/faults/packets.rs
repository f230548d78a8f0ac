//! Loses packets between nodes.

use anyhow::Result;

use crate::{cluster::Cluster, network::Passing, recorder::Recorder};

/// A part of all packets between nodes was lost.
pub const LOSE_PACKETS: &str = "lose packets";
/// A node's cable was pulled out: packets are dropped silently in both directions.
pub const PULL_CABLE: &str = "pull a node's cable out";
/// Packets to a node were lost, including the TCP acknowledgements of its own packets.
pub const DEAFEN: &str = "let no packet arrive at a node";

/// Loses this percentage of the packets between all nodes.
///
/// # Errors
/// When nodes have no hosts of their own.
pub fn lose(cluster: &Cluster, recorder: &Recorder, percent: u8) -> Result<()> {
    recorder.disturbed(format!("{percent} % of all packets are lost"));
    for node_id in cluster.node_ids() {
        cluster.network()?.set(node_id, Passing::Lossy { percent }, Passing::All)?;
    }
    recorder.fault_done(LOSE_PACKETS);
    Ok(())
}

/// Pulls a node's cable out.
///
/// # Errors
/// When nodes have no hosts of their own.
pub fn pull_cable(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("the cable of node {node_id} is pulled out"));
    cluster.network()?.set(node_id, Passing::Nothing, Passing::Nothing)?;
    recorder.fault_done(PULL_CABLE);
    Ok(())
}

/// Loses all packets to a node, while the packets that it sends arrive.
///
/// # Errors
/// When nodes have no hosts of their own.
pub fn deafen(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("no packet arrives at node {node_id}"));
    cluster.network()?.set(node_id, Passing::Nothing, Passing::All)?;
    recorder.fault_done(DEAFEN);
    Ok(())
}

/// Makes all packets arrive again.
///
/// # Errors
/// When nodes have no hosts of their own.
pub fn heal(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    recorder.disturbed("packets arrive again");
    for node_id in cluster.node_ids() {
        cluster.network()?.set(node_id, Passing::All, Passing::All)?;
    }
    recorder.disturbed("packets have arrived again");
    Ok(())
}
