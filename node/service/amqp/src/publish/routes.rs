//! Finds the targets of one publisher's messages, and remembers routes and rights while the catalog does not change.

use std::{collections::BTreeMap, mem, sync::Arc};

use skein_node_core::{batch, broker::Catalog};
use skein_node_env::watches::ReadWatch as _;
use skein_node_service_base::{
    Error, RequestContext, errors, failover::Failover, guard::Guard, quota::Quotas,
};
use skein_node_service_writer::{ReplyAddress, UNROUTED, internal_topic, no_key};
use skein_proto::{
    ids::{QueueId, ShardId},
    limits, names, partitions,
    schema::node::UseKind,
};
use tokio::sync::watch;

use super::{OUTAGE_MAX, SharedProducers, Target};

/// The most topics that are remembered. Another one costs a check of the client's rights.
const TOPICS_MAX: usize = 32;

/// The most keys and targets that are remembered, together: 300 KiB with the longest keys.
const REMEMBERED_MAX: usize = 1_024;

/// The keys that route a message, in addition to its topic and its headers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keys<'a> {
    pub(super) key: &'a [u8],
    pub(super) extra: &'a [&'a [u8]],
}

/// Why a message cannot be routed at once.
pub(super) enum RouteMiss {
    /// These keys of the default topic have not been looked up.
    Keys(Vec<Box<[u8]>>),
    /// No binding matches, and this node may have missed one.
    CutOff,
    /// This node is sick, so changes of bindings do not wait for it.
    Sick,
}

pub(super) struct Routes {
    shared: Arc<SharedProducers>,
    guard: Arc<Guard>,
    context: Arc<RequestContext>,
    catalog_changes: watch::Receiver<u64>,
    /// The topics that the client may publish to.
    topics: Vec<Topic>,
    selected: usize,
    remembered: usize,
    is_paced: bool,
    /// Whether the catalog has caught up during this burst of messages. After a catch-up, a missing route was also
    /// missing when the burst arrived.
    has_caught_up: bool,
    /// Whether the node's connectivity to the cluster was confirmed during this burst.
    quorum_checked: bool,
    /// Whether the bindings are known to be current for this burst.
    bindings_checked: bool,
    /// Whether the current message's topic or queue had to be looked up.
    is_new_destination: bool,
}

struct Topic {
    /// Qualified.
    name: String,
    is_delayed: bool,
    by_key: BTreeMap<Box<[u8]>, Box<[Target]>>,
}

