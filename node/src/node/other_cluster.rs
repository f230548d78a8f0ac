//! Stops a node that runs on the data directory of another cluster.
//!
//! Its peers refuse its calls, so it could do them no harm. But it would answer their clients, for the wrong cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::{Connections, PeerHealth, says_other_cluster};
use skein_node_raft::GroupFailure;
use skein_proto::ids::{NodeId, ShardId};
use tokio::{
    sync::{mpsc, watch},
    time,
};

use super::NodeFailure;
use crate::{
    bootstrap::{self, BootstrapError},
    datadir::NodeIdentity,
};

/// How long a start waits for peers that do not answer. The running node asks again.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(300);

const ASK_EVERY: Duration = Duration::from_secs(1);

/// Fails if a majority of the members belongs to one other cluster. One peer of this node's cluster ends the check.
pub(super) async fn check(connections: &Connections, owner: &NodeIdentity) -> Result<(), BootstrapError> {
    let members: Vec<_> = connections.members().current().keys().copied().collect();
    let ask = async |peer: NodeId| {
        let greeted = bootstrap::greet(connections, peer);
        Some((peer, time::timeout(ANSWER_WAIT_MAX, greeted).await.ok()??))
    };
    let mut answers: FuturesUnordered<_> =
        members.iter().copied().filter(|peer| *peer != owner.node()).map(ask).collect();
    let mut counts = BTreeMap::<String, usize>::new();
    while let Some(answer) = answers.next().await {
        let Some((peer, answer)) = answer else { continue };
        let Err(refusal) = answer else { break };
        let Some(theirs) = says_other_cluster(&refusal) else { continue };
        let count = counts.entry(theirs.to_owned()).or_default();
        *count += 1;
        if *count > members.len() / 2 {
            let (theirs, ours) = (theirs.to_owned(), owner.cluster_id.clone());
            return Err(BootstrapError::OtherCluster { peer, theirs, ours });
        }
    }
    Ok(())
}

/// Repeats the check until the node has reached a peer: the others may start later than this one.
pub(super) async fn watch(
    connections: Arc<Connections>,
    owner: NodeIdentity,
    peers: watch::Receiver<PeerHealth>,
    failures: mpsc::UnboundedSender<NodeFailure>,
) {
    let error = loop {
        time::sleep(ASK_EVERY).await;
        let has_peer = peers.current().reachable.len() > 1;
        if has_peer || connections.members().current().len() == 1 {
            return;
        }
        if let Err(error) = check(&connections, &owner).await {
            break error;
        }
    };
    // The receiver is gone if the node is already stopping.
    let _ = failures.send(GroupFailure { shard: ShardId::CATALOG, reason: error.to_string() }.into());
}
