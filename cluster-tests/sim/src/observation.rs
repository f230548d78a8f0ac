//! What the simulator sees of a cluster, for the assertions of scripted tests. Each is a line of JSON in the timeline.

use serde::{Deserialize, Serialize};
use skein_proto::broker::GetPlacementResponse;

use crate::trace;

const PREFIX: &str = "observed: ";

/// A line of the timeline.
#[derive(Debug, Serialize, Deserialize)]
pub enum Observation {
    /// Noted whenever it changes.
    Placement(ObservedPlacement),
    /// Noted for each node just before a fault ends.
    Log(ObservedLog),
}

/// The placement, as the clients are told.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedPlacement {
    /// Whether the planner has made a layout.
    pub is_planned: bool,
    /// The leader of each shard, beginning with the catalog. 0 stands for none.
    pub leaders: Vec<u64>,
    /// The voters of each message shard.
    pub voters: Vec<Vec<u64>>,
    /// The nodes that count as dead.
    pub dead: Vec<u64>,
    /// For each replica that is not rebuilt, the name of the obstacle.
    pub obstacles: Vec<String>,
    /// How many more nodes may fail.
    pub node_failures_tolerated: u32,
    /// Whether any one zone may fail.
    pub survives_zone_loss: bool,
}

/// The size of a node's log.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ObservedLog {
    /// The node.
    pub node: u8,
    /// How many segments it has, with its spares.
    pub segments: u64,
    /// How many segments it has ever begun.
    pub segments_begun: u64,
}

impl Observation {
    /// Reads a line of the timeline, after its time.
    ///
    /// # Panics
    /// If the line is marked as an observation, but has none.
    pub fn parse(text: &str) -> Option<Self> {
        Some(serde_json::from_str(text.strip_prefix(PREFIX)?).expect("the simulator has written this"))
    }

    pub(crate) fn note(&self) {
        trace::note(format!("{PREFIX}{}", serde_json::json!(self)));
    }
}

impl From<&GetPlacementResponse> for ObservedPlacement {
    fn from(plan: &GetPlacementResponse) -> Self {
        let tolerance = plan.tolerance.clone().unwrap_or_default();
        Self {
            is_planned: plan.layout_version > 0,
            leaders: plan.shards.iter().map(|shard| shard.leader_node_id).collect(),
            voters: plan.shards.iter().skip(1).map(|shard| shard.voter_node_ids.clone()).collect(),
            dead: plan.nodes.iter().filter(|node| node.dead).map(|node| node.node_id).collect(),
            obstacles: plan.blocked_repairs.iter().map(|repair| format!("{:?}", repair.obstacle())).collect(),
            node_failures_tolerated: tolerance.node_failures,
            survives_zone_loss: tolerance.survives_zone_loss,
        }
    }
}
