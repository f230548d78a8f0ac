//! A queue's share of transactions.
//!
//! Staged messages are appended in place. The first of them is the *stable offset*: nothing from there on is delivered
//! or dropped by a limit. An abort turns them into offsets without messages.

use std::collections::BTreeMap;

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{GroupId, Offset};

use super::Queue;
use crate::{
    broker::{
        Block, HeldAcks, HiddenBatch, IdHash, LogTime, Outcome, ProducerEpoch, QueueTransactions, Return,
        ReturnKind, StagedChanges, TransactionId, TransactionOutcome, page::Sums,
    },
    invariants::{Verdict, are_disjoint_in, require},
    offsets::{OffsetRange, OffsetSet},
};

/// The most aborted batches and markers that a queue keeps for Kafka's Fetch, and their size.
const HIDDEN_BATCHES_MAX: usize = 256;
const HIDDEN_BYTES_MAX: u64 = 4 << 20;

/// With so many offsets without messages, transactions end without a marker: a lagging group stores a range for each.
const MARKER_HOLES_MAX: u64 = 10_000;

/// The state behind a [`QueueTransactions`].
#[derive(Debug, Default)]
pub(super) struct TransactionState {
    stored: QueueTransactions,
    /// The lowest staged offset. Derived from `stored`.
    first_staged: Option<Offset>,
    /// Set while a publish is being staged.
    staging: Option<TransactionId>,
    pub(super) is_changed: bool,
}

impl TransactionState {
    fn find_first_staged(&self) -> Option<Offset> {
        self.stored.open.values().filter_map(|changes| Some(changes.messages.iter().next()?.first)).min()
    }
}

/// Reads.
impl Queue {
    /// Returns the offset of the first undecided message or, if there is none, of the next message.
    pub fn stable_offset(&self) -> Offset {
        let first_staged = self.transactions.as_ref().and_then(|state| state.first_staged);
        first_staged.unwrap_or(self.next_offset)
    }

    /// Returns the changes of the open transactions.
    pub fn staged_changes(&self) -> impl Iterator<Item = (TransactionId, &StagedChanges)> {
        self.transactions.iter().flat_map(|state| &state.stored.open).map(|(id, changes)| (*id, changes))
    }

    /// Returns the transaction whose message is at the stable offset.
    pub fn blocking_transaction(&self) -> Option<TransactionId> {
        self.staged_changes()
            .find(|(_, changes)| changes.messages.contains(self.stable_offset()))
            .map(|(id, _)| id)
    }

    /// Returns how many of the kept messages are undecided.
    pub fn staged_count(&self) -> u64 {
        self.staged_changes().map(|(_, changes)| changes.messages.len()).sum()
    }

    /// Returns the newest aborted batches and markers by first offset. Some may lie before the start of the log.
    pub fn hidden_batches(&self) -> Option<&BTreeMap<Offset, HiddenBatch>> {
        Some(&self.transactions.as_ref()?.stored.hidden)
    }

    /// Returns the blocks that are kept only for `read_uncommitted`, oldest first.
    pub(super) fn aborted_blocks(&self) -> impl Iterator<Item = Block> {
        self.hidden_batches().into_iter().flat_map(BTreeMap::values).filter_map(|hidden| match hidden {
            HiddenBatch::Aborted(block) => Some(*block),
            HiddenBatch::Marker { .. } => None,
        })
    }

    /// Returns the sums of the messages from the stable offset on. They push no others out of the queue.
    pub(super) fn unstable_sums(&self) -> Sums {
        let stable = self.stable_offset();
        if stable < self.next_offset { self.blocks.sums_of_tail(stable) } else { Sums::default() }
    }

    /// Returns the end of the last block before the stable offset.
    pub(super) fn stable_blocks_end(&self) -> Option<Offset> {
        match self.stable_offset() {
            stable if stable < self.next_offset => self.blocks.end_before(stable),
            _ => self.blocks.back().map(|newest| newest.end),
        }
    }

    /// Returns the offset from which on limits drop nothing, because a transaction publishes or acks it.
    pub(super) fn droppable_end(&self) -> Offset {
        let held = self.staged_changes().flat_map(|(_, changes)| changes.acks.values());
        held.filter_map(|held| Some(held.messages.iter().next()?.first))
            .fold(self.stable_offset(), Offset::min)
    }

    /// Returns the offsets from the stable one up to `end` that belong to no open transaction.
    pub(super) fn unstaged_before(&self, end: Offset) -> Vec<OffsetRange> {
        let staged: OffsetSet =
            self.staged_changes().flat_map(|(_, changes)| changes.messages.iter()).collect();
        staged.gaps(OffsetRange::between(self.stable_offset(), end)).collect()
    }

