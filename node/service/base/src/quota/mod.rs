//! The quotas of users and namespaces that a node keeps by itself. The catalog keeps that of queues.

mod connections;
mod publish_rate;
mod stored_bytes;

use std::{sync::Arc, time::Duration};

use prometheus_client::metrics::counter::Counter;
use skein_node_core::broker::{Access, LimitUsage, Quota};
use skein_node_env::{telemetry::Metrics, ticks};
use skein_proto::{
    ids::{NamespaceId, UserId},
    schema::node::{Reason, ShardUsageRequest, ShardUsageResponse},
};
use tokio::time;

use self::{connections::ConnectionCounts, publish_rate::PublishRates, stored_bytes::StoredBytes};
use super::{Error, ErrorKind, NodeHandles, RequestContext, resolver::QueueRef, router::Router};

/// How often stored bytes are measured. A quota is exceeded by the bytes published in about this time.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The longest that a unary publish waits for its turn. It holds its batch meanwhile, which a stream does not.
const SEND_WAIT_MAX: Duration = Duration::from_secs(1);

/// The longest that a stream's batch waits for its own cost, within clients' timeouts. The next waits the rest.
const OWN_WAIT_MAX: Duration = Duration::from_secs(10);

/// The user or namespace that a quota applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    User(UserId),
    Namespace(NamespaceId),
}

/// The quotas of one node.
pub struct Quotas {
    connections: ConnectionCounts,
    rates: PublishRates,
    stored: StoredBytes,
    refusals: Counter,
}

impl Holder {
    /// Returns the holder's kind, name and quota; `None` if it has been deleted.
    fn find(self, access: &Access) -> Option<(&'static str, &str, Quota)> {
        match self {
            Self::User(id) => access.user_by_id(id).map(|user| ("user", user.name.as_str(), user.quota)),
            Self::Namespace(id) => {
                let namespace = access.namespaces().find(|namespace| namespace.id == id)?;
                Some(("namespace", namespace.name.as_str(), namespace.quota))
            }
        }
    }
}

impl Quotas {
    pub fn new(handles: &NodeHandles, router: &Router) -> Self {
        Self {
            connections: ConnectionCounts::default(),
            rates: PublishRates::default(),
            stored: StoredBytes::new(handles, router),
            refusals: Counter::default(),
        }
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        let help = "Calls refused by a quota of connections, stored bytes or publish rate.";
        metrics.register("skein_quota_refusals_total", help, self.refusals.clone());
    }

    /// Counts the caller's connection for a holder, until it closes. Returns whether it was not counted before.
    pub(crate) fn admit_connection(
        &self,
        context: &RequestContext,
        holder: Holder,
        access: &Access,
    ) -> Result<bool, Error> {
        let (Some(address), Some(closed)) = (context.remote_addr, &context.evict) else { return Ok(false) };
        let limit = || holder.find(access).map_or(0, |(.., quota)| quota.connections);
        self.connections.admit(address, closed, holder, limit).map_err(|limit| {
            let (kind, name, _) = holder.find(access).unwrap_or_default();
            self.exceeded(format!(
                "{kind} {name:?} has {limit} connections to this node, which is its quota; close some, or raise it"
            ))
        })
    }

    /// Refuses a publish to a queue whose namespace or owner stores more than it may.
    pub fn admit_bytes(&self, queue: &QueueRef) -> Result<(), Error> {
        self.stored.why_full(queue, 1).map_or(Ok(()), |message| Err(self.exceeded(message)))
    }

    /// Refuses dead letters only at twice the quota: moving them usually frees as much, but each group makes a copy.
    pub fn admit_dead_letters(&self, queue: &QueueRef) -> Result<(), Error> {
        self.stored.why_full(queue, 2).map_or(Ok(()), |message| Err(self.exceeded(message)))
    }