impl Routes {
    pub(super) fn new(
        shared: &Arc<SharedProducers>,
        guard: &Arc<Guard>,
        context: &Arc<RequestContext>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            guard: Arc::clone(guard),
            context: Arc::clone(context),
            catalog_changes: shared.resolver.catalog_changes(),
            topics: Vec::new(),
            selected: 0,
            remembered: 0,
            is_paced: false,
            has_caught_up: false,
            quorum_checked: false,
            bindings_checked: false,
            is_new_destination: false,
        }
    }

    /// Selects a topic that is remembered, and returns whether it delays messages.
    pub(super) fn select_known(&mut self, name: &str) -> Option<bool> {
        // Users and permissions are in the catalog too.
        if self.catalog_changes.has_changed().unwrap_or(true) {
            self.catalog_changes.mark_unchanged();
            self.topics.clear();
            self.remembered = 0;
        } else if self.remembered > REMEMBERED_MAX {
            self.forget_keys();
        }
        self.selected = self.topics.iter().position(|topic| topic.local_name() == name)?;
        Some(self.topics[self.selected].is_delayed)
    }

    /// Looks a topic up and selects it.
    pub(super) async fn select(&mut self, name: &str) -> Result<bool, Error> {
        let qualified = names::qualify(&self.context.namespace, name);
        let is_delayed = !name.is_empty() && self.look_up_topic(name, &qualified).await?;
        self.is_paced = Quotas::limits_rate(&self.context, &self.guard.access());
        if self.topics.len() == TOPICS_MAX {
            self.topics.clear();
        }
        self.selected = self.topics.len();
        self.is_new_destination = true;
        self.topics.push(Topic { name: qualified, is_delayed, by_key: BTreeMap::new() });
        Ok(is_delayed)
    }

    /// Checks a topic, or a key of the default topic, without selecting or remembering it.
    pub(super) async fn check(&mut self, topic: &str, key: &str) -> Result<(), Error> {
        // A burst of its own, so that it shares no catch-up with earlier or later messages.
        self.end_burst();
        let checked = if topic.is_empty() {
            let target = self.look_up_key(key.as_bytes()).await;
            target.and_then(|target| target.map(drop).ok_or_else(|| errors::queue_not_found(key)))
        } else {
            let qualified = names::qualify(&self.context.namespace, topic);
            self.look_up_topic(topic, &qualified).await.map(drop)
        };
        self.end_burst();
        checked
    }

    /// Whether the client has a quota for its rate.
    pub(super) const fn is_paced(&self) -> bool {
        self.is_paced
    }

    /// Finds the targets of a message of the selected topic, each once. After a doubt is resolved, call it again.
    pub(super) fn route(
        &mut self,
        entry: &[u8],
        keys: Keys<'_>,
        targets: &mut Vec<Target>,
    ) -> Result<Option<RouteMiss>, Error> {
        targets.clear();
        let topic = self.topics.get(self.selected).ok_or_else(|| errors::invalid_name("topic", ""))?;
        if topic.local_name().is_empty() {
            let route_miss = topic.route_by_names(keys, targets);
            self.require_key(keys, targets)?;
            return Ok(route_miss);
        }
        if !self.bindings_checked && self.shared.router.may_miss_changes() {
            return Ok(Some(RouteMiss::Sick));
        }
        self.bindings_checked = true;
        match topic.by_key.get(keys.key).filter(|_| keys.extra.is_empty()) {
            Some(known) => targets.extend_from_slice(known),
            None => self.route_by_bindings(entry, keys, targets)?,
        }
        if targets.is_empty() && !self.has_caught_up && !self.quorum_checked {
            if self.shared.handles.is_cut_off() {
                return Ok(Some(RouteMiss::CutOff));
            }
            self.quorum_checked = true;
        }
        Ok(None)
    }

    pub(super) async fn resolve(&mut self, route_miss: RouteMiss) -> Result<(), Error> {
        if matches!(route_miss, RouteMiss::Sick) && self.shared.router.check_catalog().await.is_ok() {
            self.bindings_checked = true;
            self.forget_keys();
            return Ok(());
        }
        let RouteMiss::Keys(keys) = route_miss else {
            self.catch_up().await?;
            self.forget_keys();
            return Ok(());
        };
        self.is_new_destination = true;
        for key in keys {
            let target = self.look_up_key(&key).await?;
            self.remember(key, target.into_iter().collect());
        }
        Ok(())
    }

    /// Lists a message's destination with its connection, if it is new or the message begins a burst.
    pub(super) fn note_use(&mut self, key: &[u8], targets: &[Target], begins_burst: bool) {
        if !mem::take(&mut self.is_new_destination) && !begins_burst {
            return;
        }
        match self.topics.get(self.selected).map_or("", Topic::local_name) {
            "" if targets.iter().any(|target| matches!(target, Target::Reply(..))) => {}
            "" => self.context.note_use(UseKind::PublishQueue, &String::from_utf8_lossy(key)),
            topic => self.context.note_use(UseKind::PublishTopic, topic),
        }
    }

    /// Counts a message of the selected topic that is dropped.
    pub(super) fn count_unrouted(&self) {
        if let Some(topic) = self.topics.get(self.selected) {
            UNROUTED.add(&topic.name, 1, self.shared.handles.clock.monotonic());
        }
    }

    /// Notes that the next message may have been sent after anything that was found out so far.
    pub(super) fn end_burst(&mut self) {
        self.quorum_checked = false;
        self.bindings_checked = false;
        if mem::take(&mut self.has_caught_up) {
            self.forget_keys();
        }
    }

    /// Returns whether the topic delays messages.
    async fn look_up_topic(&mut self, name: &str, qualified: &str) -> Result<bool, Error> {
        if !limits::is_valid_name(name) {
            return Err(errors::topic_not_found(name));
        }
        self.authorize(name, &[]).await?;
        let flags = |catalog: &Catalog| {
            catalog
                .topic_declaration(qualified)
                .map(|declaration| (declaration.internal, declaration.delayed))
        };
        let mut found = self.with_catalog(flags);
        if found.is_none() {
            self.catch_up().await?;
            found = self.with_catalog(flags);
        }
        let (is_internal, is_delayed) = found.ok_or_else(|| errors::topic_not_found(name))?;
        if is_internal { Err(internal_topic(name)) } else { Ok(is_delayed) }
    }

    /// Returns the target that a key of the default topic names.
    async fn look_up_key(&mut self, key: &[u8]) -> Result<Option<Target>, Error> {
        self.authorize("", key).await?;
        let Some(name) = str::from_utf8(key).ok().filter(|name| limits::is_valid_name(name)) else {
            return Ok(None);
        };
        let name = names::qualify(&self.context.namespace, name);
        let mut target = self.with_catalog(|catalog| named(catalog, &name));
        if target.is_none() && !self.has_caught_up {
            self.catch_up().await?;
            target = self.with_catalog(|catalog| named(catalog, &name));
        }
        Ok(target)
    }

    fn route_by_bindings(
        &mut self,
        entry: &[u8],
        keys: Keys<'_>,
        targets: &mut Vec<Target>,
    ) -> Result<(), Error> {
        let (topic, tables) = (&self.topics[self.selected], &self.shared.handles.routing_tables);
        let mut queues: Vec<QueueId> = Vec::new();
        let (exists, is_by_key) = self.with_catalog(|catalog| {
            if keys.extra.is_empty()
                && let Some(exists) = tables.route_by_key(catalog, &topic.name, keys.key, &mut queues)
            {
                return (exists, true);
            }
            let message = batch::encoded_messages(entry).next().map_or(&[][..], |(_, message)| message);
            (tables.route(catalog, &topic.name, message, &mut queues), false)
        });
        if !exists {
            return Err(errors::topic_not_found(topic.local_name()));
        }
        targets.extend(queues.into_iter().map(Target::Queue));
        // Check before caching the route, so that cached routes need no check.
        self.require_key(keys, targets)?;
        if is_by_key {
            self.remember(keys.key.into(), targets.as_slice().into());
        }
        Ok(())
    }

    /// Refuses a message without a key for a queue with compaction. That would refuse the whole batch, which other
    /// clients' messages share.
    fn require_key(&self, keys: Keys<'_>, targets: &[Target]) -> Result<(), Error> {
        if !keys.key.is_empty() || targets.is_empty() {
            return Ok(());
        }
        let refusal = self.with_catalog(|catalog| {
            targets.iter().find_map(|target| {
                let (Target::Queue(queue) | Target::Partition(queue)) = target else { return None };
                catalog.queue(catalog.queue_name(*queue)?)?.settings.compaction.as_ref()?;
                Some(no_key(0, names::local(catalog.target_name(*queue)?)))
            })
        });
        refusal.map_or(Ok(()), Err)
    }

    /// The guard may need the catalog's leader.
    async fn authorize(&self, topic: &str, key: &[u8]) -> Result<(), Error> {
        let mut failover = None;
        while let Err(error) = self.guard.authorize_route(&self.context, topic, key).await {
            failover.get_or_insert_with(|| self.failover()).pause_after(error).await?;
        }
        Ok(())
    }

    async fn catch_up(&mut self) -> Result<(), Error> {
        let mut failover = self.failover();
        while !self.is_catalog_frozen()? && !self.shared.catch_up.catch_up().await {
            if self.shared.router.health().is_stalled() {
                self.shared.router.check_catalog().await?;
                break;
            }
            failover.pause_after(errors::no_leader(ShardId::CATALOG)).await?;
        }
        (self.has_caught_up, self.bindings_checked) = (true, true);
        Ok(())
    }

    /// Whether this node's catalog is complete and cannot change, because most nodes are known to be down. Fails if the
    /// route may exist elsewhere, since waiting for the catalog would hold up the messages for healthy shards.
    fn is_catalog_frozen(&self) -> Result<bool, Error> {
        if !self.shared.handles.serves_without_catalog() {
            return Ok(false);
        }
        let is_complete =
            self.guard.has_caught_up() && self.shared.handles.sightings.current().silent.is_empty();
        if is_complete { Ok(true) } else { Err(errors::no_leader(ShardId::CATALOG)) }
    }

    fn failover(&self) -> Failover {
        Failover::with_outage_max(self.shared.handles.stopping.clone(), OUTAGE_MAX)
    }

    fn remember(&mut self, key: Box<[u8]>, targets: Box<[Target]>) {
        self.remembered += 1 + targets.len();
        self.topics[self.selected].by_key.insert(key, targets);
    }

    fn forget_keys(&mut self) {
        self.topics.iter_mut().for_each(|topic| topic.by_key.clear());
        self.remembered = 0;
    }

    fn with_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.shared.resolver.with_catalog(read)
    }
}

