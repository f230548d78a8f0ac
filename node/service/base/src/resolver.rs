//! Turns names into ids by this node's catalog, which first catches up with its leader if it does not know a name.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::TryFutureExt as _;
use skein_node_core::broker::{Catalog, CatalogQueue, Settings};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_raft::{self as raft, RaftGroups, Transport};
use skein_proto::{
    ids::{NodeId, QueueId, ShardId},
    limits, names,
    partitions::{self, KeyHash},
    schema::node::Reason,
};
use tokio::sync::watch;

use super::{Error, ErrorKind, NodeHandles, errors, health::Health};

/// How long a lookup waits for this node's catalog to catch up with its leader's.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// How long a list waits for this node's replicas to catch up. Clients and peers wait longer for its answer.
const REPLICAS_CATCH_UP_MAX: Duration = Duration::from_millis(500);

/// The most partitions that one call works on at once. They share their shards' fsyncs.
pub const PARTITIONS_AT_ONCE: usize = 256;

/// A queue as the catalog knows it.
#[derive(Debug, Clone)]
pub struct QueueRef {
    pub name: String,
    pub id: QueueId,
    pub shard: ShardId,
    pub settings: Arc<Settings>,
    /// The catalog's revision when the queue got its settings.
    pub settings_revision: u64,
    /// For a partition: how many there were before it was added; 0 for those that were there from the beginning.
    pub partitions_before: u32,
}

/// The kind of destination of a publish.
pub(crate) enum Destination {
    Queue,
    Topic,
}

impl QueueRef {
    pub fn new(name: &str, queue: &CatalogQueue) -> Self {
        Self {
            name: name.to_owned(),
            id: queue.queue,
            shard: queue.shard,
            settings: Arc::clone(&queue.settings),
            settings_revision: queue.settings_revision,
            partitions_before: queue.partitions_before,
        }
    }

    /// Returns how keys are spread over the partitions of which this is one.
    pub fn key_hash(&self) -> KeyHash {
        if self.settings.murmur2 { KeyHash::Murmur2 } else { KeyHash::Jump }
    }

    /// Returns the names of the partitions that were there before this one, and whose keys it may have taken over.
    pub fn older_partitions(&self) -> Vec<String> {
        let Some((whole, _)) = self.as_partition() else { return Vec::new() };
        (0..self.partitions_before).map(|older| partitions::name(whole, older)).collect()
    }

    /// Returns the queue that this is a partition of, and the partition's number; `None` if it is no partition.
    pub fn as_partition(&self) -> Option<(&str, u32)> {
        partitions::parse(&self.name).filter(|_| self.settings.partitions > 0)
    }
}

/// Looks names up. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    node: NodeId,
    groups: Arc<RaftGroups>,
    transport: Arc<dyn Transport>,
    health: Health,
}

impl Resolver {
    pub fn new(handles: &NodeHandles) -> Self {
        Self {
            node: handles.node,
            groups: Arc::clone(&handles.groups),
            transport: Arc::clone(&handles.transport),
            health: Health::new(handles),
        }
    }

    /// Looks up a queue that must exist.
    pub async fn find_queue(&self, name: &str) -> Result<QueueRef, Error> {
        check_queue_name(name)?;
        if let Some(queue) = self.known_queue(name) {
            return Ok(queue);
        }
        let knows_all = self.catch_up_catalog().await;
        self.known_queue(name).ok_or_else(|| {
            match (self.known_partitions(name), self.known_destination(name)) {
                (Some(partitions), _) => errors::is_partitioned(name, partitions),
                (None, Some(Destination::Topic)) if knows_all => errors::is_a_topic(name),
                _ if knows_all => errors::queue_not_found(name),
                _ => errors::catalog_behind(name),
            }
        })
    }

