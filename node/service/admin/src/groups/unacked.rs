//! Lists a group's oldest unacked messages, settles one of them, and pauses the group.

use prost::Message as _;
use skein_node_core::{
    batch,
    broker::{Command, Outcome, QueueChange},
    dispatch::{GroupKey, MessageState},
};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, ErrorKind, Origin, RequestContext, errors, resolver::QueueRef};
use skein_node_shard::{ReportedErrors, Resolution, ResolveError, UnackedMessage};
use skein_proto::{
    ids::Offset,
    limits::ERROR_BYTES_MAX,
    names, partitions,
    schema::{
        broker::Message,
        node::{
            self, ListUnackedRequest, ListUnackedResponse, MessageAction, PauseGroupRequest,
            PauseGroupResponse, Reason, ResolveMessageRequest, ResolveMessageResponse, UnackedState,
        },
    },
};

use super::GroupAdmin;

const LISTED_DEFAULT: u32 = 10;
const LISTED_MAX: u32 = 100;

/// The most messages that one call reads from all partitions together, unless there are more partitions.
const READ_MAX: u32 = 1_000;

impl GroupAdmin {
    /// Lists a group's oldest unacked messages.
    #[boxed]
    pub async fn list_unacked(
        &self,
        context: &RequestContext,
        request: ListUnackedRequest,
    ) -> Result<ListUnackedResponse, Error> {
        let listed_max = match request.messages_max {
            0 => LISTED_DEFAULT,
            count @ ..=LISTED_MAX => count,
            count => {
                return Err(errors::invalid_setting(format!(
                    "messages_max is {count}; {LISTED_MAX} is the most"
                )));
            }
        };
        let share = READ_MAX.div_ceil(self.resolver.known_partitions(&request.queue).unwrap_or(1).max(1));
        let request = ListUnackedRequest { messages_max: listed_max.min(share), ..request };
        let local = |queue, request| async move { self.list_unacked_here(&queue, request).await };
        let mut listed = self
            .router
            .on_partitions(request, |request| self.router.on_queue(context, request, local))
            .await?;
        listed.messages.truncate(listed_max as usize);
        Ok(listed)
    }

    /// Acks, dead-letters or retries one message.
    #[boxed]
    pub async fn resolve_message(
        &self,
        context: &RequestContext,
        mut request: ResolveMessageRequest,
    ) -> Result<ResolveMessageResponse, Error> {
        let count = self.resolver.partition_names(&request.queue).await.map_or(0, |names| names.len());
        match request.partition.take() {
            None if count == 0 => {}
            Some(number) if (number as usize) < count => {
                request.queue = partitions::name(&request.queue, number);
            }
            _ if count == 0 => return Err(errors::invalid_setting("the queue has no partitions; name none")),
            _ => {
                return Err(errors::invalid_setting(format!(
                    "name the message's partition, from 0 to {}",
                    count - 1
                )));
            }
        }
        let local = |queue, request| async move { self.resolve_here(&queue, request).await };
        self.router.on_queue(context, request, local).await
    }

    /// Pauses or resumes a group's deliveries.
    #[boxed]
    pub async fn pause(
        &self,
        context: &RequestContext,
        request: PauseGroupRequest,
    ) -> Result<PauseGroupResponse, Error> {
        // Added partitions inherit the pause of the first, so all must agree.
        let is_partition =
            self.resolver.known_queue(&request.queue).is_some_and(|queue| queue.as_partition().is_some());
        if is_partition && context.origin != Origin::Peer {
            return Err(errors::invalid_setting("a group is paused in all partitions; name the whole queue"));
        }
        let local = |queue, request| async move { self.pause_here(&queue, request).await };
        self.router.on_partitions(request, |request| self.router.on_queue(context, request, local)).await
    }

    pub(super) fn is_paused(&self, queue: &QueueRef, key: GroupKey) -> Result<bool, Error> {
        let replica = self.shards.group(queue.shard)?.replica();
        Ok(replica.with_messages(|shard| Some(shard.queue(key.queue)?.group(key.group)?.is_paused()))
            == Some(true))
    }

    async fn key_of(&self, queue: &QueueRef, group: &str) -> Result<GroupKey, Error> {
        self.expansion.ensure_open(queue).await?;
        Ok(GroupKey { queue: queue.id, group: self.shards.find_group(queue, group)? })
    }

