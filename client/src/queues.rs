//! Queues and consumer groups: creating, changing, describing and deleting them.

use std::{
    collections::BTreeMap,
    mem,
    time::{Duration, SystemTime},
};

use skein_proto::{
    broker::{self, Reason, queues_client::QueuesClient},
    ids::{NodeId, Offset, QueueId, ShardId},
    partitions::KeyHash,
    schema,
};
use tonic::{Code, Status};

use crate::{
    client::{Client, Repeat},
    declarations::QueueDeclaration,
    error::{Cause, Error},
    filter::Filter,
    parking::Parking,
    position::Position,
    settings::{Compaction, DeadLetterRoute, ExtraSettings, QueueSettings, QueueUpdate},
    topology,
    waits::GroupWait,
    wire_time::wall_time,
};

/// A queue, one partition of a queue, or all partitions taken together.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Queue {
    /// Unique among the queues that exist.
    pub name: String,
    /// Unique among all queues that ever existed.
    pub id: QueueId,
    /// The shard that stores the queue.
    pub shard: ShardId,
    /// Its settings.
    pub settings: QueueSettings,
    /// The handling of messages that exhaust their attempts, unless there is a dead-letter queue. [`Parking::Off`] as
    /// well while the cluster's feature level is too low for parking.
    pub parking: Parking,
    /// The route for dead messages, in place of a dead-letter queue.
    pub dead_letter_route: Option<DeadLetterRoute>,
    /// The highest priority that the queue distinguishes; higher ones count as this, and 0 turns priorities off.
    /// `None`: 9, and a higher priority is refused.
    pub priority_max: Option<u8>,
    /// Whether messages that are leased to consumers of the group `default` are exempt from `max_messages` and
    /// `max_bytes`.
    pub limits_spare_leased: bool,
    /// How it drops messages that a newer one with the same key has replaced; `None` if it does not.
    pub compaction: Option<Compaction>,
    /// How publishers turn a key into a partition.
    pub partitioner: KeyHash,
    /// Its configuration as a Kafka topic, such as `max.message.bytes`. An equivalent queue setting takes precedence.
    pub kafka_config: BTreeMap<String, String>,
    /// How it was declared; `None` if it was created.
    pub declaration: Option<QueueDeclaration>,
    /// The node that leads the shard; `None` while there is no leader.
    pub leader: Option<NodeId>,
    /// Whether offsets, counts and groups are known. If none of the queue's replicas can be reached, all counts and
    /// offsets are zero, and there are no groups.
    pub has_counts: bool,
    /// The offset of the oldest retained message.
    pub first_offset: Offset,
    /// The offset that the next message gets.
    pub next_offset: Offset,
    /// The number of retained messages.
    pub message_count: u64,
    /// The size of these messages in bytes.
    pub message_bytes: u64,
    /// The part of those bytes that only the archive has. Only [`Client::get_queue`] reports it.
    pub cold_bytes: u64,
    /// The consumer groups that read the queue.
    pub groups: Vec<Group>,
}

/// A consumer group of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Group {
    /// Unique in its queue.
    pub name: String,
    /// All messages before this offset are acked.
    pub acked_floor: Offset,
    /// Messages that are not acked yet: leased ones included, parked ones not.
    pub unacked_count: u64,
    /// The bytes of the batches that hold messages from the oldest unacked one on.
    pub unacked_bytes: u64,
    /// When the oldest message that is not acked was published; `None` if all are acked.
    pub oldest_unacked_at: Option<SystemTime>,
    /// Messages that could be delivered now. 0 in listings, like the next three counts: only the leader knows them.
    pub ready_count: u64,
    /// Messages that are leased to a consumer now.
    pub leased_count: u64,
    /// Messages that are not due yet: to be delivered later, or returned with a delay.
    pub delayed_count: u64,
    /// Consumers that are connected.
    pub consumer_count: u32,
    /// Messages that were returned at least once and are not acked yet.
    pub returned_count: u64,
    /// Dead messages that are not in the dead-letter queue yet, for example because it is full. They are
    /// not acked yet.
    pub dead_letters_waiting_count: u64,
    /// Messages that exhausted their attempts and are parked: see [`Client::redrive_parked`].
    pub parked_count: u64,
    /// When the message that has been parked longest was parked; `None` if there is none.
    pub oldest_parked_at: Option<SystemTime>,
    /// Messages moved to the dead-letter queue since the group was created.
    pub dead_lettered_count: u64,
    /// Dead messages dropped since the group was created.
    pub dropped_count: u64,
    /// The filter for the messages that the group gets; `None` for all messages.
    pub filter: Option<Filter>,
    /// Whether the group has a filter that is missing here, because the filters of all groups exceed 4 MiB.
    /// [`Client::get_group`] always returns it.
    pub is_filter_omitted: bool,
    /// The consumers that are connected. Only [`Client::get_group`] returns them. For a partitioned queue, those with
    /// the same name are added up.
    pub consumers: Vec<GroupConsumer>,
    /// Why its messages are not being delivered. Only [`Client::get_group`] returns this, and older nodes do not report
    /// it.
    pub waits: Vec<GroupWait>,
}

