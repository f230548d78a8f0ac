//! A shard as the home of transactions: it knows their owners and participants, and decides them.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{Sequence, ShardId};

use super::{
    Decision, Ending, HomeCommand, HomeTransaction, KafkaOwner, NativeOwner, OWNER_IDLE_MAX_MS,
    OWNER_IDLE_MIN_MS, OWNERS_MAX, Owner, OwnerRecord, OwnerState, ProducerEpoch, SHARD_ITEMS_MAX,
    SHARD_TRANSACTIONS_MAX, Scope, TRANSACTION_QUEUES_MAX, Ticket, TransactionId, TransactionKey,
    TransactionOutcome, TransactionRecord,
};
use crate::{
    broker::LogTime,
    invariants::{Verdict, require},
};

/// The highest epoch that a client gets. Epochs are signed 16-bit numbers, and the last is kept for fencing.
const EPOCH_MAX: u16 = 32_766;

/// More serials than the entries that a surviving replica lacks can have used.
const SKIPPED_SERIALS: u64 = 1 << 32;

/// An error means that the command changed nothing.
type Refusable<T> = Result<T, TransactionOutcome>;

/// The owners and transactions whose home a shard is.
#[derive(Debug, Default)]
pub struct Home {
    /// Numbers owners, transactions and decisions.
    clock: u64,
    owners: BTreeMap<u64, OwnerRecord>,
    transactions: BTreeMap<u64, HomeTransaction>,
    /// Derived from `owners`.
    numbers: BTreeMap<Owner, u64>,
    /// The owners without an open transaction, longest idle first.
    idle: BTreeSet<(u64, u64)>,
    /// The queues in the scopes of all transactions.
    queue_count: usize,
    /// The records that changed since the last checkpoint.
    changed: BTreeSet<TransactionKey>,
}

/// Reads.
impl Home {
    /// Returns how many owners have an open transaction, or were used since a time.
    pub(in crate::broker) fn count_used_since(&self, since_ms: u64) -> usize {
        self.owners.len() - self.idle.len() + self.idle.range((since_ms, 0)..).count()
    }

    /// Returns all owners: Kafka's by name, and then the native ones.
    pub fn owners(&self) -> impl Iterator<Item = &OwnerRecord> {
        self.numbers.values().filter_map(|number| self.owners.get(number))
    }

    /// Returns an owner, unless it is unknown or forgotten.
    pub fn owner(&self, owner: &Owner) -> Option<&OwnerRecord> {
        self.owners.get(self.numbers.get(owner)?)
    }

    /// Returns the unfinished transactions by serial, which is oldest first.
    pub const fn transactions(&self) -> &BTreeMap<u64, HomeTransaction> {
        &self.transactions
    }

    /// Returns a ticket if a Kafka producer's open transaction has all of this scope. `home` is this shard.
    ///
    /// # Errors
    /// The refusal.
    pub fn verify(
        &self,
        home: ShardId,
        name: &str,
        producer: ProducerEpoch,
        scope: &Scope,
    ) -> Refusable<Ticket> {
        let (record, _) = self.current_kafka(name, producer)?;
        let covers = |serial: &u64| {
            let open = &self.transactions[serial].scope;
            open.shards.is_superset(&scope.shards) && open.queues.is_superset(&scope.queues)
        };
        let serial = record.open.filter(covers).ok_or(TransactionOutcome::NotOpen)?;
        Ok(self.ticket(home, serial, Some(producer)))
    }

    const fn ticket(&self, home: ShardId, serial: u64, producer: Option<ProducerEpoch>) -> Ticket {
        Ticket { id: TransactionId { home, serial }, open_at: self.clock, producer }
    }

    fn kafka(&self, name: &str) -> Option<(OwnerRecord, KafkaOwner)> {
        let record = self.owner(&Owner::Kafka(name.to_owned()))?;
        let OwnerState::Kafka(kafka) = record.state else { return None };
        Some((record.clone(), kafka))
    }

