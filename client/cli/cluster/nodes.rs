//! Removes, drains and checks nodes, and shows the progress while waiting.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::bail;
use indicatif::ProgressBar;
use serde_json::json;
use skein_client::{Client, MemberState, Node, NodeId, Shard, ShardId, Topology, Verdict};
use skein_proto::{
    broker::ShardPlacement,
    leaders::{Leaders, Move, ShardLeader, is_balanced, next_move},
};

use super::{
    WaitLimit, health, invitations, placement,
    status::few_nodes_text,
    survey::{POLL_INTERVAL, Survey},
};
use crate::output::{self, Output};

/// A part of the activity of a shard whose new replica does not fit.
const LACKS_SPACE: &str = "waits for disk space";

/// The smallest number of nodes that tolerates the failure of one.
const NODES_TO_LOSE_ONE: usize = 3;

pub(super) async fn remove(
    client: &Client,
    node: NodeId,
    undo: bool,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    if undo {
        client.cancel_removal(node).await?;
        output.result(&json!({ "node_id": node.get(), "removed": false }), || {
            format!("node {node} stays; skein cluster wait returns when it has its replicas again")
        })?;
        return Ok(());
    }
    let warning = invitations::last_holder_warning(client, node).await;
    client.remove_node(node).await?;
    if let Some(warning) = warning {
        output.note(&warning);
    }
    let what = format!("node {node} leaves");
    let Survey { topology, .. } = wait(client, &what, limit, |Survey { topology, .. }| {
        let has = |nodes: &[NodeId]| nodes.contains(&node);
        let left =
            topology.shards.iter().filter(|shard| has(&shard.replicas) || has(&shard.learners)).count();
        (left, topology.node(node).is_none())
    })
    .await?;
    output.result(&json!({ "node_id": node.get(), "removed": true }), || format!("node {node} is gone"))?;
    let left = members(&topology).count();
    if left < NODES_TO_LOSE_ONE {
        output.note(&format!(
            "{left} {} left: nothing goes on when one fails; add others (skein cluster add)",
            if left == 1 { "node is" } else { "nodes are" }
        ));
    }
    Ok(())
}

pub(super) async fn drain(
    client: &Client,
    node: NodeId,
    undo: bool,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    if undo {
        client.undrain_node(node).await?;
    } else {
        client.drain_node(node).await?;
        let survey = Survey::take(client).await?;
        if may_lead(&survey).all(|other| other == node) && !leads(&survey.topology, node).is_empty() {
            bail!(
                "node {node} is drained, but leads on: there is no other node that may lead; bring one up, or \
                 let one lead again (skein cluster drain NODE --undo)"
            );
        }
        wait(client, &format!("node {node} hands over"), limit, |survey| {
            let leads = leads(&survey.topology, node).len();
            (leads, leads == 0)
        })
        .await?;
    }
    let is_leaving = undo && client.topology().await.is_ok_and(|topology| is_leaving(&topology, node));
    output.result(&json!({ "node_id": node.get(), "drained": !undo }), || match (undo, is_leaving) {
        (false, _) => format!("node {node} leads no shards, until skein cluster drain {node} --undo"),
        (true, true) => format!(
            "node {node} is leaving, and leads nothing whatever is said; let it stay with skein cluster remove \
             {node} --undo"
        ),
        (true, false) => format!(
            "node {node} may lead again; leaders come back once the cluster has been quiet for a while"
        ),
    })?;
    Ok(())
}

fn is_leaving(topology: &Topology, node: NodeId) -> bool {
    topology.node(node).is_some_and(|node| node.standing == MemberState::Leaving)
}

pub(super) async fn wait_settled(
    client: &Client,
    until_healthy: bool,
    limit: WaitLimit,
    output: &Output,
) -> anyhow::Result<()> {
    let survey = settled(client, until_healthy, limit).await?;
    report_settled(&survey, "", output)
}

pub(super) async fn wait_replicas(client: &Client, limit: WaitLimit, output: &Output) -> anyhow::Result<()> {
    let survey = settled(client, false, limit).await?;
    let replicas = members(&survey.topology).count().min(survey.topology.shard_replicas as usize);
    report_settled(&survey, &format!("\n{}", health::tolerance(replicas)), output)
}

