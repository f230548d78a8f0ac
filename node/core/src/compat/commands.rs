//! The commands as they were released. The live types of the same names have the documentation.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId, UserId},
};

use super::{Convert, Frozen, Record, RecordKey, thaw};
use crate::{
    broker::{
        self as live, Acl, ApiToken, BatchRun, Block, BlockSpan, CommittedOffset, ConsumerSummary,
        InvitationCommand, Labelled, Labels, Layout, MessageMeta, NamedBinding, NodeAddresses,
        PasswordVerifier, Permission, Policy, Position, QueueType, Quota, RecordProducer, ReturnKind, Role,
        Routed, ScramVerifier, SecretBytes, Settings, TopicDeclaration, TransactionCommand,
    },
    offsets::OffsetRange,
};

frozen! {
    #[derive(Debug)]
    enum Command {
        OpenQueue { queue: QueueId, name: String, settings: Settings, revision: u64 },
        CloseQueue { queue: QueueId },
        RetireQueue { queue: QueueId, used_index: u64 },
        ReviveQueue { queue: QueueId },
        PurgeQueue { queue: QueueId },
        Publish {
            queue: QueueId, producer: Option<(ProducerId, Sequence)>, count: u32, block: BlockSpan,
            runs: Vec<BatchRun>, partitions: u32,
        },
        PublishEach {
            queue: QueueId, producer: Option<(ProducerId, Sequence)>, block: BlockSpan, messages: Vec<MessageMeta>,
            routed: Option<Routed>, partitions: u32,
        },
        PublishTogether { producer: Option<(ProducerId, Sequence)>, parts: Vec<PublishPart> },
        CreateGroup { queue: QueueId, name: String, start: Position, filter: Vec<u8> },
        UpdateGroup { queue: QueueId, group: GroupId, filter: Vec<u8> },
        SeekGroup { queue: QueueId, group: GroupId, to: Position },
        DeleteGroup { queue: QueueId, group: GroupId },
        Settle {
            queue: QueueId, group: GroupId, acks: Vec<OffsetRange>, returns: Vec<Return>, expired: Vec<OffsetRange>,
            seek_count: u32,
        },
        Trim { queue: QueueId },
        DeadLettersMoved { queue: QueueId, group: GroupId, up_to: Sequence },
        RaiseFeatureLevel { level: FeatureLevel },
        Unpark { queue: QueueId, unpark: Unpark },
        Change { queue: QueueId, change: QueueChange },
        Coordinate { term: u64, change: Coordination },
        Restore { attempt: u64, piece: BackupPiece },
    }
    thaw [
        Self::Coordinate { change: Coordination::Transaction(step), .. } => live::Command::Transaction(step),
    ]
    freeze [
        Self::CorrectTime | Self::Offload(_) | Self::BeginEpoch { .. } => return None,
        Self::Transaction(step) => Command::Coordinate { term: 0, change: Coordination::Transaction(step) },
    ]
}

