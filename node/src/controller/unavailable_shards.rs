//! Tells the catalog which shards have no leader, so that they get no new queues.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use skein_node_core::broker::CatalogCommand;
use skein_node_env::{ticks, watches::ReadWatch as _};
use skein_node_peer::PeerHealth;
use skein_node_raft::{ProposedCommand, RaftGroups};
use skein_proto::{features::FeatureLevel, ids::ShardId};
use tokio::{sync::watch, time::Instant};

const RECONCILE_EVERY: Duration = Duration::from_millis(500);

/// Longer than an election takes, and than a new cluster takes to elect its first leaders.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(5);

/// Runs for the node's life, and acts while it leads the catalog.
pub(crate) async fn mark_unavailable_shards(groups: Arc<RaftGroups>, peers: watch::Receiver<PeerHealth>) {
    let (catalog, mut leaderless_since) = (groups.catalog(), BTreeMap::<ShardId, Instant>::new());
    loop {
        ticks::next(RECONCILE_EVERY).await;
        if !catalog.is_leader() || catalog.feature_level() < FeatureLevel::LOST_QUORUMS {
            leaderless_since.clear();
            continue;
        }
        let reachable = peers.current().reachable.clone();
        let leaderless = groups.formed().skip(1).filter(|group| {
            group.leadership().current().leader.is_none_or(|leader| !reachable.contains(&leader))
        });
        let since = |shard| leaderless_since.get(&shard).copied().unwrap_or_else(Instant::now);
        leaderless_since = leaderless.map(|group| (group.shard(), since(group.shard()))).collect();
        let marked = catalog.replica().with_catalog(|catalog| catalog.unavailable_shards().clone());
        let due = leaderless_since
            .iter()
            .filter(|(shard, since)| marked.contains(shard) || since.elapsed() >= UNAVAILABLE_AFTER);
        let unavailable: BTreeSet<_> = due.map(|(shard, _)| *shard).collect();
        if unavailable != marked {
            let command =
                ProposedCommand::for_catalog(&CatalogCommand::SetUnavailableShards(unavailable.clone()));
            // The next round repeats a failure.
            if catalog.proposals().propose(command).await.is_ok() {
                tracing::info!(shards = ?unavailable, "these shards have no leader now; they get no new queues");
            }
        }
    }
}