    /// Checks a shard's answer that it has no such queue. This node's catalog may lag, and the name may belong to a new
    /// queue or topic by now: the refusal then becomes one that clients retry.
    pub async fn recheck<T>(&self, name: &str, id: QueueId, answer: Result<T, Error>) -> Result<T, Error> {
        let is_missing =
            answer.as_ref().is_err_and(|error| error.reason_code() == Some(Reason::QueueNotFound));
        let is_reused = |catalog: &Catalog| {
            catalog.queue(name).map_or_else(
                || catalog.means_topic(name) || catalog.partitions(name).is_some(),
                |known| known.queue != id,
            )
        };
        if is_missing && (!Box::pin(self.catch_up_catalog()).await || self.with_catalog(is_reused)) {
            let message = format!(
                "queue {name:?} was deleted, and may have been replaced; nothing was done, try again"
            );
            return Err(Error::new(ErrorKind::Unavailable, Reason::NoLeader, message));
        }
        answer
    }

    /// Looks up a queue that must exist, and must have this id unless that is 0.
    pub async fn find_queue_with_id(&self, name: &str, id: u64) -> Result<QueueRef, Error> {
        if id == 0 {
            return self.find_queue(name).await;
        }
        check_queue_name(name)?;
        let id = QueueId::new(id);
        let knows_all = self.with_catalog(|catalog| catalog.has_created(id)) || self.catch_up_catalog().await;
        let queue = self.known_queue(name).filter(|queue| queue.id == id);
        queue.ok_or_else(
            || if knows_all { errors::queue_not_found(name) } else { errors::catalog_behind(name) },
        )
    }

    /// Looks up a queue that this node has known. "Not found" means that it was deleted.
    pub fn known_queue_with_id(&self, id: QueueId) -> Result<QueueRef, Error> {
        self.with_catalog(|catalog| {
            let queue =
                catalog.queue_name(id).and_then(|name| Some(QueueRef::new(name, catalog.queue(name)?)));
            // A catalog that is being rebuilt knows less than it did.
            let missing =
                if catalog.has_created(id) { errors::queue_not_found } else { errors::catalog_behind };
            queue.ok_or_else(|| missing(&format!("#{id}")))
        })
    }

    /// Resolves a name for a publisher. If a queue and a topic share the name, the older one wins.
    pub(crate) fn known_destination(&self, name: &str) -> Option<Destination> {
        self.with_catalog(|catalog| {
            if catalog.means_topic(name) {
                return Some(Destination::Topic);
            }
            catalog.queue(name).map(|_| Destination::Queue)
        })
    }