/// A consumer that is connected to a group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupConsumer {
    /// The name that it gave, and the address that it connected from.
    pub name: String,
    /// Messages that are leased to it now.
    pub leased_count: u64,
    /// Its priority.
    pub priority: i32,
    /// Its credit in messages. 0 from older nodes, like the next two fields.
    pub credit_count: u64,
    /// Its credit in bytes.
    pub credit_bytes: u64,
    /// Bytes that are leased to it now.
    pub leased_bytes: u64,
    /// Whether it gets no messages because another consumer is the single active one.
    pub is_standby: bool,
}

/// Options for [`Client::create_queue_with`] besides the settings.
///
/// ```
/// # use skein_client::{CreateOptions, Parking};
/// let options = CreateOptions::new().parking(Parking::Off).colocated_with("orders");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CreateOptions {
    colocated_with: String,
    parking: Option<Parking>,
    extra: ExtraSettings,
}

impl CreateOptions {
    /// Creates the defaults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Places the queue in the shard of another one: see [`Client::create_colocated_queue`].
    #[must_use]
    pub fn colocated_with(mut self, queue: impl Into<String>) -> Self {
        self.colocated_with = queue.into();
        self
    }

    /// Sets the handling of messages that exhaust their attempts. Without this option, a new queue parks them for 7
    /// days, and the parking of an existing queue is not compared.
    #[must_use]
    pub const fn parking(mut self, parking: Parking) -> Self {
        self.parking = Some(parking);
        self
    }

    /// Routes dead messages through a topic. This and the next two need feature level 4.
    #[must_use]
    pub fn dead_letter_route(mut self, route: DeadLetterRoute) -> Self {
        self.extra.dead_letter_route = Some(Some(route));
        self
    }

    /// Sets [`Queue::priority_max`].
    #[must_use]
    pub const fn priority_max(mut self, priority: u8) -> Self {
        self.extra.priority_max = Some(Some(priority));
        self
    }

    /// Sets [`Queue::limits_spare_leased`].
    #[must_use]
    pub const fn limits_spare_leased(mut self) -> Self {
        self.extra.limits_spare_leased = Some(true);
        self
    }

    /// Keeps only the newest message of each key. This and the next two need feature level 5.
    #[must_use]
    pub const fn compaction(mut self, compaction: Compaction) -> Self {
        self.extra.compaction = Some(Some(compaction));
        self
    }

    /// Sets [`Queue::partitioner`], which cannot be changed later.
    #[must_use]
    pub const fn partitioner(mut self, partitioner: KeyHash) -> Self {
        self.extra.partitioner = partitioner;
        self
    }

    /// Moves older messages from the disks to the cluster's archive, where they can still be read. Only for a retained
    /// queue without compaction. It shows in [`Queue::kafka_config`] as `local.retention.ms`.
    #[must_use]
    pub fn local_max_age(mut self, age: Duration) -> Self {
        self.extra.set_local_limit("ms", Some(age.as_millis()));
        self
    }

    /// Like [`Self::local_max_age`], for all but the newest bytes of each partition: `local.retention.bytes`.
    #[must_use]
    pub fn local_max_bytes(mut self, bytes: u64) -> Self {
        self.extra.set_local_limit("bytes", Some(bytes.into()));
        self
    }

    /// Adds an entry to [`Queue::kafka_config`]. Without entries, the configuration of an existing queue is not
    /// compared.
    #[must_use]
    pub fn kafka_config(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.extra.kafka_config.insert(name.into(), Some(value.into()));
        self
    }

