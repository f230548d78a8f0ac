//! One client's messages, published one by one.

use std::{
    mem,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::BytesMut;
use skein_node_core::{
    batch::{self, Allowances, MessageLimits},
    offsets::OffsetSet,
};
use skein_node_service_base::{Error, RequestContext, errors, guard::Guard};
use skein_node_service_writer::RunAcks;
use skein_proto::{
    features::FeatureLevel,
    schema::{broker::Message, node::GroupRun},
};

use super::{
    SharedProducers, Target,
    outbox::{PublishOutcomes, PublisherOutbox},
    routes::{Keys, Routes},
};
use crate::DeadLetterSources;

/// How far ahead a time of delivery may be: a day less than a leader accepts, as its clock may be behind.
const SCHEDULE_MS_MAX: u64 = skein_proto::limits::DELAY_MS_MAX - 86_400_000;

/// A client whose input is never drained has its messages counted for its connection after this many.
const UNCOUNTED_MAX: u64 = 256;

/// Publishes single messages to topics, in order. Each queue stores them in that order, once, also if its leader
/// changes. Messages are numbered from 1.
///
/// A message takes three steps: [`Self::select_topic`], appending it to [`Self::buffer`], and [`Self::publish`].
/// Messages gather until [`Self::flush`].
pub struct Publisher {
    shared: Arc<SharedProducers>,
    context: Arc<RequestContext>,
    routes: Routes,
    outbox: PublisherOutbox,
    /// The current message's targets.
    targets: Vec<Target>,
    /// The messages that the connection's counter lacks.
    uncounted: u64,
}

impl Publisher {
    pub(crate) fn new(
        shared: &Arc<SharedProducers>,
        guard: &Arc<Guard>,
        context: &Arc<RequestContext>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            context: Arc::clone(context),
            routes: Routes::new(shared, guard, context),
            outbox: PublisherOutbox::new(Arc::clone(shared)),
            targets: Vec::new(),
            uncounted: 0,
        }
    }

    /// Chooses the topic of the next message; the empty name is the default topic, whose keys name queues. Returns
    /// whether the topic was declared to delay messages.
    ///
    /// # Errors
    /// When the topic does not exist, is internal, or the client may not publish to it.
    pub async fn select_topic(&mut self, name: &str) -> Result<bool, Error> {
        match self.routes.select_known(name) {
            Some(is_delayed) => Ok(is_delayed),
            None => Box::pin(self.outbox.waiting_for(self.routes.select(name))).await,
        }
    }

    /// Checks that the client may publish to a topic or, by a key of the default topic, to a queue or reply address.
    ///
    /// # Errors
    /// Like [`Self::select_topic`], and when the key of the default topic is denied or names nothing.
    #[doc(hidden)]
    pub async fn check_target(&mut self, exchange: &str, key: &str) -> Result<(), Error> {
        Box::pin(self.outbox.waiting_for(self.routes.check(exchange, key))).await
    }

    /// Returns the buffer to which the next message is appended, as a batch of one. Its contents must be preserved.
    pub fn buffer(&mut self) -> &mut BytesMut {
        self.outbox.staging.buffer()
    }

    /// Routes the message that was appended, which has these keys, and gives it the next number. Returns whether any
    /// queue gets it. If none does, it counts as dropped unless it is mandatory.
    ///
    /// # Errors
    /// When the message is refused. It then has no number, and is stored nowhere.
    pub async fn publish(
        &mut self,
        key: &[u8],
        extra_keys: &[&[u8]],
        is_mandatory: bool,
    ) -> Result<bool, Error> {
        let entry = self.outbox.staging.entry();
        // Here, so that the batch which it will share is not refused for it.
        let handles = &self.shared.handles;
        let deliver_at_ms_max = handles.clock.wall_ms() + SCHEDULE_MS_MAX;
        let limits = MessageLimits { deliver_at_ms_max, ..MessageLimits::up_to(handles.message_bytes_max) };
        batch::check_with(entry, &limits, Allowances::new(None, FeatureLevel::AMQP))
            .map_err(errors::from_batch)?;
        if self.routes.is_paced() {
            let pace = self.shared.quotas.pace_message(&self.context, entry.len());
            Box::pin(self.outbox.waiting_for(pace)).await;
        }
        let keys = Keys { key, extra: extra_keys };
        while let Some(route_miss) =
            self.routes.route(self.outbox.staging.entry(), keys, &mut self.targets)?
        {
            Box::pin(self.outbox.waiting_for(self.routes.resolve(route_miss))).await?;
        }
        self.outbox.accept(&self.targets, is_mandatory)?;
        self.routes.note_use(key, &self.targets, self.uncounted == 0);
        self.uncounted += 1;
        if self.uncounted == UNCOUNTED_MAX {
            self.context.count_inbound(mem::take(&mut self.uncounted));
        }
        if self.targets.is_empty() && !is_mandatory {
            self.routes.count_unrouted();
        }
        Ok(!self.targets.is_empty())
    }

    /// Returns the number of the last message; 0 before the first.
    pub const fn last_number(&self) -> u64 {
        self.outbox.staging.last_number()
    }

    /// Sends the messages that have gathered. Call it whenever the client's input is drained.
    pub fn flush(&mut self) {
        if self.uncounted > 0 {
            self.context.count_inbound(mem::take(&mut self.uncounted));
        }
        self.outbox.hand_over();
        self.routes.end_burst();
    }

    /// Adds the queues that have got messages since the last call. An open transaction's messages count later.
    #[doc(hidden)]
    pub fn report_queues(&mut self, sources: &mut DeadLetterSources) {
        if !self.has_uncommitted() {
            sources.take_publishes(&mut self.outbox.sources);
        }
    }

    /// Whether the next message may be published. Until it may, call [`Self::wait`].
    pub fn has_room(&self) -> bool {
        self.outbox.has_capacity()
    }

    /// Whether messages have been sent whose outcome was not taken yet.
    pub fn is_in_flight(&self) -> bool {
        self.outbox.is_in_flight()
    }

    /// Sends the staged messages, and waits for the next outcome. If nothing is in flight, waits only until the node
    /// has memory for more. Can be cancelled.
    pub async fn wait(&mut self) -> PublishOutcomes {
        self.outbox.wait().await
    }

    /// Takes the next outcome, if it is known.
    pub fn take_finished(&mut self) -> Option<PublishOutcomes> {
        self.outbox.take_finished()
    }

    /// Takes the next outcome. While nothing is in flight this is pending, and must be polled again after a flush.
    pub fn poll_finished(&mut self, context: &Context<'_>) -> Poll<PublishOutcomes> {
        self.outbox.poll_finished(context)
    }

    /// From now on, messages are routed at once, and sent only by [`Self::commit`].
    pub fn begin(&mut self) {
        self.outbox.begin();
    }

    /// Routes the open transaction's messages again whose queues have been deleted. Call it before a commit. Returns
    /// the mandatory messages that no queue gets any more.
    ///
    /// # Errors
    /// When a message is refused now. The transaction must then be rolled back.
    #[doc(hidden)]
    pub async fn reroute(&mut self) -> Result<Vec<Message>, Error> {
        self.outbox.reroute(&mut self.routes).await
    }

    /// Sends the messages since the last commit or rollback. Queues store them independently: this is not atomic.
    pub fn commit(&mut self) {
        self.outbox.commit();
    }

    /// Whether the cluster's feature level allows [`Self::commit_with`].
    #[doc(hidden)]
    pub fn can_commit_atomically(&self) -> bool {
        self.shared.handles.groups.catalog().feature_level() >= FeatureLevel::TRANSACTIONS
    }

    /// Whether any message of the open transaction has a target.
    #[doc(hidden)]
    pub fn has_uncommitted(&mut self) -> bool {
        self.outbox.uncommitted_count() > 0
    }

    /// Stores the open transaction's messages and acks others, all or nothing. Nothing may be in flight. The acks come
    /// from the client's own subscriptions, each with whether messages that have left their queue may be skipped.
    ///
    /// # Errors
    /// When the outcome is unknown, or the commit is refused. If that is for its acks or a deleted queue, it stays
    /// open.
    #[doc(hidden)]
    pub async fn commit_with(&mut self, acks: Vec<(GroupRun, OffsetSet, bool)>) -> Result<(), Error> {
        let acks =
            acks.into_iter().map(|(run, messages, skips_settled)| RunAcks { run, messages, skips_settled });
        let acks = acks.collect();
        self.outbox.commit_with(&self.context, acks).await
    }

    /// Discards the messages since the last commit or rollback.
    pub fn rollback(&mut self) {
        self.outbox.rollback();
    }
}
