//! The expansion barrier: keeps keys in order when partitions are added. A new partition accepts messages only once the
//! older ones refuse its keys, and delivers them only once a group has finished with the older ones.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future;
use skein_node_core::{
    broker::{Command, Outcome, PartitionProgress, Position, QueueChange},
    dispatch::GroupKey,
};
use skein_node_planted::{Bug, is_planted};
use skein_proto::{ids::Offset, partitions};
use tokio::time;

use super::shared_checks::{Question, SharedChecks};
use crate::{
    Error, NodeHandles, errors,
    resolver::{QueueRef, Resolver},
    shards::LocalShards,
};

/// The shortest pause before a partition that waits for older ones checks them again.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(20);

/// The pause after a check is this many times as long as the check took, so that checks take little of the node's time.
const POLL_PAUSE_FACTOR: u32 = 10;

/// The longest pause after a check. One that takes long waits for a node that does not answer.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How long to wait for this node's replica of an older partition's shard to catch up with its leader, before the
/// leader is asked again.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// Guards the partitions that this node leads. Cheap to clone.
#[derive(Clone)]
pub struct Expansion {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    shards: LocalShards,
    checks: Arc<SharedChecks>,
}

/// The groups that a newer partition inherits from the first.
#[derive(Default)]
struct InheritedGroups {
    /// Their names and filters.
    all: Vec<(String, Vec<u8>)>,
    paused: Vec<String>,
}

