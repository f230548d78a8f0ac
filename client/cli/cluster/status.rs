//! `skein cluster status`: nodes, shards, leaders, and the changes in progress.

use serde_json::{Value, json};
use skein_client::{
    LinkHealth, MemberState, Node, NodeHealth, NodeId, SecurityWarning, Shard, Topology, Verdict,
};
use skein_proto::{leaders::next_move, schema::broker::GetPlacementResponse};

use super::{
    nodes::{leaders, leads, takers},
    placement,
    survey::Survey,
};
use crate::output::{or_dash, table, wide_table};

/// The most remarks of one kind: a cut between two large zones breaks a hundred links.
const LINES_SHOWN_MAX: usize = 12;

pub(super) fn text(survey: &Survey, placed: &GetPlacementResponse, with_peers: bool) -> String {
    let topology = &survey.topology;
    let mut shards = vec![["SHARD", "LEADER", "TERM", "REPLICAS", "APPLIED"].map(str::to_owned).to_vec()];
    for shard in &topology.shards {
        let replicas: Vec<_> = shard.replicas.iter().map(NodeId::to_string).collect();
        let learners: String = shard.learners.iter().map(|node| format!(" (+{node})")).collect();
        shards.push(vec![
            shard.id.to_string(),
            shard.leader.map_or_else(|| "none".to_owned(), |node| node.to_string()),
            shard.term.to_string(),
            replicas.join(",") + &learners,
            shard.applied_index.to_string(),
        ]);
    }
    let busy = topology.shards.iter().filter(|shard| !shard.activity.is_empty());
    let activities = first_lines(busy.map(|shard| format!("shard {}: {}", shard.id, shard.activity)));
    let findings = first_lines(survey.findings().map(|finding| finding.text));
    let remarks = findings
        + &stranded_text(topology)
        + &placement::remarks(placed)
        + &few_nodes_text(topology)
        + &activities
        + &leaders_text(survey, placed)
        + &level_text(topology);
    let remarks = if remarks.is_empty() { remarks } else { format!("\n{remarks}") };
    let Topology { cluster_id, feature_level, .. } = topology;
    format!(
        "cluster {cluster_id}\nfeature level {feature_level}\n\n{}\n\n{}{remarks}",
        wide_table(&node_rows(survey, placed, with_peers)),
        table(&shards)
    )
}

fn node_rows(survey: &Survey, placed: &GetPlacementResponse, with_peers: bool) -> Vec<Vec<String>> {
    let topology = &survey.topology;
    let place = |node: &Node| placed.nodes.iter().find(|place| place.node_id == node.id.get());
    let mut nodes = vec![
        ["NODE", "ADDRESS", "STATE", "REPLICAS", "LEADS", "VERSION", "LEVEL"].map(str::to_owned).to_vec(),
    ];
    for node in &topology.nodes {
        let leads = topology.shards.iter().filter(|shard| shard.leader == Some(node.id)).count();
        let replicas = topology.shards.iter().filter(|shard| shard.replicas.contains(&node.id)).count();
        nodes.push(vec![
            node.id.to_string(),
            if node.grpc_address.is_empty() { "-".to_owned() } else { node.grpc_address.clone() },
            state(
                node,
                survey.verdict(node.id),
                place(node).is_some_and(|place| place.dead),
                topology.feature_level,
            ),
            replicas.to_string(),
            format!("{leads} of {} shards", topology.shards.len()),
            node.version.clone().unwrap_or_else(|| "-".to_owned()),
            node.feature_level.map_or_else(|| "-".to_owned(), |level| level.to_string()),
        ]);
    }
    let differs = |node: &Node| node.peer_address.as_ref().is_some_and(|peer| *peer != node.grpc_address);
    if with_peers && topology.nodes.iter().any(differs) {
        let peers =
            topology.nodes.iter().map(|node| node.peer_address.clone().unwrap_or_else(|| "-".to_owned()));
        nodes
            .iter_mut()
            .zip(["PEER ADDRESS".to_owned()].into_iter().chain(peers))
            .for_each(|(row, peer)| row.insert(2, peer));
    }
    if placed.nodes.iter().any(|node| !node.zone.is_empty()) {
        let zones = topology.nodes.iter().map(|node| or_dash(place(node).and_then(placement::zone)));
        nodes
            .iter_mut()
            .zip(["ZONE".to_owned()].into_iter().chain(zones))
            .for_each(|(row, zone)| row.push(zone));
    }
    nodes
}

fn first_lines(mut lines: impl Iterator<Item = String>) -> String {
    let shown: String = lines.by_ref().take(LINES_SHOWN_MAX).map(|line| format!("\n{line}")).collect();
    match lines.count() {
        0 => shown,
        more => format!("{shown}\nand {more} more; --json has all"),
    }
}

