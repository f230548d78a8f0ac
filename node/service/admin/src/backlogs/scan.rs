//! Gathers the backlogs of queues from the leaders of their shards. Callers share a scan of a large namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_env::{
    lock::Mutex,
    tasks::{self, boxed},
};
use skein_node_peer::forward::{PartitionBacklog, ShardBacklogsRequest, ShardBacklogsResponse};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors, resolver::Resolver, router::Router,
};
use skein_proto::{ids::ShardId, names};
use tokio::{sync::Mutex as AsyncMutex, task};

use super::{
    leader,
    listed::{self, Listed, PAGE_MAX},
    sum::{self, QueueSum},
};
use crate::kafka_readers::{self, KafkaReaders};

/// How long a shard may take to answer. With 0.5 s for the catalog, it is less than the 1.6 s that `skein` waits.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(900);

/// After this long, a shard is asked about no more queues: half of what the console waits.
const SCAN_TIME_MAX: Duration = Duration::from_secs(6);

/// How long a shared scan is used after its end: for three of the console's refreshes.
const SHARED_AGE_MAX: Duration = Duration::from_secs(5);

/// The last scan of a namespace. It is locked during the next, so that each namespace has one at a time.
type ScanSlot = Arc<AsyncMutex<Option<SharedScan>>>;

/// Asks leaders. Cheap to clone.
#[derive(Clone)]
pub(super) struct Scanner {
    handles: Arc<NodeHandles>,
    router: Router,
    kafka: Arc<dyn KafkaReaders>,
    /// By namespace. Together they have each queue of the cluster once at most.
    shared: Arc<Mutex<BTreeMap<String, ScanSlot>>>,
}

/// The backlogs of queues, whoever may see them.
#[derive(Default)]
pub(super) struct Scan {
    /// Sorted by key.
    pub rows: Vec<Row>,
    pub missing_shards: BTreeSet<u32>,
}

pub(super) struct Row {
    /// See [`listed::key_of`].
    pub key: String,
    pub part_count: usize,
    pub queue: QueueSum,
}

struct SharedScan {
    stuck_after_ms: u64,
    /// By the monotonic clock.
    ended_at: Duration,
    scan: Arc<Scan>,
}