    fn current_kafka(&self, name: &str, producer: ProducerEpoch) -> Refusable<(OwnerRecord, KafkaOwner)> {
        match self.kafka(name) {
            Some((record, kafka)) if kafka.current == producer && producer.epoch <= EPOCH_MAX => {
                Ok((record, kafka))
            }
            Some((_, kafka)) if kafka.current.id == producer.id || kafka.previous == Some(producer) => {
                Err(TransactionOutcome::Fenced)
            }
            _ => Err(TransactionOutcome::UnknownProducer),
        }
    }
}

/// Commands.
impl Home {
    pub(in crate::broker) fn apply(
        &mut self,
        home: ShardId,
        command: &HomeCommand,
        time: LogTime,
    ) -> TransactionOutcome {
        while self.forget_longest_idle(OWNER_IDLE_MAX_MS, time) {}
        let applied = match *command {
            HomeCommand::Begin { ref owner, sequence, ref scope, timeout_ms } => self
                .begin(owner, sequence, scope, timeout_ms, time)
                .map(|serial| TransactionOutcome::Open(self.ticket(home, serial, None))),
            HomeCommand::Enlist { ref name, producer, ref scope } => self
                .enlist(name, producer, scope, time)
                .map(|serial| TransactionOutcome::Open(self.ticket(home, serial, Some(producer)))),
            HomeCommand::Decide { serial, ending } => self.decide(serial, ending, time),
            HomeCommand::Init { ref name, producer, timeout_ms, fresh_id } => {
                self.init(name, producer, timeout_ms, fresh_id, time).map(TransactionOutcome::Continues)
            }
            HomeCommand::End { ref name, producer, is_commit, bumps_epoch, fresh_id } => self
                .end(name, producer, is_commit, bumps_epoch, fresh_id, time)
                .map(TransactionOutcome::Continues),
            HomeCommand::Finish { ref serials } => {
                serials.iter().for_each(|serial| self.finish(*serial));
                Ok(TransactionOutcome::Done)
            }
        };
        applied.unwrap_or_else(|refusal| refusal)
    }

    /// Participants know a transaction only by its serial, so none may be used twice.
    pub(in crate::broker) fn skip_serials(&mut self, serial_min: u64) -> TransactionOutcome {
        self.clock = self.clock.saturating_add(SKIPPED_SERIALS).max(serial_min);
        self.changed.insert(TransactionKey::Clock);
        TransactionOutcome::Done
    }

    /// Aborts all open transactions after a loss of entries, and uses up the epochs of all Kafka producers. Any epoch
    /// may have begun a transaction in those entries, so a producer goes on only with a new id.
    pub(in crate::broker) fn abort_after_loss(&mut self, time: LogTime) {
        for serial in Vec::from_iter(self.owners.values().filter_map(|record| record.open)) {
            let _ = self.decide(serial, Ending::Abort, time);
        }
        for (&number, record) in &mut self.owners {
            let OwnerState::Kafka(kafka) = &mut record.state else { continue };
            // A client that still has its previous epoch has begun nothing since, and may repeat its request.
            if kafka.previous.is_none_or(|previous| previous.id != kafka.current.id) {
                (kafka.previous, record.has_committed) = (Some(kafka.current), Some(false));
            }
            kafka.current.epoch = EPOCH_MAX + 1;
            self.changed.insert(TransactionKey::Owner(number));
        }
    }

    /// Accepts an epoch from before a loss of entries as the previous one, once its producer gives its transaction up.
    pub(in crate::broker) fn adopt_lost_epoch(&mut self, command: &HomeCommand, time: LogTime) {
        let (HomeCommand::Init { name, producer: Some(producer), .. }
        | HomeCommand::End { name, producer, is_commit: false, .. }) = command
        else {
            return;
        };
        if let Some((record, kafka)) = self.kafka(name)
            && kafka.current.epoch > EPOCH_MAX
            && kafka.previous.is_some_and(|known| known.id == producer.id && known.epoch < producer.epoch)
            && producer.epoch <= EPOCH_MAX
        {
            let state = OwnerState::Kafka(KafkaOwner { previous: Some(*producer), ..kafka });
            self.store(OwnerRecord { state, has_committed: Some(false), ..record }, time);
        }
    }

