//! Initialises the raft groups of a new cluster. Each founder forms its share of them, and then leads those.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use futures::future;
use skein_node_raft::{GroupFailure, RaftGroup, RaftGroups};
use skein_proto::ids::{NodeId, ShardId};
use tokio::time;

use crate::{
    controller::placed_at_first,
    datadir::{DataDir, NodeIdentity},
};

/// How long a group may have no leader before others than its founder form it: the founder may be lost for good. Much
/// longer than founders take to start.
const FOUNDER_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a founder waits for its first election, and how much longer for each further one.
const FIRST_ELECTION_PAUSE: Duration = Duration::from_millis(100);

/// Forms the groups that are this node's to form, if it may have any. Those that were formed before stay as they are.
pub(super) async fn form_own(owner: &NodeIdentity, groups: &RaftGroups) -> Result<(), GroupFailure> {
    for (shard, nodes) in founded(owner) {
        if let Some(group) = groups.get(shard).filter(|_| founder_of(shard, &nodes) == Some(owner.node())) {
            group.initialize(&nodes).await?;
        }
    }
    Ok(())
}

/// Forms the groups that their founders do not form, and notes in the directory when all have had a leader. Returns
/// only if a group fails.
pub(super) async fn form_rest(dir: &DataDir, owner: &mut NodeIdentity, groups: &RaftGroups) -> GroupFailure {
    let node = owner.node();
    let founded = founded(owner);
    let formed = founded.iter().map(async |(shard, nodes)| {
        let Some(group) = groups.get(*shard) else { return Ok(()) };
        let mut leadership = group.leadership();
        let mut is_led = async || {
            // An error means that the group has stopped, which others notice.
            let led = time::timeout(FOUNDER_WAIT_MAX, leadership.wait_for(|now| now.leader.is_some()));
            tokio::select! {
                biased;
                led = led => led.is_ok(),
                never = keep_campaigning(group), if founder_of(*shard, nodes) == Some(node) => match never {},
            }
        };
        while !is_led().await {
            if nodes.contains(&node) {
                tracing::info!(%shard, founder = ?founder_of(*shard, nodes), "the shard has no leader yet");
                // Does nothing if the group was formed. All replicas begin with the same entry, whoever formed it.
                group.initialize(nodes).await?;
            }
        }
        Ok(())
    });
    if let Err(failure) = future::try_join_all(formed).await {
        return failure;
    }
    if !owner.founders.is_empty() {
        owner.founders.clear();
        if let Err(error) = dir.claim(owner) {
            // It is noted after the next start.
            tracing::warn!(%error, "the data directory does not say that the groups are formed");
        }
    }
    future::pending().await
}

/// The founder's first election fails if it is the first to open the group. It need not wait for its election timeout.
async fn keep_campaigning(group: &RaftGroup) -> Infallible {
    let mut pause = FIRST_ELECTION_PAUSE;
    loop {
        time::sleep(pause).await;
        group.repeat_first_election().await;
        pause += FIRST_ELECTION_PAUSE;
    }
}

/// Returns the groups that this node and others form, each with the nodes that should have a replica. None are left
/// once all were formed.
fn founded(owner: &NodeIdentity) -> BTreeMap<ShardId, BTreeSet<NodeId>> {
    match owner.founders.is_empty() {
        true => BTreeMap::new(),
        false => placed_at_first(owner.founders.iter().copied().map(NodeId::new), owner.shards),
    }
}

/// Returns the node that forms a group and is its first leader: for shard s the s-th of its nodes, counting round and
/// round.
fn founder_of(shard: ShardId, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
    nodes.iter().nth(shard.get() as usize % nodes.len().max(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_share_the_groups_and_agree_on_them() {
        let founders: BTreeSet<u64> = (1..=5).collect();
        let owner = |node| NodeIdentity::new(NodeId::new(node), "c0ffee".to_owned(), 16, founders.clone());
        let placed = founded(&owner(1));
        assert!(placed.len() == 17 && (2..=5).all(|node| founded(&owner(node)) == placed));
        let leaders: BTreeSet<_> = placed.iter().map(|(shard, nodes)| founder_of(*shard, nodes)).collect();
        assert_eq!(leaders.len(), 5);
    }

    #[test]
    fn a_node_whose_groups_are_formed_forms_no_more() {
        let done = NodeIdentity::new(NodeId::new(2), "c0ffee".to_owned(), 16, BTreeSet::new());
        let joined = NodeIdentity::joined(NodeId::new(6), Some(NodeId::new(2)), "c0ffee".to_owned(), 16);
        assert!(founded(&done).is_empty() && founded(&joined).is_empty());
    }
}