impl Scanner {
    pub(super) fn new(handles: &Arc<NodeHandles>, router: &Router, kafka: Arc<dyn KafkaReaders>) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), kafka, shared: Arc::default() }
    }

    /// Scans a namespace. One that fits a page is always read anew.
    #[boxed]
    pub(super) async fn of_namespace(
        &self,
        namespace: &str,
        stuck_after_ms: u64,
    ) -> Result<Arc<Scan>, Error> {
        let (mut queues, mut more) = self.page_after(namespace, &names::before_namespace(namespace));
        if !more {
            return Ok(Arc::new(self.of_queues(queues, stuck_after_ms).await));
        }
        let mut shared = self.slot_of(namespace).lock_owned().await;
        if let Some(known) =
            shared.as_ref().filter(|it| self.is_fresh(it) && it.stuck_after_ms == stuck_after_ms)
        {
            return Ok(Arc::clone(&known.scan));
        }
        let (this, namespace) = (self.clone(), namespace.to_owned());
        // In a task, so that a caller that times out finds the result at its next attempt.
        let scanning = tasks::spawn(async move {
            while more && let Some(last) = queues.last() {
                let (page, has_more) = this.page_after(&namespace, &last.key);
                queues.extend(page);
                more = has_more;
                task::yield_now().await;
            }
            let scan = Arc::new(this.of_queues(queues, stuck_after_ms).await);
            let ended_at = this.handles.clock.monotonic();
            *shared = Some(SharedScan { stuck_after_ms, ended_at, scan: Arc::clone(&scan) });
            scan
        });
        scanning.await.map_err(|_| errors::shutting_down())
    }

    #[boxed]
    pub(super) async fn of_queues(&self, queues: Vec<Listed>, stuck_after_ms: u64) -> Scan {
        let mut ids: Vec<u64> = queues.iter().flat_map(|queue| &queue.parts).map(|(_, id)| *id).collect();
        if ids.is_empty() {
            return Scan::default();
        }
        if queues.len() > PAGE_MAX {
            // Asks about all queues, which is cheaper than to send each coordinator so many ids.
            ids.clear();
        }
        let shard_count = self.handles.shard_count;
        let recent_ms = self.handles.clock.wall_ms().saturating_sub(stuck_after_ms);
        let (found, answers) = tokio::join!(
            self.ask_leaders(&queues, stuck_after_ms),
            kafka_readers::ask_shards(&*self.kafka, shard_count, &ids, ANSWER_WAIT_MAX),
        );
        let mut missing_shards: BTreeSet<u32> = (1..=shard_count)
            .filter(|shard| answers.get(shard).is_none_or(|answer| answer.truncated))
            .collect();
        let readers = kafka_readers::by_queue(&answers);
        let mut rows = Vec::with_capacity(queues.len());
        for Listed { name, key, parts } in queues {
            task::consume_budget().await;
            missing_shards
                .extend(parts.iter().filter(|(_, id)| !found.contains_key(id)).map(|(shard, _)| shard));
            let queue =
                sum::of_queue(name, parts.iter().filter_map(|(_, id)| found.get(id)), &readers, recent_ms);
            rows.push(Row { key, part_count: parts.len(), queue });
        }
        Scan { rows, missing_shards }
    }

    #[boxed]
    pub(super) async fn of_shard(
        &self,
        context: &RequestContext,
        request: ShardBacklogsRequest,
    ) -> Result<ShardBacklogsResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        self.router.on_shard(context, shard, request, |request| leader::read(&self.handles, request)).await
    }

    /// Also forgets the scans that are outdated.
    fn slot_of(&self, namespace: &str) -> ScanSlot {
        let mut slots = self.shared.lock();
        let is_fresh = |slot: &ScanSlot| {
            slot.try_lock().is_ok_and(|known| known.as_ref().is_some_and(|it| self.is_fresh(it)))
        };
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || is_fresh(slot));
        Arc::clone(slots.entry(namespace.to_owned()).or_default())
    }

    fn is_fresh(&self, known: &SharedScan) -> bool {
        self.handles.clock.monotonic().saturating_sub(known.ended_at) < SHARED_AGE_MAX
    }

    fn page_after(&self, namespace: &str, key: &str) -> (Vec<Listed>, bool) {
        Resolver::new(&self.handles)
            .with_catalog(|catalog| listed::page(catalog, namespace, key, 0, |_, _| true))
    }

    /// Returns the partitions whose leaders answer, by id.
    async fn ask_leaders(&self, queues: &[Listed], stuck_after_ms: u64) -> BTreeMap<u64, PartitionBacklog> {
        let mut by_shard: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (shard, id) in queues.iter().flat_map(|queue| &queue.parts) {
            by_shard.entry(*shard).or_default().push(*id);
        }
        let mut asked = Vec::new();
        for (shard_id, ids) in by_shard {
            asked.push(self.ask_leader(shard_id, ids, stuck_after_ms));
        }
        let partitions = future::join_all(asked).await.into_iter().flatten();
        partitions.map(|partition| (partition.queue_id, partition)).collect()
    }

    /// Asks a page at a time, which leaders of every release answer in time. Stops at the first failure.
    async fn ask_leader(&self, shard_id: u32, ids: Vec<u64>, stuck_after_ms: u64) -> Vec<PartitionBacklog> {
        let deadline = self.handles.clock.monotonic() + SCAN_TIME_MAX;
        let mut found: Vec<PartitionBacklog> = Vec::new();
        while found.len() < ids.len() && self.handles.clock.monotonic() < deadline {
            let queue_ids = ids[found.len()..ids.len().min(found.len() + PAGE_MAX)].to_vec();
            let context = RequestContext::internal().with_timeout(Some(ANSWER_WAIT_MAX));
            let request = ShardBacklogsRequest { shard_id, queue_ids, stuck_after_ms };
            let answer = self.of_shard(&context, request).await.unwrap_or_default();
            if answer.partitions.is_empty() {
                break;
            }
            found.extend(answer.partitions);
        }
        found
    }
}