impl Topic {
    fn local_name(&self) -> &str {
        names::local(&self.name)
    }

    fn route_by_names(&self, keys: Keys<'_>, targets: &mut Vec<Target>) -> Option<RouteMiss> {
        let mut unknown = Vec::new();
        // Longer keys name nothing, and would take much memory to remember.
        for key in [keys.key].iter().chain(keys.extra).filter(|key| key.len() <= limits::NAME_BYTES_MAX) {
            match self.by_key.get(*key) {
                Some(known) => targets.extend_from_slice(known),
                None => unknown.push(Box::from(*key)),
            }
        }
        targets.sort_unstable();
        targets.dedup();
        (!unknown.is_empty()).then_some(RouteMiss::Keys(unknown))
    }
}

/// Returns the target with this qualified name. A reply address counts if its node belongs to the cluster.
fn named(catalog: &Catalog, name: &str) -> Option<Target> {
    if let Some(queue) = catalog.queue(name) {
        let is_partition = queue.settings.partitions > 0;
        let target = if is_partition { Target::Partition(queue.queue) } else { Target::Queue(queue.queue) };
        // It would let a client publish to an exchange without the permission.
        return Some(target).filter(|_| !queue.settings.is_delay_queue(name));
    }
    if let Some(address) = ReplyAddress::parse(name) {
        return catalog.nodes().any(|(node, _)| node == address.node).then_some(Target::Reply(address));
    }
    catalog.partitions(name)?;
    catalog.queue(&partitions::name(name, 0)).map(|first| Target::Queue(first.queue))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_the_default_topic_name_each_queue_once_and_overlong_ones_are_not_looked_up() {
        let queue = Target::Queue(QueueId::new(1));
        let by_key = [(Box::from(&b"known"[..]), Box::from([queue.clone()]))].into();
        let topic = Topic { name: String::new(), is_delayed: false, by_key };
        let (mut targets, overlong) = (Vec::new(), [b'x'; limits::NAME_BYTES_MAX + 1]);
        let keys = Keys { key: b"known", extra: &[b"known", b"new", &overlong] };
        let Some(RouteMiss::Keys(unknown)) = topic.route_by_names(keys, &mut targets) else {
            panic!("no doubt")
        };
        assert_eq!((targets, unknown.concat()), (vec![queue], b"new".to_vec()));
    }
}