    async fn list_unacked_here(
        &self,
        queue: &QueueRef,
        request: ListUnackedRequest,
    ) -> Result<ListUnackedResponse, Error> {
        let delivery = self.shards.delivery(queue.shard).await?;
        let key = self.key_of(queue, &request.group).await?;
        self.view.flush_acks(queue).await;
        let unacked = delivery.unacked(key, Offset::ZERO, request.messages_max as usize).await;
        let (mut messages, mut reader) =
            (Vec::new(), self.shards.server(queue.shard)?.bodies().nonblocking_reader());
        for unacked in unacked.ok_or_else(errors::leader_moved)? {
            // A message that cannot be read is listed without its key: it may be the very one to get rid of.
            let read = reader.read(queue.id, &unacked.slice).await.ok();
            let message = read.and_then(|read| Message::decode(batch::messages(&read).next()?).ok());
            let partition = queue.as_partition().map(|(_, number)| number);
            messages.push(describe(unacked, partition, &message.unwrap_or_default()));
        }
        Ok(ListUnackedResponse { messages, paused: self.is_paused(queue, key)? })
    }

    async fn resolve_here(
        &self,
        queue: &QueueRef,
        request: ResolveMessageRequest,
    ) -> Result<ResolveMessageResponse, Error> {
        let resolution = match request.action() {
            MessageAction::Ack => Resolution::Ack,
            MessageAction::DeadLetter => Resolution::DeadLetter,
            MessageAction::Retry => Resolution::Retry,
            MessageAction::Unspecified => return Err(errors::invalid_setting("action is required")),
        };
        let offset = request.offset.ok_or_else(|| errors::invalid_setting("offset is required"))?;
        check_not_delay_queue(queue)?;
        let delivery = self.shards.delivery(queue.shard).await?;
        let key = self.key_of(queue, &request.group).await?;
        match delivery.resolve(key, Offset::new(offset), resolution).await {
            Ok(()) => Ok(ResolveMessageResponse {}),
            Err(ResolveError::Settle(error)) => Err(errors::from_settle(error)),
            Err(refusal) => {
                let text =
                    format!("message {offset} of {:?} is unchanged: {refusal}", names::local(&queue.name));
                Err(Error::new(ErrorKind::FailedPrecondition, Reason::InvalidSetting, text))
            }
        }
    }

    async fn pause_here(
        &self,
        queue: &QueueRef,
        request: PauseGroupRequest,
    ) -> Result<PauseGroupResponse, Error> {
        check_not_delay_queue(queue)?;
        let GroupKey { group, .. } = self.key_of(queue, &request.group).await?;
        let change = QueueChange::Pause { group, is_paused: !request.resume };
        match self.shards.propose(queue, Command::Change { queue: queue.id, change }).await? {
            Outcome::GroupUpdated => Ok(PauseGroupResponse {}),
            Outcome::GroupNotFound => Err(errors::group_not_found(&queue.name, &request.group)),
            outcome => Err(errors::from_outcome(&outcome, &queue.name)),
        }
    }
}

/// A delayed exchange releases its messages as dead letters, which no pause holds back.
fn check_not_delay_queue(queue: &QueueRef) -> Result<(), Error> {
    if queue.settings.is_delay_queue(&queue.name) { Err(errors::is_delay_queue(&queue.name)) } else { Ok(()) }
}

fn describe(unacked: UnackedMessage, partition: Option<u32>, message: &Message) -> node::UnackedMessage {
    let failed = unacked.failed_attempts;
    let (state, attempts, due_at_ms) = match unacked.state {
        MessageState::Ready => (UnackedState::Ready, failed, 0),
        MessageState::BehindKey => (UnackedState::BehindKey, failed, 0),
        MessageState::Delayed(due_at_ms) => (UnackedState::Delayed, failed, due_at_ms),
        MessageState::Leased(_, attempt) => (UnackedState::Leased, attempt, 0),
        MessageState::Returning => (UnackedState::Returning, failed, 0),
    };
    node::UnackedMessage {
        offset: unacked.offset.get(),
        partition,
        published_at_ms: unacked.slice.published_at_ms,
        // A copy, which does not keep the whole batch in memory.
        key: message.key[..message.key.len().min(ERROR_BYTES_MAX)].to_vec().into(),
        message_id: ReportedErrors::cut(&message.message_id).to_owned(),
        state: state.into(),
        attempts,
        consumer: unacked.holder,
        due_at_ms,
        error: unacked.error,
    }
}