impl Expansion {
    pub fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            shards: LocalShards::new(handles),
            checks: Arc::default(),
        }
    }

    /// Makes sure that a queue whose shard this node leads is open, and ready for messages.
    pub async fn ensure_open(&self, queue: &QueueRef) -> Result<(), Error> {
        self.shards.open(queue).await?;
        if queue.partitions_before == 0 { Ok(()) } else { Box::pin(self.ensure_groups_of_older(queue)).await }
    }

    /// Returns `group`'s progress in a partition, which gates delivery from partition `newer`: by this node's replica,
    /// which may lag, or else by the leader. `None` if neither knows.
    pub async fn progress(&self, queue: &QueueRef, newer: u32, group: &str) -> Option<PartitionProgress> {
        match self.shards.replica_of(queue.shard) {
            Some(_) => self.local_progress(queue, newer, group),
            None => self.leader_progress(queue, newer, group).await,
        }
    }

    /// Returns the progress by this node's replica; `None` if there is none.
    pub fn local_progress(&self, queue: &QueueRef, newer: u32, group: &str) -> Option<PartitionProgress> {
        let (replica, now_ms) =
            (self.shards.replica_of(queue.shard)?.replica(), self.handles.clock.wall_ms());
        replica.with_messages(|shard| Some(shard.queue(queue.id)?.progress_for(newer, group, now_ms)))
    }

    /// Returns the progress by the leader, if one is known, and else by this node's replica.
    pub async fn leader_progress(
        &self,
        queue: &QueueRef,
        newer: u32,
        group: &str,
    ) -> Option<PartitionProgress> {
        match self.shards.leader_of(queue.shard).filter(|leader| *leader != self.handles.node) {
            Some(leader) => {
                self.handles.connections.look_at_partition(leader, queue.shard, queue.id, newer, group).await
            }
            None => self.local_progress(queue, newer, group),
        }
    }

    /// Makes a publisher try again if it spreads messages over more partitions than this one, which this node leads,
    /// knows of. A publisher that spreads them over fewer is refused only once the log says so: its batch may have
    /// been stored before.
    pub fn check_partitions(&self, queue: &QueueRef, known: u32) -> Result<(), Error> {
        let partitions = self
            .shards
            .group(queue.shard)?
            .replica()
            .with_messages(|shard| shard.queue(queue.id).map_or(0, |queue| queue.settings().partitions));
        if known <= partitions { Ok(()) } else { Err(errors::partition_count_pending(&queue.name)) }
    }

    /// Makes sure that a partition which was added later, and which this node leads, has the groups of the older ones,
    /// so that consumers of all partitions miss none of its messages. From then on, groups are created in all of them.
    async fn ensure_groups_of_older(&self, queue: &QueueRef) -> Result<(), Error> {
        let Some((whole, newer)) = queue.as_partition() else { return Ok(()) };
        let Some(first) = self.resolver.known_queue(&partitions::name(whole, 0)) else { return Ok(()) };
        if is_planted(Bug::NewPartitionForgets) {
            return Ok(());
        }
        let here = self.shards.group(queue.shard)?.replica();
        let has_messages = || {
            here.with_messages(|shard| {
                shard.queue(queue.id).is_some_and(|queue| queue.next_offset() > Offset::ZERO)
            })
        };
        if has_messages() {
            // It has had the groups since before its first message. Later changes were made in all partitions.
            return Ok(());
        }
        // An older partition that does not know of this one still takes messages whose keys now belong here. They would
        // come after newer ones that are taken here.
        if !self.shared(queue, None, self.all_older(queue, "", |older| older.knows_partition(newer))).await {
            return Err(errors::partition_count_pending(&queue.name));
        }
        // One call at a time: a call that deletes a group either finds it here, or no call is about to create it.
        let _creating = self.handles.creating_groups_of_older.lock().await;
        if has_messages() || self.missing(queue, &self.groups_of(&first, queue, newer).await?)?.is_empty() {
            return Ok(());
        }
        // The groups may have been deleted without this node knowing.
        if !self.catch_up_older(queue).await {
            return Err(errors::partition_count_pending(&queue.name));
        }
        let groups = self.groups_of(&first, queue, newer).await?;
        // Also in the shard's other partitions that were added with this one: each would wait for the lock in turn.
        let added = (queue.partitions_before..queue.settings.partitions)
            .filter_map(|number| self.resolver.known_queue(&partitions::name(whole, number)))
            .filter(|other| (other.shard, other.partitions_before) == (queue.shard, queue.partitions_before));
        let creating: Vec<_> = added.map(|partition| self.create_groups(partition, &groups)).collect();
        future::join_all(creating).await.into_iter().collect()
    }

    async fn create_groups(&self, queue: QueueRef, groups: &InheritedGroups) -> Result<(), Error> {
        // Twice, since only a group that exists can be paused.
        for _ in 0..2 {
            for command in self.missing(&queue, groups)? {
                match self.shards.propose(&queue, command).await? {
                    Outcome::GroupCreated { .. } | Outcome::GroupUpdated => {}
                    outcome => return Err(errors::from_outcome(&outcome, &queue.name)),
                }
            }
        }
        Ok(())
    }

    /// Reads them from this node's replica of the first partition, which may lag, or else from its leader.
    async fn groups_of(
        &self,
        first: &QueueRef,
        queue: &QueueRef,
        newer: u32,
    ) -> Result<InheritedGroups, Error> {
        let found = match (self.shards.replica_of(first.shard), self.shards.leader_of(first.shard)) {
            (Some(here), _) => {
                let paused =
                    here.replica().with_messages(|shard| Some(shard.queue(first.id)?.paused_groups()));
                self.local_progress(first, newer, "").zip(paused)
            }
            (None, Some(leader)) if leader != self.handles.node => {
                self.handles.connections.partition_with_pauses(leader, first.shard, first.id, newer, "").await
            }
            (None, _) => None,
        };
        let (first, paused) = found.ok_or_else(|| errors::partition_count_pending(&queue.name))?;
        Ok(if first.has_grown {
            InheritedGroups { all: first.groups, paused }
        } else {
            InheritedGroups::default()
        })
    }

    /// Returns the commands that create and pause groups of a partition, if it is open and has never had a message.
    fn missing(&self, queue: &QueueRef, groups: &InheritedGroups) -> Result<Vec<Command>, Error> {
        let create =
            |(name, filter)| Command::CreateGroup { queue: queue.id, name, start: Position::First, filter };
        let pause = |group| Command::Change {
            queue: queue.id,
            change: QueueChange::Pause { group, is_paused: true },
        };
        Ok(self.shards.group(queue.shard)?.replica().with_messages(|shard| {
            let Some(here) = shard.queue(queue.id).filter(|queue| queue.next_offset() == Offset::ZERO) else {
                return Vec::new();
            };
            let absent = groups.all.iter().filter(|(name, _)| here.group_by_name(name).is_none());
            let running =
                groups.paused.iter().filter_map(|name| here.group_by_name(name)).filter(|it| !it.is_paused());
            absent.cloned().map(create).chain(running.map(|group| pause(group.id()))).collect()
        }))
    }

    /// Shares a check of the older partitions with those that were added together with this one.
    async fn shared(&self, queue: &QueueRef, group: Option<&str>, check: impl Future<Output = bool>) -> bool {
        let first = queue
            .as_partition()
            .and_then(|(whole, _)| self.resolver.known_queue(&partitions::name(whole, 0)));
        // The name may have passed to a newer queue.
        let Some(first) = first.filter(|first| first.id < queue.id) else { return check.await };
        let question = Question {
            first: first.id,
            older_count: queue.partitions_before,
            group: group.map(str::to_owned),
        };
        self.checks.ask(question, Box::pin(check)).await
    }

    /// Waits until a group is done with the messages in older partitions whose keys now belong to this one. Without the
    /// wait, its consumers would get messages of a key before those that were published earlier.
    ///
    /// A group that has begun here does not wait again: no more messages of these keys come into older partitions.
    pub async fn wait_for_older_partitions(&self, queue: &QueueRef, group: &str) {
        if self.has_begun(queue, group).await {
            return;
        }
        loop {
            let begun = self.handles.clock.monotonic();
            if self.is_done_with_older(queue, group).await {
                return;
            }
            let took = self.handles.clock.monotonic().saturating_sub(begun);
            time::sleep(pause_after(took, POLL_PAUSE_MIN)).await;
        }
    }

    /// Whether [`Self::wait_for_older_partitions`] would make a consumer wait now.
    pub async fn is_behind_older(&self, queue: &QueueRef, group: &str) -> bool {
        queue.partitions_before > 0
            && !self.has_begun(queue, group).await
            && !self.is_done_with_older(queue, group).await
    }

    async fn is_done_with_older(&self, queue: &QueueRef, group: &str) -> bool {
        // Asking the leaders costs more than looking at the replicas here, and helps only if all looks done here.
        let check = async {
            self.are_older_partitions_done(queue, group).await
                && self.catch_up_older(queue).await
                && self.are_older_partitions_done(queue, group).await
        };
        self.shared(queue, Some(group), check).await
    }

    /// Whether a group has had consumers in this partition since this node leads it and the group was last moved.
    async fn has_begun(&self, queue: &QueueRef, group: &str) -> bool {
        let delivery = self.shards.current_delivery(queue.shard);
        match (delivery, self.shards.find_group(queue, group)) {
            (Some(delivery), Ok(group)) => {
                delivery.counts(GroupKey { queue: queue.id, group }).await.has_begun
            }
            _ => false,
        }
    }

    /// Waits until this node's replicas of the older partitions' shards have caught up with their leaders. Returns
    /// false if one of them does not. Shards without a replica here are skipped: for those, the leader is always asked.
    async fn catch_up_older(&self, queue: &QueueRef) -> bool {
        if is_planted(Bug::OlderNotAsked) {
            return true;
        }
        let older = queue.older_partitions();
        let older = older.iter().filter_map(|older| self.resolver.known_queue(older));
        let shards: BTreeSet<_> = older.map(|older| older.shard).collect();
        let caught_up = shards.into_iter().map(|shard| async move {
            let group = self.shards.group(shard).ok()?;
            if !group.is_here() {
                return Some(());
            }
            let index = self.resolver.read_index(group).await?;
            let applied = group.replica().wait_applied(index);
            time::timeout(CATCH_UP_MAX, applied).await.ok().map(drop)
        });
        future::join_all(caught_up).await.iter().all(Option::is_some)
    }

    /// Whether a group is done with the older partitions, by this node's replicas of their shards where it has any. A
    /// replica that lags may say so too early: it may not know of the group yet, or that it was moved back.
    async fn are_older_partitions_done(&self, queue: &QueueRef, group: &str) -> bool {
        is_planted(Bug::NewPartitionHurries) || self.all_older(queue, group, |older| older.is_done).await
    }

    /// Whether something holds for each partition that was there before this one, as far as this node can find out. It
    /// does not hold for a partition that nothing is known of.
    async fn all_older(
        &self,
        queue: &QueueRef,
        group: &str,
        holds: impl Fn(&PartitionProgress) -> bool,
    ) -> bool {
        let Some((_, newer)) = queue.as_partition() else { return true };
        let older = queue.older_partitions();
        let older: Option<Vec<_>> = older.iter().map(|name| self.resolver.known_queue(name)).collect();
        let Some(older) = older else { return false };
        let looks =
            super::ask_each(older.iter().map(|older| self.progress(older, newer, group)).collect()).await;
        looks.iter().all(|look| look.as_ref().is_some_and(&holds))
    }
}

/// Returns how long to wait before partitions are looked at again, if that took so long.
pub fn pause_after(took: Duration, at_least: Duration) -> Duration {
    (took * POLL_PAUSE_FACTOR).clamp(at_least, POLL_PAUSE_MAX)
}
