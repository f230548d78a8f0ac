//! Makes the same call on all other nodes of the cluster.

use std::time::Duration;

use futures::future;
use skein_node_env::watches::ReadWatch as _;
use skein_node_service_base::{
    NodeHandles, RequestContext, forwarding::Call, health::SICK_ANSWER_WAIT, router::Router,
};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

/// How long a node may take to answer: less than the 1.6 s that `skein` waits for the node that asks.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(1_200);

/// Returns each other node from `first` on with its answer. One that is down, refuses or is too old has none.
pub async fn ask_others<R: Call + Clone>(
    handles: &NodeHandles,
    router: &Router,
    context: &RequestContext,
    first: NodeId,
    request: &R,
) -> Vec<(NodeId, Option<R::Response>)> {
    let nodes: Vec<NodeId> = handles.connections.members().current().keys().copied().collect();
    let ask = |node: NodeId| async move {
        let is_reachable = handles.sightings.current().reachable.contains(&node);
        if !is_reachable {
            return (node, None);
        }
        let remote = router.remote(node, ShardId::CATALOG);
        let answer = time::timeout(ANSWER_WAIT_MAX, remote.call(context, request.clone()));
        let answer = router.health().unless_sick(node, SICK_ANSWER_WAIT, Box::pin(answer)).await;
        (node, answer.and_then(|answer| answer.ok()?.ok()))
    };
    let asked: Vec<_> =
        nodes.into_iter().filter(|node| *node >= first && *node != handles.node).map(ask).collect();
    future::join_all(asked).await
}