    pub(super) fn staged_id_count(&self) -> usize {
        self.staged_changes().map(|(_, changes)| changes.ids.len()).sum()
    }
}

/// Staging.
impl Queue {
    /// Makes the following appends belong to a transaction, or to none.
    pub(in crate::broker) fn stage_for(&mut self, id: Option<TransactionId>) {
        self.change_transactions().staging = id;
    }

    pub(in crate::broker) fn is_staging(&self) -> bool {
        self.transactions.as_ref().is_some_and(|state| state.staging.is_some())
    }

    /// Notes an appended block, if it belongs to a transaction.
    pub(super) fn stage_block(&mut self, block: &Block) {
        if let Some(state) = &mut self.transactions
            && let Some(id) = state.staging
        {
            state.first_staged.get_or_insert(block.first);
            state
                .stored
                .open
                .entry(id)
                .or_default()
                .messages
                .insert(OffsetRange::between(block.first, block.end()));
        }
    }

    /// Notes the id of the next message, if it belongs to a transaction.
    pub(super) fn stage_id(&mut self, hash: IdHash) {
        if let Some(state) = &mut self.transactions
            && let Some(id) = state.staging
        {
            state.stored.open.entry(id).or_default().ids.push((self.next_offset, hash));
        }
    }

    /// Reserves acks for a transaction. Only one can ever ack a message, which makes processing exactly once.
    pub(in crate::broker) fn hold_acks(
        &mut self,
        id: TransactionId,
        group: GroupId,
        seek_count: u32,
        acks: &[OffsetRange],
    ) -> Outcome {
        let Some(known) = self.group(group) else { return Outcome::GroupNotFound };
        let is_open = |range: &OffsetRange| {
            range.end() <= self.stable_offset()
                && (known.open_in(*range).next() == Some(*range) || is_planted(Bug::AckedTwice))
        };
        if known.seek_count() != seek_count || !acks.iter().all(is_open) {
            return TransactionOutcome::NotAckable.into();
        }
        let acks: OffsetSet = acks.iter().copied().collect();
        let others = self
            .staged_changes()
            .filter(|(other, _)| *other != id)
            .filter_map(|(_, changes)| changes.acks.get(&group));
        if others.flat_map(|held| held.messages.iter()).any(|range| acks.intersects(range)) {
            return TransactionOutcome::AckHeld.into();
        }
        let held =
            self.change_transactions().stored.open.entry(id).or_default().acks.entry(group).or_default();
        acks.iter().for_each(|range| held.messages.insert(range));
        Outcome::Settled
    }

    /// Defers the return of messages that transactions hold. Returns the other parts of the range.
    pub(super) fn defer_held(&mut self, group: GroupId, back: Return) -> Vec<OffsetRange> {
        let Some(state) = &mut self.transactions else { return vec![back.range] };
        let mut deferred = OffsetSet::new();
        for held in state.stored.open.values_mut().filter_map(|changes| changes.acks.get_mut(&group)) {
            for range in held.messages.overlapping(back.range) {
                held.deferred.push(Return { range, ..back });
                deferred.insert(range);
                state.is_changed = true;
            }
        }
        deferred.gaps(back.range).collect()
    }

    /// Like [`Queue::defer_held`], for messages that are to die. After an abort, the leader judges them again.
    pub(super) fn spare_held(&mut self, group: GroupId, ranges: &[OffsetRange]) -> Vec<OffsetRange> {
        let back = |range| Return { range, attempt: 0, kind: ReturnKind::AT_ONCE };
        ranges.iter().flat_map(|range| self.defer_held(group, back(*range))).collect()
    }

    /// Forgets the held acks of a group that is moved or deleted, as if they had come just before that.
    pub(super) fn forget_held(&mut self, group: GroupId) {
        if let Some(state) = &mut self.transactions {
            for changes in state.stored.open.values_mut() {
                state.is_changed |= changes.acks.remove(&group).is_some();
            }
        }
    }
}