    fn begin(
        &mut self,
        owner: &Owner,
        sequence: Sequence,
        scope: &Scope,
        timeout_ms: u32,
        time: LogTime,
    ) -> Refusable<u64> {
        let (known, state) = (self.owner(owner).cloned(), OwnerState::Native(NativeOwner { sequence }));
        match known.as_ref().map(|known| (known.state, known.has_committed)) {
            _ if matches!(owner, Owner::Kafka(_)) => return Err(TransactionOutcome::UnknownProducer),
            Some((OwnerState::Native(last), _)) if last.sequence > sequence => {
                return Err(TransactionOutcome::SequenceTooOld);
            }
            Some((last, Some(is_commit))) if last == state => {
                return Err(TransactionOutcome::Ended { is_commit });
            }
            _ => self.check_room(None, scope)?,
        }
        let mut record = known.map_or_else(|| self.admit(owner.clone(), state, time), Ok)?;
        self.close(&mut record, false);
        Ok(self.open(OwnerRecord { state, ..record }, scope, timeout_ms, time))
    }

    fn enlist(
        &mut self,
        name: &str,
        producer: ProducerEpoch,
        scope: &Scope,
        time: LogTime,
    ) -> Refusable<u64> {
        let (record, kafka) = self.current_kafka(name, producer)?;
        self.check_room(record.open, scope)?;
        let state = OwnerState::Kafka(KafkaOwner { previous: None, ..kafka });
        Ok(self.open(OwnerRecord { state, ..record }, scope, kafka.timeout_ms, time))
    }

    fn decide(&mut self, serial: u64, ending: Ending, time: LogTime) -> Refusable<TransactionOutcome> {
        let record = self.transactions.get(&serial).and_then(|transaction| self.owner(&transaction.owner));
        let record = record.filter(|record| record.open == Some(serial));
        let mut record = record.cloned().ok_or(TransactionOutcome::NotOpen)?;
        self.close(&mut record, ending == Ending::Commit);
        match &mut record.state {
            OwnerState::Kafka(kafka) => {
                kafka.previous = Some(kafka.current);
                kafka.current.epoch = kafka.current.epoch.saturating_add(1);
            }
            OwnerState::Native(_) if ending == Ending::Abort => record.has_committed = None,
            OwnerState::Native(_) => {}
        }
        self.store(record, time);
        Ok(TransactionOutcome::Done)
    }

    fn init(
        &mut self,
        name: &str,
        producer: Option<ProducerEpoch>,
        timeout_ms: u32,
        fresh_id: Option<u64>,
        time: LogTime,
    ) -> Refusable<ProducerEpoch> {
        let known = self.kafka(name);
        let current = match known.as_ref().map(|(_, kafka)| kafka) {
            None => first_epoch(fresh_id)?,
            Some(kafka) if producer.is_none_or(|producer| producer == kafka.current) => {
                raised(kafka.current, 1, fresh_id)?
            }
            Some(kafka) if producer == kafka.previous => raised(kafka.current, 0, fresh_id)?,
            Some(_) => return Err(TransactionOutcome::Fenced),
        };
        let state = OwnerState::Kafka(KafkaOwner { current, previous: producer, timeout_ms });
        let mut record = match known {
            Some((record, _)) => record,
            None => self.admit(Owner::Kafka(name.to_owned()), state, time)?,
        };
        self.close(&mut record, false);
        self.store(OwnerRecord { state, has_committed: None, ..record }, time);
        Ok(current)
    }