    pub fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.groups.catalog().replica().with_catalog(read)
    }

    /// Looks up a queue in this node's catalog.
    pub fn known_queue(&self, name: &str) -> Option<QueueRef> {
        let catalog = self.groups.catalog().replica();
        catalog.with_catalog(|catalog| Some(QueueRef::new(name, catalog.queue(name)?)))
    }

    /// Waits, with a timeout, until this node's catalog has every change confirmed before the call. Returns whether it
    /// has: if so, anything missing from the catalog does not exist.
    #[boxed]
    pub async fn catch_up_catalog(&self) -> bool {
        let catch_up = async {
            let catalog = self.groups.catalog();
            let index = self.read_index(catalog).await?;
            self.health.unless_stalled(catalog.replica().wait_applied(index)).await.ok()
        };
        // Without a leader to ask, local state is the best available answer.
        matches!(tokio::time::timeout(CATCH_UP_MAX, Box::pin(catch_up)).await, Ok(Some(())))
    }

    /// Waits, with a timeout, until this node's replicas of these shards have everything that was confirmed before the
    /// call. A follower usually lags, because its leader holds back entries that no confirm waits for.
    pub async fn catch_up_replicas(&self, shards: BTreeSet<ShardId>) {
        let replicas: Vec<_> = self
            .groups
            .iter()
            .filter(|group| shards.contains(&group.shard()) && group.is_here())
            .cloned()
            .collect();
        let caught_up = replicas.into_iter().map(|group| async move {
            if let Some(index) = self.read_index(&group).await {
                group.replica().wait_applied(index).await;
            }
        });
        // Without a leader that answers, local state is the best available answer.
        let _ = tokio::time::timeout(REPLICAS_CATCH_UP_MAX, futures::future::join_all(caught_up)).await;
    }

    /// Returns how far a replica here must have applied its log to have everything that was confirmed before the call,
    /// according to its group's leader. `None` if there is no leader to ask.
    pub(crate) async fn read_index(&self, group: &raft::RaftGroup) -> Option<u64> {
        let leader = group.leadership().current().leader?;
        if leader == self.node {
            return group.read_index().await;
        }
        let ask = || self.transport.read_index(leader, group.shard());
        // Twice, since a change of the route to the leader ends the calls that are on their way.
        ask().or_else(|_| ask()).await.ok()
    }

    /// Returns the names of a queue's partitions; `None` if it has none.
    pub async fn partition_names(&self, queue: &str) -> Option<Vec<String>> {
        if self.known_destination(queue).is_none() && self.known_partitions(queue).is_none() {
            self.catch_up_catalog().await;
        }
        let count = self.known_partitions(queue)?;
        Some((0..count).map(|partition| partitions::name(queue, partition)).collect())
    }

    /// Returns the partitions that a call works on next, all at once. The first goes alone, since it refuses what all
    /// would, and added ones inherit its groups. Older partitions go before those that wait for them.
    pub fn next_partitions<'a>(&self, all: &'a [String], done_count: usize) -> &'a [String] {
        let (rest, count_max) = (&all[done_count..], if done_count == 0 { 1 } else { PARTITIONS_AT_ONCE });
        self.with_catalog(|catalog| {
            let age = |name: &String| catalog.queue(name).map(|queue| queue.partitions_before);
            let first = rest.first().and_then(age);
            &rest[..rest.iter().take(count_max).take_while(|name| age(name) == first).count()]
        })
    }

    /// Returns how many partitions a queue has, as far as this node knows; `None` if it has none.
    pub fn known_partitions(&self, queue: &str) -> Option<u32> {
        self.groups.catalog().replica().with_catalog(|catalog| catalog.partitions(queue))
    }

    /// Returns how many partitions there are of the queue that this partition belongs to; 0 if it is no partition.
    pub(crate) fn partitions_with(&self, queue: &QueueRef) -> u32 {
        queue.as_partition().and_then(|(whole, _)| self.known_partitions(whole)).unwrap_or_default()
    }

    /// Returns the names of a queue's partitions, including all that were added before the call.
    #[boxed]
    pub async fn current_partition_names(&self, queue: &str) -> Vec<String> {
        self.catch_up_catalog().await;
        self.partition_names(queue).await.unwrap_or_default()
    }

    /// Follows how far this node's catalog has got.
    pub fn catalog_changes(&self) -> watch::Receiver<u64> {
        self.groups.catalog().replica().applied_index()
    }
}

pub fn check_queue_name(name: &str) -> Result<(), Error> {
    check_name("queue", names::local(name))
}

/// Checks the name of a queue that does not exist yet.
pub fn check_new_queue_name(name: &str) -> Result<(), Error> {
    let name = names::local(name);
    if is_kafka_internal(name) {
        return Err(errors::reserved(format!("{name:?} is an internal topic of Kafka; choose another name")));
    }
    check_name("queue", name)
}

/// Whether Kafka keeps its own state in a topic of this name. Tools would take a queue's messages for that state.
pub fn is_kafka_internal(name: &str) -> bool {
    matches!(
        name,
        "__cluster_metadata"
            | "__consumer_offsets"
            | "__remote_log_metadata"
            | "__share_group_state"
            | "__transaction_state"
    )
}

pub fn check_topic_name(name: &str) -> Result<(), Error> {
    check_name("topic", names::local(name))
}

pub fn check_group_name(name: &str) -> Result<(), Error> {
    check_name("group", name)
}

fn check_name(kind: &str, name: &str) -> Result<(), Error> {
    if limits::is_valid_name(name) { Ok(()) } else { Err(errors::invalid_name(kind, name)) }
}