/// Resolving.
impl Queue {
    /// Keeps or discards a transaction's messages. Returns how many it kept, and the acks that it held.
    pub(in crate::broker) fn resolve_messages(
        &mut self,
        id: TransactionId,
        producer: Option<ProducerEpoch>,
        is_commit: bool,
        time: LogTime,
    ) -> (u64, BTreeMap<GroupId, HeldAcks>) {
        let state = self.change_transactions();
        let StagedChanges { messages, ids, acks } = state.stored.open.remove(&id).unwrap_or_default();
        state.first_staged = state.find_first_staged();
        let is_kept = is_commit || is_planted(Bug::AbortedDelivered);
        let mut discarded = if is_kept { self.remember_ids(ids, time) } else { messages.clone() };
        let kept_count = messages.len() - discarded.len();
        if let Some(producer) = producer.filter(|_| !messages.is_empty()) {
            let aborted = messages.iter().filter(|_| !is_kept).flat_map(|range| {
                self.blocks.ending_after(range.first).take_while(move |block| block.first < range.end())
            });
            let mut hidden: Vec<_> =
                aborted.map(|block| (block.first, HiddenBatch::Aborted(block))).collect();
            if self.next_offset.since(self.first_offset) - self.message_count() < MARKER_HOLES_MAX {
                hidden.push((
                    self.next_offset,
                    HiddenBatch::Marker { producer, is_commit, at_ms: time.highest_ms },
                ));
                discarded.insert(OffsetRange::new(self.next_offset, 1));
                self.next_offset = self.next_offset.plus(1);
            }
            self.hide(hidden);
        }
        self.discard(&discarded.iter().collect::<Vec<_>>());
        (kept_count, acks)
    }

    /// Enters ids into the deduplication window. Returns the messages whose ids have come in since they were staged.
    fn remember_ids(&mut self, ids: Vec<(Offset, IdHash)>, time: LogTime) -> OffsetSet {
        self.forget_ids(time);
        let mut duplicates = OffsetSet::new();
        for (offset, id) in ids.into_iter().filter(|_| self.settings.dedup_window_ms.is_some()) {
            if self.ids.contains(id) {
                duplicates.insert(OffsetRange::new(offset, 1));
            } else {
                self.ids.insert(id, time.passed_ms);
            }
        }
        duplicates
    }

    fn hide(&mut self, batches: Vec<(Offset, HiddenBatch)>) {
        let hidden = &mut self.change_transactions().stored.hidden;
        hidden.extend(batches);
        let mut bytes = 0;
        let fitting = hidden.values().rev().take(HIDDEN_BATCHES_MAX).take_while(|batch| {
            if let HiddenBatch::Aborted(block) = batch {
                bytes += u64::from(block.span.length);
            }
            bytes <= HIDDEN_BYTES_MAX
        });
        for _ in fitting.count()..hidden.len() {
            self.drop_oldest_hidden();
        }
    }

    fn drop_oldest_hidden(&mut self) {
        if let Some((_, HiddenBatch::Aborted(block))) = self.change_transactions().stored.hidden.pop_first() {
            self.blocks.note_freed(block.index, block.index);
        }
    }

    /// Whether retention has passed the oldest hidden batch.
    pub(super) fn has_expired_hidden(&self, now_ms: u64) -> bool {
        self.hidden_batches().and_then(BTreeMap::first_key_value).is_some_and(|(first, batch)| {
            let (HiddenBatch::Aborted(Block { published_at_ms: at_ms, .. })
            | HiddenBatch::Marker { at_ms, .. }) = *batch;
            *first < self.log_start_offset()
                || self
                    .settings
                    .max_age_ms
                    .is_some_and(|max_age_ms| now_ms.saturating_sub(at_ms) >= max_age_ms)
        })
    }

    pub(super) fn drop_expired_hidden(&mut self, now_ms: u64) {
        while self.has_expired_hidden(now_ms) {
            self.drop_oldest_hidden();
        }
    }

    fn change_transactions(&mut self) -> &mut TransactionState {
        let state = self.transactions.get_or_insert_default();
        state.is_changed = true;
        state
    }
}

/// Checkpoints.
impl Queue {
    pub(in crate::broker) fn transactions_record(&self) -> Option<QueueTransactions> {
        Some(self.transactions.as_ref()?.stored.clone())
    }

    /// Restores the record, after the queue's blocks and groups.
    pub(in crate::broker) fn restore_transactions(&mut self, stored: QueueTransactions) -> Verdict {
        let mut state = TransactionState { stored, ..TransactionState::default() };
        state.first_staged = state.find_first_staged();
        self.transactions = Some(Box::new(state));
        self.verify_transactions()
    }

    pub(super) fn verify_transactions(&self) -> Verdict {
        let Some(state) = &self.transactions else { return Ok(()) };
        require(state.first_staged == state.find_first_staged(), "its stable offset is stale")?;
        let staged = self.staged_changes().flat_map(|(_, changes)| changes.messages.iter());
        let counting = OffsetRange::between(self.length_floor, self.next_offset);
        require(are_disjoint_in(counting, staged), "staged messages overlap, or are gone")?;
        self.staged_changes().try_for_each(|(_, changes)| {
            require(
                changes.ids.iter().all(|(offset, _)| changes.messages.contains(*offset)),
                "an id has no message",
            )?;
            let is_open = |range| self.groups().all(|group| group.open_in(range).next() == Some(range));
            require(changes.messages.iter().all(is_open), "a group has settled a staged message")
        })
    }
}
