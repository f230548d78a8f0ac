//! Assesses a cluster by its topology and the health of its nodes and links.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use skein_client::{
    Client, ClusterHealth, Error, LinkState, NodeHealth, NodeId, Reason, Symptom, Topology, Verdict,
};

use super::health;
use crate::output;

/// How often to ask again while waiting for a change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a check waits for links to come up: twice the time that they take after a restart.
const LINK_GRACE: Duration = Duration::from_secs(2);

/// The cluster at one moment.
pub(super) struct Survey {
    pub(super) topology: Topology,
    /// Empty if the node that answered is too old to report it.
    pub(super) health: ClusterHealth,
}

/// Something to report about a node or a link.
pub(super) struct Finding {
    pub(super) text: String,
    /// The node, or both ends of the link.
    nodes: Vec<NodeId>,
    /// Whether it fails a check. Otherwise it is only shown.
    is_fault: bool,
}

impl Survey {
    pub(super) async fn take(client: &Client) -> Result<Self, Error> {
        let (topology, health) = tokio::join!(client.topology_of_leaders(), client.health());
        let topology = topology?;
        let health = match health {
            Err(error) if error.reason() == Reason::NodeTooOld => ClusterHealth::default(),
            health => health?,
        };
        Ok(Self { topology, health })
    }