    pub(crate) fn try_into_wire(
        self,
        name: &str,
        settings: QueueSettings,
    ) -> Result<broker::CreateQueueRequest, Error> {
        let Self { colocated_with, parking, extra } = self;
        let mut settings = settings.try_into_wire()?;
        extra.add_to(&mut settings);
        if let Some(parking) = parking {
            parking.add_to(&mut settings);
        }
        Ok(broker::CreateQueueRequest { name: name.to_owned(), settings: Some(settings), colocated_with })
    }
}

impl Client {
    /// Creates a queue, and returns whether it did: a queue that exists with the same settings is left as it is. If an
    /// answer was lost and the call repeated, returns `false` even though this call created the queue.
    ///
    /// # Errors
    /// When a queue of that name exists with other settings, a name or setting is not allowed, or the cluster does
    /// not answer.
    pub async fn create_queue(&self, name: &str, settings: QueueSettings) -> Result<bool, Error> {
        self.create_queue_with(name, settings, CreateOptions::new()).await
    }

    /// Creates a queue if it is missing, and returns whether it did. A queue that exists is left as it is, whatever its
    /// settings, so a service still starts after an operator has changed them.
    ///
    /// # Errors
    /// When the queue is missing and cannot be created, or the cluster does not answer.
    pub async fn ensure_queue(&self, name: &str, settings: QueueSettings) -> Result<bool, Error> {
        // Looking first spares the permission to configure a queue that exists.
        match self.get_queue(name).await {
            Ok(_) => return Ok(false),
            Err(error) if error.reason() == Reason::QueueNotFound => {}
            Err(error) => return Err(error),
        }
        match self.create_queue(name, settings).await {
            // Another client was faster, or else the name of a partition is taken.
            Err(error) if error.reason() == Reason::QueueExists => {
                self.get_queue(name).await.map(|_| false).map_err(|_| error)
            }
            created => created,
        }
    }

    /// Creates a queue in the shard of the queue `with`, so that [`Client::send_atomic`] can publish to both at once.
    /// Otherwise like [`Client::create_queue`].
    ///
    /// # Errors
    /// Like [`Client::create_queue`]; also when the other queue does not exist or has partitions, or a queue of that
    /// name exists in another shard ([`Reason::NotColocated`]).
    pub async fn create_colocated_queue(
        &self,
        name: &str,
        settings: QueueSettings,
        with: &str,
    ) -> Result<bool, Error> {
        self.create_queue_with(name, settings, CreateOptions::new().colocated_with(with)).await
    }

