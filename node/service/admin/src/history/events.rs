//! Turns successive views of the cluster into a bounded list of events.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::{ClusterHealth, LinkState, Verdict};
use skein_node_service_base::NodeHandles;
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{ClusterEvent, EventSeverity as Severity, ListEventsResponse},
};

/// The most events that are kept: those of about fifty failovers.
const EVENTS_MAX: usize = 500;

/// How long a fault must last to be an event. The links of a node that stops or starts are down for a moment.
const FAULT_MS_MIN: u64 = 900;

/// The cluster at one moment.
#[derive(Default)]
pub(super) struct View {
    members: BTreeSet<NodeId>,
    reachable: BTreeSet<NodeId>,
    leaders: BTreeMap<ShardId, NodeId>,
    faults: BTreeMap<Subject, (Severity, String)>,
}

/// Something that can have a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Node(NodeId),
    Disk(NodeId),
    Link(NodeId, NodeId),
}

pub(super) struct EventLog {
    node: NodeId,
    since_ms: u64,
    /// Newest first.
    events: VecDeque<ClusterEvent>,
    /// Whether each member is reachable. `None` until it first is: this node has yet to connect to it.
    members: BTreeMap<NodeId, Option<bool>>,
    /// The last known leaders.
    leaders: BTreeMap<ShardId, NodeId>,
    /// When each fault began, and the text of its last event, if any.
    faults: BTreeMap<Subject, (u64, Option<String>)>,
}

impl View {
    pub(super) fn of(handles: &NodeHandles) -> Self {
        let members = handles.connections.members().current().keys().copied().collect();
        let peers = handles.sightings.current().clone();
        let mut faults = faults_of(&handles.connections.health().current());
        let own_disk = handles.disk.current().is_low.then_some(handles.node);
        for node in peers.low_on_disk.into_iter().chain(own_disk) {
            faults.insert(Subject::Disk(node), (Severity::Warning, format!("Node {node} is low on disk")));
        }
        let leaders = handles
            .groups
            .iter()
            .filter_map(|group| Some((group.shard(), group.leadership().current().leader?)));
        Self { members, reachable: peers.reachable, leaders: leaders.collect(), faults }
    }
}

impl EventLog {
    pub(super) fn new(node: NodeId, since_ms: u64) -> Self {
        let (events, members, leaders, faults) = Default::default();
        let mut log = Self { node, since_ms, events, members, leaders, faults };
        log.note(since_ms, Severity::Info, format!("Node {node} started"));
        log
    }

    pub(super) fn list(&self, from_ms: u64) -> ListEventsResponse {
        let events = self.events.iter().filter(|event| event.at_ms >= from_ms).cloned().collect();
        ListEventsResponse { events, observer_node_id: self.node.get(), since_ms: self.since_ms }
    }

    pub(super) const fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// Adds another node's events from before this log begins.
    pub(super) fn add_earlier(&mut self, other: ListEventsResponse) {
        let since_ms = self.since_ms;
        self.events.extend(other.events.into_iter().filter(|event| event.at_ms < since_ms));
        self.events.truncate(EVENTS_MAX);
        self.since_ms = since_ms.min(other.since_ms);
    }

    pub(super) fn observe(&mut self, view: &View, now_ms: u64) {
        self.compare_members(view, now_ms);
        self.compare_faults(view, now_ms);
        self.compare_leaders(view, now_ms);
    }

    fn compare_members(&mut self, view: &View, now_ms: u64) {
        let before = mem::take(&mut self.members);
        for node in &view.members {
            let (was, is_reachable) = (before.get(node).copied(), view.reachable.contains(node));
            match (was, is_reachable) {
                (None, _) if !before.is_empty() => {
                    self.note(now_ms, Severity::Good, format!("Node {node} joined"));
                }
                (Some(Some(true)), false) => {
                    self.note(now_ms, Severity::Error, format!("Node {node} became unreachable"));
                }
                (Some(Some(false)), true) => {
                    self.note(now_ms, Severity::Good, format!("Node {node} is back"));
                }
                _ => {}
            }
            self.members.insert(*node, (is_reachable || was.flatten().is_some()).then_some(is_reachable));
        }
        for node in before.keys().filter(|node| !view.members.contains(node)) {
            self.note(now_ms, Severity::Warning, format!("Node {node} left the cluster"));
        }
    }

    /// Nothing is known about an unreachable node, so its faults neither begin nor are reported as mended.
    fn compare_faults(&mut self, view: &View, now_ms: u64) {
        let mut before = mem::take(&mut self.faults);
        for (subject, (severity, text)) in
            view.faults.iter().filter(|(subject, _)| subject.is_reachable(view))
        {
            let (began_ms, mut reported) = before.remove(subject).unwrap_or((now_ms, None));
            if now_ms.abs_diff(began_ms) >= FAULT_MS_MIN && reported.as_ref() != Some(text) {
                self.note(now_ms, *severity, text.clone());
                reported = Some(text.clone());
            }
            self.faults.insert(*subject, (began_ms, reported));
        }
        for (subject, (_, reported)) in before {
            if reported.is_some() && subject.is_reachable(view) {
                self.note(now_ms, Severity::Good, subject.recovery());
            }
        }
    }

