//! Kills nodes, shuts them down gracefully, and pauses them.

use anyhow::{Result, anyhow, ensure};

use crate::{
    cluster::{Cluster, READY_LIMIT},
    recorder::Recorder,
    wait,
};

/// A leader died.
pub const KILL_LEADER: &str = "kill the leader";
/// A node that did not lead the queue died.
pub const KILL_FOLLOWER: &str = "kill a follower";
/// A majority of the nodes died.
pub const KILL_MAJORITY: &str = "kill a majority";
/// Every node died.
pub const KILL_ALL: &str = "kill every node";
/// Every node was shut down and restarted, one after the other.
pub const ROLLING_RESTART: &str = "restart one after the other";

/// A leader was stopped for a while.
pub const PAUSE_LEADER: &str = "stop the leader for a while";

/// Kills a node, without recording which kind of fault that is.
///
/// # Errors
/// When it is not running.
pub fn kill(cluster: &mut Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    // Recorded before and after: the effects may show before the second record is made.
    recorder.node_disturbed(node_id, format!("node {node_id} is being killed"));
    cluster.kill(node_id)?;
    recorder.node_disturbed(node_id, format!("node {node_id} is dead"));
    Ok(())
}

/// Kills the leader of a queue, and returns which node it was.
///
/// # Errors
/// When there is no leader.
pub async fn kill_leader(cluster: &mut Cluster, recorder: &Recorder, queue: &str) -> Result<u64> {
    let leader = cluster.leader_of(queue).await?;
    kill(cluster, recorder, leader)?;
    recorder.fault_done(KILL_LEADER);
    Ok(leader)
}

/// Kills a node that does not lead the queue, and returns which node it was.
///
/// # Errors
/// When there is no leader, or no other node.
pub async fn kill_follower(cluster: &mut Cluster, recorder: &Recorder, queue: &str) -> Result<u64> {
    let follower = cluster.follower_of(queue).await?;
    kill(cluster, recorder, follower)?;
    recorder.fault_done(KILL_FOLLOWER);
    Ok(follower)
}

/// Kills the leader of a queue, and enough other nodes that a majority is dead.
///
/// # Errors
/// When there is no leader.
pub async fn kill_majority(cluster: &mut Cluster, recorder: &Recorder, queue: &str) -> Result<Vec<u64>> {
    let leader = cluster.leader_of(queue).await?;
    let majority = cluster.node_ids().len() / 2 + 1;
    let others = cluster.running().into_iter().filter(|node_id| *node_id != leader);
    let victims: Vec<_> = [leader].into_iter().chain(others).take(majority).collect();
    for victim in &victims {
        kill(cluster, recorder, *victim)?;
    }
    recorder.fault_done(KILL_MAJORITY);
    Ok(victims)
}

/// Kills every node.
///
/// # Errors
/// When one cannot be killed.
pub fn kill_all(cluster: &mut Cluster, recorder: &Recorder) -> Result<()> {
    for node_id in cluster.running() {
        kill(cluster, recorder, node_id)?;
    }
    recorder.fault_done(KILL_ALL);
    Ok(())
}

/// Shuts each node down gracefully in turn, and starts it again. Each shutdown waits until
/// `skein cluster rolling-check` would allow it.
///
/// # Errors
/// When a node does not exit with code 0, or does not come back.
pub async fn rolling_restart(cluster: &mut Cluster, recorder: &Recorder) -> Result<()> {
    let client = cluster.admin_client().await?;
    for node_id in cluster.node_ids() {
        wait::until("a node to be dispensable", READY_LIMIT, async || {
            let why = client.topology_of_leaders().await?.shutdown_blocker();
            why.map_or(Ok(()), |why| Err(anyhow!(why)))
        })
        .await?;
        recorder.node_disturbed(node_id, format!("node {node_id} is asked to leave"));
        let status = cluster.terminate(node_id).await?;
        recorder.node_disturbed(node_id, format!("node {node_id} has left"));
        ensure!(status.success(), "node {node_id} left with {status}");
        recorder.node_disturbed(node_id, format!("node {node_id} comes back"));
        cluster.heal().await?;
    }
    recorder.fault_done(ROLLING_RESTART);
    Ok(())
}

/// Pauses a node without ending it: its connections stay open, and silent.
///
/// # Errors
/// When it is not running.
pub fn pause(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    recorder.node_disturbed(node_id, format!("node {node_id} is stopped"));
    cluster.process(node_id)?.pause()
}

/// Resumes a paused node, which does not know that time has passed.
///
/// # Errors
/// When it is not running.
pub fn resume(cluster: &Cluster, recorder: &Recorder, node_id: u64) -> Result<()> {
    cluster.process(node_id)?.resume()?;
    recorder.node_disturbed(node_id, format!("node {node_id} goes on"));
    recorder.fault_done(PAUSE_LEADER);
    Ok(())
}