async fn settled(client: &Client, until_healthy: bool, limit: WaitLimit) -> anyhow::Result<Survey> {
    let what = if until_healthy {
        "the cluster is not healthy"
    } else {
        "replicas are brought to where they belong"
    };
    wait(client, what, limit, |survey| {
        let topology = &survey.topology;
        let unsettled = topology.shards.iter().filter(|shard| !shard.is_settled());
        let is_well = !until_healthy || survey.faults().is_none();
        (unsettled.count(), topology.is_settled() && is_well)
    })
    .await
}

fn report_settled(survey: &Survey, remark: &str, output: &Output) -> anyhow::Result<()> {
    let topology = &survey.topology;
    let members: Vec<_> = members(topology).map(NodeId::get).collect();
    let down: Vec<_> =
        health::members(topology).filter(|node| !node.reachable).map(|node| node.id.get()).collect();
    let value = json!({
        "settled": true, "node_ids": members, "shard_replicas": topology.shard_replicas, "unreachable_node_ids": down
    });
    output.result(&value, || {
        let members: Vec<_> = members.iter().map(u64::to_string).collect();
        let few_nodes = few_nodes_text(topology);
        format!("every shard has its replicas on the nodes {}{remark}{few_nodes}", members.join(", "))
    })?;
    if let Some(faults) = survey.faults() {
        output.note(&format!(
            "but {faults}; see skein cluster status, or wait with skein cluster wait --healthy"
        ));
    }
    Ok(())
}

