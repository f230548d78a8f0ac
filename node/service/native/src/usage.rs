//! The uptime, memory and dropped messages of each node's process, for RabbitMQ's management API.

use std::collections::BTreeMap;

use skein_node_core::broker::Role;
use skein_node_env::{clock::millis, process, tasks::boxed};
use skein_node_peer::forward::{NodeUsage, NodeUsageRequest};
use skein_node_service_admin::ask_others;
use skein_node_service_base::{Error, NodeHandles, RequestContext, guard::Rights};
use skein_node_service_writer::UNROUTED;
use skein_proto::ids::NodeId;

use crate::NativeService;

impl NativeService {
    /// Returns the usage of each node that answers; of none, unless the caller has the role `monitor`.
    ///
    /// # Errors
    /// When the caller is not logged in.
    #[doc(hidden)]
    #[boxed]
    pub async fn usage_of_nodes(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<NodeId, NodeUsage>, Error> {
        let (handles, guard) = (&self.parts.handles, &self.parts.guard);
        let serve = async |request: NodeUsageRequest| {
            if !Rights::of(context, &guard.access()).has(Role::Monitor) {
                return Ok(BTreeMap::new());
            }
            let others = ask_others(handles, &self.parts.router, context, NodeId::new(0), &request).await;
            let answered = others.into_iter().filter_map(|(node, usage)| Some((node, usage?)));
            Ok(answered.chain([(handles.node, usage_here(handles))]).collect())
        };
        guard.unary(context, "NodeUsage", NodeUsageRequest {}, serve).await
    }
}

pub(crate) fn usage_here(handles: &NodeHandles) -> NodeUsage {
    NodeUsage {
        uptime_ms: millis(handles.clock.monotonic()),
        resident_bytes: process::resident_bytes().unwrap_or_default(),
        memory_limit_bytes: skein_node_config::memory_limit_bytes() as u64,
        unrouted_total: UNROUTED.total(),
    }
}
