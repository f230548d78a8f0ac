//! Applies the steps of transactions to a shard's queues and Kafka groups.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{GroupId, QueueId};

use super::{Command, Outcome, Settlement, Shard};
use crate::{
    broker::{
        CommittedOffset, Coordination, Decision, Group, HeldAcks, Home, MessageMeta, Participant,
        PendingOffset, QueueChange, Record, RecordKey, RestoreError, TRANSACTION_ITEMS_MAX, Ticket,
        TransactionCommand, TransactionId, TransactionKey, TransactionOutcome, TransactionRecord,
    },
    invariants::require,
    offsets::OffsetRange,
};

/// So many bytes of a pending offset's group name and metadata count as one more item.
const ITEM_BYTES: usize = 32;

impl Shard {
    /// Returns the owners and transactions whose home this shard is.
    pub const fn home(&self) -> &Home {
        &self.home
    }

    /// Returns the transactions that this shard takes part in.
    pub const fn participant(&self) -> &Participant {
        &self.participant
    }

    pub(super) fn take_transaction_step(&mut self, index: u64, step: &TransactionCommand) -> Outcome {
        match *step {
            TransactionCommand::Home { home, ref command } => {
                if self.epoch.number > 0 {
                    self.home.adopt_lost_epoch(command, self.time);
                }
                self.home.apply(home, command, self.time).into()
            }
            TransactionCommand::Stage { ticket, ref command } => self.stage_command(index, ticket, command),
            TransactionCommand::Resolve { id, decision } => {
                self.resolve(index, id, decision);
                TransactionOutcome::Done.into()
            }
        }
    }

    /// Changes a Kafka group. Its offsets supersede those that open transactions have staged.
    pub(super) fn coordinate(&mut self, term: u64, change: &Coordination) -> Outcome {
        let outcome = self.coordinated.apply(term, change, self.time.highest_ms);
        if outcome == Outcome::Coordinated && !self.participant.transactions().is_empty() {
            let (group, queues): (_, BTreeSet<_>) = match change {
                Coordination::Commit { group, offsets } => {
                    (group, offsets.iter().map(|(queue, _)| *queue).collect())
                }
                Coordination::DeleteOffsets { group, queues } => (group, queues.iter().copied().collect()),
                // A group that expires may have pending offsets. Their commit creates it again.
                _ => return outcome,
            };
            self.participant.supersede(group, |queue, _| queues.contains(&queue));
        }
        outcome
    }

    fn stage_command(&mut self, index: u64, ticket: Ticket, command: &Command) -> Outcome {
        let with_ids =
            |messages: &[MessageMeta]| 1 + messages.iter().filter(|message| message.id.is_some()).count();
        let (id, item_count) = match command {
            Command::Publish { queue, .. } => (*queue, 1),
            Command::PublishEach { queue, messages, .. } => (*queue, with_ids(messages)),
            Command::Change { queue, change: QueueChange::Publish(publish) } => {
                (*queue, with_ids(&publish.messages))
            }
            Command::Change { queue, change: QueueChange::PublishRecords(records) } => {
                (*queue, with_ids(&records.messages))
            }
            Command::Settle { queue, acks, .. } => (*queue, acks.len()),
            Command::Coordinate { term, change: Coordination::Commit { group, offsets } } => {
                return self.stage_offsets(index, ticket, *term, group, offsets);
            }
            _ => return TransactionOutcome::NotOpen.into(),
        };
        if let Err(refusal) = self.participant.admit(ticket, item_count as u64) {
            return refusal.into();
        }
        let Some(queue) = self.change_queue(id) else { return self.refusal(id) };
        let outcome = if let Command::Settle { group, acks, seek_count, .. } = command {
            queue.hold_acks(ticket.id, *group, *seek_count, acks)
        } else {
            queue.stage_for(Some(ticket.id));
            let outcome = self.apply_command(index, command);
            self.change_queue(id).into_iter().for_each(|queue| queue.stage_for(None));
            outcome
        };
        if matches!(outcome, Outcome::Settled | Outcome::Published { .. } | Outcome::Deduplicated { .. }) {
            self.participant.add(ticket, item_count as u64, self.time.leader_ms).queues.insert(id);
        }
        outcome
    }

    fn stage_offsets(
        &mut self,
        index: u64,
        ticket: Ticket,
        term: u64,
        group: &str,
        offsets: &[(QueueId, CommittedOffset)],
    ) -> Outcome {
        let bytes = offsets.iter().filter_map(|(_, offset)| offset.metadata.as_ref()).map(String::len);
        let item_count = (offsets.len() + (group.len() + bytes.sum::<usize>()) / ITEM_BYTES) as u64;
        if let Err(refusal) = self.participant.admit(ticket, item_count) {
            return refusal.into();
        }
        let outcome = self.coordinated.prepare_commit(term, group, offsets, self.time.highest_ms);
        if outcome == Outcome::Coordinated && !offsets.is_empty() {
            let pending =
                offsets.iter().cloned().map(|(queue, offset)| (queue, PendingOffset { offset, index }));
            let staged = self.participant.add(ticket, item_count, self.time.leader_ms);
            staged.offsets.entry(group.to_owned()).or_default().extend(pending);
        }
        outcome
    }