    /// Creates a queue like [`Client::create_queue`], with more options.
    ///
    /// # Errors
    /// Like [`Client::create_colocated_queue`]; also when an option is set and the cluster's feature level is too low
    /// for it ([`Reason::FeatureLevelTooLow`]).
    pub async fn create_queue_with(
        &self,
        name: &str,
        settings: QueueSettings,
        options: CreateOptions,
    ) -> Result<bool, Error> {
        let (parking, level) = (options.parking, options.extra.level());
        let request = options.try_into_wire(name, settings)?;
        if let Some((level, names)) = level {
            self.require_level(level, names).await?;
        }
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { QueuesClient::new(channel).create_queue(request).await }
            })
            .await?;
        if let Some(queue) = answer.queue {
            self.router().remember_shard(name, ShardId::new(queue.shard_id));
            // Nodes of the first release skip settings that they do not know.
            if parking.is_some() && queue.settings.is_some_and(|settings| settings.park_ms == 0) {
                let sentence = format!(
                    "queue {name:?} exists, but the cluster cannot park messages yet; upgrade every node, and set its \
                     parking then"
                );
                let cause = Cause::new(Code::FailedPrecondition, Reason::FeatureLevelTooLow, sentence);
                return Err(Error::OutcomeUnknown(cause));
            }
        }
        Ok(answer.created)
    }

    /// Changes settings of a queue without interrupting it. Waits until the new settings are in effect, and returns the
    /// changed queue.
    ///
    /// # Errors
    /// When the queue does not exist, a setting is not allowed, or the cluster does not answer; in that last case the
    /// settings may have been changed.
    pub async fn update_queue(&self, name: &str, update: QueueUpdate) -> Result<Queue, Error> {
        if update.is_empty() {
            // Nodes refuse an update that names no setting.
            return self.get_queue(name).await;
        }
        if let Some((level, names)) = update.extra.level() {
            self.require_level(level, names).await?;
        }
        let request = update.try_into_wire(name)?;
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { QueuesClient::new(channel).update_queue(request).await }
            })
            .await?;
        Ok(answer.queue.unwrap_or_default().into())
    }

    /// Returns a queue with its settings and counts.
    ///
    /// # Errors
    /// When the queue does not exist, or the cluster does not answer.
    pub async fn get_queue(&self, name: &str) -> Result<Queue, Error> {
        self.get_queue_if(name, |_| true).await
    }

    /// Returns a queue without partitions, or a partition, as the leader of its shard knows it. Without a leader, the
    /// end of the queue is unknown.
    pub(crate) async fn get_queue_from_leader(&self, name: &str) -> Result<Queue, Error> {
        self.get_queue_if(name, |queue| queue.leader_node_id > 0 && queue.counts.is_some()).await
    }

    /// Repeats the call until the answer satisfies `will_do`.
    async fn get_queue_if(
        &self,
        name: &str,
        will_do: fn(&schema::broker::Queue) -> bool,
    ) -> Result<Queue, Error> {
        let answer = self
            .call(Repeat::Reads, self.router().shard_of(name), |channel| {
                let request = broker::GetQueueRequest { name: name.to_owned() };
                async move {
                    let answer =
                        schema::broker::queues_client::QueuesClient::new(channel).get_queue(request).await?;
                    match &answer.get_ref().queue {
                        Some(queue) if !will_do(queue) => {
                            Err(Status::unavailable("the queue's shard has no leader now"))
                        }
                        _ => Ok(answer),
                    }
                }
            })
            .await?;
        let wire = answer.queue.unwrap_or_default();
        let cold_bytes = wire.counts.as_ref().map_or(0, |counts| counts.cold_bytes);
        let mut queue = Queue { cold_bytes, ..Queue::from(broker::Queue::from(wire)) };
        queue.groups.iter_mut().for_each(|group| self.estimate_ready(group));
        self.router().remember_shard(name, queue.shard);
        Ok(queue)
    }

    /// Lists all queues by name. The counts may lag a moment behind.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list_queues(&self) -> Result<Vec<Queue>, Error> {
        self.list_queues_with_prefix("").await
    }

    /// Lists the queues whose names start with `prefix`, by name. The counts may lag a moment behind.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list_queues_with_prefix(&self, prefix: &str) -> Result<Vec<Queue>, Error> {
        let mut queues: Vec<Queue> = Vec::new();
        loop {
            let after = queues.last().map(|queue| queue.name.clone()).unwrap_or_default();
            let request =
                broker::ListQueuesRequest { prefix: prefix.to_owned(), after, ..Default::default() };
            let page = self
                .call(Repeat::Reads, None, |channel| {
                    let request = request.clone();
                    async move { QueuesClient::new(channel).list_queues(request).await }
                })
                .await?;
            let is_last = !page.more || page.queues.is_empty();
            queues.extend(page.queues.into_iter().map(Queue::from));
            if is_last {
                return Ok(queues);
            }
        }
    }

    /// Deletes a queue with its groups and messages.
    ///
    /// # Errors
    /// When the queue does not exist, another one or a topic needs it, or the cluster does not answer. With
    /// [`Reason::StillOpen`], the queue is deleted, but no other queue of this name should be created yet.
    pub async fn delete_queue(&self, name: &str) -> Result<(), Error> {
        let deleted = self
            .call(Repeat::Always, None, |channel| {
                let request = broker::DeleteQueueRequest { name: name.to_owned(), queue_id: 0 };
                async move { QueuesClient::new(channel).delete_queue(request).await }
            })
            .await;
        self.router().forget_shard(name);
        gone_already(deleted.map(drop), Reason::QueueNotFound)
    }

    /// Deletes all messages of a queue, and returns how many. Offsets continue where they were. If an answer was lost
    /// and the call repeated, messages deleted the first time are not counted.
    ///
    /// # Errors
    /// When the queue does not exist, or the cluster does not answer.
    pub async fn purge_queue(&self, name: &str) -> Result<u64, Error> {
        let answer = self
            .call(Repeat::Always, self.router().shard_of(name), |channel| {
                let request = broker::PurgeQueueRequest { name: name.to_owned() };
                async move { QueuesClient::new(channel).purge_queue(request).await }
            })
            .await?;
        Ok(answer.purged_messages)
    }

    /// Creates a consumer group that starts reading at `position`, and returns whether it did: a group that exists is
    /// left as it is. If an answer was lost and the call repeated, returns `false` even though this call created the
    /// group.
    ///
    /// # Errors
    /// When the queue does not exist, the name is not allowed, the position is after the end of the queue, or the
    /// cluster does not answer.
    pub async fn create_group(&self, queue: &str, group: &str, position: Position) -> Result<bool, Error> {
        self.create_group_of(queue, group, position, None).await
    }

    /// Creates a consumer group that gets only the messages that match `filter`. Otherwise like
    /// [`Client::create_group`]: a group that exists is left as it is, with its own filter.
    ///
    /// # Errors
    /// Like [`Client::create_group`]; also when the filter is too deep or too large, or its pattern cannot be read.
    pub async fn create_filtered_group(
        &self,
        queue: &str,
        group: &str,
        position: Position,
        filter: Filter,
    ) -> Result<bool, Error> {
        self.create_group_of(queue, group, position, Some(filter.into_wire())).await
    }

    async fn create_group_of(
        &self,
        queue: &str,
        group: &str,
        position: Position,
        filter: Option<broker::Filter>,
    ) -> Result<bool, Error> {
        let request = broker::CreateGroupRequest {
            queue: queue.to_owned(),
            group: group.to_owned(),
            position: Some(position.into_wire()),
            filter,
            ..broker::CreateGroupRequest::default()
        };
        let answer = self
            .call(Repeat::Always, self.router().shard_of(queue), |channel| {
                let request = request.clone();
                async move { QueuesClient::new(channel).create_group(request).await }
            })
            .await?;
        Ok(answer.created)
    }

    /// Sets the filter for the messages that a consumer group gets from now on; `None` for all messages. Its consumers
    /// stay connected.
    ///
    /// # Errors
    /// When the queue or the group does not exist, the filter is not allowed, or the cluster does not answer.
    pub async fn set_filter(&self, queue: &str, group: &str, filter: Option<Filter>) -> Result<Group, Error> {
        let request = broker::UpdateGroupRequest {
            queue: queue.to_owned(),
            group: group.to_owned(),
            filter: filter.map(Filter::into_wire),
        };
        let answer = self
            .call(Repeat::Always, self.router().shard_of(queue), |channel| {
                let request = request.clone();
                async move { QueuesClient::new(channel).update_group(request).await }
            })
            .await?;
        Ok(answer.group.unwrap_or_default().into())
    }

    /// Moves a consumer group back or ahead to `position`, and returns the offset of that position. Its consumers lose
    /// their leases: their acks fail, and messages after the position are delivered again. Waits while dead letters of
    /// the group are being moved.
    ///
    /// # Errors
    /// When the queue or the group does not exist, the position is after the end of the queue, or the cluster does not
    /// answer; in that last case the group may have been moved.
    pub async fn seek_group(&self, queue: &str, group: &str, position: Position) -> Result<Offset, Error> {
        let answer = self
            .call(Repeat::Always, self.router().shard_of(queue), |channel| {
                let request = broker::SeekGroupRequest {
                    queue: queue.to_owned(),
                    group: group.to_owned(),
                    position: Some(position.into_wire()),
                };
                async move { QueuesClient::new(channel).seek_group(request).await }
            })
            .await?;
        Ok(Offset::new(answer.offset))
    }

    /// Deletes a consumer group; its consumers are disconnected.
    ///
    /// # Errors
    /// When the queue or the group does not exist, or the cluster does not answer.
    pub async fn delete_group(&self, queue: &str, group: &str) -> Result<(), Error> {
        let deleted = self
            .call(Repeat::Always, self.router().shard_of(queue), |channel| {
                let request = broker::DeleteGroupRequest { queue: queue.to_owned(), group: group.to_owned() };
                async move { QueuesClient::new(channel).delete_group(request).await }
            })
            .await;
        gone_already(deleted.map(drop), Reason::GroupNotFound)
    }

    /// Returns a consumer group with its counts.
    ///
    /// # Errors
    /// When the queue or the group does not exist, or the cluster does not answer.
    pub async fn get_group(&self, queue: &str, group: &str) -> Result<Group, Error> {
        let answer = self
            .call(Repeat::Reads, self.router().shard_of(queue), |channel| {
                let request = broker::GetGroupRequest { queue: queue.to_owned(), group: group.to_owned() };
                async move { QueuesClient::new(channel).get_group(request).await }
            })
            .await?;
        let consumers = answer.consumers.into_iter().map(GroupConsumer::from).collect();
        let waits = answer.waits.into_iter().map(GroupWait::from).collect();
        let mut group = Group { consumers, waits, ..answer.group.unwrap_or_default().into() };
        self.estimate_ready(&mut group);
        Ok(group)
    }

    /// Older nodes do not report how many messages are ready.
    fn estimate_ready(&self, group: &mut Group) {
        if !self.has_amqp_level() {
            let others = group.leased_count + group.delayed_count + group.dead_letters_waiting_count;
            group.ready_count = group.unacked_count.saturating_sub(others);
        }
    }
}

