//! What probes and metrics report of this node's health and links.

use skein_node_peer::{ClusterHealth, LinkHealth, LinkState, NodeHealth, Symptom, Verdict};
use skein_proto::ids::NodeId;

use super::scrape::{Kind::Gauge, Scrape};

/// Only its peers call a node down.
const VERDICTS: [(Verdict, &str); 3] =
    [(Verdict::Serving, "serving"), (Verdict::Recovering, "recovering"), (Verdict::Sick, "sick")];

const SYMPTOMS: [(Symptom, &str); 6] = [
    (Symptom::DiskStalled, "disk_stalled"),
    (Symptom::CpuStarved, "cpu_starved"),
    (Symptom::PoorNetwork, "poor_network"),
    (Symptom::Lagging, "lagging"),
    (Symptom::Isolated, "isolated"),
    (Symptom::WrongClock, "wrong_clock"),
];

/// Returns why a node fails its health checks. Symptoms alone do not count: under overload, a load balancer would be
/// left without any node.
pub(super) fn sickness(health: &ClusterHealth, node: NodeId) -> Option<String> {
    match health.verdict(node) {
        Verdict::Serving | Verdict::Recovering => None,
        Verdict::Sick => Some(format!("the node is sick: {}", health.describe(node))),
        Verdict::Down => Some("a quorum has lost contact with the node".to_owned()),
    }
}

/// Adds the metrics of this node's own health, so that each fault appears once.
pub(super) fn add_health(scrape: &mut Scrape, health: &ClusterHealth, node: NodeId) {
    let own = health.nodes.get(&node).cloned().unwrap_or_default();
    let flag = |label, name: &str, is_set: bool| (vec![(label, name.to_owned())], u64::from(is_set));
    let verdicts = VERDICTS.map(|(verdict, name)| flag("verdict", name, own.verdict == verdict));
    scrape.family("skein_node_verdict", Gauge, "1 for the current verdict on this node.", verdicts);
    let symptoms = SYMPTOMS.map(|(symptom, name)| flag("symptom", name, own.symptoms.contains(&symptom)));
    scrape.family("skein_node_symptom", Gauge, "1 while this node has the symptom.", symptoms);
    let help = "How long the oldest unsynced write of the log has waited for the disk.";
    scrape.family("skein_log_unsynced_age_seconds", Gauge, help, [(Vec::new(), own.write_age.as_secs_f64())]);

    let peers = health.nodes.iter().filter(|(peer, _)| **peer != node);
    let down = peers.map(|(peer, seen)| (labels(*peer), u64::from(seen.verdict == Verdict::Down)));
    scrape.family("skein_peer_down", Gauge, "1 when a quorum has lost contact with the other node.", down);
    let timeouts = health.timeouts.iter().map(|(peer, timeout)| (labels(*peer), timeout.as_secs_f64()));
    let help = "How long the other node may now be silent before its link counts as down.";
    scrape.family("skein_link_timeout_seconds", Gauge, help, timeouts);
    add_links(scrape, &own);
}

fn add_links(scrape: &mut Scrape, NodeHealth { links, .. }: &NodeHealth) {
    let mut by_link = |name, help, is_set: fn(&LinkHealth) -> bool| {
        let samples = links.iter().map(|(peer, link)| (labels(*peer), u64::from(is_set(link))));
        scrape.family(name, Gauge, help, samples);
    };
    by_link("skein_link_up", "1 unless the direct link to the other node is down.", |link| {
        link.state != LinkState::Down
    });
    by_link("skein_link_lossy", "1 when the link loses or delays packets.", |link| {
        link.state == LinkState::Lossy
    });
    by_link("skein_link_relayed", "1 when a third node relays the link's traffic.", |link| {
        link.relay.is_some()
    });
    let round_trips = links.iter().map(|(peer, link)| (labels(*peer), link.round_trip.as_secs_f64()));
    scrape.family(
        "skein_link_round_trip_seconds",
        Gauge,
        "The link's shortest recent round trip.",
        round_trips,
    );
}

fn labels(peer: NodeId) -> Vec<(&'static str, String)> {
    vec![("node", peer.to_string())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sick_node_fails_its_checks() {
        let mut health = ClusterHealth::default();
        for (node, verdict) in [(1, Verdict::Serving), (2, Verdict::Recovering), (3, Verdict::Sick)] {
            let starved =
                NodeHealth { verdict, symptoms: [Symptom::CpuStarved].into(), ..NodeHealth::default() };
            health.nodes.insert(NodeId::new(node), starved);
        }
        let why = "the node is sick: it gets too little CPU time".to_owned();
        assert_eq!([1, 2, 3].map(|node| sickness(&health, NodeId::new(node))), [None, None, Some(why)]);
    }
}
