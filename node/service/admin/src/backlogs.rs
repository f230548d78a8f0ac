//! Lists queues with their unread messages and their groups of all protocols, as the leaders of the shards report them.

mod stuck;
mod sum;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_core::{
    broker::{Catalog, Queue, Shard},
    dispatch::GroupKey,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{
    BlockingTransaction, NativeGroupBacklog, PartitionBacklog, ShardBacklogsRequest, ShardBacklogsResponse,
};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    guard::{Action, Resource, Rights},
    resolver::Resolver,
    response_size::{self, ITEMS_BYTES_MAX, item_bytes},
    router::Router,
    shards::LocalShards,
    stats::message_end,
};
use skein_proto::{
    ids::{Offset, QueueId, ShardId},
    names, partitions,
    schema::node::{ListBacklogsRequest, ListBacklogsResponse},
};

use self::stuck::StoredGroup;
use crate::{
    group_waits::TransactionWait,
    kafka_readers::{self, KafkaReaders},
    open_transactions::id_text,
};

/// A page ends with the queue that brings it to this many partitions: the size of a page of `ListQueues`.
const PAGE_MAX: usize = 1_000;

/// The default lease, and six of Kafka's default intervals between commits.
const STUCK_AFTER_MS_DEFAULT: u64 = 30_000;

/// How long a shard may take to answer. With 0.5 s for the catalog, it is less than the 1.6 s that `skein` waits.
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(900);

/// The call that lists backlogs.
pub struct BacklogAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    kafka: Arc<dyn KafkaReaders>,
}

/// A queue of a page.
struct Listed {
    name: String,
    /// The shard and the id of each partition, or of the queue itself.
    parts: Vec<(u32, u64)>,
}

impl BacklogAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, kafka: Arc<dyn KafkaReaders>) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), kafka }
    }

    /// Lists a page of the queues that the caller may see.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: ListBacklogsRequest,
    ) -> Result<ListBacklogsResponse, Error> {
        let resolver = Resolver::new(&self.handles);
        Box::pin(resolver.catch_up_replicas(BTreeSet::from([ShardId::CATALOG]))).await;
        if !request.queue.is_empty() && resolver.partition_names(&request.queue).await.is_none() {
            resolver.find_queue(&request.queue).await?;
        }
        let (page, more) = resolver.with_catalog(|catalog| page_of(catalog, context, &request));
        let ids: Vec<u64> = page.iter().flat_map(|queue| &queue.parts).map(|(_, id)| *id).collect();
        if ids.is_empty() {
            return Ok(ListBacklogsResponse::default());
        }
        let stuck_after_ms =
            Some(request.stuck_after_ms).filter(|ms| *ms > 0).unwrap_or(STUCK_AFTER_MS_DEFAULT);
        let shard_count = self.handles.shard_count;
        let (found, answers) = tokio::join!(
            self.ask_leaders(&page, stuck_after_ms),
            kafka_readers::ask_shards(&*self.kafka, shard_count, &ids, ANSWER_WAIT_MAX),
        );
        let mut missing: BTreeSet<u32> = (1..=shard_count)
            .filter(|shard| answers.get(shard).is_none_or(|answer| answer.truncated))
            .collect();
        let readers = kafka_readers::by_queue(&answers);
        let recent_ms = self.handles.clock.wall_ms().saturating_sub(stuck_after_ms);
        let access = resolver.with_catalog(|catalog| Arc::clone(catalog.access()));
        let rights = Rights::of(context, &access);
        let mut queues = Vec::with_capacity(page.len());
        for Listed { name, parts } in page {
            missing.extend(parts.iter().filter(|(_, id)| !found.contains_key(id)).map(|(shard, _)| shard));
            let mut queue =
                sum::of_queue(name, parts.iter().filter_map(|(_, id)| found.get(id)), &readers, recent_ms);
            queue.groups.retain(|group| {
                !group.kafka
                    || rights.may_on(Resource::Group, Action::Describe, &context.namespace, &group.name)
            });
            queues.push(queue);
        }
        let is_cut = response_size::page(&mut queues);
        Ok(ListBacklogsResponse {
            queues,
            more: more || is_cut,
            missing_shard_ids: missing.into_iter().collect(),
        })
    }

    /// Describes queues of one shard, on its leader.
    #[boxed]
    pub async fn of_shard(
        &self,
        context: &RequestContext,
        request: ShardBacklogsRequest,
    ) -> Result<ShardBacklogsResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        self.router.on_shard(context, shard, request, |request| self.inspect(shard, request)).await
    }

    /// Returns the partitions whose leaders answer, by id.
    async fn ask_leaders(&self, page: &[Listed], stuck_after_ms: u64) -> BTreeMap<u64, PartitionBacklog> {
        let mut by_shard: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (shard, id) in page.iter().flat_map(|queue| &queue.parts) {
            by_shard.entry(*shard).or_default().push(*id);
        }
        let context = RequestContext::internal().with_timeout(Some(ANSWER_WAIT_MAX));
        let mut asked = Vec::new();
        for (shard_id, queue_ids) in by_shard {
            asked.push(self.of_shard(&context, ShardBacklogsRequest { shard_id, queue_ids, stuck_after_ms }));
        }
        let answers = future::join_all(asked).await.into_iter().flatten();
        answers
            .flat_map(|answer| answer.partitions)
            .map(|partition| (partition.queue_id, partition))
            .collect()
    }

    async fn inspect(
        &self,
        shard: ShardId,
        request: ShardBacklogsRequest,
    ) -> Result<ShardBacklogsResponse, Error> {
        let shards = LocalShards::new(&self.handles);
        let (delivery, raft) = (shards.delivery(shard).await?, shards.group(shard)?);
        let recent_ms = self.handles.clock.wall_ms().saturating_sub(request.stuck_after_ms);
        let (mut partitions, mut bytes) = (Vec::new(), 0);
        for id in request.queue_ids {
            let (mut partition, groups) =
                raft.replica().with_messages(|shard| read_stored(shard, id, recent_ms));
            for group in groups {
                let inspection =
                    delivery.inspect(GroupKey { queue: QueueId::new(id), group: group.id }).await;
                let awaited = stuck::awaited_by_native(&group, &inspection.waits);
                partition.groups.push(NativeGroupBacklog {
                    stuck: stuck::of_native(&group, &inspection.waits, recent_ms).into(),
                    consumers: inspection
                        .consumers
                        .iter()
                        .map(|(name, _)| crc32c::crc32c(name.as_bytes()))
                        .collect(),
                    transaction_id: awaited.map(|wait| id_text(wait.id)).unwrap_or_default(),
                    name: group.name,
                    backlog_messages: group.backlog_count,
                });
            }
            bytes += item_bytes(&partition);
            if bytes > ITEMS_BYTES_MAX {
                break;
            }
            partitions.push(partition);
        }
        // A delivery task that has ended reports groups without consumers.
        if raft.is_leader() { Ok(ShardBacklogsResponse { partitions }) } else { Err(errors::leader_moved()) }
    }
}

