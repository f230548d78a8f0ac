//! The records as they were released. The live types of the same names have the documentation.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt,
    sync::Arc,
};

use bytes::Bytes;
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NamespaceId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId, TopicId, UserId},
};

use super::{Convert, Frozen, thaw};
use crate::{
    broker::{
        self as live, Acl, Binding, ClusterNode, CommittedOffset, ConsumerSummary, DeadLetterRun,
        DeclaredBinding, DropCounts, FormerPassword, Growth, IdHash, Invitation, Labelled, Labels, Layout,
        LogTime, PageRecord, Policy, PublishedBatch, Quota, RestoreHead, Returned, RoutedBatch, SecretBytes,
        Section, Settings, StagedQueue, TimeSpan, TopicDeclaration, TransactionKey, TransactionRecord, User,
    },
    offsets::OffsetRange,
};

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum RecordKey {
        Shard,
        Queue { queue: QueueId, part: QueuePart },
        Catalog,
        CatalogQueue { queue: QueueId },
        CatalogTopic { topic: TopicId },
        CatalogNode { node: NodeId },
        Access(a: AccessKey),
        Topology(a: TopologyKey),
        Ready { queue: QueueId },
        Kafka(a: KafkaKey),
        Restore(a: RestoreKey),
    }
    thaw [
        Self::Kafka(KafkaKey::Transaction(key)) => live::RecordKey::Transaction(key),
        Self::Access(AccessKey::Invitation(node)) => live::RecordKey::Invitation { node },
        Self::Access(AccessKey::Layout) => live::RecordKey::Layout,
    ]
    freeze [
        Self::Transaction(key) => RecordKey::Kafka(KafkaKey::Transaction(key)),
        Self::Invitation { node } => RecordKey::Access(AccessKey::Invitation(node)),
        Self::Layout => RecordKey::Access(AccessKey::Layout),
    ]
}

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum QueuePart {
        Head,
        Group(a: GroupId),
        Page(a: u64),
        Producer(a: ProducerId),
        Ids(a: u64),
    }
    freeze [
        Self::Cold(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum Record {
        Shard(a: ShardRecord),
        Queue(a: QueueRecord),
        Group(a: GroupRecord),
        Page(a: PageRecord),
        Producer(a: ProducerRecord),
        Ids(a: IdsRecord),
        Ready(a: ReadyRecord),
        Catalog(a: CatalogRecord),
        CatalogQueue(a: CatalogQueueRecord),
        CatalogTopic(a: CatalogTopicRecord),
        CatalogNode(a: ClusterNode),
        Access(a: AccessRecord),
        Topology(a: TopologyRecord),
        Kafka(a: KafkaStateRecord),
        Restore(a: RestoreRecord),
    }
    thaw [
        Self::Kafka(KafkaStateRecord::Transaction(record)) => live::Record::Transaction(record),
        Self::Access(AccessRecord::Invitation(invitation)) => live::Record::Invitation(invitation),
        Self::Access(AccessRecord::Layout(layout)) => live::Record::Layout(layout),
    ]
    freeze [
        Self::Cold(_) => return None,
        Self::Transaction(record) => Record::Kafka(KafkaStateRecord::Transaction(record)),
        Self::Invitation(invitation) => Record::Access(AccessRecord::Invitation(invitation)),
        Self::Layout(layout) => Record::Access(AccessRecord::Layout(layout)),
    ]
}

frozen! {
    #[derive(Debug)]
    struct ShardRecord {
        time: LogTime, replicated_index: u64, closed_queues: Vec<(QueueId, QueueId)>, feature_level: FeatureLevel,
        drops: DropCounts,
    } only live { rewind: None, cold_floor: 0, epoch: crate::broker::Epoch::default() }
}

frozen! {
    #[derive(Debug)]
    struct QueueRecord {
        name: String, settings: Settings, first_offset: Offset, next_offset: Offset, message_count: u64,
        next_block: u64, next_group: GroupId, settings_revision: u64, length_floor: Offset, used_index: u64,
        is_retired: bool, first_id: u64, growths: Vec<Growth>, drops: DropCounts, has_forgotten_producers: bool,
    } only live { earlier_ttls: Vec::new() }
}

frozen! {
    #[derive(Debug)]
    struct GroupRecord {
        name: String, acked_floor: Offset, acked: Vec<OffsetRange>, returned: Vec<(OffsetRange, Returned)>,
        dead_letters: Vec<DeadLetterRun>, next_dead_letter: Sequence, dead_lettered_total: u64, dropped_total: u64,
        seek_count: u32, filter: Vec<u8>, parked: Vec<(OffsetRange, u64)>,
    } only live { errors: BTreeMap::new(), annotations: BTreeMap::new(), is_paused: false }
}

frozen! {
    #[derive(Debug)]
    struct ProducerRecord { last: Sequence, used_at_ms: u64, recent: Vec<PublishedBatch>, routed: Vec<RoutedBatch> }
}

frozen! {
    #[derive(Debug)]
    struct IdsRecord { first_number: u64, ids: Vec<(u64, IdHash)> }
}

frozen! {
    #[derive(Debug)]
    struct ReadyRecord { summaries: Vec<(GroupId, ConsumerSummary)>, overheads: Vec<(OffsetRange, u32)> }
}

frozen! {
    #[derive(Debug)]
    struct CatalogRecord {
        next_queue: QueueId, revision: u64, replicated_index: u64, next_topic: TopicId, next_node: NodeId,
        shard_replicas: u32, feature_level: FeatureLevel,
    } only live { unavailable_shards: BTreeSet::new() }
}

frozen! {
    #[derive(Debug)]
    struct CatalogQueueRecord {
        name: String, shard: ShardId, settings: Settings, settings_revision: u64, partitions_before: u32,
    }
}

frozen! {
    #[derive(Debug)]
    struct CatalogTopicRecord { name: String, bindings: Vec<Binding>, alternate: Option<QueueId>, revision: u64 }
}

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum AccessKey {
        Head, DecoySecret,
        JwtSubjects(a: UserId),
        FormerPasswords(a: UserId),
    } only released {
        Invitation(NodeId),
        Layout,
    } {
        Acl(a: u64),
        Labels(a: Labelled),
        GroupConfig(a: u64),
        User(a: UserId),
        Namespace(a: NamespaceId),
        Owner(a: QueueId),
    }
    thaw [
        Self::Invitation(_) | Self::Layout => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum AccessRecord {
        Head { next_user: UserId, next_namespace: NamespaceId, is_authentication_required: bool },
        DecoySecret(a: SecretBytes),
        JwtSubjects(a: BTreeSet<String>),
        FormerPasswords(a: Vec<FormerPassword>),
        Labels(a: Labels),
        GroupConfig { group: String, values: BTreeMap<String, String> },
        Acl { namespace: String, acl: Arc<Acl> },
        User(a: Arc<User>),
    } only released {
        Namespace { name: String, quota: Quota },
        QuorumNamespace { name: String, quota: Quota },
    } {
        Owner(a: UserId),
    } only released {
        Invitation(Invitation),
        Layout(Layout),
    }
    thaw [
        Self::Namespace { name, quota } => live::AccessRecord::Namespace { name, quota, defaults_to_quorum: false },
        Self::QuorumNamespace { name, quota } => {
            live::AccessRecord::Namespace { name, quota, defaults_to_quorum: true }
        },
        Self::Invitation(_) | Self::Layout(_) => return None,
    ]
    freeze [
        Self::Namespace { name, quota, defaults_to_quorum: false } => AccessRecord::Namespace { name, quota },
        Self::Namespace { name, quota, defaults_to_quorum: true } => AccessRecord::QuorumNamespace { name, quota },
    ]
}

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum TopologyKey {
        Topic(a: TopicId),
        Binding(a: u64),
        Policy(a: u64),
    }
}