    /// Carries a decision out. Nothing may be refused any more.
    fn resolve(&mut self, index: u64, id: TransactionId, decision: Decision) {
        let Some(staged) = self.participant.resolve(id, decision) else { return };
        let is_commit = decision.is_commit;
        for queue_id in staged.queues {
            // A retired queue may be revived.
            let Some(queue) = self.queues.get_mut(&queue_id) else { continue };
            self.changed_queues.insert(queue_id);
            let stable_before = queue.stable_offset();
            let (kept_count, acks) = queue.resolve_messages(id, staged.producer, is_commit, self.time);
            let stable = queue.stable_offset();
            self.traffic.count_published(queue_id, kept_count, self.time.leader_ms);
            if let Some(observer) = self.observer.as_mut().filter(|_| stable > stable_before) {
                observer.appended.insert(queue_id, stable);
                observer.reserved.push((queue_id, OffsetRange::between(stable_before, stable)));
            }
            for (group, held) in acks {
                self.release_acks(index, queue_id, group, &held, is_commit && !is_planted(Bug::CommitTorn));
            }
            let now_ms = self.limits_ms();
            if let Some(taken) = self.change_queue(queue_id).map(|queue| queue.enforce_limits(now_ms)) {
                self.note_dropped(queue_id, taken);
            }
        }
        for (group, offsets) in staged.offsets.into_iter().filter(|_| is_commit) {
            self.commit_pending(&group, offsets);
        }
    }

    fn release_acks(&mut self, index: u64, id: QueueId, group: GroupId, held: &HeldAcks, is_commit: bool) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let acks: Vec<_> = held.messages.iter().filter(|_| is_commit).collect();
        let seek_count = queue.group(group).map_or(0, Group::seek_count);
        // Returning an acked message only tells the dispatcher not to wait for it.
        let settlement = Settlement { index, acks: &acks, returns: &held.deferred, expired: &[], seek_count };
        if let Some(taken_back) = queue.settle(group, settlement, self.time.highest_ms) {
            self.note_taken_back(id, group, taken_back);
        }
        if let Some(observer) = &mut self.observer {
            observer.reserved.extend(acks.into_iter().map(|range| (id, range)));
        }
    }

    fn commit_pending(&mut self, group: &str, offsets: BTreeMap<QueueId, PendingOffset>) {
        self.participant
            .supersede(group, |queue, other| offsets.get(&queue).is_some_and(|own| other.index < own.index));
        let offsets: Vec<_> = offsets.into_iter().map(|(queue, pending)| (queue, pending.offset)).collect();
        self.coordinated.force_commit(group, &offsets, self.time.highest_ms);
    }
}

/// Checkpoints.
impl Shard {
    /// Returns the records of transactions, in key order.
    pub(super) fn transaction_records(&self) -> impl Iterator<Item = (RecordKey, Record)> {
        let queues = self.queues.keys().copied().map(TransactionKey::Queue);
        let keys = queues.chain(self.home.keys()).chain(self.participant.keys());
        keys.filter_map(|key| Some((key.into(), self.transaction_record(key)?)))
    }

    /// Takes the changed records, except those of queues.
    pub(super) fn take_transaction_changes(&mut self) -> impl Iterator<Item = (RecordKey, Option<Record>)> {
        let keys = self.home.take_changed().into_iter().chain(self.participant.take_changed());
        keys.map(|key| (key.into(), self.transaction_record(key)))
    }

    fn transaction_record(&self, key: TransactionKey) -> Option<Record> {
        let record = match key {
            TransactionKey::Queue(id) => {
                self.queues.get(&id)?.transactions_record().map(TransactionRecord::Queue)
            }
            key => self.home.record(key).or_else(|| self.participant.record(key)),
        };
        record.map(Record::from)
    }

    pub(super) fn restore_transaction(
        &mut self,
        key: TransactionKey,
        record: TransactionRecord,
    ) -> Result<(), RestoreError> {
        let restored = match (key, record) {
            (TransactionKey::Queue(id), TransactionRecord::Queue(record)) => {
                let queue = self.queues.get_mut(&id).ok_or(RestoreError::Orphan(key.into()))?;
                queue.restore_transactions(record)
            }
            (TransactionKey::Resolved, TransactionRecord::Resolved(resolved)) => {
                self.participant.restore_resolved(resolved);
                Ok(())
            }
            (TransactionKey::Staged(id), TransactionRecord::Staged(staged)) => {
                require(staged.item_count <= TRANSACTION_ITEMS_MAX, "the transaction is too large")
                    .map(|()| self.participant.restore_staged(id, staged))
            }
            (key, record) => self.home.restore(key, record),
        };
        restored.map_err(|what| RestoreError::Contradiction { key: key.into(), what })
    }
}
