//! The groups of a node that follows an archive, until it is promoted.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use futures::future::join_all;
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_storage::checkpoint::OpenStore;
use skein_proto::ids::ShardId;

use super::{OpenGroupsError, RaftGroups, RegistryDeps, Role, allow_elections};
use crate::{archive::ArchiveSink, error::GroupFailure};

/// Groups that hold no elections, and whose shards are named by the archive instead of the catalog.
#[doc(hidden)]
#[derive(Clone)]
pub struct StandbyGroups(pub Arc<RaftGroups>);

impl StandbyGroups {
    /// Opens the shards that the log has.
    pub async fn open(deps: RegistryDeps, dir: &Path, store: &OpenStore) -> Result<Self, OpenGroupsError> {
        Ok(Self(Arc::new(RaftGroups::open_as(Role::Standby, deps, dir, store).await?)))
    }

    /// Returns a shard's replica, and opens it if it is new. Shards must be asked for in order, without gaps.
    #[boxed]
    pub async fn sink(&self, shard: ShardId) -> Result<ArchiveSink, GroupFailure> {
        if self.0.get(shard).is_none() {
            let added = self.0.opener.add_passive(shard, &BTreeSet::new()).await;
            added.map_err(|error| GroupFailure { shard, reason: error.to_string() })?;
        }
        Ok(ArchiveSink(Arc::clone(self.0.groups.wait_for(shard).await)))
    }

    /// Ends the archive's part as their leader. They must have applied their promotion.
    #[boxed]
    pub async fn stop_following(&self) -> Result<(), GroupFailure> {
        let mut left = Vec::new();
        for group in self.0.iter() {
            left.extend(group.replica().applied().0.map(|last| group.handle.abstain(last.term + 1)));
        }
        join_all(left).await;
        // A start takes the nodes from the catalog's checkpoint, which must no longer name those of the primary.
        let catalog = self.0.catalog();
        while catalog.handle.metrics().snapshot.map(|id| id.index())
            < catalog.replica().applied().0.map(|id| id.index)
        {
            catalog.checkpoint().await?;
            tokio::time::sleep(self.0.opener.deps.timers.heartbeat / 20).await;
        }
        Ok(())
    }

    /// Makes them the groups of an ordinary node. The voters share the first elections, without waiting for a timer.
    #[boxed]
    pub async fn activate(&self) {
        allow_elections(&self.0.groups);
        self.0.follow_catalog();
        for group in self.0.iter() {
            let first = group.voters().into_iter().cycle().nth(group.shard().get() as usize);
            if first == Some(group.node()) && group.leadership().current().leader.is_none() {
                group.eligibility.campaign(group.handle.vote().into()).await;
            }
        }
    }
}