/// Formats one line for each warning, after an empty line; nothing if there are none.
pub(super) fn warnings_text(warnings: &[SecurityWarning]) -> String {
    let line = |warning: &SecurityWarning| format!("\nwarning: node {}: {}", warning.node, warning.text);
    let lines: String = warnings.iter().map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

fn level_text(topology: &Topology) -> String {
    let waits_for = topology.feature_level_waits_for.as_ref();
    waits_for
        .map(|what| format!("\nthe feature level stays at {}: {what}", topology.feature_level))
        .unwrap_or_default()
}

/// Returns the shards that have no quorum of replicas on nodes that are up, as far as the node that answered knows.
fn stranded(topology: &Topology) -> Vec<&Shard> {
    let is_up = |node: &&NodeId| topology.node(**node).is_some_and(|node| node.reachable);
    // A shard whose replicas are not known may have all of them up.
    let is_stranded = |shard: &&Shard| {
        let replicas = &shard.replicas;
        !replicas.is_empty() && 2 * replicas.iter().filter(is_up).count() <= replicas.len()
    };
    topology.shards.iter().filter(is_stranded).collect()
}

fn stranded_text(topology: &Topology) -> String {
    let shards: Vec<_> = stranded(topology).iter().map(|shard| shard.id.to_string()).collect();
    if shards.is_empty() {
        return String::new();
    }
    format!(
        "\nno majority of shard {} is up: what is told of them may be old, and they take and deliver nothing until \
         more of their nodes are back",
        shards.join(", ")
    )
}

/// Returns a remark if the cluster has fewer nodes than each shard should have replicas.
pub(super) fn few_nodes_text(topology: &Topology) -> String {
    let members = topology.nodes.iter().filter(|node| node.standing == MemberState::Member).count();
    let wanted = topology.shard_replicas;
    if members >= wanted as usize {
        return String::new();
    }
    let nodes = if members == 1 { "node" } else { "nodes" };
    format!(
        "\nshards are to have {wanted} replicas, and the cluster has {members} {nodes}: add others (skein cluster \
         add), or say that fewer will do (skein cluster replicas)"
    )
}

/// Returns remarks on leaders that have yet to move, and why they have not.
fn leaders_text(survey: &Survey, placed: &GetPlacementResponse) -> String {
    let topology = &survey.topology;
    let spared = topology.nodes.iter().filter(|node| node.drained || node.low_on_disk);
    let leading = spared.filter(|node| !leads(topology, node.id).is_empty());
    let waits = "should lead nothing: it hands over once another replica is up to date and may lead";
    let mut text: String = leading.map(|node| format!("\nnode {} {waits}", node.id)).collect();
    let takers = takers(survey);
    if text.is_empty()
        && topology.leaderless().is_none()
        && next_move(&leaders(topology, &placed.shards, &takers), &takers).is_some()
    {
        text += "\nleaders are spread unevenly: they move once the cluster has been quiet for a while, or at once \
                 with skein cluster rebalance";
    }
    text
}

fn state(node: &Node, verdict: Option<Verdict>, is_dead: bool, cluster_level: u32) -> String {
    let mut state = match (node.standing, node.reachable) {
        (MemberState::Invited, _) => "invited",
        _ if node.feature_level.is_some_and(|level| level < cluster_level) => "too old",
        (_, false) => "unreachable",
        (_, true) => "up",
    }
    .to_owned();
    let notes = [
        (is_dead, "dead"),
        (verdict == Some(Verdict::Sick), "sick"),
        (verdict == Some(Verdict::Recovering), "recovering"),
        (node.low_on_disk, "low on disk"),
        (node.drained, "drained"),
        (node.standing == MemberState::Leaving, "leaving"),
    ];
    for (_, note) in notes.into_iter().filter(|(holds, _)| *holds) {
        state = format!("{state}, {note}");
    }
    match node.replaces {
        Some(replaced) => format!("{state}, takes the place of {replaced}"),
        None => state,
    }
}

pub(super) fn value(Survey { topology, health }: &Survey) -> Value {
    let nodes: Vec<_> = topology
        .nodes
        .iter()
        .map(|node| {
            json!({
                "node_id": node.id.get(),
                "grpc_address": node.grpc_address,
                "peer_address": node.peer_address,
                "http_address": node.http_address,
                "reachable": node.reachable,
                "low_on_disk": node.low_on_disk,
                "standing": node.standing.name(),
                "drained": node.drained,
                "replaces_node_id": node.replaces.map(NodeId::get),
                "version": node.version,
                "feature_level": node.feature_level,
                "health": health.node(node.id).map(health_value),
            })
        })
        .collect();
    let shards: Vec<_> = topology
        .shards
        .iter()
        .map(|shard| {
            json!({
                "shard_id": shard.id.get(),
                "leader_node_id": shard.leader.map(NodeId::get),
                "term": shard.term,
                "replica_node_ids": shard.replicas.iter().map(|node| node.get()).collect::<Vec<_>>(),
                "wanted_node_ids": shard.wanted.iter().map(|node| node.get()).collect::<Vec<_>>(),
                "learner_node_ids": shard.learners.iter().map(|node| node.get()).collect::<Vec<_>>(),
                "applied_index": shard.applied_index,
                "activity": shard.activity,
            })
        })
        .collect();
    let stranded: Vec<_> = stranded(topology).iter().map(|shard| shard.id.get()).collect();
    json!({
        "cluster_id": topology.cluster_id,
        "nodes": nodes,
        "shards": shards,
        "shard_replicas": topology.shard_replicas,
        "feature_level": topology.feature_level,
        "feature_level_waits_for": topology.feature_level_waits_for,
        "shards_without_majority": stranded,
    })
}

fn health_value(node: &NodeHealth) -> Value {
    let link = |link: &LinkHealth| {
        json!({
            "node_id": link.peer.get(),
            "state": link.state.name(),
            "relay_node_id": link.relay.map(NodeId::get),
            "round_trip_us": link.round_trip.as_micros(),
        })
    };
    json!({
        "verdict": node.verdict.name(),
        "probation_left_ms": node.probation_left.as_millis(),
        "reporting": node.is_reporting,
        "symptoms": node.symptoms.iter().map(|symptom| symptom.name()).collect::<Vec<_>>(),
        "description": node.description,
        "write_age_ms": node.write_age.as_millis(),
        "links": node.links.iter().map(link).collect::<Vec<_>>(),
    })
}
