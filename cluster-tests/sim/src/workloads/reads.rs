//! Reads directly from every node the writes that another node has confirmed.
//!
//! No fault excuses a "not found" or Kafka's `OFFSET_OUT_OF_RANGE`. Lists, counts and contents may lag while leaders
//! change or do not respond, so they are judged only in a cluster without recent faults. No call is retried, so a
//! confirmed deletion cannot take effect again when its name is reused.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::{
    FutureExt as _, TryStreamExt as _,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use rand::seq::IteratorRandom as _;
use skein_client::{NodeId, QueueSettings, Retention, ShardId};
use skein_cluster_tests::{chaos::kafka::Route, kafka::ResponseError};
use skein_proto::broker::{
    self, BrowseRequest, CreateGroupRequest, CreateQueueRequest, CreateTopicRequest, DeleteGroupRequest,
    DeleteQueueRequest, DeleteTopicRequest, GetGroupRequest, GetQueueRequest, GetTopicRequest,
    ListQueuesRequest, Message, MessageBatch, SendRequest, UpdateQueueRequest, broker_client::BrokerClient,
    queues_client::QueuesClient, topics_client::TopicsClient,
};
use tokio::time;
use tonic::{Code, Response, Status, transport::Channel};

use crate::{
    clients::Clients,
    network::{Host, address},
    system, trace,
    world::{KAFKA_PORT, Kind},
};

/// The queue that receives the messages and has the groups. Its name is the prefix of all other names.
const LOG: &str = "reads";

const WRITE_EVERY_MS: usize = 2_000;
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// The time within which the other nodes replace an unresponsive leader.
const FAILOVER: Duration = Duration::from_millis(550);

/// The time allowed for transferring leadership to a node before its fault.
const HANDOVER: Duration = Duration::from_millis(300);

/// A cluster counts as recovered this long after a fault.
const RECOVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Entity {
    Queue,
    Topic,
    Group,
}

struct Workload<'a> {
    cx: &'a Clients,
    channels: BTreeMap<Host, Channel>,
    /// The confirmed end of [`LOG`].
    end: Cell<u64>,
    /// The name of the newest entity of each kind, and when its creation was confirmed. Only older ones are deleted.
    newest: RefCell<BTreeMap<Entity, (String, Duration)>>,
    /// Names whose deletion was confirmed.
    free: RefCell<Vec<String>>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let kept = QueueSettings {
        retention: Retention::Limits,
        max_messages: Some(100_000),
        ..QueueSettings::default()
    };
    cx.retry("creating the queue", async || Ok(cx.client.create_queue(LOG, kept.clone()).await?)).await?;
    let channels = (1..=cx.world.nodes).map(|node| (node, cx.channel(node))).collect();
    let (end, newest, free) = Default::default();
    let workload = &Workload { cx, channels, end, newest, free };
    let any_but = |nodes: &[Host]| {
        (1..=cx.world.nodes).filter(|node| !nodes.contains(node)).choose(&mut rand::rng()).unwrap_or(1)
    };
    let steps = FuturesUnordered::new();
    for time in (0..cx.world.healed_at.as_millis() as u64).step_by(WRITE_EVERY_MS).map(Duration::from_millis)
    {
        steps.push(at(time, workload.write_and_read(any_but(&[]))).boxed_local());
    }
    // A node has entries in flight when its fault begins, misses a write, and finds reads waiting when it returns.
    for fault in cx.faults.iter().filter(|fault| fault.during.start + FAILOVER < fault.during.end) {
        let Some(&node) = fault.nodes.iter().find(|node| **node <= cx.world.nodes) else { continue };
        if fault.kind == Kind::Migration {
            steps.push(
                at(fault.during.start.saturating_sub(HANDOVER), workload.make_leader(node).map(Ok))
                    .boxed_local(),
            );
        }
        steps.push(at(fault.during.start, workload.write(node).map(Ok)).boxed_local());
        let missed = workload.write(any_but(&fault.nodes)).map(Ok);
        steps.push(at(fault.during.start + FAILOVER, missed).boxed_local());
        steps.push(
            at(fault.during.end.saturating_sub(4 * cx.world.latency), workload.read(node)).boxed_local(),
        );
    }
    steps.try_collect().await
}

/// Runs a step at the given time, or skips it if that time has passed.
async fn at(time: Duration, step: impl Future<Output = Result<()>>) -> Result<()> {
    let Some(pause) = time.checked_sub(system::now()) else { return Ok(()) };
    time::sleep(pause).await;
    step.await
}

async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = time::timeout(CALL_LIMIT, Box::pin(call)).await;
    answer.map_err(|_| Status::deadline_exceeded("no answer"))?.map(Response::into_inner)
}

