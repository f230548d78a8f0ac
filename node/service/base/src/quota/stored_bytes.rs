//! Sums the stored bytes of each namespace and of each user's queues over all shards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use futures::future;
use skein_node_core::broker::{Access, LimitUsage};
use skein_node_env::lock::Mutex;
use skein_node_raft::RaftGroups;
use skein_proto::{
    ids::{ShardId, UserId},
    names,
    schema::node::{ShardUsageRequest, ShardUsageResponse},
};

use crate::{Error, NodeHandles, RequestContext, errors, resolver::QueueRef, router::Router};

/// How long to wait for the node that has a shard's replica.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The quota holders that exceed their storage quota, as of the last measurement.
pub(super) struct StoredBytes {
    groups: Arc<RaftGroups>,
    router: Router,
    limited: Mutex<LimitedShards>,
    /// Last reported usage per shard; reused while the shard is unreachable.
    usages: Mutex<BTreeMap<ShardId, ShardUsageResponse>>,
    full: RwLock<ExceededQuotas>,
    /// The namespace and the user that were nearest to their quotas.
    pub(super) fullest: Mutex<Vec<LimitUsage>>,
}

/// The shards with queues of some quota holders, at one revision of the catalog.
#[derive(Default)]
struct LimitedShards {
    revision: u64,
    namespaces: BTreeSet<String>,
    users: BTreeSet<UserId>,
    shards: BTreeSet<ShardId>,
}

#[derive(Default)]
struct ExceededQuotas {
    namespaces: BTreeMap<String, Excess>,
    users: BTreeMap<UserId, Excess>,
}

/// A quota that is used up.
struct Excess {
    /// How many times the quota is stored.
    times: u64,
    refusal: String,
}

impl StoredBytes {
    pub(super) fn new(handles: &NodeHandles, router: &Router) -> Self {
        Self {
            groups: Arc::clone(&handles.groups),
            router: router.clone(),
            limited: Mutex::default(),
            usages: Mutex::default(),
            full: RwLock::default(),
            fullest: Mutex::default(),
        }
    }

    /// Returns a refusal if a queue's namespace or owner stores its quota so many `times`.
    pub(super) fn why_full(&self, queue: &QueueRef, times: u64) -> Option<String> {
        let ExceededQuotas { namespaces, users } = &*self.full.read().unwrap_or_else(PoisonError::into_inner);
        let of_owner = || {
            let catalog = (!users.is_empty()).then(|| self.groups.catalog().replica())?;
            users.get(&catalog.with_catalog(|catalog| catalog.owner_of(queue.id))?)
        };
        let mut excesses = namespaces.get(names::split(&queue.name).0).into_iter().chain(of_owner());
        excesses.find(|excess| excess.times >= times).map(|excess| excess.refusal.clone())
    }

    /// Measures again, if anybody has a quota.
    pub(super) async fn measure(&self, access: &Access) {
        let users: Vec<_> = access.users().filter(|user| user.quota.stored_bytes > 0).collect();
        let namespaces: Vec<_> =
            access.namespaces().filter(|namespace| namespace.quota.stored_bytes > 0).collect();
        let shards = self.shards_of(
            namespaces.iter().map(|namespace| namespace.name.clone()).collect(),
            users.iter().map(|user| user.id).collect(),
        );
        let answers = future::join_all(shards.iter().map(|shard| self.usage(*shard))).await;
        let mut usages = self.usages.lock();
        usages.retain(|shard, _| shards.contains(shard));
        usages.extend(answers.into_iter().flatten());
        let (mut full, mut of_namespaces, mut of_users) = (ExceededQuotas::default(), Vec::new(), Vec::new());
        for namespace in namespaces {
            let bytes = usages.values().filter_map(|usage| usage.namespace_bytes.get(&namespace.name)).sum();
            of_namespaces.push((&*namespace.name, bytes, namespace.quota.stored_bytes));
            let excess = excess("namespace", &namespace.name, bytes, namespace.quota.stored_bytes);
            full.namespaces.extend(excess.map(|excess| (namespace.name.clone(), excess)));
        }
        for user in users {
            let bytes = usages.values().filter_map(|usage| usage.user_bytes.get(&user.id.get())).sum();
            of_users.push((&*user.name, bytes, user.quota.stored_bytes));
            let excess = excess("user", &user.name, bytes, user.quota.stored_bytes);
            full.users.extend(excess.map(|excess| (user.id, excess)));
        }
        *self.full.write().unwrap_or_else(PoisonError::into_inner) = full;
        let fullest = [("namespace_stored_bytes", of_namespaces), ("user_stored_bytes", of_users)];
        *self.fullest.lock() =
            fullest.into_iter().filter_map(|(limit, all)| LimitUsage::fullest(limit, all)).collect();
    }

