//! Cuts or delays the traffic between nodes, in every combination of directions.

use std::time::Duration;

use anyhow::Result;

use crate::{cluster::Cluster, links::Flow, recorder::Recorder};

/// A node was cut off from all others, in both directions.
pub const CUT_OFF: &str = "cut a node off";
/// The traffic from a node was cut, but not the traffic to it.
pub const NOT_HEARD: &str = "let nobody hear a node";
/// The traffic to a node was cut, but not the traffic from it.
pub const HEARS_NOBODY: &str = "let a node hear nobody";
/// Two nodes could not reach each other, while a third reached both.
pub const CUT_PAIR: &str = "cut the way between two nodes";
/// Traffic to and from a node was delayed.
pub const SLOW: &str = "slow a node's ways down";

/// Cuts a node off from all others.
///
/// # Errors
/// When the cluster has no links.
pub fn cut_off(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("node {node_id} is cut off"));
    let links = cluster.links()?;
    links.set_to(node_id, Flow::CUT);
    links.set_from(node_id, Flow::CUT);
    recorder.fault_done(CUT_OFF);
    Ok(())
}

/// Cuts the traffic from a node to all others.
///
/// # Errors
/// When the cluster has no links.
pub fn let_nobody_hear(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("nobody hears node {node_id}"));
    cluster.links()?.set_from(node_id, Flow::CUT);
    recorder.fault_done(NOT_HEARD);
    Ok(())
}

/// Cuts the traffic from all other nodes to this one.
///
/// # Errors
/// When the cluster has no links.
pub fn let_hear_nobody(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("node {node_id} hears nobody"));
    cluster.links()?.set_to(node_id, Flow::CUT);
    recorder.fault_done(HEARS_NOBODY);
    Ok(())
}

/// Cuts the link between two nodes, in both directions.
///
/// # Errors
/// When the cluster has no links.
pub fn cut_pair(cluster: &Cluster, recorder: &Recorder, one: u64, other: u64) -> Result<()> {
    recorder.nodes_disturbed(&[one, other], format!("nodes {one} and {other} do not hear each other"));
    cluster.links()?.set_both(one, other, Flow::CUT);
    recorder.fault_done(CUT_PAIR);
    Ok(())
}

/// Delays all traffic to and from a node by this much, in each direction.
///
/// # Errors
/// When the cluster has no links.
pub fn slow_down(cluster: &Cluster, recorder: &Recorder, node_id: u64, delay: Duration) -> Result<()> {
    recorder.node_disturbed(node_id, format!("what goes to and from node {node_id} takes {delay:?}"));
    let links = cluster.links()?;
    links.set_to(node_id, Flow::slow(delay));
    links.set_from(node_id, Flow::slow(delay));
    recorder.fault_done(SLOW);
    Ok(())
}

/// Delays all traffic from one node to another by this much.
///
/// # Errors
/// When the cluster has no links.
pub fn slow_way_down(
    cluster: &Cluster,
    recorder: &Recorder,
    (from, to): (u64, u64),
    delay: Duration,
) -> Result<()> {
    recorder.nodes_disturbed(&[from, to], format!("what node {from} says to node {to} takes {delay:?}"));
    cluster.links()?.set(from, to, Flow::slow(delay));
    recorder.fault_done(SLOW);
    Ok(())
}

/// Opens every link again.
///
/// # Errors
/// When the cluster has no links.
pub fn heal(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    recorder.healed("all hear each other again");
    cluster.links()?.heal();
    Ok(())
}