    fn end(
        &mut self,
        name: &str,
        mut producer: ProducerEpoch,
        is_commit: bool,
        bumps_epoch: bool,
        fresh_id: Option<u64>,
        time: LogTime,
    ) -> Refusable<ProducerEpoch> {
        let (mut record, mut kafka) = self.kafka(name).ok_or(TransactionOutcome::UnknownProducer)?;
        if record.open.is_some() && is_planted(Bug::DelayedEndAccepted) {
            producer = kafka.current;
        }
        let is_repeated = record.has_committed == Some(is_commit);
        // A restored Flink job repeats a commit of the new protocol in the old one.
        if kafka.previous == Some(producer) && is_repeated && (bumps_epoch || is_commit) {
            kafka.current = raised(kafka.current, 0, fresh_id)?;
        } else {
            self.current_kafka(name, producer)?;
            // A client of the new protocol aborts when it does not know whether its transaction has begun.
            let may_be_empty = if bumps_epoch { !is_commit } else { is_repeated };
            if record.open.is_none() && !may_be_empty {
                return Err(TransactionOutcome::NotOpen);
            }
            if bumps_epoch {
                (kafka.current, kafka.previous) = (raised(producer, 1, fresh_id)?, Some(producer));
            }
            self.close(&mut record, is_commit);
        }
        self.store(OwnerRecord { state: OwnerState::Kafka(kafka), ..record }, time);
        Ok(kafka.current)
    }

    fn finish(&mut self, serial: u64) {
        if let Some(decided) = self.transactions.get(&serial).filter(|known| known.decision.is_some()) {
            self.queue_count -= decided.scope.queues.len();
            self.transactions.remove(&serial);
            self.changed.insert(TransactionKey::Home(serial));
        }
    }

    /// Checks the limits for adding a scope to a transaction, or to a new one.
    fn check_room(&self, serial: Option<u64>, scope: &Scope) -> Refusable<()> {
        let none = BTreeSet::new();
        let known = serial.map_or(&none, |serial| &self.transactions[&serial].scope.queues);
        let added = scope.queues.difference(known).count();
        if known.len() + added > TRANSACTION_QUEUES_MAX {
            return Err(TransactionOutcome::TooLarge);
        }
        let is_full = (serial.is_none() && self.transactions.len() >= SHARD_TRANSACTIONS_MAX)
            || (self.queue_count + added) as u64 > SHARD_ITEMS_MAX;
        if is_full { Err(TransactionOutcome::TooMany) } else { Ok(()) }
    }

    /// Adds a scope to an owner's open transaction, which it begins if need be. Returns its serial.
    fn open(&mut self, record: OwnerRecord, scope: &Scope, timeout_ms: u32, time: LogTime) -> u64 {
        let serial = record.open.unwrap_or_else(|| self.tick());
        let transaction = self.transactions.entry(serial).or_insert_with(|| HomeTransaction {
            owner: record.owner.clone(),
            scope: Scope::default(),
            began_at_ms: time.leader_ms,
            timeout_ms,
            decision: None,
        });
        transaction.scope.shards.extend(&scope.shards);
        for &queue in &scope.queues {
            self.queue_count += usize::from(transaction.scope.queues.insert(queue));
        }
        self.changed.insert(TransactionKey::Home(serial));
        self.store(OwnerRecord { open: Some(serial), has_committed: None, ..record }, time);
        serial
    }

    /// Decides an owner's open transaction, if it has one. The caller stores the owner.
    fn close(&mut self, record: &mut OwnerRecord, is_commit: bool) {
        record.has_committed = Some(is_commit);
        let Some(serial) = record.open.take() else { return };
        let decision = Some(Decision { is_commit, at: self.tick() });
        self.transactions.entry(serial).and_modify(|transaction| transaction.decision = decision);
        self.changed.insert(TransactionKey::Home(serial));
    }

    /// Makes room for a new owner, and returns its record.
    fn admit(&mut self, owner: Owner, state: OwnerState, time: LogTime) -> Refusable<OwnerRecord> {
        if self.owners.len() >= OWNERS_MAX && !self.forget_longest_idle(OWNER_IDLE_MIN_MS, time) {
            return Err(TransactionOutcome::TooMany);
        }
        Ok(OwnerRecord { owner, state, open: None, has_committed: None, used_at_ms: time.elapsed_ms })
    }

    fn store(&mut self, record: OwnerRecord, time: LogTime) {
        let number = self.numbers.get(&record.owner).copied().unwrap_or_else(|| self.tick());
        self.put(number, OwnerRecord { used_at_ms: time.elapsed_ms, ..record });
        self.changed.insert(TransactionKey::Owner(number));
    }