    /// Returns the storage usage of this node's replica of a shard.
    pub(super) fn local_usage(&self, request: ShardUsageRequest) -> Result<ShardUsageResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let group = self.groups.get(shard).filter(|group| shard != ShardId::CATALOG && group.is_here());
        let queues: Vec<_> =
            group.ok_or_else(|| errors::no_leader(shard))?.replica().with_messages(|shard| {
                shard
                    .queues()
                    .map(|queue| (queue.id(), queue.kept_bytes()))
                    .filter(|(_, bytes)| *bytes > 0)
                    .collect()
            });
        let mut usage = ShardUsageResponse::default();
        self.groups.catalog().replica().with_catalog(|catalog| {
            for (queue, bytes) in queues {
                let Some(name) = catalog.queue_name(queue) else { continue };
                *usage.namespace_bytes.entry(names::split(name).0.to_owned()).or_default() += bytes;
                if let Some(owner) = catalog.owner_of(queue) {
                    *usage.user_bytes.entry(owner.get()).or_default() += bytes;
                }
            }
        });
        Ok(usage)
    }

    /// Returns the shards with queues of these namespaces or users. No other shard needs to be asked.
    fn shards_of(&self, namespaces: BTreeSet<String>, users: BTreeSet<UserId>) -> BTreeSet<ShardId> {
        if namespaces.is_empty() && users.is_empty() {
            return BTreeSet::new();
        }
        let mut known = self.limited.lock();
        self.groups.catalog().replica().with_catalog(|catalog| {
            let revision = catalog.revision();
            if (known.revision, &known.namespaces, &known.users) == (revision, &namespaces, &users) {
                return;
            }
            let mut shards = BTreeSet::new();
            for (name, queue) in catalog.queues() {
                let is_owned = || catalog.owner_of(queue.queue).is_some_and(|owner| users.contains(&owner));
                if !shards.contains(&queue.shard) && (namespaces.contains(names::split(name).0) || is_owned())
                {
                    shards.insert(queue.shard);
                }
            }
            *known = LimitedShards { revision, namespaces, users, shards };
        });
        known.shards.clone()
    }

    async fn usage(&self, shard: ShardId) -> Option<(ShardId, ShardUsageResponse)> {
        let request = ShardUsageRequest { shard_id: shard.get() };
        if let Ok(usage) = self.local_usage(request) {
            return Some((shard, usage));
        }
        let replica = self.router.remote(self.router.any_replica(shard)?, shard);
        let context = RequestContext::internal().with_timeout(Some(ANSWER_WAIT_MAX));
        Some((shard, context.until_deadline(replica.call(&context, request)).await.ok()?))
    }
}

fn excess(kind: &str, name: &str, bytes: u64, quota: u64) -> Option<Excess> {
    (bytes >= quota).then(|| Excess {
        times: bytes / quota,
        refusal: format!(
            "the queues of {kind} {name:?} store {bytes} bytes, and its quota is {quota}; consume, purge or delete \
             what is kept, or raise the quota, and publish again"
        )
    })
}
