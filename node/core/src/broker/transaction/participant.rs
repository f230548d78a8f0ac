//! A shard as a participant of transactions: which have staged something here, and which may no longer.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{QueueId, ShardId};

use super::{
    Decision, PendingOffset, ProducerEpoch, ResolvedRecord, SHARD_ITEMS_MAX, SHARD_TRANSACTIONS_MAX,
    StagedTransaction, TRANSACTION_ITEMS_MAX, Ticket, TransactionId, TransactionKey, TransactionOutcome,
    TransactionRecord,
};

/// How many resolved transactions are remembered. A ticket that is older than those has to be renewed.
const RESOLVED_MAX: usize = 1_024;

/// The transactions that a shard takes part in.
#[derive(Debug, Default)]
pub struct Participant {
    staged: BTreeMap<TransactionId, StagedTransaction>,
    resolved: ResolvedRecord,
    /// Derived from `staged`, as is the count.
    by_producer: BTreeSet<(ProducerEpoch, TransactionId)>,
    item_count: u64,
    /// The records that changed since the last checkpoint.
    changed: BTreeSet<TransactionKey>,
}

impl Participant {
    /// Returns the transactions that have staged something here, and are not resolved.
    pub const fn transactions(&self) -> &BTreeMap<TransactionId, StagedTransaction> {
        &self.staged
    }

    /// Returns a ticket for the transaction that a Kafka producer has open here, which saves asking its home.
    ///
    /// The old protocol keeps its epoch from one transaction to the next. So its `EndTxn` must be answered only after
    /// all participants have resolved.
    pub fn ticket_of(&self, producer: ProducerEpoch) -> Option<Ticket> {
        let lowest = TransactionId { home: ShardId::CATALOG, serial: 0 };
        let (_, id) =
            *self.by_producer.range((producer, lowest)..).take_while(|(of, _)| *of == producer).last()?;
        Some(Ticket { id, open_at: id.serial, producer: Some(producer) })
    }

    /// Returns the queues for which open transactions commit offsets of a Kafka group.
    pub fn unstable_offsets(&self, group: &str) -> BTreeSet<QueueId> {
        self.staged
            .values()
            .filter_map(|staged| staged.offsets.get(group))
            .flat_map(BTreeMap::keys)
            .copied()
            .collect()
    }

    /// Checks that a transaction may stage so many more items.
    pub(in crate::broker) fn admit(&self, ticket: Ticket, item_count: u64) -> Result<(), TransactionOutcome> {
        let known = self.staged.get(&ticket.id);
        let is_late = (known.is_none() && self.may_have_resolved(ticket)) || self.has_successor(ticket);
        if is_late && !is_planted(Bug::LateStageAccepted) {
            return Err(TransactionOutcome::NotOpen);
        }
        if known.map_or(0, |known| known.item_count) + item_count > TRANSACTION_ITEMS_MAX {
            return Err(TransactionOutcome::TooLarge);
        }
        let is_full = (known.is_none() && self.staged.len() >= SHARD_TRANSACTIONS_MAX)
            || self.item_count + item_count > SHARD_ITEMS_MAX;
        if is_full { Err(TransactionOutcome::TooMany) } else { Ok(()) }
    }

    /// Whether a later transaction of the same Kafka producer has staged here. Its offsets must stay the newest.
    fn has_successor(&self, Ticket { id, producer, .. }: Ticket) -> bool {
        producer.is_some_and(|producer| {
            let mut later = self.by_producer.range((producer, id)..).filter(|(_, other)| *other != id);
            later.next().is_some_and(|(other, _)| other.id == producer.id)
        })
    }

    fn may_have_resolved(&self, Ticket { id, open_at, .. }: Ticket) -> bool {
        // A decision is later than all tickets of its transaction.
        self.resolved.forgotten_up_to.get(&id.home).is_some_and(|decided_at| open_at < *decided_at)
            || self.resolved.recent.iter().any(|(resolved, _)| *resolved == id)
    }

    /// Counts staged items, and returns their transaction to be changed.
    pub(in crate::broker) fn add(
        &mut self,
        ticket: Ticket,
        item_count: u64,
        now_ms: u64,
    ) -> &mut StagedTransaction {
        let Ticket { id, producer, .. } = ticket;
        self.changed.insert(TransactionKey::Staged(id));
        let staged = self.staged.entry(id).or_insert_with(|| {
            self.by_producer.extend(producer.map(|producer| (producer, id)));
            StagedTransaction { producer, since_ms: now_ms, ..StagedTransaction::default() }
        });
        self.item_count += item_count;
        staged.item_count += item_count;
        staged
    }

    /// Remembers that a transaction is resolved, and removes it if it has staged anything.
    pub(in crate::broker) fn resolve(
        &mut self,
        id: TransactionId,
        decision: Decision,
    ) -> Option<StagedTransaction> {
        self.changed.insert(TransactionKey::Resolved);
        self.resolved.recent.push_back((id, decision.at));
        if self.resolved.recent.len() > RESOLVED_MAX
            && let Some((oldest, decided_at)) = self.resolved.recent.pop_front()
        {
            let forgotten = self.resolved.forgotten_up_to.entry(oldest.home).or_default();
            *forgotten = decided_at.max(*forgotten);
        }
        let staged = self.staged.remove(&id)?;
        self.changed.insert(TransactionKey::Staged(id));
        self.item_count -= staged.item_count;
        if let Some(producer) = staged.producer {
            self.by_producer.remove(&(producer, id));
        }
        Some(staged)
    }

    /// Forgets pending offsets of a Kafka group that a later commit or deletion has replaced.
    pub(in crate::broker) fn supersede(
        &mut self,
        group: &str,
        is_replaced: impl Fn(QueueId, &PendingOffset) -> bool,
    ) {
        for (&id, staged) in &mut self.staged {
            let Some(offsets) = staged.offsets.get_mut(group) else { continue };
            if offsets.extract_if(.., |queue, pending| is_replaced(*queue, pending)).count() > 0 {
                self.changed.insert(TransactionKey::Staged(id));
                staged.offsets.retain(|_, offsets| !offsets.is_empty());
            }
        }
    }

    /// Returns the keys of all records that it may have, in order.
    pub(in crate::broker) fn keys(&self) -> impl Iterator<Item = TransactionKey> {
        [TransactionKey::Resolved].into_iter().chain(self.staged.keys().copied().map(TransactionKey::Staged))
    }

    pub(in crate::broker) fn take_changed(&mut self) -> BTreeSet<TransactionKey> {
        std::mem::take(&mut self.changed)
    }

    pub(in crate::broker) fn record(&self, key: TransactionKey) -> Option<TransactionRecord> {
        match key {
            TransactionKey::Resolved if !self.resolved.recent.is_empty() => {
                Some(TransactionRecord::Resolved(self.resolved.clone()))
            }
            TransactionKey::Staged(id) => self.staged.get(&id).cloned().map(TransactionRecord::Staged),
            _ => None,
        }
    }

    pub(in crate::broker) fn restore_resolved(&mut self, resolved: ResolvedRecord) {
        self.resolved = resolved;
    }

    pub(in crate::broker) fn restore_staged(&mut self, id: TransactionId, staged: StagedTransaction) {
        self.item_count += staged.item_count;
        self.by_producer.extend(staged.producer.map(|producer| (producer, id)));
        self.staged.insert(id, staged);
    }
}
