//! Replicates how leases end: acks, returns and dead letters go through raft, and are answered after that.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use skein_node_core::{
    broker::{Command, Outcome, QueueChange, Return, ReturnKind, Shard},
    dispatch::{ConsumerId, Expired, GroupKey, GroupRun, Now, Refusal, Returned},
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_env::{clock::millis, telemetry::TRACES};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::{CommandOutcome, ProposeError, ProposedCommand, RaftGroup};
use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, QueueId},
};

use super::{
    super::{
        handle::{Settle, SettleError, SettleItem, SettleKind, UnsettledRange},
        pending_settlements::{COMMAND_RANGES_MAX, PendingSettlements, later},
        stored::StoredMessages,
        tracked_group::InFlightCounts,
        unacked::ReportedErrors,
    },
    Deliverer, OrderedStep, SETTLES_IN_FLIGHT_MAX, SettleReply,
    backoff::{Wait, wait_after_nack},
};

/// A settlement that came back from replication.
pub(super) struct SettlementResult {
    /// `None` if it was not about one group.
    key: Option<GroupKey>,
    /// Counts of the messages that it settles, if its group is tracked.
    ended: InFlightCounts,
    is_deferred: bool,
    result: Result<CommandOutcome, ProposeError>,
    unsettled: Vec<UnsettledRange>,
    reply: Option<SettleReply>,
}

impl Deliverer {
    pub(super) async fn settle(&mut self, settle: Settle) {
        let Settle { key, items, errors, releases, is_deferrable, reply } = settle;
        let (mut ended, mut unsettled) = self.end_leases(key, items);
        if !releases.is_empty() {
            unsettled.extend(self.release(key, releases, &mut ended.returns));
        }
        if ended.is_empty() {
            // A stream's answers keep their order, so this one would wait behind those of deferred acks.
            if !is_deferrable && self.deferred.contains(&key.queue) {
                self.hurry();
            }
            let _ = reply.send(Ok(unsettled));
            return;
        }
        if !errors.by_offset.is_empty() || !errors.annotations.is_empty() {
            Box::pin(self.replicate_errors(key, errors, &ended.returns)).await;
        }
        if is_planted(Bug::AckAnsweredEarly) {
            let _ = reply.send(Ok(unsettled));
            self.replicate(key, ended, Vec::new(), None).await;
            return;
        }
        // With the most settlements in flight, no request is taken until one is applied.
        let has_capacity = self.settling.len() + 1 < SETTLES_IN_FLIGHT_MAX;
        if is_deferrable && has_capacity && ended.returns.is_empty() && ended.acks.len() <= COMMAND_RANGES_MAX
        {
            let command = ended.take_command(key, self.dispatcher.seek_count(key));
            self.deferred.push_back(key.queue);
            return self.submit(&command, true, unsettled, Some(reply)).await;
        }
        self.replicate(key, ended, unsettled, Some(reply)).await;
    }