pub(super) async fn rolling_check(
    client: &Client,
    node: Option<NodeId>,
    wait: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + wait.unwrap_or_default();
    loop {
        let survey = Survey::take_for_check(client).await?;
        if let Some(node) = node.filter(|node| survey.topology.node(*node).is_none()) {
            bail!("the cluster has no node {node}; skein cluster status lists those that it has");
        }
        let Some(why) = survey.shutdown_blocker(node) else { break };
        if Instant::now() >= deadline {
            bail!("{}: {why}{}", refusal(&survey, node), health::addresses_tried(&survey.topology));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    output.result(&json!({ "may_go": true }), || match node {
        Some(node) => format!("node {node} may be taken down now"),
        None => "any one node may be taken down now".to_owned(),
    })?;
    Ok(())
}

fn refusal(survey: &Survey, node: Option<NodeId>) -> String {
    let faulty: Vec<_> = survey.stoppable_faulty_nodes().iter().map(NodeId::to_string).collect();
    match (node, faulty.first()) {
        (Some(node), _) => format!("node {node} may not be taken down now"),
        (None, None) => "no node may be taken down now".to_owned(),
        (None, Some(first)) => format!(
            "no node may be taken down now, except node {} (skein cluster rolling-check {first})",
            faulty.join(" or ")
        ),
    }
}

pub(super) async fn rebalance(client: &Client, output: &Output) -> anyhow::Result<()> {
    let mut moved = 0;
    let placed = placement::if_available(client).await?.unwrap_or_default();
    let survey = Survey::take(client).await?;
    let topology = &survey.topology;
    if let Some(leaderless) = topology.leaderless() {
        bail!("leaders cannot be spread: {leaderless}; skein cluster status tells more");
    }
    let may_lead = takers(&survey);
    let progress = output::shards_bar();
    progress.set_length(topology.shards.len() as u64);
    let mut leaders = leaders(topology, &placed.shards, &may_lead);
    // The loop terminates: each move reduces the imbalance, or prepares a move that does.
    while let Some(Move { shard, from, to }) = next_move(&leaders, &may_lead) {
        progress.set_message(format!("shard {shard} moves to node {to}"));
        client.transfer_leader(shard, to).await?;
        progress.inc(1);
        moved += 1;
        // Update the local copy, since not every node knows of the move yet.
        if let Some(led) = leaders.get_mut(&shard) {
            led.leader = to;
            led.successors.remove(&to);
            led.successors.insert(from);
        }
    }
    progress.finish_and_clear();
    let how = if is_balanced(&leaders, &may_lead) { "evenly" } else { "as evenly as replicas allow" };
    output.result(&json!({ "moved_count": moved }), || match moved {
        0 => format!("leaders are spread {how} already"),
        moved => format!("leaders moved: {moved}; they are spread {how} now"),
    })?;
    Ok(())
}

/// Returns each shard's leader, and its possible successors among these nodes. A shard has none while its preferred
/// leader may lead: the nodes would move it back.
pub(super) fn leaders(
    topology: &Topology,
    placed: &[ShardPlacement],
    may_lead: &BTreeSet<NodeId>,
) -> Leaders {
    let pinned =
        placed.iter().filter(|shard| may_lead.contains(&NodeId::new(shard.preferred_leader_node_id)));
    let pinned: BTreeSet<_> = pinned.map(|shard| ShardId::new(shard.shard_id)).collect();
    let led = |shard: &Shard| {
        let leader = shard.leader?;
        let could =
            |node: &NodeId| *node != leader && may_lead.contains(node) && !shard.behind.contains(node);
        let successors = shard
            .replicas
            .iter()
            .copied()
            .filter(|node| could(node) && !pinned.contains(&shard.id))
            .collect();
        Some((shard.id, ShardLeader { leader, successors }))
    };
    topology.shards.iter().filter_map(led).collect()
}

/// Returns the nodes that may be given leaders now.
fn may_lead(survey: &Survey) -> impl Iterator<Item = NodeId> {
    let may_lead = |node: &&Node| node.reachable && !node.drained && node.standing == MemberState::Member;
    let is_well = |node: &NodeId| !matches!(survey.verdict(*node), Some(Verdict::Sick | Verdict::Down));
    survey.topology.nodes.iter().filter(may_lead).map(|node| node.id).filter(is_well)
}

/// Returns the nodes over which leaders are spread.
pub(super) fn takers(survey: &Survey) -> BTreeSet<NodeId> {
    let has_room = |node: &NodeId| survey.topology.node(*node).is_some_and(|node| !node.low_on_disk);
    may_lead(survey).filter(has_room).collect()
}

pub(super) fn leads(topology: &Topology, node: NodeId) -> Vec<ShardId> {
    topology.shards.iter().filter(|shard| shard.leader == Some(node)).map(|shard| shard.id).collect()
}

fn members(topology: &Topology) -> impl Iterator<Item = NodeId> {
    health::members(topology).map(|node| node.id)
}

/// Waits until `progress_of` reports completion. That function also returns how many shards are left.
async fn wait(
    client: &Client,
    what: &str,
    limit: WaitLimit,
    progress_of: impl Fn(&Survey) -> (usize, bool),
) -> anyhow::Result<Survey> {
    let deadline = Instant::now() + limit.timeout;
    let progress = output::shards_bar();
    loop {
        let survey = Survey::take(client).await?;
        let topology = &survey.topology;
        let (left, is_done) = progress_of(&survey);
        show(&progress, topology, left);
        if is_done {
            progress.finish_and_clear();
            return Ok(survey);
        }
        if Instant::now() >= deadline {
            progress.finish_and_clear();
            let why = match (topology.leaderless(), activity(topology)) {
                (Some(leaderless), _) => {
                    format!("{leaderless}, and nothing goes on until more nodes are back")
                }
                (None, Some(activity)) if activity.contains(LACKS_SPACE) => {
                    format!("it goes on when there is room ({activity}); see skein cluster plan")
                }
                (None, Some(activity)) => format!("it goes on by itself ({activity})"),
                (None, None) => survey
                    .faults()
                    .unwrap_or_else(|| "it goes on by itself (skein cluster status tells more)".to_owned()),
            };
            let still = match left {
                0 => "it is not over".to_owned(),
                left => format!("{left} of {} shards are left", topology.shards.len()),
            };
            bail!("{what}, and after {} {still}; {why}", output::span(limit.timeout));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(progress: &ProgressBar, topology: &Topology, left: usize) {
    progress.set_length(topology.shards.len() as u64);
    progress.set_position((topology.shards.len() - left) as u64);
    progress.set_message(activity(topology).unwrap_or_default());
}

/// Describes the activity of a busy shard, or else names an invited node that has not joined yet.
fn activity(topology: &Topology) -> Option<String> {
    let busy = topology.shards.iter().filter(|shard| !shard.activity.is_empty());
    if let Some(busy) = busy.min_by_key(|shard| !shard.activity.contains(LACKS_SPACE)) {
        return Some(format!("shard {}: {}", busy.id, busy.activity));
    }
    let invited = topology.nodes.iter().find(|node| node.standing == MemberState::Invited)?;
    Some(format!(
        "node {} was invited and has not come yet; skein cluster status shows its token",
        invited.id
    ))
}