    fn compare_leaders(&mut self, view: &View, now_ms: u64) {
        let mut moves: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (shard, to) in &view.leaders {
            if let Some(from) = self.leaders.insert(*shard, *to).filter(|from| from != to) {
                moves.entry((from, to)).or_default().push(shard.to_string());
            }
        }
        for ((from, to), shards) in moves {
            let (noun, ids) = (if shards.len() == 1 { "shard" } else { "shards" }, shards.join(", "));
            self.note(
                now_ms,
                Severity::Info,
                format!("The lead of {noun} {ids} moved from node {from} to node {to}"),
            );
        }
    }

    fn note(&mut self, at_ms: u64, severity: Severity, text: String) {
        self.events.push_front(ClusterEvent { at_ms, severity: severity.into(), text });
        self.events.truncate(EVENTS_MAX);
    }
}

impl Subject {
    fn is_reachable(self, view: &View) -> bool {
        match self {
            Self::Node(node) | Self::Disk(node) => view.reachable.contains(&node),
            Self::Link(one, other) => view.reachable.contains(&one) && view.reachable.contains(&other),
        }
    }

    fn recovery(self) -> String {
        match self {
            Self::Node(node) => format!("Node {node} is well again"),
            Self::Disk(node) => format!("Node {node} has enough disk space again"),
            Self::Link(one, other) => format!("The link between nodes {one} and {other} works again"),
        }
    }
}

fn faults_of(health: &ClusterHealth) -> BTreeMap<Subject, (Severity, String)> {
    let (mut faults, mut links) = (BTreeMap::new(), BTreeMap::<_, bool>::new());
    for (&id, node) in &health.nodes {
        let fault = match (node.verdict == Verdict::Sick, health.describe(id).as_str()) {
            (false, "") => None,
            (false, symptoms) => Some((Severity::Warning, format!("Node {id}: {symptoms}"))),
            (true, "") => Some((Severity::Error, format!("Node {id} is sick"))),
            (true, symptoms) => Some((Severity::Error, format!("Node {id} is sick: {symptoms}"))),
        };
        faults.extend(fault.map(|fault| (Subject::Node(id), fault)));
        // Both ends report a link, and the worse report counts.
        for (&peer, link) in node.links.iter().filter(|(_, link)| link.state != LinkState::Up) {
            *links.entry((id.min(peer), id.max(peer))).or_default() |= link.state == LinkState::Down;
        }
    }
    for ((one, other), is_down) in links {
        let what =
            if is_down { "cannot reach each other" } else { "have a link that loses or delays packets" };
        faults.insert(
            Subject::Link(one, other),
            (Severity::Warning, format!("Nodes {one} and {other} {what}")),
        );
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1 and 2, of which the first `reachable` are, and two shards.
    fn view(reachable: u64, leader: Option<u64>, is_sick: bool) -> View {
        let fault = (Subject::Node(NodeId::new(2)), (Severity::Error, "sick".to_owned()));
        View {
            members: (1..=2).map(NodeId::new).collect(),
            reachable: (1..=reachable).map(NodeId::new).collect(),
            leaders: (0..2).filter_map(|shard| Some((ShardId::new(shard), NodeId::new(leader?)))).collect(),
            faults: is_sick.then_some(fault).into_iter().collect(),
        }
    }

    /// Observes one view a second, and returns the events, oldest first.
    fn events(views: impl IntoIterator<Item = View>) -> Vec<String> {
        let mut log = EventLog::new(NodeId::new(1), 0);
        (1..).zip(views).for_each(|(second, view)| log.observe(&view, second * 1_000));
        log.list(1).events.into_iter().rev().map(|event| event.text).collect()
    }

    #[test]
    fn a_failover_makes_events_and_a_start_makes_none() {
        let states = [(1, None), (2, Some(2)), (1, None), (1, Some(1)), (2, Some(1))];
        assert_eq!(
            events(states.map(|(reachable, leader)| view(reachable, leader, false))),
            [
                "Node 2 became unreachable",
                "The lead of shards 0, 1 moved from node 2 to node 1",
                "Node 2 is back"
            ]
        );
        assert_eq!(events((0..600).map(|turn| view(1 + turn % 2, None, false))).len(), EVENTS_MAX);
    }

    #[test]
    fn a_lasting_fault_is_reported_once_and_a_death_does_not_mend_it() {
        let sickness =
            [true, false, true, true, true, false, true, true].map(|is_sick| view(2, None, is_sick));
        assert_eq!(
            events(sickness.into_iter().chain([view(1, None, false)])),
            ["sick", "Node 2 is well again", "sick", "Node 2 became unreachable"]
        );
    }

    #[test]
    fn a_restarted_node_gets_each_earlier_event_once() {
        let (mut old, mut restarted) = (EventLog::new(NodeId::new(1), 10), EventLog::new(NodeId::new(2), 30));
        old.note(20, Severity::Info, "before".to_owned());
        old.note(40, Severity::Info, "after".to_owned());
        restarted.add_earlier(old.list(0));
        restarted.add_earlier(old.list(0));
        let texts: Vec<_> = restarted.list(0).events.into_iter().map(|event| event.text).collect();
        assert_eq!(texts, ["Node 2 started", "before", "Node 1 started"]);
        assert_eq!(restarted.since_ms(), 10);
    }
}
