//! Creating, moving, looking at and deleting consumer groups.

use std::time::Duration;

use skein_proto::{
    ids::Offset,
    node::{
        CreateGroupRequest, CreateGroupResponse, DeleteGroupRequest, DeleteGroupResponse, GetGroupRequest,
        GetGroupResponse, Group as GroupInfo, GroupConsumer as ConsumerInfo, GroupStart,
        Position as PositionRequest, Reason, SeekGroupRequest, SeekGroupResponse, UpdateGroupRequest,
        UpdateGroupResponse, position::Position as Choice,
    },
};
use tonic::{Code, Status};

use super::{
    Api, filter,
    names::{self, QueueRef},
    status,
};
use crate::{
    broker::{Command, Group, Outcome, Position, Queue},
    dispatch::GroupKey,
    shard::GroupConsumer,
};

/// How long moving, changing or deleting a group waits for its dead letters to be moved. Shorter than clients wait for
/// an answer, so that they learn the reason for the delay.
const DEAD_LETTERS_WAIT_MAX: Duration = Duration::from_millis(500);

/// How far the clocks of clients and nodes may be apart. Only a time that is further ahead counts as future.
const CLOCKS_APART_MS_MAX: u64 = 5_000;

/// How long to wait before trying again while a group's dead letters are being moved.
const DEAD_LETTERS_WAIT_STEP: Duration = Duration::from_millis(20);

