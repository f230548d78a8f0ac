//! Decides when a queue goes: with its last consumer, when it has not been used, or because it was retired before.

use std::sync::Arc;

use futures::FutureExt as _;
use prost::Message as _;
use skein_node_core::{
    broker::{Command, Outcome, Queue, QueueChange},
    dispatch::GroupKey,
};
use skein_node_env::clock::millis;
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand};
use skein_proto::{
    broker::{Arguments, value::Kind},
    ids::{Offset, QueueId},
};

use super::{
    super::questions::{Answer, ReadyError},
    Deliverer, OrderedStep,
};

/// RabbitMQ checks only this often whether a quorum queue has expired. Its messages must not be gone sooner here.
const QUORUM_EXPIRY_DELAY_MS: u64 = 5_000;

/// A command to retire a queue that came back from replication.
pub(super) struct RetireResult {
    queue: QueueId,
    result: Result<CommandOutcome, ProposeError>,
    /// The caller that has asked for it, and how many messages were ready.
    caller: Option<(u64, Answer<u64>)>,
}

impl Deliverer {
    /// Takes the next step to delete a queue if its time has come, and sets a timer if it will.
    pub(super) async fn review_lifetime(&mut self, id: QueueId) {
        if self.deletions.is_under_way(id) {
            return;
        }
        let (now_ms, replica) = (self.now().steady_ms, Arc::clone(self.group.replica()));
        let due = replica.with_messages(|shard| {
            let queue = shard.queue(id);
            let at_ms = queue.and_then(|queue| self.end_of_life_ms(queue, now_ms));
            let is_due = self.deletions.schedule(id, at_ms, now_ms);
            queue.filter(|_| is_due).map(|queue| (queue.name().to_owned(), queue.is_retired()))
        });
        let Some((name, is_retired)) = due else { return };
        if self.deletions.is_needed(&name) || !self.replicates_summaries() {
            self.deletions.postpone(id, now_ms);
            if is_retired && self.deletions.is_needed(&name) {
                self.propose(&Command::ReviveQueue { queue: id }, Vec::new(), None).await;
            }
        } else if is_retired {
            self.deletions.delete(id, name);
        } else {
            self.retire(id, None, None).await;
        }
    }

    /// Returns when a queue is to be deleted unless it is used before, by the steady clock.
    fn end_of_life_ms(&mut self, queue: &Queue, now_ms: u64) -> Option<u64> {
        let (id, settings) = (queue.id(), queue.settings());
        let is_declared = settings.declaration.is_some();
        if queue.is_retired() {
            // Any other one that expires is named by the regular check.
            return (is_declared || settings.expires_ms.is_none()).then_some(now_ms);
        }
        if !is_declared || self.dispatcher.has_consumers(id) {
            return None;
        }
        let groups = || self.tracked.range(GroupKey::all_of(id)).map(|(_, tracked)| tracked);
        let missing_until_ms = groups().filter_map(|tracked| tracked.missing_until_ms(now_ms)).max();
        let is_abandoned = settings.is_auto_delete() && groups().any(|tracked| tracked.had_consumer());
        let expires_at_ms = settings.expires_ms.map(|expires_ms| {
            // However short that time is, a consumer that is lost may resume.
            let wait_ms =
                if missing_until_ms.is_some() { expires_ms.max(millis(self.grace)) } else { expires_ms };
            self.deletions
                .unused_since_ms(id, now_ms)
                .saturating_add(wait_ms)
                .saturating_add(expiry_delay_ms(queue))
        });
        is_abandoned.then(|| missing_until_ms.unwrap_or(now_ms)).into_iter().chain(expires_at_ms).min()
    }

    /// Proposes to retire a queue. No consumer joins it until the outcome is known.
    pub(super) async fn retire(
        &mut self,
        queue: QueueId,
        if_ends_at: Option<Offset>,
        caller: Option<(u64, Answer<u64>)>,
    ) {
        self.deletions.set_retiring(queue, true);
        let command = Command::Change { queue, change: QueueChange::Retire { if_ends_at } };
        let outcome = self.group.proposals().propose_later(ProposedCommand::for_shard(&command), None).await;
        let retiring = async move {
            let result = outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
            OrderedStep::Retired(RetireResult { queue, result, caller })
        };
        self.settling.push_back(retiring.boxed());
    }

    /// Notes the outcome of a command to retire a queue, and tells its caller. Returns false if it is unknown.
    pub(super) fn on_retired(&mut self, retiring: RetireResult) -> bool {
        let queue = retiring.queue;
        self.deletions.set_retiring(queue, false);
        self.touched.insert(queue);
        let is_retired = retiring.result == Ok(CommandOutcome::Shard(Outcome::Retired));
        if is_retired && retiring.caller.is_some() {
            // The caller deletes it from the catalog.
            self.deletions.postpone(queue, self.now().steady_ms);
        }
        retiring.answer()
    }
}

impl RetireResult {
    /// Tells the caller the outcome. Returns false if this node may no longer lead.
    pub(super) fn answer(self) -> bool {
        let goes_on = matches!(self.result, Ok(_) | Err(ProposeError::FeatureLevelTooLow { .. }));
        if let Some((ready, reply)) = self.caller {
            // The caller may be gone.
            let _ = reply.send(match self.result {
                Ok(CommandOutcome::Shard(Outcome::Retired)) => Ok(ready),
                Ok(CommandOutcome::Shard(Outcome::StillUsed)) => Err(ReadyError::NotEmpty),
                Ok(_) => Err(ReadyError::QueueNotFound),
                Err(ProposeError::OutcomeUnknown) => Err(ReadyError::OutcomeUnknown),
                Err(_) => Err(ReadyError::Ended),
            });
        }
        goes_on
    }
}

/// Returns how long a declared queue outlives its `x-expires`.
fn expiry_delay_ms(queue: &Queue) -> u64 {
    let declaration = queue.settings().declaration.as_ref().filter(|_| queue.message_count() > 0);
    let queue_type = declaration
        .and_then(|it| Arguments::decode(it.arguments.clone()).ok()?.values.remove("x-queue-type")?.kind);
    if matches!(queue_type, Some(Kind::Text(name)) if &name[..] == b"quorum") {
        QUORUM_EXPIRY_DELAY_MS
    } else {
        0
    }
}