    /// Waits until the rates of the caller's user and namespace allow these batches.
    pub async fn pace(&self, context: &RequestContext, batches: &[&[u8]]) {
        self.rates.pass(user_of(context), &context.namespace, batches, OWN_WAIT_MAX).await;
    }

    /// Whether the caller's user or namespace has a quota for its rate.
    pub fn limits_rate(context: &RequestContext, access: &Access) -> bool {
        let user = user_of(context).and_then(|user| user.find(access)).map(|(.., quota)| quota);
        let namespace = access.namespace(&context.namespace).map(|namespace| namespace.quota);
        user.into_iter()
            .chain(namespace)
            .any(|quota| quota.publish_messages_per_s > 0 || quota.publish_bytes_per_s > 0)
    }

    /// Like [`Self::pace`], for one message of this size.
    pub async fn pace_message(&self, context: &RequestContext, bytes: usize) {
        self.rates.pass_costs(user_of(context), &context.namespace, || [1, bytes], OWN_WAIT_MAX).await;
    }

    /// Like [`Self::pace`], for so many messages of this size together.
    pub async fn pace_messages(&self, context: &RequestContext, count: usize, bytes: usize) {
        self.rates.pass_costs(user_of(context), &context.namespace, || [count, bytes], OWN_WAIT_MAX).await;
    }

    /// Counts messages against the caller's rates without waiting. Returns how long the caller must then pause.
    pub fn charge(&self, context: &RequestContext, count: usize, bytes: usize) -> Duration {
        self.rates.charge(user_of(context), &context.namespace, [count, bytes])
    }

    /// Makes the pause that [`Self::charge`] has asked for. It ends early if the quota changes.
    pub async fn pause(&self, context: &RequestContext, pause: Duration) {
        let _ = time::timeout(pause, self.rates.until_paid(user_of(context), &context.namespace)).await;
    }

    /// Like [`Self::pace`], but refuses instead of waiting long.
    pub async fn pace_briefly(&self, context: &RequestContext, batches: &[&[u8]]) -> Result<(), Error> {
        let passed = self.rates.pass(user_of(context), &context.namespace, batches, Duration::ZERO);
        time::timeout(SEND_WAIT_MAX, passed).await.map_err(|_| {
            self.refusals.inc();
            let message = "the user or the namespace publishes faster than its quota allows, and nothing was stored; \
                           try again later";
            Error::new(ErrorKind::ResourceExhausted, Reason::OverBudget, message)
        })
    }

    /// Returns the use of the quotas of stored bytes, as of the last measurement.
    pub fn stored_usage(&self) -> Vec<LimitUsage> {
        self.stored.fullest.lock().clone()
    }

    /// Reports a shard's storage usage to another node.
    pub async fn shard_usage(
        &self,
        context: &RequestContext,
        request: ShardUsageRequest,
    ) -> Result<ShardUsageResponse, Error> {
        context.until_deadline(async { self.stored.local_usage(request) }).await
    }

    /// Follows the quotas in the catalog, and measures the stored bytes. Never returns.
    pub async fn follow(&self, handles: &NodeHandles) {
        let catalog = handles.groups.catalog().replica();
        let access = || catalog.with_catalog(|catalog| Arc::clone(catalog.access()));
        let rates = async {
            let mut applied = catalog.applied_index();
            loop {
                self.rates.update(&access());
                // An error means that the node is stopping.
                if applied.changed().await.is_err() {
                    return;
                }
            }
        };
        let stored = async {
            loop {
                self.stored.measure(&access()).await;
                ticks::next(MEASURE_EVERY).await;
            }
        };
        tokio::join!(rates, stored);
    }

    fn exceeded(&self, message: String) -> Error {
        self.refusals.inc();
        Error::new(ErrorKind::ResourceExhausted, Reason::QuotaExceeded, message)
    }
}

fn user_of(context: &RequestContext) -> Option<Holder> {
    context.login.as_ref().map(|login| Holder::User(login.user_id()))
}
