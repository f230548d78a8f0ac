//! Resolves the name in a publish to a queue, a partitioned queue, a topic or a reply address.

use skein_node_core::broker::{Catalog, CatalogQueue};
use skein_node_service_base::{
    Error, ErrorKind, Origin, RequestContext, errors,
    resolver::{self, QueueRef, Resolver},
};
use skein_proto::{
    features::FeatureLevel,
    ids::{QueueId, ShardId},
    partitions,
    schema::node::{PublishOpen, Reason, SendRequest, TransactionBatch},
};

use super::replies::ReplyAddress;

/// A request's constraints on its destination, besides the name.
#[derive(Debug, Clone, Copy)]
pub(super) struct DestinationQuery {
    to_topic: bool,
    /// 0 for any.
    queue_id: u64,
    is_partial: bool,
}

pub(super) enum ResolvedDestination {
    Queue(QueueRef),
    /// A queue with so many partitions.
    Partitioned(u32),
    Topic,
    Reply(ReplyAddress),
}

impl DestinationQuery {
    pub(super) const fn of_stream(open: &PublishOpen) -> Self {
        Self { to_topic: open.to_topic, queue_id: open.queue_id, is_partial: open.partial }
    }

    pub(super) const fn of_send(request: &SendRequest) -> Self {
        Self { to_topic: request.to_topic, queue_id: request.queue_id, is_partial: false }
    }

    pub(super) const fn of_transaction(batch: &TransactionBatch) -> Self {
        Self { to_topic: batch.to_topic, queue_id: 0, is_partial: false }
    }

    /// Looks up the destination, which must exist.
    pub(super) async fn find(
        self,
        resolver: &Resolver,
        context: &RequestContext,
        name: &str,
    ) -> Result<ResolvedDestination, Error> {
        resolver::check_queue_name(name)?;
        self.check(resolver, context).await?;
        // Any node routes a topic's messages by itself, so a forwarded publish is for a queue.
        let is_for_queue = self.queue_id != 0 || context.origin == Origin::Peer;
        let known = |catalog: &Catalog| self.known(catalog, name, is_for_queue).transpose();
        if let Some(found) = resolver.with_catalog(known) {
            return found;
        }
        let knows_all = resolver.catch_up_catalog().await;
        resolver.with_catalog(known).unwrap_or_else(|| {
            Err(match (knows_all, self.to_topic, is_for_queue) {
                (false, ..) => errors::catalog_behind(name),
                (true, true, _) => errors::topic_not_found(name),
                (true, false, true) => errors::queue_not_found(name),
                (true, false, false) => errors::destination_not_found(name),
            })
        })
    }

    /// Looks up the first queue of an atomic publish.
    pub(super) async fn find_queue(
        self,
        resolver: &Resolver,
        context: &RequestContext,
        name: &str,
    ) -> Result<QueueRef, Error> {
        if self.to_topic {
            return Err(errors::invalid_setting(
                "batches for several queues cannot go to a topic; leave to_topic out",
            ));
        }
        self.check(resolver, context).await?;
        resolver.find_queue_with_id(name, self.queue_id).await
    }

    /// Older nodes would ignore the fields, and store the messages elsewhere.
    async fn check(self, resolver: &Resolver, context: &RequestContext) -> Result<(), Error> {
        if self.to_topic && self.queue_id != 0 {
            return Err(errors::invalid_setting("to_topic and queue_id exclude each other; leave one out"));
        }
        let is_new = self.to_topic || self.queue_id != 0 || self.is_partial;
        let has_level = || resolver.with_catalog(|catalog| catalog.feature_level() >= FeatureLevel::AMQP);
        if !is_new || context.origin != Origin::Client || has_level() {
            return Ok(());
        }
        if !resolver.catch_up_catalog().await && !has_level() {
            return Err(errors::no_leader(ShardId::CATALOG));
        }
        let message = "partial, to_topic and queue_id need feature level 4; upgrade every node, and see \
                       skein cluster status";
        let too_low = || Error::new(ErrorKind::FailedPrecondition, Reason::FeatureLevelTooLow, message);
        has_level().then_some(()).ok_or_else(too_low)
    }

    /// Returns `None` if a catalog that is further on may know more.
    fn known(
        self,
        catalog: &Catalog,
        name: &str,
        is_for_queue: bool,
    ) -> Result<Option<ResolvedDestination>, Error> {
        if self.to_topic || (!is_for_queue && catalog.means_topic(name)) {
            let found = |is_internal| {
                if is_internal { Err(internal_topic(name)) } else { Ok(ResolvedDestination::Topic) }
            };
            return catalog.topic_declaration(name).map(|topic| found(topic.internal)).transpose();
        }
        let is_meant = |queue: &&CatalogQueue| self.queue_id == 0 || queue.queue.get() == self.queue_id;
        if let Some(queue) = catalog.queue(name).filter(is_meant) {
            return Ok(Some(ResolvedDestination::Queue(QueueRef::new(name, queue))));
        }
        let first_partition = catalog.queue(&partitions::name(name, 0)).filter(is_meant);
        if let Some(count) = first_partition.and_then(|_| catalog.partitions(name)) {
            return Ok(Some(ResolvedDestination::Partitioned(count)));
        }
        if self.queue_id > 0 && catalog.has_created(QueueId::new(self.queue_id)) {
            return Err(errors::queue_not_found(name));
        }
        Ok(ReplyAddress::parse(name).filter(|_| !is_for_queue).map(ResolvedDestination::Reply))
    }
}

pub fn internal_topic(name: &str) -> Error {
    let message = format!("topic {name:?} is internal; publish to a topic that is bound to it");
    Error::new(ErrorKind::PermissionDenied, Reason::Reserved, message)
}