    fn put(&mut self, number: u64, record: OwnerRecord) {
        match self.owners.get(&number) {
            Some(before) => _ = self.idle.remove(&(before.used_at_ms, number)),
            None => _ = self.numbers.insert(record.owner.clone(), number),
        }
        self.idle.extend(record.open.is_none().then_some((record.used_at_ms, number)));
        self.owners.insert(number, record);
    }

    /// Forgets the longest idle owner, if it has been idle for so long. Returns whether it did.
    fn forget_longest_idle(&mut self, idle_ms: u64, time: LogTime) -> bool {
        let due = self
            .idle
            .first()
            .filter(|(used_at_ms, _)| time.elapsed_ms.saturating_sub(*used_at_ms) >= idle_ms);
        let Some(&(_, number)) = due else { return false };
        self.idle.pop_first();
        if let Some(record) = self.owners.remove(&number) {
            self.numbers.remove(&record.owner);
        }
        self.changed.insert(TransactionKey::Owner(number));
        true
    }

    fn tick(&mut self) -> u64 {
        self.changed.insert(TransactionKey::Clock);
        self.clock += 1;
        self.clock
    }
}

/// Checkpoints.
impl Home {
    /// Returns the keys of all records that it may have, in order.
    pub(in crate::broker) fn keys(&self) -> impl Iterator<Item = TransactionKey> {
        let owners = self.owners.keys().copied().map(TransactionKey::Owner);
        let transactions = self.transactions.keys().copied().map(TransactionKey::Home);
        [TransactionKey::Clock].into_iter().chain(owners).chain(transactions)
    }

    pub(in crate::broker) fn take_changed(&mut self) -> BTreeSet<TransactionKey> {
        std::mem::take(&mut self.changed)
    }

    pub(in crate::broker) fn record(&self, key: TransactionKey) -> Option<TransactionRecord> {
        match key {
            TransactionKey::Clock if self.clock > 0 => Some(TransactionRecord::Clock(self.clock)),
            TransactionKey::Owner(number) => self.owners.get(&number).cloned().map(TransactionRecord::Owner),
            TransactionKey::Home(serial) => {
                self.transactions.get(&serial).cloned().map(TransactionRecord::Home)
            }
            _ => None,
        }
    }

    /// Restores a record. They come in key order.
    pub(in crate::broker) fn restore(&mut self, key: TransactionKey, record: TransactionRecord) -> Verdict {
        match (key, record) {
            (TransactionKey::Clock, TransactionRecord::Clock(clock)) => self.clock = clock,
            (TransactionKey::Owner(number), TransactionRecord::Owner(record))
                if number <= self.clock && !self.numbers.contains_key(&record.owner) =>
            {
                self.put(number, record);
            }
            (TransactionKey::Home(serial), TransactionRecord::Home(transaction)) if serial <= self.clock => {
                self.queue_count += transaction.scope.queues.len();
                self.transactions.insert(serial, transaction);
            }
            _ => return Err("the home cannot have such a record"),
        }
        Ok(())
    }

    /// Runs the check that needs all records.
    pub(in crate::broker) fn finish_restore(&self) -> Verdict {
        let owned: BTreeSet<_> =
            self.owners.values().filter_map(|record| Some((record.open?, &record.owner))).collect();
        let open = self.transactions.iter().filter(|(_, transaction)| transaction.decision.is_none());
        require(
            open.map(|(serial, transaction)| (*serial, &transaction.owner)).eq(owned),
            "the open transactions are not those of the owners",
        )
    }
}

/// Raises an epoch. Once the epochs are used up, the producer gets a new id.
fn raised(producer: ProducerEpoch, by: u16, fresh_id: Option<u64>) -> Refusable<ProducerEpoch> {
    let epoch = producer.epoch.saturating_add(by);
    if epoch <= EPOCH_MAX { Ok(ProducerEpoch { epoch, ..producer }) } else { first_epoch(fresh_id) }
}

fn first_epoch(fresh_id: Option<u64>) -> Refusable<ProducerEpoch> {
    fresh_id.map(|id| ProducerEpoch { id, epoch: 0 }).ok_or(TransactionOutcome::NeedsProducerId)
}
