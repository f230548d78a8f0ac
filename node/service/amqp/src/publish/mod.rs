//! Publishing for protocols that send single messages. A message is routed once, on the client's node. That node has
//! one idempotent producer for each queue, which batches the messages of all its clients and hides leader changes.

mod backlog;
mod outbox;
mod overflow;
mod pending_confirms;
mod producer;
mod publisher;
mod reply_relay;
mod reroute;
mod routes;
mod staging;
mod uncommitted;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_env::{lock::Mutex, telemetry::LogLimit};
use skein_node_service_base::{
    NodeHandles, RequestContext, catch_up::SharedCatchUp, meter::Meter, quota::Quotas, resolver::Resolver,
    router::Router,
};
use skein_node_service_writer::{PublishService, ReplyAddress};
use skein_proto::{ids::QueueId, limits, names};
use tokio::time;

pub use self::{outbox::PublishOutcomes, pending_confirms::Refusal, publisher::Publisher};
use self::{pending_confirms::MessageRun, producer::SharedProducer, reply_relay::ReplyRelay};

/// How long messages wait for a leader before their publisher learns that their outcome is unknown.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long a reader waits for other clients' messages. They may be held up by a full disk, which it is about to free.
const READER_WAIT_MAX: Duration = Duration::from_millis(500);

/// Below this many producers, the producers of deleted queues are not swept.
const SWEEP_PRODUCERS_MIN: usize = 256;

/// Where a message goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// A queue. The id of its first partition stands for a partitioned one.
    Queue(QueueId),
    /// A single partition, which the publisher has named.
    Partition(QueueId),
    Reply(ReplyAddress),
}

/// The producers of one node, and the state that they share with its publishers.
pub(crate) struct SharedProducers {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    router: Router,
    quotas: Arc<Quotas>,
    publishing: PublishService,
    replies: Arc<ReplyRelay>,
    registry: Mutex<Registry>,
    /// The messages that wait for their confirm.
    unconfirmed: Meter,
    /// The messages of open transactions. They are counted apart, because only their clients can free them.
    uncommitted: Meter,
    /// The dead letters of refused messages, until they are stored.
    dead_letters: Meter,
    drop_log: LogLimit,
    /// These count the producers whose leaders push back.
    waiting_for_disk: Meter,
    waiting_for_memory: Meter,
    catch_up: SharedCatchUp,
}

#[derive(Default)]
struct Registry {
    producers: BTreeMap<(QueueId, bool), Arc<SharedProducer>>,
    /// How many the last sweep has left.
    swept_count: usize,
}

impl SharedProducers {
    pub(crate) fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        quotas: &Arc<Quotas>,
        publishing: &PublishService,
    ) -> Self {
        let bytes_max = handles.admission.budget_bytes() as usize;
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            router: router.clone(),
            quotas: Arc::clone(quotas),
            publishing: publishing.clone(),
            replies: ReplyRelay::new(handles.node, publishing.replies()),
            registry: Mutex::default(),
            unconfirmed: Meter::new(bytes_max),
            uncommitted: Meter::new(bytes_max.max(outbox::TRANSACTION_BYTES_MAX)),
            dead_letters: Meter::new(bytes_max),
            drop_log: LogLimit::default(),
            waiting_for_disk: Meter::new(1),
            waiting_for_memory: Meter::new(1),
            catch_up: SharedCatchUp::new(handles),
        }
    }

    /// Returns why messages have to wait now, if they do.
    pub(crate) fn pressure(&self) -> Option<&'static str> {
        if self.waiting_for_disk.is_used_up() {
            return Some("low on disk");
        }
        (self.waiting_for_memory.is_used_up() || self.unconfirmed.is_used_up()).then_some("low on memory")
    }

    /// Waits briefly for the messages that are under way to a queue, and returns whether there were any.
    pub(crate) async fn wait_for_publishes(&self, context: &RequestContext, queue: &str) -> bool {
        let confirms = limits::is_valid_name(queue).then(|| {
            let name = names::qualify(&context.namespace, queue);
            let id = self.resolver.with_catalog(|catalog| Some(catalog.queue(&name)?.queue))?;
            let registry = self.registry.lock();
            registry.producers.get(&(id, true))?.last_pending_confirms()
        });
        let Some(confirms) = confirms.flatten() else { return false };
        let _ = time::timeout(READER_WAIT_MAX, confirms.finished()).await;
        true
    }

    /// Sends messages to a target, ordered after its earlier messages.
    fn send(self: &Arc<Self>, target: Target, runs: &mut dyn Iterator<Item = MessageRun>) {
        let (queue, is_whole) = match target {
            Target::Queue(queue) => (queue, true),
            Target::Partition(queue) => (queue, false),
            Target::Reply(address) => return self.replies.relay(&address, runs),
        };
        self.producer(queue, is_whole).push(self, runs);
    }

    fn producer(&self, queue: QueueId, is_whole: bool) -> Arc<SharedProducer> {
        let mut registry = self.registry.lock();
        if let Some(producer) = registry.producers.get(&(queue, is_whole)) {
            return Arc::clone(producer);
        }
        if registry.producers.len() >= SWEEP_PRODUCERS_MIN.max(2 * registry.swept_count) {
            self.handles.groups.catalog().replica().with_catalog(|catalog| {
                let is_in_use = |producer: &Arc<SharedProducer>| Arc::strong_count(producer) > 1;
                registry
                    .producers
                    .retain(|(id, _), producer| is_in_use(producer) || catalog.queue_name(*id).is_some());
            });
            registry.swept_count = registry.producers.len();
        }
        Arc::clone(
            registry.producers.entry((queue, is_whole)).or_insert(SharedProducer::new(queue, is_whole)),
        )
    }
}
