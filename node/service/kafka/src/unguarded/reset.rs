//! Resets a group's offsets in one topic. Its coordinator asks the partitions' leaders, and makes a single commit.

use futures::future::try_join_all;
use skein_coordinator::Coordinator;
use skein_kafka::ResponseError;
use skein_node_core::broker::{CommittedOffset, Coordination, Outcome, Position};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{FindOffsetRequest, FindOffsetResponse};
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors, position,
    resolver::{QueueRef, Resolver},
};
use skein_proto::{
    ids::Offset,
    names,
    schema::node::{KafkaOffsetReset, Reason, ResetKafkaGroupRequest, ResetKafkaGroupResponse},
};

use super::{UnguardedCalls, groups::not_found};
use crate::groups::{GroupProgress, Term};

impl UnguardedCalls {
    /// Resets a group's offsets, on its coordinator.
    #[boxed]
    pub async fn reset_group(
        &self,
        context: &RequestContext,
        request: ResetKafkaGroupRequest,
    ) -> Result<ResetKafkaGroupResponse, Error> {
        if !self.may_have_kafka_groups() {
            return Err(not_found(&request.name));
        }
        let shard = self.coordinators.shard_of_group(&request.name);
        let local = |request: ResetKafkaGroupRequest| async move {
            let term = self.coordinators.unless_idle(shard).await.map_err(|_| errors::no_leader(shard))?;
            let term = term.ok_or_else(|| not_found(&request.name))?;
            self.reset_here(&term, request).await
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    async fn reset_here(
        &self,
        term: &Term,
        request: ResetKafkaGroupRequest,
    ) -> Result<ResetKafkaGroupResponse, Error> {
        let ResetKafkaGroupRequest { name, queue, position, dry_run } = request;
        let to = position::check(&self.handles.clock, position.unwrap_or_default())?;
        let refusal = |error| not_reset(&name, error);
        term.with(|groups| check_empty(&groups.coordinator, &name)).map_err(refusal)?;
        let partitions = self.partitions_to_reset(&name, &queue, to).await?;
        let timestamp_ms = if let Position::Time(time_ms) = to { Some(time_ms.cast_signed()) } else { None };
        // Not the caller's context: a call that was forwarded is not forwarded again.
        let (context, mut asking) = (RequestContext::internal(), Vec::new());
        for (_, queue) in &partitions {
            asking.push(self.offsets.find_offset(
                &context,
                FindOffsetRequest { queue: queue.name.clone(), timestamp_ms, leader_epoch: None },
            ));
        }
        let found = try_join_all(asking).await?;
        let before = GroupProgress::without_topics(term, &name).ok_or_else(errors::leader_moved)?.offsets;
        let (mut changes, mut offsets) = (Vec::new(), Vec::new());
        for ((partition, queue), found) in partitions.into_iter().zip(found) {
            let offset = choose(to, found).ok_or_else(|| {
                let next_offset = Offset::new(found.next_offset);
                errors::from_outcome(&Outcome::PositionAfterEnd { next_offset }, &queue.name)
            })?;
            let previous_offset = before.get(&queue.id).map(|(offset, _)| *offset);
            changes.push(KafkaOffsetReset {
                partition,
                previous_offset,
                offset,
                end_offset: found.next_offset,
            });
            let offset = offset.cast_signed();
            offsets.push((queue.id, CommittedOffset { offset, leader_epoch: -1, metadata: None, at_ms: 0 }));
        }
        if !dry_run {
            // Checked again in the same step as the commit is queued: a member may have joined meanwhile.
            let receipt = term.with(|groups| {
                groups.pending.admit()?;
                check_empty(&groups.coordinator, &name)?;
                groups.coordinator.keep(&name)?;
                Ok(groups.pending.push(&name, Coordination::Commit { group: name.clone(), offsets }))
            });
            receipt.map_err(refusal)?.replicated().await.map_err(refusal)?;
        }
        Ok(ResetKafkaGroupResponse { offsets: changes })
    }

    /// Returns the partitions that a name stands for, with their numbers.
    async fn partitions_to_reset(
        &self,
        group: &str,
        name: &str,
        to: Position,
    ) -> Result<Vec<(u32, QueueRef)>, Error> {
        let resolver = Resolver::new(&self.handles);
        resolver.catch_up_catalog().await;
        if let (Position::Offset(_), Some(count @ 2..)) = (to, resolver.known_partitions(name)) {
            return Err(errors::is_partitioned(name, count));
        }
        let mut partitions = Vec::new();
        for partition in resolver.partition_names(name).await.unwrap_or_else(|| vec![name.to_owned()]) {
            let queue = resolver.find_queue(&partition).await?;
            let number = self
                .catalog
                .with_topics_of_group(group, |topics| Some(topics.topic_partition_of(queue.id)?.1));
            let hidden =
                || errors::invalid_setting(format!("Kafka clients cannot read queue {name:?}; name a topic"));
            partitions.push((number.ok_or_else(hidden)?, queue));
        }
        Ok(partitions)
    }
}

/// The conditions are those of a deletion: the group exists and has no members.
fn check_empty(coordinator: &Coordinator, group: &str) -> Result<(), ResponseError> {
    coordinator.check_delete(group)
}

/// Returns the offset of a position; `None` if it lies after the end. One before the start would make clients apply
/// their `auto.offset.reset`, so it becomes the start.
fn choose(to: Position, found: FindOffsetResponse) -> Option<u64> {
    let offset = match to {
        Position::First => found.first_offset,
        Position::Last => found.next_offset.saturating_sub(1),
        Position::Next => found.next_offset,
        Position::Time(_) => found.found_offset.unwrap_or(u64::MAX).min(found.next_offset),
        Position::Offset(offset) => offset.get(),
    };
    (offset <= found.next_offset).then_some(offset.max(found.first_offset))
}

fn not_reset(qualified: &str, error: ResponseError) -> Error {
    let group = names::local(qualified);
    match error {
        ResponseError::GroupIdNotFound => not_found(qualified),
        ResponseError::NonEmptyGroup => {
            let message = format!(
                "Kafka group {group:?} has members, which would overwrite the reset; stop them first"
            );
            Error::without_reason(ErrorKind::FailedPrecondition, message)
        }
        ResponseError::GroupMaxSizeReached => {
            let message =
                format!("there is no room for more offsets of Kafka group {group:?}; delete unused ones");
            Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
        }
        _ => {
            let message =
                format!("Kafka group {group:?} may have been reset or not ({error}); reset it again");
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_stays_within_its_partition() {
        let found = FindOffsetResponse { first_offset: 3, next_offset: 9, found_offset: None };
        let ends = [Position::First, Position::Last, Position::Next, Position::Time(1)];
        assert_eq!(ends.map(|to| choose(to, found)), [3, 8, 9, 9].map(Some));
        let offsets = [0, 9, 10].map(|offset| choose(Position::Offset(Offset::new(offset)), found));
        assert_eq!(offsets, [Some(3), Some(9), None]);
        assert_eq!(choose(Position::Last, FindOffsetResponse { first_offset: 9, ..found }), Some(9));
    }
}