    /// Like [`Self::take`], but if nothing is wrong except links, gives them a moment to come up.
    pub(super) async fn take_for_check(client: &Client) -> Result<Self, Error> {
        let deadline = Instant::now() + LINK_GRACE;
        loop {
            let survey = Self::take(client).await?;
            if !survey.has_only_link_faults() || Instant::now() >= deadline {
                return Ok(survey);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Describes the cluster's faults; `None` if it is healthy.
    pub(super) fn faults(&self) -> Option<String> {
        join(health::faults(&self.topology).into_iter().chain(self.health_faults().map(|fault| fault.text)))
    }

    /// Returns why this node, or else an arbitrary one, may not be stopped. A node's own faults do not count against
    /// it, because the quorum that remains does not include it.
    pub(super) fn shutdown_blocker(&self, stopped: Option<NodeId>) -> Option<String> {
        let is_stopped = |node: &NodeId| Some(*node) == stopped;
        let mut topology = self.topology.clone();
        if let Some(node) = topology.nodes.iter_mut().find(|node| is_stopped(&node.id)) {
            (node.reachable, node.low_on_disk) = (true, false);
        }
        for shard in &mut topology.shards {
            shard.behind.retain(|node| !is_stopped(node));
        }
        let remaining = self.health_faults().filter(|fault| !fault.nodes.iter().any(is_stopped));
        join(remaining.map(|fault| fault.text).chain(topology.shutdown_blocker()))
    }

    /// Returns the nodes that have a fault, any one of which may be stopped.
    pub(super) fn stoppable_faulty_nodes(&self) -> Vec<NodeId> {
        // Such a node must be involved in every fault, so the nodes of the first fault are the only candidates.
        let candidates = self.health_faults().take(1).flat_map(|fault| fault.nodes);
        candidates.filter(|node| self.shutdown_blocker(Some(*node)).is_none()).collect()
    }

    /// Returns the verdict on a node, unless it is unreachable or unknown.
    pub(super) fn verdict(&self, node: NodeId) -> Option<Verdict> {
        let is_reachable = self.topology.node(node)?.reachable;
        self.health.node(node).filter(|_| is_reachable).map(|node| node.verdict)
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.node_findings().chain(self.link_findings())
    }

    fn health_faults(&self) -> impl Iterator<Item = Finding> {
        self.findings().filter(|finding| finding.is_fault)
    }

    fn has_only_link_faults(&self) -> bool {
        health::faults(&self.topology).is_none()
            && self.node_findings().all(|finding| !finding.is_fault)
            && self.link_findings().any(|finding| finding.is_fault)
    }

    fn node_findings(&self) -> impl Iterator<Item = Finding> {
        self.health.nodes.iter().filter(|node| self.verdict(node.id).is_some()).filter_map(node_finding)
    }

    /// Returns a finding for each pair of running nodes whose link is not up. Of two reports, the worse one counts.
    fn link_findings(&self) -> impl Iterator<Item = Finding> {
        let is_running = |node| self.verdict(node).is_some_and(|verdict| verdict != Verdict::Down);
        let mut pairs = BTreeMap::<[NodeId; 2], (bool, Option<NodeId>)>::new();
        for node in self.health.nodes.iter().filter(|node| is_running(node.id)) {
            for link in node.links.iter().filter(|link| link.state != LinkState::Up && is_running(link.peer))
            {
                let (is_down, relay) =
                    pairs.entry([node.id.min(link.peer), node.id.max(link.peer)]).or_default();
                *is_down |= link.state == LinkState::Down;
                *relay = relay.or(link.relay);
            }
        }
        pairs.into_iter().map(|([one, other], (is_down, relay))| {
            let what =
                if is_down { "cannot reach each other" } else { "have a link that loses or delays packets" };
            let relay = relay.map(|relay| format!(" (node {relay} relays)")).unwrap_or_default();
            let text = format!("nodes {one} and {other} {what}{relay}");
            Finding { text, nodes: vec![one, other], is_fault: is_down }
        })
    }
}

fn node_finding(node: &NodeHealth) -> Option<Finding> {
    let NodeHealth { id, description, .. } = node;
    let why = if description.is_empty() { String::new() } else { format!(": {description}") };
    let text = match node.verdict {
        Verdict::Down => format!("a quorum has lost contact with node {id}"),
        Verdict::Sick => format!("node {id} is sick{why}"),
        _ if !why.is_empty() => format!("node {id}{why}"),
        Verdict::Recovering => {
            let left = output::span(Duration::from_secs(node.probation_left.as_secs().max(1)));
            format!("node {id} is recovering: it gets no leaders until it has been well for another {left}")
        }
        _ => return None,
    };
    // Stalled disks and wrong clocks are faults even if so many nodes have them that none counts as sick.
    let is_fault = matches!(node.verdict, Verdict::Sick | Verdict::Down)
        || node.symptoms.iter().any(|symptom| matches!(symptom, Symptom::DiskStalled | Symptom::WrongClock));
    Some(Finding { text, nodes: vec![*id], is_fault })
}

fn join(reasons: impl Iterator<Item = String>) -> Option<String> {
    reasons.reduce(|all, reason| format!("{all}; {reason}"))
}

#[cfg(test)]
mod tests {
    use skein_proto::broker;

    use super::*;
    use crate::cluster::nodes::{leaders, takers};

    /// Three healthy nodes, and a shard that node 1 leads. Each node's links are sorted by peer.
    fn healthy() -> Survey {
        let ids = [1, 2, 3];
        let nodes =
            ids.map(|node_id| broker::Node { node_id, reachable: true, ..Default::default() }).to_vec();
        let shards =
            vec![broker::Shard { leader_node_id: 1, replica_node_ids: ids.to_vec(), ..Default::default() }];
        let topology = broker::Topology { answering_node_id: 1, nodes, shards, ..Default::default() };
        let nodes = ids.map(|node_id| {
            let peers = ids.into_iter().filter(|peer| *peer != node_id);
            let links = peers.map(|node_id| broker::LinkHealth { node_id, ..Default::default() }).collect();
            broker::NodeHealth { node_id, links, ..Default::default() }
        });
        let health = broker::GetHealthResponse { answering_node_id: 1, nodes: nodes.to_vec() };
        Survey { topology: topology.into(), health: health.into() }
    }

    fn afflict(node: &mut NodeHealth, verdict: Verdict, symptom: Symptom) {
        (node.verdict, node.symptoms, node.description) = (verdict, vec![symptom], symptom.name().to_owned());
    }

    fn stoppable(survey: &Survey) -> Vec<u64> {
        (1..=3).filter(|node| survey.shutdown_blocker(Some(NodeId::new(*node))).is_none()).collect()
    }

    #[test]
    fn a_sick_node_gets_no_leaders_and_is_the_only_one_that_may_stop() {
        let mut survey = healthy();
        afflict(&mut survey.health.nodes[1], Verdict::Sick, Symptom::CpuStarved);
        assert_eq!(survey.faults().unwrap(), "node 2 is sick: cpu_starved");
        assert_eq!(survey.shutdown_blocker(None), survey.faults());
        assert_eq!(takers(&survey), [1, 3].map(NodeId::new).into());
        survey.topology.shards[0].behind.push(NodeId::new(2));
        assert_eq!(stoppable(&survey), [2]);
        survey.topology.shards[0].behind.push(NodeId::new(3));
        assert!(stoppable(&survey).is_empty());
    }

    #[test]
    fn without_a_sick_node_only_stalled_disks_are_faults() {
        let mut survey = healthy();
        afflict(&mut survey.health.nodes[0], Verdict::Serving, Symptom::CpuStarved);
        survey.health.nodes[1].verdict = Verdict::Recovering;
        survey.health.nodes[2].links[0].state = LinkState::Lossy;
        assert_eq!(
            (survey.findings().count(), survey.faults(), survey.shutdown_blocker(None)),
            (3, None, None)
        );
        for node in &mut survey.health.nodes[1..] {
            afflict(node, Verdict::Serving, Symptom::DiskStalled);
        }
        assert_eq!(survey.faults().unwrap(), "node 2: disk_stalled; node 3: disk_stalled");
        assert!(stoppable(&survey).is_empty());
    }

    #[test]
    fn a_broken_link_is_named_once_and_its_relay_may_not_stop() {
        let mut survey = healthy();
        survey.health.nodes[1].links[1].relay = Some(NodeId::new(1));
        assert_eq!(survey.faults(), None, "a relay outlasts the fault");
        survey.health.nodes[1].links[1].state = LinkState::Down;
        survey.health.nodes[2].links[1].state = LinkState::Lossy;
        assert_eq!(survey.faults().unwrap(), "nodes 2 and 3 cannot reach each other (node 1 relays)");
        assert!(survey.has_only_link_faults());
        assert_eq!(stoppable(&survey), [2, 3]);
        assert_eq!(survey.stoppable_faulty_nodes(), [2, 3].map(NodeId::new));
        survey.topology.nodes[2].reachable = false;
        assert_eq!((survey.findings().count(), stoppable(&survey)), (0, vec![3]), "a dead node has no links");
    }

    #[test]
    fn a_shard_is_left_to_its_preferred_leader_while_that_may_lead() {
        let placed = [broker::ShardPlacement { preferred_leader_node_id: 2, ..Default::default() }];
        let is_movable = |survey: &Survey| {
            leaders(&survey.topology, &placed, &takers(survey)).values().any(|led| !led.successors.is_empty())
        };
        let mut survey = healthy();
        assert!(!is_movable(&survey));
        survey.topology.nodes[1].drained = true;
        assert!(is_movable(&survey));
    }

    #[test]
    fn older_nodes_are_judged_by_the_topology() {
        let survey = Survey { health: ClusterHealth::default(), ..healthy() };
        assert_eq!((survey.faults(), survey.shutdown_blocker(None), takers(&survey).len()), (None, None, 3));
    }
}
