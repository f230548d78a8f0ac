//! The stored state of transactions. A shard that has seen none has none of these records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skein_proto::ids::{GroupId, Offset, QueueId, Sequence, ShardId};

use super::{Decision, Owner, ProducerEpoch, Scope, TransactionId};
use crate::{
    broker::{Block, CommittedOffset, IdHash, Return},
    offsets::OffsetSet,
};

/// The name of the [`TransactionRecord`] of the same variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionKey {
    /// A queue's share of open transactions.
    Queue(QueueId),
    /// The home's clock.
    Clock,
    /// An owner, by its number in the home.
    Owner(u64),
    /// A transaction in its home, by its serial.
    Home(u64),
    /// The participant's recently resolved transactions.
    Resolved,
    /// A transaction in a participant.
    Staged(TransactionId),
}

/// One piece of the state of transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionRecord {
    /// Under [`TransactionKey::Queue`].
    Queue(QueueTransactions),
    /// Under [`TransactionKey::Clock`].
    Clock(u64),
    /// Under [`TransactionKey::Owner`].
    Owner(OwnerRecord),
    /// Under [`TransactionKey::Home`].
    Home(HomeTransaction),
    /// Under [`TransactionKey::Resolved`].
    Resolved(ResolvedRecord),
    /// Under [`TransactionKey::Staged`].
    Staged(StagedTransaction),
}

/// An owner, as its home knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerRecord {
    /// Who it is.
    pub owner: Owner,
    /// The state of its protocol.
    pub state: OwnerState,
    /// The serial of its undecided transaction.
    pub open: Option<u64>,
    /// Whether its last transaction committed. `None` while one is open, or if none has ended for good.
    pub has_committed: Option<bool>,
    /// The shard's elapsed time when it last changed.
    pub used_at_ms: u64,
}

/// The part of an [`OwnerRecord`] that depends on the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// Of an [`Owner::Kafka`].
    Kafka(KafkaOwner),
    /// Of an [`Owner::Native`].
    Native(NativeOwner),
}

/// The state of a transactional id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KafkaOwner {
    /// The only instance that may run transactions.
    pub current: ProducerEpoch,
    /// The same client before its epoch was raised, until it begins a transaction. It may not have got the answer.
    pub previous: Option<ProducerEpoch>,
    /// How long each transaction may stay undecided.
    pub timeout_ms: u32,
}

/// The state of a native producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NativeOwner {
    /// The highest sequence that it has begun.
    pub sequence: Sequence,
}

/// A transaction from its beginning until all participants have resolved it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HomeTransaction {
    /// Who runs it.
    pub owner: Owner,
    /// The shards and queues that it may change.
    pub scope: Scope,
    /// The leader's wall clock when it began.
    pub began_at_ms: u64,
    /// How long it may stay undecided.
    pub timeout_ms: u32,
    /// `None` while it is open.
    pub decision: Option<Decision>,
}

/// Lets a participant refuse a command that arrives after its transaction was resolved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvedRecord {
    /// The newest resolved transactions, oldest first, each with its home's clock at the decision.
    pub recent: VecDeque<(TransactionId, u64)>,
    /// For each home, the latest such clock that has left `recent`.
    pub forgotten_up_to: BTreeMap<ShardId, u64>,
}

/// A transaction that has staged something in this shard, and is not resolved here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StagedTransaction {
    /// The Kafka producer that runs it.
    pub producer: Option<ProducerEpoch>,
    /// The leader's wall clock when it first staged something here.
    pub since_ms: u64,
    /// How many items it has staged.
    pub item_count: u64,
    /// The queues that may have [`StagedChanges`] of it.
    pub queues: BTreeSet<QueueId>,
    /// The offsets that it commits, by the qualified name of their Kafka group.
    pub offsets: BTreeMap<String, BTreeMap<QueueId, PendingOffset>>,
}

/// A Kafka offset that counts once its transaction commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingOffset {
    /// The offset.
    pub offset: CommittedOffset,
    /// The raft index at which it was staged. Of two committed offsets, the one that was staged later wins.
    pub index: u64,
}

/// A queue's share of open transactions, and the remains of Kafka's recent ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueTransactions {
    /// The changes of each open transaction.
    pub open: BTreeMap<TransactionId, StagedChanges>,
    /// By first offset. To all other readers, and once they are forgotten, these are offsets without messages.
    pub hidden: BTreeMap<Offset, HiddenBatch>,
}

/// The changes that a transaction has staged in one queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StagedChanges {
    /// Its messages, which are whole blocks.
    pub messages: OffsetSet,
    /// The ids that enter the deduplication window at the commit. Each of these messages is a block.
    pub ids: Vec<(Offset, IdHash)>,
    /// Its acks.
    pub acks: BTreeMap<GroupId, HeldAcks>,
}

/// Messages that a transaction acks if it commits. Until it is resolved they neither come back nor die.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeldAcks {
    /// The messages.
    pub messages: OffsetSet,
    /// Their returns in the meantime, which take effect if it aborts.
    pub deferred: Vec<Return>,
}

/// A batch that only Kafka's Fetch shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenBatch {
    /// Records of an aborted transaction, for `read_uncommitted`.
    Aborted(Block),
    /// The control batch that ends a transaction. It takes one offset.
    Marker {
        /// The transaction's producer.
        producer: ProducerEpoch,
        /// Whether it committed.
        is_commit: bool,
        /// The core's time when it was resolved.
        at_ms: u64,
    },
}