impl Workload<'_> {
    async fn write_and_read(&self, writer: Host) -> Result<()> {
        self.write(writer).await;
        try_join_all(self.channels.keys().map(|node| self.read(*node))).await?;
        self.check_if_calm(writer).await
    }

    /// Tries to make a node lead the catalog and every shard.
    async fn make_leader(&self, node: Host) {
        let transfer = |shard| self.cx.client.transfer_leader(ShardId::new(shard), NodeId::new(node.into()));
        _ = time::timeout(HANDOVER, join_all(self.cx.shards().map(transfer))).await;
    }

    async fn write(&self, node: Host) {
        let entity = [Entity::Queue, Entity::Queue, Entity::Topic, Entity::Group][rand::random_range(0..4)];
        // Errors are ignored: only confirmed writes are checked, and any fault may prevent a confirm.
        _ = futures::join!(self.append(node), self.replace(node, entity));
    }

    async fn append(&self, node: Host) -> Result<(), Status> {
        let offset = self.send(node, LOG).await?;
        self.end.set(self.end.get().max(offset + 1));
        Ok(())
    }

    /// Creates an entity, and deletes the previous one of its kind.
    async fn replace(&self, node: Host, entity: Entity) -> Result<(), Status> {
        let name = self.free.borrow_mut().pop().unwrap_or_else(new_name);
        self.create(node, entity, name.clone()).await?;
        let previous = self.newest.borrow_mut().insert(entity, (name, system::now()));
        if let Some((name, _)) = previous {
            self.delete(node, entity, name.clone()).await?;
            self.free.borrow_mut().push(name);
        }
        Ok(())
    }

    async fn read(&self, node: Host) -> Result<()> {
        let newest = self.newest.borrow().clone();
        let finding = newest.iter().map(async |(entity, created)| {
            let (method, answer) = self.find(node, *entity, created.0.clone()).await;
            if self.newest.borrow()[entity] == *created {
                let is_denied = answer.as_ref().is_err_and(|status| status.code() == Code::NotFound);
                ensure!(!is_denied, "{method} misses {entity:?} {created:?}: {answer:?}");
                trace::count(if answer.is_ok() { "lookups judged" } else { "lookups refused" }, 1);
            }
            Ok(())
        });
        let asked_at = system::now();
        let read = futures::try_join!(try_join_all(finding), self.fetch_end(node));
        read.map(drop).with_context(|| format!("a stale read from node {node}, asked at {asked_at:?}"))
    }

    async fn fetch_end(&self, node: Host) -> Result<()> {
        let end = self.end.get().try_into()?;
        let route = Route::through(Arc::new(self.cx.network.clone()), Vec::new(), LOG);
        let fetching =
            Box::pin(async { route.open(address(node, KAFKA_PORT)).await?.fetch(LOG, 0, end, 0).await });
        if let Ok(Ok(answer)) = time::timeout(CALL_LIMIT, fetching).await {
            ensure!(
                answer.error_code != ResponseError::OffsetOutOfRange.code(),
                "the end {end} is out of range"
            );
            trace::count("fetches at the confirmed end", usize::from(answer.error_code == 0));
        }
        Ok(())
    }

    async fn check_if_calm(&self, writer: Host) -> Result<()> {
        let since = system::now().saturating_sub(RECOVERY);
        let is_calm = || {
            let mut begun = self.cx.faults.iter().filter(|fault| fault.during.start <= system::now());
            begun.all(|fault| fault.during.end < since && !fault.may_last())
        };
        let terms = async || {
            anyhow::Ok(
                self.cx
                    .client
                    .topology()
                    .await?
                    .shards
                    .iter()
                    .map(|shard| (shard.term, shard.leader))
                    .collect::<Vec<_>>(),
            )
        };
        if !is_calm() {
            return Ok(());
        }
        let (before, followed) = (terms().await?, self.follow_queue(writer).await);
        match followed {
            Ok(()) => trace::count("queues followed on every node", 1),
            Err(error) if error.is::<Status>() => {}
            Err(error) => {
                // Leaders also move without a fault, and the topology shows that a moment later.
                time::sleep(FAILOVER).await;
                let had_leaders = before.iter().all(|(_, leader)| leader.is_some());
                ensure!(!(had_leaders && terms().await? == before && is_calm()), error);
            }
        }
        Ok(())
    }

    /// Fills, changes and deletes a new queue. Every node must show each step at once.
    async fn follow_queue(&self, writer: Host) -> Result<()> {
        let name = &new_name();
        self.create(writer, Entity::Queue, name.clone()).await?;
        let max_deliveries = self.update(writer, name).await?;
        let count = self.send(writer, name).await? + 1;
        let shown = self.channels.keys().map(async |&node| {
            let (listed, described, browsed) = futures::try_join!(
                self.list(node, name),
                self.describe(node, name),
                self.browse(node, name)
            )?;
            for queue in [listed, described] {
                let broker::Queue { settings, counts, .. } = queue.clone().unwrap_or_default();
                let is_current = settings.is_some_and(|settings| settings.max_deliveries == max_deliveries)
                    && counts.is_some_and(|counts| counts.messages == count);
                ensure!(is_current, "node {node} shows {name} without its last change or message: {queue:?}");
            }
            ensure!(browsed == Some(batch(name)), "node {node} shows {browsed:?} in {name}");
            Ok(())
        });
        try_join_all(shown).await?;
        self.delete(writer, Entity::Queue, name.clone()).await?;
        let listed = try_join_all(self.channels.keys().map(|node| self.list(*node, name))).await?;
        ensure!(listed.iter().all(Option::is_none), "a deleted queue is listed: {listed:?}");
        Ok(())
    }

    /// Makes one of the calls that need an entity to exist. Returns the method's name and its result.
    async fn find(&self, node: Host, entity: Entity, name: String) -> (&str, Result<(), Status>) {
        match (entity, rand::random_range(0..5)) {
            (Entity::Queue, 0) => ("UpdateQueue", self.update(node, &name).await.map(drop)),
            (Entity::Queue, 1) => ("Browse", self.browse(node, &name).await.map(drop)),
            (Entity::Queue | Entity::Topic, 2) => ("Send", self.send(node, &name).await.map(drop)),
            (Entity::Queue, _) => ("GetQueue", self.describe(node, &name).await.map(drop)),
            (Entity::Topic, _) => {
                ("GetTopic", call(self.topics(node).get_topic(GetTopicRequest { name })).await.map(drop))
            }
            (Entity::Group, _) => {
                let request = GetGroupRequest { queue: LOG.to_owned(), group: name };
                ("GetGroup", call(self.queues(node).get_group(request)).await.map(drop))
            }
        }
    }

    async fn create(&self, node: Host, entity: Entity, name: String) -> Result<(), Status> {
        let (mut queues, mut topics, queue) = (self.queues(node), self.topics(node), LOG.to_owned());
        match entity {
            Entity::Queue => {
                call(queues.create_queue(CreateQueueRequest { name, ..Default::default() })).await.map(drop)
            }
            Entity::Topic => {
                call(topics.create_topic(CreateTopicRequest { name, ..Default::default() })).await.map(drop)
            }
            Entity::Group => {
                let request = CreateGroupRequest { queue, group: name, ..Default::default() };
                call(queues.create_group(request)).await.map(drop)
            }
        }
    }

    async fn delete(&self, node: Host, entity: Entity, name: String) -> Result<(), Status> {
        let (mut queues, mut topics, queue) = (self.queues(node), self.topics(node), LOG.to_owned());
        match entity {
            Entity::Queue => {
                call(queues.delete_queue(DeleteQueueRequest { name, queue_id: 0 })).await.map(drop)
            }
            Entity::Topic => call(topics.delete_topic(DeleteTopicRequest { name })).await.map(drop),
            Entity::Group => {
                call(queues.delete_group(DeleteGroupRequest { queue, group: name })).await.map(drop)
            }
        }
    }

    /// Returns the queue's new `max_deliveries`.
    async fn update(&self, node: Host, name: &str) -> Result<u32, Status> {
        let max_deliveries = rand::random_range(100..1_000);
        let request = UpdateQueueRequest {
            name: name.to_owned(),
            settings: Some(broker::QueueSettings { max_deliveries, ..Default::default() }),
            update_fields: vec!["max_deliveries".to_owned()],
        };
        call(self.queues(node).update_queue(request)).await.map(|_| max_deliveries)
    }

    async fn send(&self, node: Host, name: &str) -> Result<u64, Status> {
        let request = SendRequest { queue: name.to_owned(), batch: Some(batch(name)), ..Default::default() };
        Ok(call(self.broker(node).send(request)).await?.confirm.unwrap_or_default().first_offset)
    }

    async fn browse(&self, node: Host, name: &str) -> Result<Option<MessageBatch>, Status> {
        let request = BrowseRequest { queue: name.to_owned(), messages_max: 1, ..Default::default() };
        let first = async {
            self.broker(node).browse(request).await?.into_inner().message().await.map(Response::new)
        };
        Ok(call(first).await?.and_then(|mut response| response.batches.pop()?.batch))
    }

    async fn describe(&self, node: Host, name: &str) -> Result<Option<broker::Queue>, Status> {
        Ok(call(self.queues(node).get_queue(GetQueueRequest { name: name.to_owned() })).await?.queue)
    }

    async fn list(&self, node: Host, name: &str) -> Result<Option<broker::Queue>, Status> {
        let request = ListQueuesRequest { prefix: name.to_owned(), ..Default::default() };
        Ok(call(self.queues(node).list_queues(request)).await?.queues.pop())
    }

    fn broker(&self, node: Host) -> BrokerClient<Channel> {
        BrokerClient::new(self.channels[&node].clone())
    }

    fn queues(&self, node: Host) -> QueuesClient<Channel> {
        QueuesClient::new(self.channels[&node].clone())
    }

    fn topics(&self, node: Host) -> TopicsClient<Channel> {
        TopicsClient::new(self.channels[&node].clone())
    }
}

fn new_name() -> String {
    format!("{LOG}.{:016x}", rand::random::<u64>())
}

fn batch(body: &str) -> MessageBatch {
    MessageBatch { messages: vec![Message { body: body.to_owned().into(), ..Message::default() }] }
}