frozen! {
    #[derive(Debug)]
    enum TopologyRecord {
        Topic { declaration: TopicDeclaration, older_queue: Option<QueueId> },
        Binding(a: DeclaredBinding),
        Policy { namespace: String, policy: Policy },
    }
}

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum KafkaKey {
        Queue { queue: QueueId, producer: Option<u64> },
        Coordinator,
        Group { number: u64, queue: Option<QueueId> },
        ProducerIds,
    } only released {
        Transaction(TransactionKey),
    }
    thaw [
        Self::Transaction(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum KafkaStateRecord {
        Queue(a: KafkaQueueRecord),
        Producer(a: KafkaProducerRecord),
        Coordinator { term: u64, next_number: u64 },
        Group { name: String, state: Bytes, stored_at_ms: u64 },
        Offset(a: CommittedOffset),
        ProducerIds { allocated_count: u64 },
    } only released {
        Transaction(TransactionRecord),
    }
    thaw [
        Self::Transaction(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    struct KafkaQueueRecord {
        leading_hole: Option<OffsetRange>, cleaned_below: Offset, times: Vec<TimeSpan>,
        highest_forgotten: Option<u64>,
    }
}

frozen! {
    #[derive(Debug)]
    struct KafkaProducerRecord {
        epoch: u16, next_sequence: u32, stored_count: u32, used_at_ms: u64, recent: Vec<PublishedBatch>,
    }
}

frozen! {
    #[derive(Debug, Copy, PartialOrd, Ord)]
    enum RestoreKey {
        Head,
        Definitions(a: u64),
        Section(a: ShardId),
        Queue(a: QueueId),
    }
    freeze [
        Self::OneQueue => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum RestoreRecord {
        Head(a: RestoreHead),
        Definitions(a: Vec<(RecordKey, Record)>),
        Section(a: Section),
        Queue(a: StagedQueue),
    }
    freeze [
        Self::OneQueue(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum RestoreError {
        Misplaced(a: RecordKey),
        Orphan(a: RecordKey),
        Contradiction { key: RecordKey, what: &'static str },
    }
}

impl fmt::Display for RestoreError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        thaw::<live::RestoreError>(self.clone()).fmt(formatter)
    }
}

impl Error for RestoreError {}

/// A node that cannot start returns this within a released error, whichever record is at fault.
impl From<live::RestoreError> for RestoreError {
    fn from(error: live::RestoreError) -> Self {
        let what = "a record of a kind that is newer than this error's type does not fit the others";
        super::freeze(error).unwrap_or(Self::Contradiction { key: RecordKey::Shard, what })
    }
}