/// Treats a repeated deletion that finds nothing as done: the first attempt has deleted it.
pub(crate) fn gone_already(deleted: Result<(), Error>, gone: Reason) -> Result<(), Error> {
    match deleted {
        Err(Error::OutcomeUnknown(cause)) if cause.reason == gone => Ok(()),
        other => other,
    }
}

impl From<broker::Queue> for Queue {
    fn from(wire: broker::Queue) -> Self {
        let has_counts = wire.counts.is_some();
        let counts = wire.counts.unwrap_or_default();
        let mut settings = wire.settings.unwrap_or_default();
        Self {
            name: wire.name,
            id: QueueId::new(wire.queue_id),
            shard: ShardId::new(wire.shard_id),
            parking: Parking::from_wire(&settings),
            dead_letter_route: settings.dead_letter_route.take().map(Into::into),
            priority_max: settings.priority_max.map(|priority| u8::try_from(priority).unwrap_or(u8::MAX)),
            limits_spare_leased: settings.limits_spare_leased,
            compaction: settings.compaction.map(Into::into),
            partitioner: match settings.partitioner() {
                broker::Partitioner::Unspecified => KeyHash::Jump,
                broker::Partitioner::Murmur2 => KeyHash::Murmur2,
            },
            kafka_config: mem::take(&mut settings.kafka_config),
            settings: settings.into(),
            declaration: wire.declaration.map(Into::into),
            leader: topology::node_id(wire.leader_node_id),
            has_counts,
            first_offset: Offset::new(counts.first_offset),
            next_offset: Offset::new(counts.next_offset),
            message_count: counts.messages,
            message_bytes: counts.bytes,
            cold_bytes: 0,
            groups: counts.groups.into_iter().map(Group::from).collect(),
        }
    }
}

