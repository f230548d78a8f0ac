//! The state cut into keyed records, so that a checkpoint rewrites only what changed.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId, TopicId},
};

use super::{
    AccessKey, AccessRecord, Binding, Block, ClusterNode, ColdExtent, ConsumerSummary, DeadLetterRun,
    DropCounts, EarlierTtl, Epoch, Growth, IdHash, Invitation, KafkaKey, KafkaStateRecord, Layout, LogTime,
    PublishedBatch, RestoreKey, RestoreRecord, Returned, Rewind, Settings, TopologyKey, TopologyRecord,
    TransactionKey, TransactionRecord,
};
use crate::offsets::OffsetRange;

/// The name of a record. Keys sort as they are stored: the parts of a queue lie together, its [`QueuePart::Head`]
/// first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKey {
    /// The one [`ShardRecord`].
    Shard,
    /// A part of a queue.
    Queue {
        /// The queue.
        queue: QueueId,
        /// Which part.
        part: QueuePart,
    },
    /// The one [`CatalogRecord`].
    Catalog,
    /// A [`CatalogQueueRecord`].
    CatalogQueue {
        /// The queue.
        queue: QueueId,
    },
    /// A [`CatalogTopicRecord`].
    CatalogTopic {
        /// The topic.
        topic: TopicId,
    },
    /// A [`ClusterNode`].
    CatalogNode {
        /// The node.
        node: NodeId,
    },
    /// An [`Invitation`].
    Invitation {
        /// The invited node.
        node: NodeId,
    },
    /// The one [`Layout`].
    Layout,
    /// An [`AccessRecord`].
    Access(AccessKey),
    /// A [`TopologyRecord`].
    Topology(TopologyKey),
    /// A queue's [`ReadyRecord`]. These come after all queues.
    Ready {
        /// The queue.
        queue: QueueId,
    },
    /// A [`KafkaStateRecord`].
    Kafka(KafkaKey),
    /// A [`TransactionRecord`].
    Transaction(TransactionKey),
    /// A [`RestoreRecord`].
    Restore(RestoreKey),
}

/// The keys in the order of their stored bytes, in which invitations and the layout lie among the keys of access.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum StoredOrder {
    Shard,
    Queue(QueueId, QueuePart),
    Catalog,
    CatalogQueue(QueueId),
    CatalogTopic(TopicId),
    CatalogNode(NodeId),
    AccessBeforeAcls(AccessKey),
    Invitation(NodeId),
    Layout,
    Access(AccessKey),
    Topology(TopologyKey),
    Ready(QueueId),
    Kafka(KafkaKey),
    Transaction(TransactionKey),
    Restore(RestoreKey),
}

impl RecordKey {
    fn stored_order(self) -> StoredOrder {
        match self {
            Self::Shard => StoredOrder::Shard,
            Self::Queue { queue, part } => StoredOrder::Queue(queue, part),
            Self::Catalog => StoredOrder::Catalog,
            Self::CatalogQueue { queue } => StoredOrder::CatalogQueue(queue),
            Self::CatalogTopic { topic } => StoredOrder::CatalogTopic(topic),
            Self::CatalogNode { node } => StoredOrder::CatalogNode(node),
            Self::Invitation { node } => StoredOrder::Invitation(node),
            Self::Layout => StoredOrder::Layout,
            Self::Access(key) if key < AccessKey::Acl(0) => StoredOrder::AccessBeforeAcls(key),
            Self::Access(key) => StoredOrder::Access(key),
            Self::Topology(key) => StoredOrder::Topology(key),
            Self::Ready { queue } => StoredOrder::Ready(queue),
            Self::Kafka(key) => StoredOrder::Kafka(key),
            Self::Transaction(key) => StoredOrder::Transaction(key),
            Self::Restore(key) => StoredOrder::Restore(key),
        }
    }
}

impl Ord for RecordKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.stored_order().cmp(&other.stored_order())
    }
}

impl PartialOrd for RecordKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The parts that a queue is cut into.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueuePart {
    /// The [`QueueRecord`].
    Head,
    /// A [`GroupRecord`]. The one with the id 0 is no group: its acks are the messages that were redriven.
    Group(GroupId),
    /// A [`PageRecord`], by the number of the page.
    Page(u64),
    /// A [`ProducerRecord`].
    Producer(ProducerId),
    /// An [`IdsRecord`], by the number of the page.
    Ids(u64),
    /// A [`ColdExtent`], by the index after its last entry.
    Cold(u64),
}