    /// Returns what has to be replicated, and the messages that their consumers do not hold.
    pub(super) fn end_leases(
        &mut self,
        key: GroupKey,
        items: Vec<SettleItem>,
    ) -> (PendingSettlements, Vec<UnsettledRange>) {
        let now = self.now();
        let mut ended = PendingSettlements::default();
        let mut unsettled = Vec::new();
        for SettleItem { consumer, range, kind } in items {
            let is_elsewhere = self.dispatcher.group_of(consumer).is_some_and(|group| group != key);
            if is_elsewhere || self.resuming.contains(&consumer) {
                // It holds nothing in this group, or is there under a new id.
                unsettled.push(UnsettledRange { consumer, range, refusal: Refusal::LeaseLost });
                continue;
            }
            if range.first == range.end() && !range.is_empty() {
                // The last possible offset, which no queue reaches, has no end.
                unsettled.push(UnsettledRange { consumer, range, refusal: Refusal::NotDelivered });
                continue;
            }
            let parts = match kind {
                SettleKind::Ack => self.dispatcher.ack_at(consumer, range, now.steady_ms),
                SettleKind::Nack { .. } | SettleKind::Reject => {
                    self.dispatcher.nack_at(consumer, range, now.steady_ms)
                }
                SettleKind::NackAll { .. } => self.group.replica().with_messages(|shard| {
                    self.dispatcher.nack_all_at(consumer, range, now.steady_ms, &StoredMessages(shard))
                }),
                SettleKind::Extend { lease_ms } => {
                    let lease_ms = if lease_ms == 0 { self.lease_ms(key) } else { lease_ms };
                    self.dispatcher.extend_by(consumer, range, lease_ms, now.steady_ms)
                }
            };
            for (range, part) in parts {
                match (part, kind) {
                    (Err(refusal), _) => unsettled.push(UnsettledRange { consumer, range, refusal }),
                    (Ok(_), SettleKind::Ack) => {
                        TRACES.ack(key.queue, range.first..range.end());
                        match ended.acks.last_mut() {
                            Some(last) if last.end() == range.first => last.count += range.count,
                            _ => ended.acks.push(range),
                        }
                    }
                    (Ok(attempt), SettleKind::Nack { delay_ms } | SettleKind::NackAll { delay_ms }) => {
                        let delay_ms = delay_ms.unwrap_or_else(|| self.back_off(key, attempt, now));
                        let not_before_ms = later(self.clock.wall_ms(), delay_ms);
                        ended.returns.push(Return {
                            range,
                            attempt,
                            kind: ReturnKind::Redeliver { not_before_ms },
                        });
                    }
                    (Ok(attempt), SettleKind::Reject) => {
                        ended.returns.push(Return { range, attempt, kind: ReturnKind::Rejected });
                    }
                    (Ok(_), SettleKind::Extend { .. }) => {}
                }
            }
        }
        (ended, unsettled)
    }

    /// Comes before the returns, since a dead letter is moved as soon as its return is applied.
    async fn replicate_errors(&mut self, key: GroupKey, reported: ReportedErrors, returns: &[Return]) {
        let returned: OffsetSet = returns.iter().map(|back| back.range).collect();
        let mut errors = reported.by_offset;
        let keeps_errors = self.group.feature_level() >= FeatureLevel::MESSAGE_ERRORS;
        errors.retain(|offset, _| keeps_errors && returned.contains(*offset));
        let annotations = self.merge_annotations(key, &reported.annotations, returned);
        if !errors.is_empty() || !annotations.is_empty() {
            let seek_count = self.dispatcher.seek_count(key);
            let change = QueueChange::Failed { group: key.group, errors, annotations, seek_count };
            self.propose(&Command::Change { queue: key.queue, change }, Vec::new(), None).await;
        }
    }

    pub(super) fn run_of_leases(&self, key: GroupKey, leases: &[(ConsumerId, Offset)]) -> Option<GroupRun> {
        let mut held = BTreeMap::new();
        let are_held = leases.iter().all(|&(id, offset)| {
            self.dispatcher.group_of(id) == Some(key)
                && held.entry(id).or_insert_with(|| self.dispatcher.leases_of(id)).contains(offset)
        });
        are_held.then(|| GroupRun { key, seek_count: self.dispatcher.seek_count(key) })
    }

    pub(super) async fn return_all(
        &mut self,
        returned: Vec<Returned>,
        not_before_ms: impl Fn(GroupKey, u32) -> u64,
    ) {
        let mut by_group: BTreeMap<GroupKey, PendingSettlements> = BTreeMap::new();
        for back in returned {
            let Returned { key, range, attempt, is_spent } = back;
            let not_before_ms = if is_spent { not_before_ms(key, attempt) } else { 0 };
            // Returns that spend no attempt also go through the log, so that they do not overtake the others.
            let back = Return {
                range,
                attempt: back.spent_attempts(),
                kind: ReturnKind::Redeliver { not_before_ms },
            };
            by_group.entry(key).or_default().returns.push(back);
        }
        for (key, ended) in by_group {
            self.replicate(key, ended, Vec::new(), None).await;
        }
    }