impl Queue {
    /// Whether this is a partitioned queue as a whole, which has no id, shard and offsets of its own.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        self.shard == ShardId::CATALOG
    }
}

impl Group {
    /// Whether nothing is left to deliver now: all messages are acked, leased, or not due yet.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.unacked_count <= self.leased_count + self.delayed_count
    }

    /// Whether a consumer with `held_count` unacked messages has nothing more to receive now. If it is the only
    /// consumer, any further leased messages are in flight to it.
    #[must_use]
    pub fn is_drained_for(&self, held_count: u64) -> bool {
        self.is_drained() && (self.consumer_count != 1 || self.leased_count <= held_count)
    }
}

impl From<broker::Group> for Group {
    fn from(wire: broker::Group) -> Self {
        Self {
            name: wire.name,
            acked_floor: Offset::new(wire.acked_floor),
            unacked_count: wire.unacked_messages,
            unacked_bytes: wire.unacked_bytes,
            oldest_unacked_at: (wire.oldest_unacked_at_ms != 0).then(|| wall_time(wire.oldest_unacked_at_ms)),
            ready_count: wire.ready_messages,
            leased_count: wire.leased_messages,
            delayed_count: wire.delayed_messages,
            consumer_count: wire.consumers,
            returned_count: wire.returned_messages,
            dead_letters_waiting_count: wire.dead_letters_waiting,
            parked_count: wire.parked_messages,
            oldest_parked_at: (wire.oldest_parked_at_ms != 0).then(|| wall_time(wire.oldest_parked_at_ms)),
            dead_lettered_count: wire.dead_lettered_total,
            dropped_count: wire.dropped_total,
            filter: wire.filter.and_then(Filter::from_wire),
            is_filter_omitted: wire.filter_omitted,
            consumers: Vec::new(),
            waits: Vec::new(),
        }
    }
}

impl From<broker::GroupConsumer> for GroupConsumer {
    fn from(wire: broker::GroupConsumer) -> Self {
        Self {
            name: wire.name,
            leased_count: wire.leased_messages,
            priority: wire.priority,
            credit_count: wire.credit_messages,
            credit_bytes: wire.credit_bytes,
            leased_bytes: wire.leased_bytes,
            is_standby: wire.standby,
        }
    }
}