/// One piece of the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// Under [`RecordKey::Shard`].
    Shard(ShardRecord),
    /// Under [`QueuePart::Head`].
    Queue(QueueRecord),
    /// Under [`QueuePart::Group`].
    Group(GroupRecord),
    /// Under [`QueuePart::Page`].
    Page(PageRecord),
    /// Under [`QueuePart::Producer`].
    Producer(ProducerRecord),
    /// Under [`QueuePart::Ids`].
    Ids(IdsRecord),
    /// Under [`QueuePart::Cold`].
    Cold(ColdExtent),
    /// Under [`RecordKey::Ready`].
    Ready(ReadyRecord),
    /// Under [`RecordKey::Catalog`].
    Catalog(CatalogRecord),
    /// Under [`RecordKey::CatalogQueue`].
    CatalogQueue(CatalogQueueRecord),
    /// Under [`RecordKey::CatalogTopic`].
    CatalogTopic(CatalogTopicRecord),
    /// Under [`RecordKey::CatalogNode`].
    CatalogNode(ClusterNode),
    /// Under [`RecordKey::Invitation`].
    Invitation(Invitation),
    /// Under [`RecordKey::Layout`].
    Layout(Layout),
    /// Under [`RecordKey::Access`].
    Access(AccessRecord),
    /// Under [`RecordKey::Topology`].
    Topology(TopologyRecord),
    /// Under [`RecordKey::Kafka`].
    Kafka(KafkaStateRecord),
    /// Under [`RecordKey::Transaction`].
    Transaction(TransactionRecord),
    /// Under [`RecordKey::Restore`].
    Restore(RestoreRecord),
}

impl From<TransactionKey> for RecordKey {
    fn from(key: TransactionKey) -> Self {
        Self::Transaction(key)
    }
}

impl From<TransactionRecord> for Record {
    fn from(record: TransactionRecord) -> Self {
        Self::Transaction(record)
    }
}

/// Shard-wide state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardRecord {
    /// The time of the newest entry.
    pub time: LogTime,
    /// The rewind of its time, until the clocks have reached the former time.
    pub rewind: Option<Rewind>,
    /// Changes whenever the shard goes on after a loss of entries.
    pub epoch: Epoch,
    /// The entry that registered its last cold object. An upload that began earlier can no longer be registered.
    pub cold_floor: u64,
    /// The highest index known to be on the disks of all replicas.
    pub replicated_index: u64,
    /// The queues that were closed and never open again: the first and the last id of each range, lowest first.
    pub closed_queues: Vec<(QueueId, QueueId)>,
    /// The level whose rules the shard applies.
    pub feature_level: FeatureLevel,
    /// Its queues' drop counts since feature level 2.
    pub drops: DropCounts,
}

/// Queue-wide state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueRecord {
    /// Its name.
    pub name: String,
    /// How it behaves.
    pub settings: Settings,
    /// The oldest message that is kept.
    pub first_offset: Offset,
    /// The offset of the next message.
    pub next_offset: Offset,
    /// How many messages are kept.
    pub message_count: u64,
    /// The number of the next block.
    pub next_block: u64,
    /// The id of the next group.
    pub next_group: GroupId,
    /// The catalog's revision when the queue got these settings.
    pub settings_revision: u64,
    /// No group needs messages below this offset, except to move them to the dead-letter queue.
    pub length_floor: Offset,
    /// The raft index of the last entry that published to the queue, settled messages or changed its settings.
    pub used_index: u64,
    /// Whether it accepts no more changes, and waits to be deleted.
    pub is_retired: bool,
    /// The number of the first remembered id, or of the next one.
    pub first_id: u64,
    /// All additions of partitions to its whole queue, first to last.
    pub growths: Vec<Growth>,
    /// Its drop counts since feature level 2.
    pub drops: DropCounts,
    /// Whether it has forgotten a producer since feature level 2.
    pub has_forgotten_producers: bool,
    /// The times to live that policies have replaced, oldest first.
    pub earlier_ttls: Vec<EarlierTtl>,
}

