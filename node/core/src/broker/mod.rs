//! The broker core: the state of a shard's queues, groups and producers, which results from the entries of its log.
//!
//! Deterministic: no I/O, clock, randomness, async or hash order. The same entries give the same state on every
//! replica. Message bodies are never here; a queue refers to the place in the log where a batch lies.

mod access;
mod active_segment;
mod backup;
mod blocks;
mod catalog;
mod change;
mod closed_queues;
mod cold;
mod command;
mod coordination;
mod dedup_window;
mod drops;
mod epoch;
mod event;
mod group;
mod invitations;
mod kafka_producers;
mod kafka_record;
mod layout;
mod limit_usage;
mod live;
mod log_time;
mod nodes;
mod outcome;
mod packed;
mod page;
mod placement;
mod producers;
mod properties;
mod queue;
mod record;
mod restore;
mod rewind;
mod settings;
mod shard;
mod spill;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod time_index;
mod topics;
mod topology;
mod traffic;
mod transaction;
mod undecided;

pub use access::{
    Access, AccessCommand, AccessKey, AccessOutcome, AccessRecord, Acl, Acls, ApiToken, FormerPassword,
    GROUP_CONFIGS_MAX, INITIAL_ADMIN, Labelled, Labels, Namespace, PasswordVerifier, Permission, QueueType,
    Quota, Role, ScramVerifier, SecretBytes, User,
};
pub use active_segment::ActiveSegment;
pub use backup::{BackupItem, BackupTotals, Exporter};
pub use blocks::{Block, BlockSlice, PAGE_BLOCKS};
pub use catalog::{Catalog, CatalogQueue};
pub use change::{ConsumerSummary, FittedPublish, QueueChange, RecordsPublish};
#[doc(hidden)]
pub use cold::{ColdChunk, ColdExtent, ColdExtents, ColdObject, ColdPlace, Offload};
pub use command::{
    BlockSpan, CatalogCommand, Command, EntryMeta, MessageMeta, Position, PublishPart, Return, ReturnKind,
    Routed, TransactionCommand, Unpark,
};
pub use coordination::{
    COMMITTED_OFFSETS_MAX, COORDINATED_BYTES_MAX, COORDINATED_GROUPS_MAX, CommittedOffset, CoordinatedGroup,
    CoordinatedUsage, Coordination,
};
pub use dedup_window::{IdHash, QUEUE_IDS_MAX};
pub use drops::{DropCounts, DropReason, Loss, Losses};
#[doc(hidden)]
pub use epoch::{Epoch, FormerEpoch, Truncation};
pub use event::Event;
/// Deprecated name of [`DeadLetterReason`]. Not a type alias, through which variants could not be imported.
pub use group::DeadLetterReason as GiveUpReason;
#[doc(hidden)]
pub use group::{ANNOTATIONS_COST_MAX, ERRORS_COST_MAX, annotations_cost, error_cost};
pub use group::{
    DeadLetter, DeadLetterInfo, DeadLetterReason, DeadLetterRun, Group, PARKED_RANGES_MAX, Returned,
};
pub use invitations::{Enrollment, Invitation, InvitationChange, InvitationCommand, InvitationOutcome};
pub use kafka_producers::RecordProducer;
pub use kafka_record::{KafkaKey, KafkaProducerRecord, KafkaQueueRecord, KafkaStateRecord};
pub use layout::{Assignment, Layout, MoveReason, PlacedNode};
#[doc(hidden)]
pub use limit_usage::LimitUsage;
pub use live::{LivePart, LiveSize, LiveTally, Precision};
pub use log_time::LogTime;
/// Deprecated name of [`MemberState`].
pub use nodes::MemberState as Standing;
pub use nodes::{ClusterNode, MemberState, NodeAddresses, NodeCommand, NodeOutcome};
pub use outcome::{CatalogOutcome, Outcome};
pub use packed::Packed;
pub use page::PageHead;
pub use placement::{Placement, place};
pub use producers::{PRODUCER_IDLE_MAX_MS, PublishedBatch, QUEUE_PRODUCERS_MAX};
pub use properties::{BatchRun, Properties};
pub use queue::{ERASED_RANGES_MAX, ERASED_RECORD, EarlierTtl, Growth, PartitionProgress, Queue, Waiting};
pub use record::{
    CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, GroupRecord, IdsRecord, PageRecord,
    ProducerRecord, QueuePart, QueueRecord, ReadyRecord, Record, RecordKey, RestoreError, RoutedBatch,
    ShardRecord,
};
pub use restore::{
    BackupPiece, RestoreHead, RestoreKey, RestoreOutcome, RestoreRecord, RestoreStage, RestoreStep,
    RestoreSurvey, Section, StagedQueue, restored_shard,
};
#[doc(hidden)]
pub use restore::{QueueRestore, QueueSelection, RestoreObstacle};
#[doc(hidden)]
pub use rewind::Rewind;
pub use settings::{
    Backoff, Compaction, ConnectionId, DeadLetterRoute, Overflow, QueueDeclaration, Retention, Settings,
};
pub use shard::Shard;
pub use spill::{SavedPages, Spill, SpilledPage};
pub use time_index::TimeSpan;
pub use topics::{Binding, Topic};
pub use topology::{
    DeclaredBinding, Destination, IMPLICIT_TOPICS, NamedBinding, Policy, Routing, TopicBindings,
    TopicDeclaration, TopologyCommand, TopologyKey, TopologyLimit, TopologyOutcome, TopologyRecord,
};
pub use traffic::{GroupTraffic, Traffic};
pub use transaction::{
    Decision, Ending, HeldAcks, HiddenBatch, Home, HomeCommand, HomeTransaction, KafkaOwner, NativeOwner,
    OWNER_IDLE_MAX_MS, OWNER_IDLE_MIN_MS, OWNERS_MAX, Owner, OwnerRecord, OwnerState, Participant,
    PendingOffset, ProducerEpoch, QueueTransactions, ResolvedRecord, SHARD_ITEMS_MAX, SHARD_TRANSACTIONS_MAX,
    Scope, StagedChanges, StagedTransaction, TRANSACTION_ITEMS_MAX, TRANSACTION_QUEUES_MAX, Ticket,
    TransactionId, TransactionKey, TransactionOutcome, TransactionRecord,
};
pub use undecided::{SavedRecords, UndecidedFilter};

/// Deprecated name of [`DeadLetterInfo`].
#[deprecated(note = "use `DeadLetterInfo`")]
pub type GivenUp = DeadLetterInfo;

/// Deprecated name of [`MessageMeta`].
#[deprecated(note = "use `MessageMeta`")]
pub type EachMessage = MessageMeta;

/// Deprecated name of [`PartitionProgress`].
#[deprecated(note = "use `PartitionProgress`")]
pub type PartitionLook = PartitionProgress;
