//! Creates, moves, describes and deletes consumer groups, and redrives their parked messages.

mod unacked;

use std::time::Duration;

use futures::future;
use skein_node_core::{
    broker::{Command, Outcome, Unpark},
    dispatch::{BlockReason, GroupKey},
    offsets::OffsetRange,
};
use skein_node_env::{clock::Clock, tasks::boxed};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors, filter,
    local_view::LocalView,
    partition::Expansion,
    position,
    resolver::{self, QueueRef, Resolver},
    router::Router,
    shards::LocalShards,
};
use skein_node_shard::Inspection;
use skein_proto::{
    ids::Offset,
    names,
    schema::node::{
        CreateGroupRequest, CreateGroupResponse, DeleteGroupRequest, DeleteGroupResponse, Filter,
        GetGroupRequest, GetGroupResponse, Group as GroupInfo, Position, Reason, SeekGroupRequest,
        SeekGroupResponse, UnparkRequest, UnparkResponse, UpdateGroupRequest, UpdateGroupResponse,
        position::Position as Choice,
    },
};

use super::{ScratchCatalog, group_waits};

/// How long moving, changing or deleting a group waits for its dead letters to be moved. Shorter than clients wait for
/// an answer, so that they learn the reason for the delay.
const DEAD_LETTERS_WAIT_MAX: Duration = Duration::from_millis(500);

/// How long to wait before trying again while a group's dead letters are being moved.
const DEAD_LETTERS_WAIT_STEP: Duration = Duration::from_millis(20);

/// The calls that manage consumer groups. Cheap to clone.
#[derive(Clone)]
pub struct GroupAdmin {
    clock: Clock,
    resolver: Resolver,
    router: Router,
    shards: LocalShards,
    expansion: Expansion,
    view: LocalView,
}

impl GroupAdmin {
    pub fn new(handles: &NodeHandles, router: &Router, expansion: &Expansion) -> Self {
        Self {
            clock: handles.clock.clone(),
            resolver: Resolver::new(handles),
            router: router.clone(),
            shards: LocalShards::new(handles),
            expansion: expansion.clone(),
            view: LocalView::new(handles),
        }
    }

