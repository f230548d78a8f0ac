//! Reports the health of nodes and links as this node sees it.

use std::sync::Arc;

use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::{LinkHealth, LinkState, Symptom, Verdict};
use skein_node_service_base::{Error, NodeHandles, RequestContext};
use skein_proto::{
    ids::NodeId,
    schema::node::{self as wire, GetHealthRequest, GetHealthResponse},
};

/// Answers from memory, so that it works during the faults that it reports.
pub struct HealthAdmin {
    handles: Arc<NodeHandles>,
}

impl HealthAdmin {
    pub fn new(handles: &Arc<NodeHandles>) -> Self {
        Self { handles: Arc::clone(handles) }
    }

    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetHealthRequest,
    ) -> Result<GetHealthResponse, Error> {
        let GetHealthRequest {} = request;
        context.until_deadline(async { Ok(self.describe()) }).await
    }

    fn describe(&self) -> GetHealthResponse {
        let health = self.handles.connections.health().current().clone();
        let nodes = health.nodes.iter().map(|(id, node)| wire::NodeHealth {
            node_id: id.get(),
            verdict: verdict(node.verdict).into(),
            probation_left_ms: node.probation_left.as_millis().try_into().unwrap_or(u64::MAX),
            reporting: node.is_reporting,
            symptoms: node.symptoms.iter().map(|found| symptom(*found).into()).collect(),
            description: health.describe(*id),
            write_age_ms: node.write_age.as_millis().try_into().unwrap_or(u64::MAX),
            links: node.links.iter().map(|(peer, health)| link(*peer, health)).collect(),
        });
        GetHealthResponse { answering_node_id: self.handles.node.get(), nodes: nodes.collect() }
    }
}

fn verdict(verdict: Verdict) -> wire::Verdict {
    match verdict {
        Verdict::Serving => wire::Verdict::Serving,
        Verdict::Recovering => wire::Verdict::Recovering,
        Verdict::Sick => wire::Verdict::Sick,
        Verdict::Down => wire::Verdict::Down,
    }
}

fn symptom(symptom: Symptom) -> wire::Symptom {
    match symptom {
        Symptom::DiskStalled => wire::Symptom::DiskStalled,
        Symptom::CpuStarved => wire::Symptom::CpuStarved,
        Symptom::PoorNetwork => wire::Symptom::PoorNetwork,
        Symptom::Lagging => wire::Symptom::Lagging,
        Symptom::Isolated => wire::Symptom::Isolated,
        Symptom::WrongClock => wire::Symptom::WrongClock,
    }
}

fn link(peer: NodeId, link: &LinkHealth) -> wire::LinkHealth {
    let state = match link.state {
        LinkState::Up => wire::LinkState::Up,
        LinkState::Lossy => wire::LinkState::Lossy,
        LinkState::Down => wire::LinkState::Down,
    };
    wire::LinkHealth {
        node_id: peer.get(),
        state: state.into(),
        relay_node_id: link.relay.map_or(0, NodeId::get),
        round_trip_us: link.round_trip.as_micros().try_into().unwrap_or(u64::MAX),
    }
}
