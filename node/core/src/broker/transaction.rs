//! Transactions across shards: their commands, outcomes and limits. They need feature level 8.
//!
//! A transaction begins and is decided in its *home*, the shard that its *owner* hashes to. Each shard that it changes
//! is a *participant*: it stages ordinary commands, and resolves them when the home tells it the decision. The home
//! knows a participant before that stages anything, so nothing staged is left without a decision.

mod home;
mod participant;
mod record;

use std::collections::BTreeSet;

use skein_proto::ids::{ProducerId, QueueId, Sequence, ShardId};

pub use self::{
    home::Home,
    participant::Participant,
    record::{
        HeldAcks, HiddenBatch, HomeTransaction, KafkaOwner, NativeOwner, OwnerRecord, OwnerState,
        PendingOffset, QueueTransactions, ResolvedRecord, StagedChanges, StagedTransaction, TransactionKey,
        TransactionRecord,
    },
};

/// The most unfinished transactions that a shard is the home of, and the most that it takes part in.
pub const SHARD_TRANSACTIONS_MAX: usize = 10_000;

/// The most queues and partitions of a transaction.
pub const TRANSACTION_QUEUES_MAX: usize = 10_000;

/// The most items that a transaction stages in one shard: batches, message ids, ranges of acks, and Kafka offsets.
pub const TRANSACTION_ITEMS_MAX: u64 = 250_000;

/// The most such items of all transactions in a shard, and the most queues that a home lists: about 50 MB each.
pub const SHARD_ITEMS_MAX: u64 = 1_000_000;

/// The most owners that a home remembers.
pub const OWNERS_MAX: usize = 50_000;

/// An idle owner is remembered at least this long, however many others come.
pub const OWNER_IDLE_MIN_MS: u64 = 5 * 60_000;

/// An owner is forgotten once it has been idle for this long.
pub const OWNER_IDLE_MAX_MS: u64 = 7 * 24 * 3_600_000;

/// Identifies a transaction. Never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// The shard that decides it.
    pub home: ShardId,
    /// The home's clock when it began. That clock counts beginnings and decisions.
    pub serial: u64,
}

/// The client that runs transactions, one at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// Kafka's transactional id, as a qualified name.
    Kafka(String),
    /// A native producer.
    Native {
        /// Its namespace.
        namespace: String,
        /// The id that it chose.
        producer: ProducerId,
    },
}

/// An instance of a transactional Kafka producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProducerEpoch {
    /// Its producer id.
    pub id: u64,
    /// Its epoch.
    pub epoch: u16,
}

/// Permits staging: the home has said that the transaction is open, and knows the participant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    /// The transaction.
    pub id: TransactionId,
    /// The home's clock at a moment when the transaction was undecided.
    pub open_at: u64,
    /// The Kafka producer that runs it.
    pub producer: Option<ProducerEpoch>,
}

/// How a transaction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// Whether it committed. Otherwise it aborted.
    pub is_commit: bool,
    /// The home's clock when that was decided.
    pub at: u64,
}

/// The shards and queues that a transaction may change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// Its participants.
    pub shards: BTreeSet<ShardId>,
    /// Its queues, for descriptions and for verifying Kafka's Produce.
    pub queues: BTreeSet<QueueId>,
}

/// A command for a transaction's home.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HomeCommand {
    /// Begins an attempt at a native transaction, unless its sequence has ended. Aborts the owner's open attempt.
    Begin {
        /// An [`Owner::Native`].
        owner: Owner,
        /// The number of the owner's transaction. It rises, perhaps with gaps.
        sequence: Sequence,
        /// All that the attempt will change.
        scope: Scope,
        /// How long it may stay undecided.
        timeout_ms: u32,
    },
    /// Decides an open transaction. Aborting one of Kafka this way fences its producer.
    Decide {
        /// The transaction.
        serial: u64,
        /// How it ends.
        ending: Ending,
    },
    /// Kafka's `InitProducerId`: aborts the open transaction, and fences earlier instances.
    Init {
        /// The qualified transactional id.
        name: String,
        /// The instance that asks, if it had an epoch before.
        producer: Option<ProducerEpoch>,
        /// How long each of its transactions may stay undecided.
        timeout_ms: u32,
        /// An unused producer id; see [`TransactionOutcome::NeedsProducerId`].
        fresh_id: Option<u64>,
    },
    /// Widens a Kafka producer's open transaction, which it begins if need be.
    Enlist {
        /// The qualified transactional id.
        name: String,
        /// The instance that asks.
        producer: ProducerEpoch,
        /// The shards and queues to add.
        scope: Scope,
    },
    /// Kafka's `EndTxn`.
    End {
        /// The qualified transactional id.
        name: String,
        /// The instance that asks.
        producer: ProducerEpoch,
        /// Whether to commit. Otherwise it aborts.
        is_commit: bool,
        /// Whether the next transaction gets a new epoch, as in the second generation of the protocol.
        bumps_epoch: bool,
        /// As in [`HomeCommand::Init`].
        fresh_id: Option<u64>,
    },
    /// Forgets decided transactions that all their participants have resolved.
    Finish {
        /// The transactions.
        serials: Vec<u64>,
    },
}

/// The ways in which [`HomeCommand::Decide`] ends a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It commits.
    Commit,
    /// It aborts. A native owner may attempt the same sequence again.
    Abort,
    /// It aborts and uses its sequence up, so that a delayed copy of a refused request cannot commit.
    Refuse,
}

/// The outcome of a step of a transaction. A staged command that is not refused here has its usual outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The transaction is open. Answers `Begin` and `Enlist`.
    Open(Ticket),
    /// The step was taken. Answers `Decide`, `Finish` and `Resolve`.
    Done,
    /// The producer continues as this instance. Answers `Init` and `End`.
    Continues(ProducerEpoch),
    /// The sequence has ended before.
    Ended {
        /// Whether it committed. Otherwise it was refused.
        is_commit: bool,
    },
    /// The owner has begun a later sequence, and the outcome of this one is forgotten.
    SequenceTooOld,
    /// The transaction is decided, or there is none.
    NotOpen,
    /// A later instance of the producer, or a timeout, has fenced this one.
    Fenced,
    /// The transactional id is unknown, or has another producer id.
    UnknownProducer,
    /// The id is new, or its epochs are used up. Nothing happened: repeat the command with `fresh_id`.
    NeedsProducerId,
    /// The shard has as many transactions, owners or items as allowed.
    TooMany,
    /// The transaction has as many queues or items as allowed.
    TooLarge,
    /// A message to ack is acked, dead, gone or not deliverable yet, or its group was moved.
    NotAckable,
    /// Another open transaction acks one of the messages.
    AckHeld,
}