    /// Creates a group, unless it exists.
    #[boxed]
    pub async fn create(
        &self,
        context: &RequestContext,
        request: CreateGroupRequest,
    ) -> Result<CreateGroupResponse, Error> {
        self.check_not_offset(&request.queue, request.position.as_ref())?;
        let local = |queue, request| async move { self.create_group(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    /// Changes a group's filter.
    #[boxed]
    pub async fn update(
        &self,
        context: &RequestContext,
        request: UpdateGroupRequest,
    ) -> Result<UpdateGroupResponse, Error> {
        let local = |queue, request| async move { self.update_group(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    /// Moves a group to another position.
    #[boxed]
    pub async fn seek(
        &self,
        context: &RequestContext,
        request: SeekGroupRequest,
    ) -> Result<SeekGroupResponse, Error> {
        self.check_not_offset(&request.queue, request.position.as_ref())?;
        let local = |queue, request| async move { self.seek_group(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    /// Describes a group and its consumers.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetGroupRequest,
    ) -> Result<GetGroupResponse, Error> {
        let local = |queue, request| async move { self.get_group(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    /// Deletes a group.
    #[boxed]
    pub async fn delete(
        &self,
        context: &RequestContext,
        request: DeleteGroupRequest,
    ) -> Result<DeleteGroupResponse, Error> {
        let queue =
            self.resolver.known_queue(&request.queue).filter(|_| request.group == names::DEFAULT_GROUP);
        if queue.is_some_and(|queue| queue.settings.is_delay_queue(&queue.name)) {
            return Err(errors::is_delay_queue(&request.queue));
        }
        match self.resolver.partition_names(&request.queue).await {
            Some(partitions) => self.delete_in_each(context, request, partitions).await,
            None => self.delete_in_one(context, request).await,
        }
    }

    /// Redrives or discards parked messages.
    #[boxed]
    pub async fn unpark(
        &self,
        context: &RequestContext,
        request: UnparkRequest,
    ) -> Result<UnparkResponse, Error> {
        match self.resolver.partition_names(&request.queue).await {
            Some(partitions) => self.unpark_in_each(context, request, partitions).await,
            None => self.unpark_in_one(context, request).await,
        }
    }

    /// Refuses an offset for a partitioned queue: an offset is a position in one partition only.
    fn check_not_offset(&self, queue: &str, position: Option<&Position>) -> Result<(), Error> {
        let offset = position.filter(|position| matches!(position.position, Some(Choice::Offset(_))));
        match offset.and(self.resolver.known_partitions(queue)) {
            Some(partitions) => Err(errors::is_partitioned(queue, partitions)),
            None => Ok(()),
        }
    }

    /// Deletes a group in every partition, even if an earlier call has deleted it in some of them.
    async fn delete_in_each(
        &self,
        context: &RequestContext,
        request: DeleteGroupRequest,
        mut partitions: Vec<String>,
    ) -> Result<DeleteGroupResponse, Error> {
        let mut not_found = None;
        let (mut found, mut reached) = (false, 0);
        let delete = |queue| self.delete_in_one(context, DeleteGroupRequest { queue, ..request.clone() });
        while reached < partitions.len() {
            let next = self.resolver.next_partitions(&partitions, reached);
            let answers = future::join_all(next.iter().cloned().map(delete)).await;
            reached += next.len();
            found |= answers.iter().any(Result::is_ok);
            for (queue, answer) in next.iter().zip(answers) {
                match answer {
                    Ok(_) => {}
                    Err(error) if error.reason_code() == Some(Reason::GroupNotFound) => {
                        not_found = Some(error);
                    }
                    Err(refused) if found => return Err(errors::partly_done(queue, refused)),
                    Err(refused) => return Err(refused),
                }
            }
            if reached == partitions.len() {
                // Partitions may have been added meanwhile. They started with the groups that the others had then.
                partitions = self.resolver.current_partition_names(&request.queue).await;
            }
        }
        not_found.filter(|_| !found).map_or(Ok(DeleteGroupResponse {}), Err)
    }

    /// Ends the parking of messages in one partition after the other, until there are as many as were asked for.
    async fn unpark_in_each(
        &self,
        context: &RequestContext,
        request: UnparkRequest,
        partitions: Vec<String>,
    ) -> Result<UnparkResponse, Error> {
        if request.offset.is_some() {
            return Err(errors::is_partitioned(
                &request.queue,
                u32::try_from(partitions.len()).unwrap_or(u32::MAX),
            ));
        }
        let (mut unparked_messages, mut found, mut not_found) = (0, false, None);
        for queue in partitions {
            let messages_max = request.messages_max.saturating_sub(unparked_messages);
            if messages_max == 0 && request.messages_max > 0 {
                break;
            }
            let of_partition = UnparkRequest { queue: queue.clone(), messages_max, ..request.clone() };
            match self.unpark_in_one(context, of_partition).await {
                Ok(answer) => {
                    found = true;
                    unparked_messages += answer.unparked_messages;
                }
                // A partition that was added has no groups until it is first used.
                Err(refused) if refused.reason_code() == Some(Reason::GroupNotFound) => {
                    not_found = Some(refused);
                }
                Err(refused) if unparked_messages > 0 => return Err(errors::partly_done(&queue, refused)),
                Err(refused) => return Err(refused),
            }
        }
        not_found.filter(|_| !found).map_or(Ok(UnparkResponse { unparked_messages }), Err)
    }

    async fn delete_in_one(
        &self,
        context: &RequestContext,
        request: DeleteGroupRequest,
    ) -> Result<DeleteGroupResponse, Error> {
        self.router
            .on_queue(
                context,
                request,
                |queue, request| async move { self.delete_group(&queue, request).await },
            )
            .await
    }

    async fn unpark_in_one(
        &self,
        context: &RequestContext,
        request: UnparkRequest,
    ) -> Result<UnparkResponse, Error> {
        self.router
            .on_queue(
                context,
                request,
                |queue, request| async move { self.unpark_here(&queue, request).await },
            )
            .await
    }

    /// Ends the parking of messages of a queue whose shard this node leads.
    async fn unpark_here(&self, queue: &QueueRef, request: UnparkRequest) -> Result<UnparkResponse, Error> {
        self.expansion.ensure_open(queue).await?;
        let unpark = Unpark {
            group: self.shards.one_group_or_all(queue, &request.group)?,
            within: match request.offset {
                Some(offset) => OffsetRange::new(Offset::new(offset), 1),
                None => OffsetRange::new(Offset::ZERO, u64::MAX),
            },
            count_max: if request.messages_max == 0 { u64::MAX } else { request.messages_max },
            discard: request.discard,
        };
        match self.shards.propose(queue, Command::Unpark { queue: queue.id, unpark }).await? {
            Outcome::Unparked { messages } => Ok(UnparkResponse { unparked_messages: messages }),
            Outcome::GroupNotFound => Err(errors::group_not_found(&queue.name, &request.group)),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Creates a group of a queue whose shard this node leads.
    async fn create_group(
        &self,
        queue: &QueueRef,
        request: CreateGroupRequest,
    ) -> Result<CreateGroupResponse, Error> {
        resolver::check_group_name(&request.group)?;
        let start = match request.position {
            Some(position) => position::check(&self.clock, position)?,
            None => position::check_start(request.start)?,
        };
        let filter = filter::encode(request.filter.as_ref())?;
        self.expansion.ensure_open(queue).await?;
        match self
            .shards
            .propose(queue, Command::CreateGroup { queue: queue.id, name: request.group, start, filter })
            .await?
        {
            Outcome::GroupCreated { created, .. } => Ok(CreateGroupResponse { created }),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Changes the filter of a group of a queue whose shard this node leads.
    async fn update_group(
        &self,
        queue: &QueueRef,
        request: UpdateGroupRequest,
    ) -> Result<UpdateGroupResponse, Error> {
        let filter = filter::encode(request.filter.as_ref())?;
        self.expansion.ensure_open(queue).await?;
        let group = self.shards.find_group(queue, &request.group)?;
        let update = Command::UpdateGroup { queue: queue.id, group, filter };
        match self.propose_after_dead_letters(queue, update).await? {
            Outcome::GroupUpdated => {
                let group = self.describe_group(queue, &request.group).await?;
                Ok(UpdateGroupResponse { group: Some(group) })
            }
            Outcome::GroupNotFound => Err(errors::group_not_found(&queue.name, &request.group)),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Moves a group of a queue whose shard this node leads to another position.
    async fn seek_group(
        &self,
        queue: &QueueRef,
        request: SeekGroupRequest,
    ) -> Result<SeekGroupResponse, Error> {
        let to = position::check(&self.clock, request.position.unwrap_or_default())?;
        self.expansion.ensure_open(queue).await?;
        let group = self.shards.find_group(queue, &request.group)?;
        let seek = Command::SeekGroup { queue: queue.id, group, to };
        match self.propose_after_dead_letters(queue, seek).await? {
            Outcome::GroupMoved { offset } => Ok(SeekGroupResponse { offset: offset.get() }),
            Outcome::GroupNotFound => Err(errors::group_not_found(&queue.name, &request.group)),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Deletes a group of a queue whose shard this node leads.
    async fn delete_group(
        &self,
        queue: &QueueRef,
        request: DeleteGroupRequest,
    ) -> Result<DeleteGroupResponse, Error> {
        self.expansion.ensure_open(queue).await?;
        let group = self.shards.find_group(queue, &request.group)?;
        let delete = Command::DeleteGroup { queue: queue.id, group };
        match self.propose_after_dead_letters(queue, delete).await? {
            // Another caller has just deleted it, and this one wants the same.
            Outcome::GroupDeleted | Outcome::GroupNotFound => Ok(DeleteGroupResponse {}),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Describes a group of a queue whose shard this node leads.
    async fn get_group(&self, queue: &QueueRef, request: GetGroupRequest) -> Result<GetGroupResponse, Error> {
        self.expansion.ensure_open(queue).await?;
        let key = GroupKey { queue: queue.id, group: self.shards.find_group(queue, &request.group)? };
        self.view.flush_acks(queue).await;
        let group = self.describe_group(queue, &request.group).await?;
        let Inspection { consumers, mut waits } = self.shards.delivery(queue.shard).await?.inspect(key).await;
        let paused =
            self.is_paused(queue, key)?.then(|| group_waits::paused(&mut waits, group.ready_messages));
        let lacks_consumer = matches!(waits.ready, Some((BlockReason::NoConsumer, _)));
        // Its consumers join only once it is done with the older partitions.
        let is_behind =
            lacks_consumer && Box::pin(self.expansion.is_behind_older(queue, &request.group)).await;
        let replica = self.shards.group(queue.shard)?.replica();
        let transaction = replica.with_messages(|shard| group_waits::TransactionWait::of(shard, key));
        let mut waits =
            group_waits::describe_waits(&waits, is_behind, group.dead_letters_waiting, transaction);
        waits.extend(paused);
        Ok(GetGroupResponse {
            waits,
            group: Some(group),
            consumers: consumers.into_iter().map(group_waits::describe_consumer).collect(),
        })
    }

    /// Proposes a command that a group refuses while it has dead letters to move, and retries it for a moment if so.
    async fn propose_after_dead_letters(&self, queue: &QueueRef, command: Command) -> Result<Outcome, Error> {
        let deadline = tokio::time::Instant::now() + DEAD_LETTERS_WAIT_MAX;
        loop {
            match self.shards.propose(queue, command.clone()).await? {
                Outcome::DeadLettersPending if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(DEAD_LETTERS_WAIT_STEP).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }

    async fn describe_group(&self, queue: &QueueRef, name: &str) -> Result<GroupInfo, Error> {
        let described = self.view.describe(queue).await;
        let groups = described.counts.unwrap_or_default().groups;
        let group = groups.into_iter().find(|group| group.name == name);
        group.ok_or_else(|| errors::group_not_found(&queue.name, name))
    }
}

/// Checks a change of a group in a dry run. Only the queue's shard knows which groups there are.
pub fn try_change(
    scratch: &ScratchCatalog,
    queue: &str,
    group: &str,
    filter: Option<&Filter>,
) -> Result<(), Error> {
    scratch.catalog.queue_or_first_partition(queue).ok_or_else(|| errors::queue_not_found(queue))?;
    resolver::check_group_name(group)?;
    filter::encode(filter).map(drop)
}
