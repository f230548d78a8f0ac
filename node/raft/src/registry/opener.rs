//! Starts this node's groups: those that it had before, and those that the catalog adds while it runs.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    error::Error,
    sync::{Arc, OnceLock},
    time::Duration,
};

use openraft::{EntryPayload, entry::RaftEntry as _};
use skein_node_core::broker::Layout;
use skein_node_env::{tasks, telemetry::Histogram};
use skein_node_storage::{checkpoint::Checkpoints, log::EntryId};
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::{oneshot, watch};

use super::{
    RegistryDeps,
    startup::{LoadedShard, load_shard},
};
use crate::{
    codec::metadata,
    error::{GroupError, GroupFailure},
    group::{GroupDeps, RaftGroup},
    maintenance::{rebuild::keep_intact, repair::Repairer},
    shard_table::ShardTable,
    snapshot::Throttle,
    state::{pages::PageMemory, store::ShardStore},
    topology::LeaderChanges,
    types::{Membership, RaftEntry},
    wire::{Vote, log_id},
};

type AddError = Box<dyn Error + Send + Sync>;

/// The parts that all groups of a node share.
pub(super) struct Opener {
    pub deps: RegistryDeps,
    pub groups: ShardTable<Arc<RaftGroup>>,
    pub checkpoints: Arc<Checkpoints>,
    pub memory: Arc<PageMemory>,
    pub throttle: Arc<Throttle>,
    pub entry_interval: Arc<OnceLock<Duration>>,
    pub confirm_times: Arc<Histogram>,
    pub repairer: Arc<Repairer>,
    pub leader_changes: watch::Sender<LeaderChanges>,
}

impl Opener {
    /// Starts a group, which does not stand for election yet. The catalog must be the first.
    pub(super) async fn start(
        &self,
        (replica, checkpoint): LoadedShard,
    ) -> Result<Arc<RaftGroup>, GroupError> {
        let deps = &self.deps;
        self.repairer.add_replica(&replica);
        let starting = RaftGroup::start(GroupDeps {
            node: deps.node,
            timers: deps.timers,
            entry_interval: Arc::clone(&self.entry_interval),
            catalog: Arc::clone(self.groups.get(ShardId::CATALOG).map_or(&replica, |group| group.replica())),
            store: ShardStore {
                checkpoint,
                replica,
                log: deps.log.clone(),
                memory: Arc::clone(&self.memory),
                repairs: deps.repairs.clone(),
            },
            throttle: Arc::clone(&self.throttle),
            transport: Arc::clone(&deps.transport),
            clock: deps.clock.clone(),
            disk: deps.disk.clone(),
            confirm_times: Arc::clone(&self.confirm_times),
            leader_changes: self.leader_changes.clone(),
            failures: deps.failures.clone(),
        });
        let group = Arc::new(starting.await?);
        self.repairer.add_group(&group);
        Ok(group)
    }

    /// Adds each shard that the catalog gains, until one fails to open.
    pub(super) async fn follow_catalog(&self) -> Result<Infallible, GroupFailure> {
        let catalog = self.groups.wait_for(ShardId::CATALOG).await.replica();
        let (mut applied, mut announced) = (catalog.applied_index(), None);
        let mut shard = ShardId::new(self.groups.iter().last().map_or(0, |last| last.shard().get()) + 1);
        loop {
            let founders =
                catalog.with_catalog(|catalog| Some(catalog.layout()?.shards.get(&shard)?.founders.clone()));
            if let Some(founders) = founders {
                let added = self.add(shard, &founders).await;
                added.map_err(|error| GroupFailure { shard, reason: error.to_string() })?;
                (shard, announced) = (ShardId::new(shard.get() + 1), None);
                continue;
            }
            let formed = catalog.with_catalog(|catalog| catalog.layout().map(Layout::formed_shard_count));
            // Clients see a shard once it is formed, which is after its first election.
            self.leader_changes.send_if_modified(|_| std::mem::replace(&mut announced, formed) != formed);
            // Cannot fail: the sender lives as long as the replica.
            let _ = applied.changed().await;
        }
    }

