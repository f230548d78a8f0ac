//! Observations of a cluster, for the assertions of scripted tests. Each is a line of JSON in the timeline.

use serde::{Deserialize, Serialize};
use skein_proto::broker::GetPlacementResponse;

use crate::trace;

const PREFIX: &str = "observed: ";

/// A line of the timeline.
#[derive(Debug, Serialize, Deserialize)]
pub enum Observation {
    /// The placement, recorded whenever it changes.
    Placement(ObservedPlacement),
    /// The size of a node's log, recorded for each node just before a fault ends.
    Log(ObservedLog),
    /// A whole cut that the archive has at the end.
    Cut(ObservedCut),
}

/// The placement, as reported to the clients.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedPlacement {
    /// Whether the planner has made a layout.
    pub is_planned: bool,
    /// The leader of each shard, beginning with the catalog; 0 if the shard has none.
    pub leaders: Vec<u64>,
    /// The voters of each message shard.
    pub voters: Vec<Vec<u64>>,
    /// The nodes that count as dead.
    pub dead: Vec<u64>,
    /// For each replica that is not rebuilt, the name of the obstacle.
    pub obstacles: Vec<String>,
    /// Whether the cluster survives the loss of any one zone.
    pub survives_zone_loss: bool,
}

/// The size of a node's log.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ObservedLog {
    /// The node's id.
    pub node: u8,
    /// The number of segments in the log, including spares.
    pub segments: u64,
    /// The number of segments that the log has ever started.
    pub segments_begun: u64,
}

/// A cut of the archive. Its times count from the start of the run.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ObservedCut {
    /// The instant that it restores.
    pub taken_at_ms: u64,
    /// When it reached the bucket.
    pub stored_at_ms: u64,
    /// The number of all requests to the bucket until then.
    pub request_count: u64,
}

impl Observation {
    /// Parses a line of the timeline, without its timestamp. Returns `None` if the line is not an observation.
    ///
    /// # Panics
    /// If the line is marked as an observation, but is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        Some(serde_json::from_str(text.strip_prefix(PREFIX)?).expect("the simulator writes valid JSON"))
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
            survives_zone_loss: tolerance.survives_zone_loss,
        }
    }
}