    pub(super) async fn give_up(&mut self, expired: Vec<Expired>) {
        let mut by_group: BTreeMap<GroupKey, PendingSettlements> = BTreeMap::new();
        for Expired { key, range } in expired {
            by_group.entry(key).or_default().expired.push(range);
        }
        for (key, ended) in by_group {
            self.replicate(key, ended, Vec::new(), None).await;
        }
    }

    /// Returns the delay of messages that were nacked without one, or pauses their group instead.
    fn back_off(&mut self, key: GroupKey, attempt: u32, now: Now) -> u32 {
        let wait = |shard: &mut Shard| Some(wait_after_nack(shard.queue(key.queue)?.settings(), attempt));
        match self.group.replica().with_messages(wait) {
            Some(Wait::Message { delay_ms }) => delay_ms,
            Some(Wait::Group { pause_ms }) => {
                self.dispatcher.pause(key, now.steady_ms + u64::from(pause_ms));
                0
            }
            None => 0,
        }
    }

    pub(super) fn lease_ms(&self, key: GroupKey) -> u32 {
        let settings = |shard: &mut Shard| Some(shard.queue(key.queue)?.settings().lease_ms);
        self.group.replica().with_messages(settings).unwrap_or_default()
    }

    /// Replicates how deliveries ended. The last command answers: the proposer keeps their order, and if an earlier one
    /// fails, this task ends before the last can answer.
    pub(super) async fn replicate(
        &mut self,
        key: GroupKey,
        mut ended: PendingSettlements,
        unsettled: Vec<UnsettledRange>,
        reply: Option<SettleReply>,
    ) {
        self.mark_exhausted(key, &mut ended.returns);
        let seek_count = self.dispatcher.seek_count(key);
        loop {
            let command = ended.take_command(key, seek_count);
            if ended.is_empty() {
                return self.propose(&command, unsettled, reply).await;
            }
            self.propose(&command, Vec::new(), None).await;
        }
    }

    pub(super) async fn propose(
        &mut self,
        command: &Command,
        unsettled: Vec<UnsettledRange>,
        reply: Option<SettleReply>,
    ) {
        self.submit(command, false, unsettled, reply).await;
    }

    async fn submit(
        &mut self,
        command: &Command,
        is_deferred: bool,
        unsettled: Vec<UnsettledRange>,
        reply: Option<SettleReply>,
    ) {
        let key = match *command {
            Command::Settle { queue, group, .. }
            | Command::Change {
                queue,
                change: QueueChange::Summarize { group, .. } | QueueChange::Overflow { group, .. },
            } => Some(GroupKey { queue, group }),
            _ => None,
        };
        let mut ended = InFlightCounts::default();
        if let Some(tracked) = key.and_then(|key| self.tracked.get_mut(&key)) {
            ended = ended_by(command);
            tracked.on_proposed(ended, millis(self.clock.monotonic()));
        }
        if let Some(key) = key.filter(|_| ended.messages > 0) {
            self.touch(key);
        }
        // A group that is held back waits for these, or a consumer that joins.
        let is_awaited = ended.requeued > 0
            || (matches!(command, Command::Change { .. })
                && key.is_some_and(|key| self.dispatcher.is_waiting(key) || self.joining.contains_key(&key)));
        let outcome = match is_awaited {
            true => self.group.proposals().propose_later(ProposedCommand::for_shard(command), None).await,
            false if is_deferred => {
                self.group.proposals().propose_deferred(ProposedCommand::for_shard(command)).await
            }
            false => self.group.proposals().propose_lazily(ProposedCommand::for_shard(command)).await,
        };
        let settling = async move {
            let result = outcome.await.unwrap_or(Err(ProposeError::OutcomeUnknown));
            OrderedStep::Settled(SettlementResult { key, ended, is_deferred, result, unsettled, reply })
        };
        self.settling.push_back(settling.boxed());
    }