frozen! {
    #[derive(Debug)]
    enum QueueChange {
        Publish(a: FittedPublish),
        Summarize { group: GroupId, summary: ConsumerSummary },
        Overflow { group: GroupId, ranges: Vec<OffsetRange>, seek_count: u32 },
        DeadLettersRouted { group: GroupId, up_to: Sequence, unroutable: Vec<Sequence>, postponed: Vec<Sequence> },
        Retire { if_ends_at: Option<Offset> },
        PublishRecords(a: RecordsPublish),
        TrimBefore { offset: Offset },
        Compact { dead: Vec<OffsetRange>, cleaned_below: Offset },
        ResumeProducer(a: RecordProducer),
        PublishToGroup { publish: FittedPublish, group: String },
        Redriven { ranges: Vec<OffsetRange> },
    }
    freeze [
        Self::Measured { .. } | Self::Failed { .. } | Self::Pause { .. } | Self::AnnouncePurge { .. } => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    struct FittedPublish {
        producer: Option<(ProducerId, Sequence)>, block: BlockSpan, messages: Vec<MessageMeta>,
        routed: Option<Routed>, partitions: u32, partial: bool, body_lengths: Vec<u32>,
    }
}

frozen! {
    #[derive(Debug)]
    struct RecordsPublish {
        producer: Option<RecordProducer>, count: u32, max_timestamp_ms: i64, block: BlockSpan,
        messages: Vec<MessageMeta>,
    }
}

frozen! {
    #[derive(Debug)]
    struct PublishPart { queue: QueueId, count: u32, block: BlockSpan, runs: Vec<BatchRun> }
}

frozen! {
    #[derive(Debug, Copy)]
    struct Unpark { group: Option<GroupId>, within: OffsetRange, count_max: u64, discard: bool }
}

frozen! {
    #[derive(Debug)]
    enum Coordination {
        Fence,
        Store { group: String, state: Bytes },
        Commit { group: String, offsets: Vec<(QueueId, CommittedOffset)> },
        DeleteOffsets { group: String, queues: Vec<QueueId> },
        DeleteGroup { group: String },
    } only released {
        Transaction(Box<TransactionCommand>),
    }
    thaw [
        Self::Transaction(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum CatalogCommand {
        CreateQueue { name: String, settings: Settings, shard_count: u32, colocated_with: Option<String> },
        UpdateQueue { name: String, expected: Settings, settings: Settings, shard_count: u32 },
        CreateTopic { name: String, alternate: Option<String> },
        UpdateTopic { name: String, alternate: Option<String> },
        DeleteTopic { name: String },
        Bind { topic: String, queue: String, filter: Vec<u8> },
        Unbind { topic: String, queue: String, filter: Vec<u8> },
        DeleteQueue { name: String, queue: Option<QueueId> },
        Node(a: NodeCommand),
        Access(a: AccessCommand),
        CreateOwnedQueue {
            owner: String, name: String, settings: Settings, shard_count: u32, colocated_with: Option<String>,
        },
        Topology(a: TopologyCommand),
        AllocateProducerIds { count: u32 },
        Restore { backup: String, step: RestoreStep },
    }
    thaw [
        Self::Access(AccessCommand::Invitation(command)) => live::CatalogCommand::Invitation(command),
        Self::Access(AccessCommand::SetLayout(layout)) => live::CatalogCommand::SetLayout(layout),
    ]
    freeze [
        Self::Invitation(command) => CatalogCommand::Access(AccessCommand::Invitation(command)),
        Self::SetLayout(layout) => CatalogCommand::Access(AccessCommand::SetLayout(layout)),
        Self::SetUnavailableShards(_) | Self::SkipIds | Self::Promote { .. } => return None,
    ]
}

frozen! {
    enum NodeCommand {
        Found { nodes: Vec<(NodeId, NodeAddresses)> },
        Invite { token: String, replaces: Option<NodeId> },
        Join { token: String, directory: String, addresses: NodeAddresses },
        Remove { node: NodeId },
        Keep { node: NodeId },
        Forget { node: NodeId },
        Drain { node: NodeId, is_drained: bool },
        SetReplicas { replicas: u32 },
        RaiseFeatureLevel { level: FeatureLevel, nodes: BTreeSet<NodeId> },
    }
}

frozen! {
    #[derive(Debug)]
    enum AccessCommand {
        CreateUser { name: String, role: Role, password: Option<PasswordVerifier>, quota: Quota },
        CreateFirstAdmin { name: String, password: PasswordVerifier },
        ResetAdmin { name: String, password: PasswordVerifier },
        UpdateUser { name: String, role: Option<Role>, quota: Option<Quota> },
        DeleteUser { name: String },
        SetPassword { user: String, password: Option<PasswordVerifier> },
        SetPermission { user: String, namespace: String, permission: Permission },
        ChangeAcls { namespace: String, add: Vec<Acl>, remove: Vec<Acl> },
        SetScramCredential { user: String, is_sha512: bool, verifier: Option<ScramVerifier> },
        SetPublishRate { user: String, bytes_per_s: u64 },
        CreateToken { user: UserId, name: String, token: ApiToken },
        RevokeToken { user: String, name: String },
        SetJwtSubjects { user: String, subjects: BTreeSet<String> },
        SetDecoySecret { secret: SecretBytes },
        CreateNamespace { name: String, quota: Quota },
        UpdateNamespace { name: String, quota: Quota },
        SetDefaultQueueType { namespace: String, queue_type: QueueType },
        DeleteNamespace { name: String },
        RequireAuthentication { is_required: bool },
        SetLabels(a: Labelled<String, String>, b: Labels),
        ConfigureGroup { group: String, changes: BTreeMap<String, String> },
    } only released {
        Invitation(InvitationCommand),
        SetLayout(Layout),
    }
    thaw [
        Self::Invitation(_) | Self::SetLayout(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum TopologyCommand {
        DeclareQueue { name: String, settings: Settings, shard_count: u32, owner: Option<String> },
        DeclareTopic { name: String, declaration: TopicDeclaration },
        RemoveTopic { name: String, if_unused: bool },
        DeclareBinding(a: NamedBinding),
        RemoveBinding(a: NamedBinding),
        SetPolicy { namespace: String, policy: Policy },
        DeletePolicy { namespace: String, name: String },
    }
}

frozen! {
    #[derive(Debug)]
    enum RestoreStep {
        Begin,
        Define(a: BackupPiece),
        Finish { attempt: u64, shard_count: u32, is_logged_in: bool },
        Abort,
    }
    freeze [
        Self::BeginQueue(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    struct BackupPiece { source: ShardId, number: u64, is_last: bool, items: Vec<BackupItem> }
}

frozen! {
    #[derive(Debug)]
    enum BackupItem {
        Record(a: RecordKey, b: Box<Record>),
        Block(a: QueueId, b: Block),
        Offsets(a: String, b: Vec<(QueueId, CommittedOffset)>),
        Ends(a: Vec<(QueueId, Offset)>),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Return {
    pub range: OffsetRange,
    pub attempt: u32,
    pub not_before_ms: u64,
    pub rejected: bool,
}

impl Return {
    #[doc(hidden)]
    #[inline]
    pub const fn exhausted(self) -> Self {
        Self { not_before_ms: u64::MAX, rejected: true, ..self }
    }

    #[doc(hidden)]
    #[inline]
    pub const fn is_exhausted(&self) -> bool {
        self.rejected && self.not_before_ms == u64::MAX
    }
}

impl Convert<live::Return, Frozen> for Return {
    #[inline]
    fn convert(self) -> Option<live::Return> {
        let kind = match self {
            _ if self.is_exhausted() => ReturnKind::Exhausted,
            Self { rejected: true, .. } => ReturnKind::Rejected,
            Self { not_before_ms, .. } => ReturnKind::Redeliver { not_before_ms },
        };
        Some(live::Return { range: self.range, attempt: self.attempt, kind })
    }
}

impl Convert<Return, Frozen> for live::Return {
    #[inline]
    fn convert(self) -> Option<Return> {
        let Self { range, attempt, kind } = self;
        let rejected = Return { range, attempt, not_before_ms: 0, rejected: true };
        Some(match kind {
            ReturnKind::Redeliver { not_before_ms } => Return { not_before_ms, rejected: false, ..rejected },
            ReturnKind::Rejected => rejected,
            ReturnKind::Exhausted => rejected.exhausted(),
        })
    }
}

/// The live form leaves the tokens out.
impl fmt::Debug for NodeCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        thaw::<live::NodeCommand>(self.clone()).fmt(formatter)
    }
}