impl Api {
    /// Creates a group of a queue whose shard this node leads.
    pub(super) async fn create_group(
        &self,
        queue: &QueueRef,
        request: CreateGroupRequest,
    ) -> Result<CreateGroupResponse, Status> {
        names::check_group_name(&request.group)?;
        let start = match request.position {
            Some(position) => self.check_position(position)?,
            None => check_start(request.start)?,
        };
        let filter = filter::encode(request.filter.as_ref())?;
        self.ensure_open(queue).await?;
        match self
            .propose(queue, Command::CreateGroup { queue: queue.id, name: request.group, start, filter })
            .await?
        {
            Outcome::GroupCreated { created, .. } => Ok(CreateGroupResponse { created }),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Changes the filter of a group of a queue whose shard this node leads.
    pub(super) async fn update_group(
        &self,
        queue: &QueueRef,
        request: UpdateGroupRequest,
    ) -> Result<UpdateGroupResponse, Status> {
        let filter = filter::encode(request.filter.as_ref())?;
        self.ensure_open(queue).await?;
        let group = self.find_group(queue, &request.group)?;
        let update = Command::UpdateGroup { queue: queue.id, group, filter };
        match self.propose_after_dead_letters(queue, update).await? {
            Outcome::GroupUpdated => {
                let group = self.describe_group(queue, &request.group).await?;
                Ok(UpdateGroupResponse { group: Some(group) })
            }
            Outcome::GroupNotFound => Err(status::group_not_found(&queue.name, &request.group)),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Moves a group of a queue whose shard this node leads to another position.
    pub(super) async fn seek_group(
        &self,
        queue: &QueueRef,
        request: SeekGroupRequest,
    ) -> Result<SeekGroupResponse, Status> {
        let to = self.check_position(request.position.unwrap_or_default())?;
        self.ensure_open(queue).await?;
        let group = self.find_group(queue, &request.group)?;
        let seek = Command::SeekGroup { queue: queue.id, group, to };
        match self.propose_after_dead_letters(queue, seek).await? {
            Outcome::GroupMoved { offset } => Ok(SeekGroupResponse { offset: offset.get() }),
            Outcome::GroupNotFound => Err(status::group_not_found(&queue.name, &request.group)),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Deletes a group of a queue whose shard this node leads.
    pub(super) async fn delete_group(
        &self,
        queue: &QueueRef,
        request: DeleteGroupRequest,
    ) -> Result<DeleteGroupResponse, Status> {
        self.ensure_open(queue).await?;
        let group = self.find_group(queue, &request.group)?;
        let delete = Command::DeleteGroup { queue: queue.id, group };
        match self.propose_after_dead_letters(queue, delete).await? {
            // Another caller has just deleted it, and this one wants the same.
            Outcome::GroupDeleted | Outcome::GroupNotFound => Ok(DeleteGroupResponse {}),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Describes a group of a queue whose shard this node leads.
    pub(super) async fn get_group(
        &self,
        queue: &QueueRef,
        request: GetGroupRequest,
    ) -> Result<GetGroupResponse, Status> {
        self.ensure_open(queue).await?;
        let key = GroupKey { queue: queue.id, group: self.find_group(queue, &request.group)? };
        let group = self.describe_group(queue, &request.group).await?;
        let consumers = self.delivery(queue.shard).await?.consumers(key).await.into_iter();
        let consumers = consumers.map(|GroupConsumer { name, leased_messages, priority }| ConsumerInfo {
            name,
            leased_messages,
            priority,
        });
        Ok(GetGroupResponse { group: Some(group), consumers: consumers.collect() })
    }

    /// Proposes a command that a group refuses while it has dead letters to move, and retries it for a moment if so.
    async fn propose_after_dead_letters(
        &self,
        queue: &QueueRef,
        command: Command,
    ) -> Result<Outcome, Status> {
        let deadline = tokio::time::Instant::now() + DEAD_LETTERS_WAIT_MAX;
        loop {
            match self.propose(queue, command.clone()).await? {
                Outcome::DeadLettersPending if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(DEAD_LETTERS_WAIT_STEP).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }

    async fn describe_group(&self, queue: &QueueRef, name: &str) -> Result<GroupInfo, Status> {
        let described = self.describe(queue).await;
        let groups = described.counts.unwrap_or_default().groups;
        let group = groups.into_iter().find(|group| group.name == name);
        group.ok_or_else(|| status::group_not_found(&queue.name, name))
    }

    /// Whether a time is in the future by every clock of clients and nodes.
    pub(super) fn is_to_come(&self, time_ms: u64) -> bool {
        time_ms > self.clock.wall_ms().saturating_add(CLOCKS_APART_MS_MAX)
    }

    fn check_position(&self, position: PositionRequest) -> Result<Position, Status> {
        let refused = |message: &str| status::status(Code::InvalidArgument, Reason::InvalidPosition, message);
        match position.position {
            Some(Choice::Start(start)) => check_start(start),
            Some(Choice::Offset(offset)) => Ok(Position::Offset(Offset::new(offset))),
            Some(Choice::TimeMs(time_ms)) if self.is_to_come(time_ms) => Err(refused(
                "time_ms is in the future, and a group keeps no appointment; give a time that is over, or next",
            )),
            Some(Choice::TimeMs(time_ms)) => Ok(Position::Time(time_ms)),
            None => Err(refused("position is not given; give a start, an offset or a time_ms")),
        }
    }
}

/// Describes a group, as far as every replica knows it.
pub(super) fn describe(queue: &Queue, group: &Group) -> GroupInfo {
    let has_caught_up = group.backlog_count(queue.next_offset()) == 0;
    GroupInfo {
        name: group.name().to_owned(),
        acked_floor: group.acked_floor().get(),
        unacked_messages: group.backlog_count(queue.next_offset()),
        parked_messages: group.parked_count(),
        oldest_parked_at_ms: group.oldest_parked_at_ms().unwrap_or_default(),
        returned_messages: group.returned_count(),
        dead_lettered_total: group.dead_lettered_total(),
        dropped_total: group.dropped_total(),
        dead_letters_waiting: group.dead_letter_count(),
        unacked_bytes: if has_caught_up { 0 } else { queue.unacked_bytes(group) },
        oldest_unacked_at_ms: if has_caught_up { None } else { queue.oldest_unacked_at_ms(group) }
            .unwrap_or_default(),
        filter: group.filter().and_then(|kept| filter::decode(kept)),
        filter_omitted: false,
        leased_messages: 0,
        delayed_messages: 0,
        consumers: 0,
    }
}

pub(super) fn check_start(start: i32) -> Result<Position, Status> {
    match GroupStart::try_from(start) {
        Ok(GroupStart::First) => Ok(Position::First),
        Ok(GroupStart::Next) => Ok(Position::Next),
        Ok(GroupStart::Last) => Ok(Position::Last),
        Err(_) => Err(status::invalid_setting("start is neither the first, the last nor the next message")),
    }
}