    pub(super) fn flush_acks(&mut self, queue: QueueId, reply: SettleReply) {
        if self.deferred.contains(&queue) {
            self.answer_after_settlements(reply);
        } else {
            let _ = reply.send(Ok(Vec::new()));
        }
    }

    /// Answers as for an empty settlement, behind those that are being replicated.
    pub(super) fn answer_after_settlements(&mut self, reply: SettleReply) {
        let (ended, result) = (InFlightCounts::default(), Ok(CommandOutcome::Shard(Outcome::Settled)));
        let empty = SettlementResult {
            key: None,
            ended,
            is_deferred: false,
            result,
            unsettled: Vec::new(),
            reply: Some(reply),
        };
        self.after_settlements(OrderedStep::Settled(empty));
    }

    /// Takes a step once all settlements so far are applied.
    pub(super) fn after_settlements(&mut self, step: OrderedStep) {
        self.hurry();
        self.settling.push_back(std::future::ready(step).boxed());
    }

    /// Ends the wait of deferred acks, because something waits for them now.
    pub(super) fn hurry(&self) {
        if !self.deferred.is_empty() {
            self.group.proposals().hurry();
        }
    }

    /// Notes that a settlement is applied, and answers it. Returns false if it was not replicated.
    pub(super) fn on_settled(&mut self, settling: SettlementResult) -> bool {
        if settling.is_deferred {
            self.deferred.pop_front();
        }
        if let Some(key) = settling.key {
            // Until now, the group may have had too many separate acks to be scanned.
            self.dispatcher.schedule_filter_scan(key);
            if let Some(tracked) = self.touch(key) {
                tracked.on_applied(settling.ended);
            }
        }
        answer(settling)
    }
}

/// Returns how many messages a command ends.
fn ended_by(command: &Command) -> InFlightCounts {
    let count = |ranges: &[OffsetRange]| ranges.iter().map(|range| range.count).sum::<u64>();
    match command {
        Command::Settle { acks, returns, expired, .. } => {
            let requeued = returns.iter().filter(|back| back.kind == ReturnKind::AT_ONCE);
            InFlightCounts {
                messages: count(acks)
                    + count(expired)
                    + returns.iter().map(|back| back.range.count).sum::<u64>(),
                requeued: requeued.map(|back| back.range.count).sum(),
            }
        }
        Command::Change { change: QueueChange::Overflow { ranges, .. }, .. } => {
            InFlightCounts { messages: count(ranges), requeued: 0 }
        }
        _ => InFlightCounts::default(),
    }
}

/// Returns how long a message waits whose lease has expired. There is no default backoff: a lease has passed already.
pub(super) fn redelivery_delay_ms(group: &RaftGroup, key: GroupKey, attempt: u32) -> u32 {
    let redelivery =
        group.replica().with_messages(|shard| Some(shard.queue(key.queue)?.settings().redelivery));
    redelivery.map_or(0, |redelivery| redelivery.delay_after(attempt))
}

/// Answers a settlement with its outcome. Returns false if it was not replicated.
pub(super) fn answer(settling: SettlementResult) -> bool {
    let SettlementResult { result, unsettled, reply, .. } = settling;
    let replicated = result.is_ok();
    let answer = match result {
        Ok(CommandOutcome::Shard(
            Outcome::Settled
            | Outcome::Trimmed
            | Outcome::TimeCorrected
            | Outcome::Revived
            | Outcome::GroupNotFound
            | Outcome::QueueNotFound,
        )) => Ok(unsettled),
        Ok(outcome) => unreachable!("a settlement came out as {outcome:?}"),
        Err(
            ProposeError::NotLeader { .. } | ProposeError::Stopped | ProposeError::FeatureLevelTooLow { .. },
        ) => Err(SettleError::Ended),
        Err(ProposeError::OutcomeUnknown) => Err(SettleError::OutcomeUnknown),
    };
    if let Some(reply) = reply {
        // The caller may be gone; what was settled stays settled.
        let _ = reply.send(answer);
    }
    replicated
}
