//! The health of the cluster as this node sees it: what leadership, listeners and monitoring act on.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use skein_proto::ids::NodeId;

/// Something that is wrong with a running node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// A write to its log has waited too long for the disk.
    DiskStalled,
    /// It is paused again and again, or gets too little CPU time.
    CpuStarved,
    /// The links that it needs for a quorum lose or delay packets.
    PoorNetwork,
    /// A replica has been far behind its leader for a while. This alone does not make a node sick.
    Lagging,
    /// A quorum of the catalog's voters has fallen silent, and may be serving without it.
    Isolated,
    /// Its system clock is far from the cluster's time, which it uses instead.
    WrongClock,
}

/// The cluster's verdict on a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Verdict {
    /// It serves. It may have symptoms, if no quorum of other nodes is better off.
    #[default]
    Serving,
    /// It was sick or silent. It serves clients, but leaders are not balanced onto it yet.
    Recovering,
    /// It gives its shards away, and is not ready.
    Sick,
    /// A quorum has lost contact with it.
    Down,
}

/// Whether this node closes its clients' connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Shedding {
    /// It keeps them.
    #[default]
    None,
    /// It can serve, but other nodes are much faster. Clients that know another node should go there.
    Advisory,
    /// It cannot serve: it is isolated, or its disk has stopped.
    Mandatory,
}

/// The state of the direct link between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    /// It works in both directions.
    Up,
    /// It loses or delays packets.
    Lossy,
    /// Nothing gets through, in one direction or in both.
    Down,
}

/// One node's link to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkHealth {
    /// The state of the direct link.
    pub state: LinkState,
    /// The node that relays calls instead. It goes on for a while after the link is up again.
    pub relay: Option<NodeId>,
    /// The shortest recent round trip; zero before the first one.
    pub round_trip: Duration,
}

/// The health of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The cluster's verdict on it.
    pub verdict: Verdict,
    /// How much longer a recovering node must stay well.
    pub probation_left: Duration,
    /// Whether the fields below are known. They are not without a direct link, or if the node runs an older release.
    pub is_reporting: bool,
    /// Its symptoms.
    pub symptoms: BTreeSet<Symptom>,
    /// The age of the oldest unsynced write of its log.
    pub write_age: Duration,
    /// Its links to the other nodes, except those of an older release.
    pub links: BTreeMap<NodeId, LinkHealth>,
}

/// The health of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterHealth {
    /// Every member, including this node. Empty while this node starts.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
    /// Whether this node sends its clients away.
    pub shedding: Shedding,
    /// How long each peer may now be silent before this node counts the link as down.
    pub timeouts: BTreeMap<NodeId, Duration>,
}

impl ClusterHealth {
    /// Returns the verdict on a node. An unknown node counts as serving.
    pub fn verdict(&self, node: NodeId) -> Verdict {
        self.nodes.get(&node).map(|health| health.verdict).unwrap_or_default()
    }

    /// Returns the nodes with this verdict.
    pub fn with_verdict(&self, verdict: Verdict) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().filter(|node| self.verdict(*node) == verdict).collect()
    }

    /// Whether a node is known to have a symptom.
    pub fn has(&self, node: NodeId, symptom: Symptom) -> bool {
        self.nodes.get(&node).is_some_and(|health| health.symptoms.contains(&symptom))
    }

    /// Returns a node's symptoms as text, such as "its disk is stalled". Empty if it has none.
    pub fn describe(&self, node: NodeId) -> String {
        let symptoms = self.nodes.get(&node).into_iter().flat_map(|health| &health.symptoms);
        symptoms.map(Symptom::to_string).collect::<Vec<_>>().join(", and ")
    }
}

impl fmt::Display for Symptom {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::DiskStalled => "its disk is stalled",
            Self::CpuStarved => "it gets too little CPU time",
            Self::PoorNetwork => "its network loses or delays packets",
            Self::Lagging => "its replicas are far behind",
            Self::Isolated => "it reaches no quorum",
            Self::WrongClock => "its clock differs from the other nodes' clocks",
        })
    }
}
