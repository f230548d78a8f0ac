//! The health of nodes, and of the links between them.

use std::time::Duration;

use skein_proto::{
    ids::NodeId,
    schema::broker::{self, Reason, health_client::HealthClient},
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
    topology::node_id,
};

/// The health of all nodes, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The nodes that have joined, by id.
    pub nodes: Vec<NodeHealth>,
}

/// The health of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The node.
    pub id: NodeId,
    /// The cluster's verdict on it.
    pub verdict: Verdict,
    /// How much longer a recovering node must stay healthy.
    pub probation_left: Duration,
    /// Whether the fields below are known. They are not if the node that answered has no direct link to this one, or
    /// if this one runs an older release.
    pub is_reporting: bool,
    /// Its symptoms.
    pub symptoms: Vec<Symptom>,
    /// The symptoms as text, including any that this library does not know. Empty if there are none.
    pub description: String,
    /// The age of the oldest unsynced write of its log.
    pub write_age: Duration,
    /// Its links to the other nodes.
    pub links: Vec<LinkHealth>,
}

/// One node's link to another.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkHealth {
    /// The node at the other end.
    pub peer: NodeId,
    /// The state of the direct link.
    pub state: LinkState,
    /// The node that relays the traffic instead. Relaying continues for a while after the link is up again.
    pub relay: Option<NodeId>,
    /// The shortest recent round trip; zero before the first one.
    pub round_trip: Duration,
}

/// The cluster's verdict on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// It serves. It may have symptoms, if no quorum of other nodes is healthier.
    Serving,
    /// It was sick or unresponsive. It serves clients, but leaders are not balanced onto it yet.
    Recovering,
    /// It transfers its shards to other nodes, and is not ready.
    Sick,
    /// A quorum has lost contact with it.
    Down,
}

/// Something that is wrong with a running node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Symptom {
    /// A write to its log has waited too long for the disk.
    DiskStalled,
    /// It is paused again and again, or gets too little CPU time.
    CpuStarved,
    /// The links that it needs for a quorum lose or delay packets.
    PoorNetwork,
    /// A replica has been far behind its leader for a while. This alone does not make a node sick.
    Lagging,
    /// It reaches no quorum.
    Isolated,
    /// Its system clock is far from the other nodes' clocks, whose time it uses instead.
    WrongClock,
}

/// The state of the direct link between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkState {
    /// It works in both directions.
    Up,
    /// It loses or delays packets.
    Lossy,
    /// Nothing gets through, in one direction or in both.
    Down,
}

impl Client {
    /// Asks a node for the health of all nodes and links.
    ///
    /// # Errors
    /// When no node answers within the request timeout, or the node is too old ([`Reason::NodeTooOld`]).
    pub async fn health(&self) -> Result<ClusterHealth, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            HealthClient::new(channel).get_health(broker::GetHealthRequest {}).await
        });
        match answer.await {
            Ok(answer) => Ok(ClusterHealth::from_wire(answer)),
            Err(error) if error.cause().code == Code::Unimplemented => {
                let sentence = "the node runs a version that does not report health; upgrade every node";
                Err(Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence)))
            }
            Err(error) => Err(error),
        }
    }
}

impl ClusterHealth {
    /// Returns the health of the node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&NodeHealth> {
        self.nodes.iter().find(|node| node.id == id)
    }

    fn from_wire(wire: broker::GetHealthResponse) -> Self {
        Self { nodes: wire.nodes.into_iter().map(NodeHealth::from_wire).collect() }
    }
}

impl From<skein_proto::broker::GetHealthResponse> for ClusterHealth {
    fn from(released: skein_proto::broker::GetHealthResponse) -> Self {
        Self::from_wire(released.into())
    }
}

impl NodeHealth {
    fn from_wire(wire: broker::NodeHealth) -> Self {
        Self {
            id: NodeId::new(wire.node_id),
            verdict: match wire.verdict() {
                broker::Verdict::Serving | broker::Verdict::Unspecified => Verdict::Serving,
                broker::Verdict::Recovering => Verdict::Recovering,
                broker::Verdict::Sick => Verdict::Sick,
                broker::Verdict::Down => Verdict::Down,
            },
            probation_left: Duration::from_millis(wire.probation_left_ms),
            is_reporting: wire.reporting,
            symptoms: wire.symptoms().filter_map(Symptom::from_wire).collect(),
            description: wire.description,
            write_age: Duration::from_millis(wire.write_age_ms),
            links: wire.links.into_iter().map(LinkHealth::from_wire).collect(),
        }
    }
}

impl LinkHealth {
    fn from_wire(wire: broker::LinkHealth) -> Self {
        Self {
            peer: NodeId::new(wire.node_id),
            state: match wire.state() {
                broker::LinkState::Up | broker::LinkState::Unspecified => LinkState::Up,
                broker::LinkState::Lossy => LinkState::Lossy,
                broker::LinkState::Down => LinkState::Down,
            },
            relay: node_id(wire.relay_node_id),
            round_trip: Duration::from_micros(wire.round_trip_us),
        }
    }
}

impl Verdict {
    /// Returns the name used in JSON and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Recovering => "recovering",
            Self::Sick => "sick",
            Self::Down => "down",
        }
    }
}

impl Symptom {
    /// Returns the name used in JSON and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DiskStalled => "disk_stalled",
            Self::CpuStarved => "cpu_starved",
            Self::PoorNetwork => "poor_network",
            Self::Lagging => "lagging",
            Self::Isolated => "isolated",
            Self::WrongClock => "wrong_clock",
        }
    }

    fn from_wire(wire: broker::Symptom) -> Option<Self> {
        match wire {
            broker::Symptom::Unspecified => None,
            broker::Symptom::DiskStalled => Some(Self::DiskStalled),
            broker::Symptom::CpuStarved => Some(Self::CpuStarved),
            broker::Symptom::PoorNetwork => Some(Self::PoorNetwork),
            broker::Symptom::Lagging => Some(Self::Lagging),
            broker::Symptom::Isolated => Some(Self::Isolated),
            broker::Symptom::WrongClock => Some(Self::WrongClock),
        }
    }
}

impl LinkState {
    /// Returns the name used in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Lossy => "lossy",
            Self::Down => "down",
        }
    }
}