/// A consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupRecord {
    /// Its name.
    pub name: String,
    /// Everything before it is acked.
    pub acked_floor: Offset,
    /// The acked messages above the floor.
    pub acked: Vec<OffsetRange>,
    /// The messages that came back.
    pub returned: Vec<(OffsetRange, Returned)>,
    /// The dead letters that wait to be moved, in order of sequence.
    pub dead_letters: Vec<DeadLetterRun>,
    /// The sequence of the next dead letter.
    pub next_dead_letter: Sequence,
    /// How many messages went to the dead-letter queue.
    pub dead_lettered_total: u64,
    /// How many messages died without a dead-letter queue.
    pub dropped_total: u64,
    /// How often it was moved.
    pub seek_count: u32,
    /// Which messages it wants; empty for all.
    pub filter: Vec<u8>,
    /// The messages that are parked, and since when.
    pub parked: Vec<(OffsetRange, u64)>,
    /// The last reported errors of unacked messages.
    pub errors: BTreeMap<Offset, String>,
    /// The encoded annotations of unacked messages.
    pub annotations: BTreeMap<Offset, Bytes>,
    /// Whether an operator has stopped its deliveries.
    pub is_paused: bool,
}

/// The kept blocks among [`PAGE_BLOCKS`](super::PAGE_BLOCKS) consecutive blocks of a queue. May begin with blocks below
/// the queue's first offset: a page is not written again only because its front is no longer needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRecord {
    /// The blocks, at least one. Their offsets and raft indexes rise.
    pub blocks: Vec<Block>,
}

/// The deduplication state of a producer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerRecord {
    /// The sequence of its newest batch.
    pub last: Sequence,
    /// The shard's elapsed time when it last published.
    pub used_at_ms: u64,
    /// Its newest batches, oldest first; the last one has the sequence `last`.
    pub recent: Vec<PublishedBatch>,
    /// The batches that topics routed here, by rising sequence.
    pub routed: Vec<RoutedBatch>,
}

/// Ids of messages, by rising number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdsRecord {
    /// The number of the first id.
    pub first_number: u64,
    /// The ids, each with how much time had passed when it was published.
    pub ids: Vec<(u64, IdHash)>,
}

/// The state needed to identify and size a queue's ready messages. Absent before feature level 4.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyRecord {
    /// The replicated consumer summaries, in ascending order of group.
    pub summaries: Vec<(GroupId, ConsumerSummary)>,
    /// How many bytes of each message are not its body.
    pub overheads: Vec<(OffsetRange, u32)>,
}

/// The part of a published batch that a topic routed here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedBatch {
    /// The sequence of the batch.
    pub sequence: Sequence,
    /// The places in the batch of the messages that are stored.
    pub places: Vec<OffsetRange>,
}

/// Catalog-wide state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogRecord {
    /// The id of the next queue.
    pub next_queue: QueueId,
    /// The number of changes.
    pub revision: u64,
    /// The highest index known to be on the disks of all replicas.
    pub replicated_index: u64,
    /// The id of the next topic.
    pub next_topic: TopicId,
    /// The id of the next node.
    pub next_node: NodeId,
    /// How many replicas each shard should have.
    pub shard_replicas: u32,
    /// The cluster's feature level.
    pub feature_level: FeatureLevel,
    /// The message shards that get no new queues.
    pub unavailable_shards: BTreeSet<ShardId>,
}

/// A queue as the catalog knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogQueueRecord {
    /// Its name.
    pub name: String,
    /// The shard that carries it.
    pub shard: ShardId,
    /// How it behaves.
    pub settings: Settings,
    /// The catalog's revision when the queue got these settings.
    pub settings_revision: u64,
    /// For a partition: how many there were before it was added; 0 for those that were there from the beginning.
    pub partitions_before: u32,
}

/// A topic as the catalog knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogTopicRecord {
    /// Its name.
    pub name: String,
    /// Which queues get which messages, in order.
    pub bindings: Vec<Binding>,
    /// The queue that gets the messages that no other queue gets.
    pub alternate: Option<QueueId>,
    /// The catalog's revision when it changed last.
    pub revision: u64,
}

/// Why a state cannot be restored from its records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The record belongs to another kind of state, or to another kind of key.
    #[error("record {0:?} does not belong here")]
    Misplaced(RecordKey),
    /// A part of a queue came without, or before, the queue's head.
    #[error("record {0:?} belongs to a queue that was not restored before it")]
    Orphan(RecordKey),
    /// The records of a queue contradict each other.
    #[error("record {key:?} contradicts the others: {what}")]
    Contradiction {
        /// The record that does not fit.
        key: RecordKey,
        /// Why it is invalid.
        what: &'static str,
    },
}