    async fn add(&self, shard: ShardId, founders: &BTreeSet<NodeId>) -> Result<(), AddError> {
        let group = self.add_passive(shard, founders).await?;
        // Founders open the shard at the same moment, and would split the vote. They take turns to go first.
        let order = founders.iter().cycle().skip(shard.get() as usize).take(founders.len());
        let turn =
            (0..).zip(order).find(|(_, founder)| **founder == self.deps.node).map_or(0, |(turn, _)| turn);
        tasks::spawn(allow_election(group, self.deps.timers.election_max * turn));
        tracing::info!(%shard, "opened an added shard");
        Ok(())
    }

    /// Opens a new shard, which does not stand for election.
    pub(super) async fn add_passive(
        &self,
        shard: ShardId,
        founders: &BTreeSet<NodeId>,
    ) -> Result<Arc<RaftGroup>, AddError> {
        self.write_first_record(shard, founders).await?;
        let (checkpoints, memory) = (Arc::clone(&self.checkpoints), Arc::clone(&self.memory));
        let loaded = tasks::spawn_blocking(move || load_shard(shard, &checkpoints, &memory)).await??;
        let group = self.start(loaded).await?;
        group.eligibility.clear_loss();
        tasks::spawn(keep_intact(Arc::clone(&group), Arc::clone(&self.deps.transport)));
        self.groups.push(Arc::clone(&group));
        Ok(group)
    }

    /// Makes the shard durable in the log before it answers any peer. Every later start then opens it, and a lost last
    /// write cannot hold a vote in a shard that the log does not know.
    ///
    /// Each founder writes the first membership itself. openraft refuses to initialise a replica that has voted, so a
    /// single initialiser that died after its election would leave the shard without members.
    async fn write_first_record(&self, shard: ShardId, founders: &BTreeSet<NodeId>) -> Result<(), AddError> {
        let RegistryDeps { node, log, .. } = &self.deps;
        let (done, durable) = oneshot::channel();
        let done = Box::new(move |result| drop(done.send(result)));
        if founders.contains(node) {
            let voters = founders.iter().map(|founder| founder.get()).collect();
            let membership = EntryPayload::Membership(Membership::new_with_defaults(vec![voters], []));
            let entry = RaftEntry::new(log_id(EntryId { term: 0, index: 0 }), membership);
            log.append(shard, vec![metadata::entry_to_log(entry)], done);
        } else {
            log.save_vote(
                shard,
                metadata::encode_vote(Vote { term: 0, node: *node, committed: false }),
                done,
            );
        }
        Ok(durable.await??)
    }
}

/// Lets a replica stand for election after a delay, or once its shard has had a leader.
async fn allow_election(group: Arc<RaftGroup>, delay: Duration) {
    let _ = tokio::time::timeout(delay, group.leadership().wait_for(|now| now.leader.is_some())).await;
    if !group.repairs().is_unfit(group.shard()) {
        group.eligibility.allow();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        LeaderAnnouncement, RaftGroups, ReplicaSet,
        testing::{IsolatedNode, parts, peers::FakePeers},
    };

    #[tokio::test]
    async fn a_restart_finds_added_shards_and_their_founders_without_the_catalog() {
        let node = IsolatedNode::start(None).await;
        let (founded, foreign) = (ShardId::new(2), ShardId::new(3));
        let (founders, others) = ([1, 2, 3].map(NodeId::new), [2, 3, 4].map(NodeId::new));
        node.groups.opener.add(founded, &founders.into()).await.unwrap();
        node.groups.opener.add(foreign, &others.into()).await.unwrap();
        node.groups.shutdown().await;

        let (deps, empty) =
            (parts(&node.log, FakePeers::with_entries(Vec::new())), tempfile::tempdir().unwrap());
        let groups = RaftGroups::open(deps, empty.path()).await.unwrap();
        assert_eq!((groups.iter().count(), groups.formed().count()), (4, 2));
        for (shard, voters) in [(founded, &founders[..]), (foreign, &[])] {
            let group = groups.get(shard).unwrap();
            // Once openraft answers, it has published its membership.
            group.replica_status().await.unwrap();
            assert_eq!(group.voters(), voters);
            let replicas = ReplicaSet { voters: others.into(), ..ReplicaSet::default() };
            let moved = LeaderAnnouncement { shard, term: 1, replicas, caught_up: BTreeSet::new() };
            groups.note_announcements(others[0], &[moved]);
            assert_eq!(group.has_removed_replica(), shard == founded);
        }
    }
}