/// Returns the queues of a page, and whether more follow. A partitioned queue takes the place of its first partition.
fn page_of(
    catalog: &Catalog,
    context: &RequestContext,
    request: &ListBacklogsRequest,
) -> (Vec<Listed>, bool) {
    if !request.queue.is_empty() {
        return (vec![Listed::new(catalog, &request.queue)], false);
    }
    let namespace = &*context.namespace;
    let mut after = names::qualify(namespace, &request.after).max(names::before_namespace(namespace));
    if catalog.partitions(&after).is_some() {
        after = partitions::name(&after, 0);
    }
    let rights = Rights::of(context, catalog.access());
    let (mut page, mut part_count) = (Vec::new(), 0);
    for (name, queue) in
        catalog.queues_after(&after).take_while(|(name, _)| names::split(name).0 == namespace)
    {
        let (whole, number) =
            partitions::parse(name).filter(|_| queue.settings.partitions > 0).unwrap_or((name, 0));
        if number > 0 || !names::local(whole).contains(&request.contains) || !rights.may_list(catalog, name) {
            continue;
        }
        if part_count >= PAGE_MAX || (request.page_size > 0 && page.len() == request.page_size as usize) {
            return (page, true);
        }
        let listed = Listed::new(catalog, whole);
        part_count += listed.parts.len();
        page.push(listed);
    }
    (page, false)
}

impl Listed {
    fn new(catalog: &Catalog, qualified: &str) -> Self {
        let part = |name: &str| catalog.queue(name).map(|queue| (queue.shard.get(), queue.queue.get()));
        let parts = match catalog.partitions(qualified) {
            Some(count) => {
                (0..count).filter_map(|number| part(&partitions::name(qualified, number))).collect()
            }
            None => part(qualified).into_iter().collect(),
        };
        Self { name: names::local(qualified).to_owned(), parts }
    }
}

/// A queue that the shard has not opened yet counts as empty.
fn read_stored(shard: &Shard, queue_id: u64, recent_ms: u64) -> (PartitionBacklog, Vec<StoredGroup>) {
    let empty = PartitionBacklog { queue_id, ..PartitionBacklog::default() };
    let Some(queue) = shard.whole_queue(QueueId::new(queue_id)) else { return (empty, Vec::new()) };
    let groups = queue.groups().map(|group| {
        let oldest_ms = queue.oldest_unacked_at_ms(group).unwrap_or(u64::MAX);
        StoredGroup {
            id: group.id(),
            name: group.name().to_owned(),
            backlog_count: group.backlog_count(queue.next_offset()),
            dead_letter_count: group.dead_letter_count(),
            waiting_since_ms: oldest_ms.max(shard.traffic().started_at_ms()),
            has_progressed: shard.traffic().progress_at_ms(queue.id(), group.id()) >= recent_ms,
            transaction: TransactionWait::of(shard, GroupKey { queue: queue.id(), group: group.id() }),
        }
    });
    let partition = PartitionBacklog {
        next_offset: message_end(queue),
        messages: queue.listed_count(),
        recent_offset: end_before(queue, queue.published_from(recent_ms)),
        blocking: queue.blocking_transaction().map(|id| BlockingTransaction {
            id: id_text(id),
            stable_offset: queue.stable_offset().get(),
            readable_end: end_before(queue, queue.stable_offset()),
        }),
        ..empty
    };
    (partition, groups.collect())
}

/// Returns the offset after the last message before `offset`, or 0. It gallops, since most holes are single markers.
fn end_before(queue: &Queue, offset: Offset) -> u64 {
    let is_in_hole = |at: &u64| queue.next_kept(Offset::new(*at)).is_none_or(|kept| kept >= offset);
    let (mut end, mut step) = (offset.get(), 1);
    while step > 0 {
        match end.checked_sub(step).filter(is_in_hole) {
            Some(earlier) => (end, step) = (earlier, step.saturating_mul(2)),
            None => step /= 2,
        }
    }
    end
}
