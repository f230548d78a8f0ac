//! Describes a group and its unacked messages, and settles one of them for an operator.

use std::sync::Arc;

use skein_node_core::{
    broker::{Return, ReturnKind, Shard},
    dispatch::{GroupKey, MessageState},
    offsets::OffsetRange,
};
use skein_proto::{features::FeatureLevel, ids::Offset, limits::GROUP_CONSUMERS_LISTED_MAX};

use super::{
    super::{
        handle::{Inspection, Resolve, ResolveError},
        pending_settlements::PendingSettlements,
        stored::{StoredMessages, held_acks},
        unacked::{Resolution, UnackedMessage},
    },
    Deliverer,
    ready::ready_count,
};

impl Deliverer {
    pub(super) fn inspect(&self, key: GroupKey) -> Inspection {
        let ready = self.group.replica().with_messages(|shard| ready_count(&self.dispatcher, shard, key));
        let members = self.members.consumers(key);
        let consumers =
            members.filter_map(|(id, name)| Some((name.to_owned(), self.dispatcher.load_of(id)?)));
        Inspection {
            consumers: consumers.take(GROUP_CONSUMERS_LISTED_MAX).collect(),
            waits: self.dispatcher.waits(key, ready, self.now()),
        }
    }

    /// Returns the first unacked messages from an offset on.
    pub(super) fn unacked(
        &self,
        shard: &Shard,
        key: GroupKey,
        from: Offset,
        count_max: usize,
    ) -> Vec<UnackedMessage> {
        let Some((queue, group)) =
            shard.queue(key.queue).and_then(|queue| Some((queue, queue.group(key.group)?)))
        else {
            return Vec::new();
        };
        let describe = |offset| {
            let state = self.dispatcher.state_of(key, offset)?;
            let holder = match state {
                MessageState::Leased(holder, _) => self.members.consumers(key).find(|(id, _)| *id == holder),
                _ => None,
            };
            Some(UnackedMessage {
                offset,
                slice: queue.locate(offset, 1)?,
                state,
                failed_attempts: group.failed_attempts(offset),
                holder: holder.map_or("", |(_, name)| name).to_owned(),
                error: group.last_error(offset).unwrap_or_default().to_owned(),
            })
        };
        let open =
            group.open_in(OffsetRange::between(from.min(queue.stable_offset()), queue.stable_offset()));
        let offsets = open.flat_map(|range| range.first.get()..range.end().get()).map(Offset::new);
        offsets.take(count_max).filter_map(describe).collect()
    }

    pub(super) async fn resolve(&mut self, Resolve { key, offset, resolution, accepted, reply }: Resolve) {
        let replica = Arc::clone(self.group.replica());
        match replica.with_messages(|shard| self.take_out(shard, key, offset, resolution)) {
            Ok(ended) => {
                let _ = accepted.send(Ok(()));
                self.replicate(key, ended, Vec::new(), Some(reply)).await;
            }
            Err(error) => _ = accepted.send(Err(error)),
        }
    }

    /// Takes a message from its holder or from the waiting ones, and returns the settlement to replicate.
    fn take_out(
        &mut self,
        shard: &Shard,
        key: GroupKey,
        offset: Offset,
        resolution: Resolution,
    ) -> Result<PendingSettlements, ResolveError> {
        let found = self.unacked(shard, key, offset, 1).pop().filter(|message| message.offset == offset);
        let (message, queue) = found.zip(shard.queue(key.queue)).ok_or(ResolveError::NotUnacked)?;
        // Share groups have brought the return that parks a message whatever its attempts.
        let can_park =
            !queue.settings().drop_exhausted && shard.feature_level() >= FeatureLevel::SHARE_GROUPS;
        let returned_as = match resolution {
            Resolution::Ack => None,
            Resolution::Retry => Some(ReturnKind::AT_ONCE),
            Resolution::DeadLetter if queue.settings().moves_dead_letters() => Some(ReturnKind::Rejected),
            Resolution::DeadLetter if can_park => Some(ReturnKind::Exhausted),
            Resolution::DeadLetter => return Err(ResolveError::NowhereToKeep),
        };
        let mut attempt = if let MessageState::Leased(_, attempt) = message.state {
            attempt
        } else {
            message.failed_attempts
        };
        if resolution == Resolution::Retry {
            // The last attempt does not count, or the message would be given up.
            attempt = attempt.min(queue.settings().max_deliveries.saturating_sub(1));
            self.check_retry(&message, attempt)?;
        }
        if message.state == MessageState::Returning
            || held_acks(queue, key.group).any(|held| held.messages.contains(offset))
            || !self.dispatcher.withdraw(key, offset, returned_as.is_none(), &StoredMessages(shard))
        {
            return Err(ResolveError::Busy);
        }
        let (range, mut ended) = (OffsetRange::new(offset, 1), PendingSettlements::default());
        match returned_as {
            Some(kind) => ended.returns.push(Return { range, attempt, kind }),
            None => ended.acks.push(range),
        }
        Ok(ended)
    }

    /// Refuses a retry that would not lead to a delivery.
    fn check_retry(&self, message: &UnackedMessage, attempt: u32) -> Result<(), ResolveError> {
        Err(ResolveError::NoRetry(match message.state {
            MessageState::Ready => "it is ready, and waits for a consumer",
            MessageState::BehindKey => "it waits for an earlier message with the same key",
            MessageState::Delayed(_) if message.failed_attempts == 0 => {
                "it is scheduled, and has had no attempt yet"
            }
            MessageState::Leased(holder, _) if self.dispatcher.counts_prefetched(holder) => {
                "an AMQP consumer keeps it until its channel ends; close that connection"
            }
            _ if attempt < message.failed_attempts => "it has had more attempts than the queue allows now",
            _ => return Ok(()),
        }))
    }
}
