//! The outcomes as they were released. The live types of the same names have the documentation.

use skein_proto::ids::{GroupId, NodeId, Offset, QueueId, Sequence, ShardId};

use super::{Convert, Frozen};
use crate::broker::{
    self as live, InvitationOutcome, PublishedBatch, RestoreSurvey, Settings, TopicDeclaration,
    TransactionOutcome,
};

frozen! {
    #[derive(Debug)]
    enum Outcome {
        Opened, Closed, Retired, StillUsed, Revived,
        Purged { messages: u64 },
        Published { first_offset: Offset, count: u32, duplicate: bool },
        Deduplicated { first_offset: Offset, count: u32, discarded: u32 },
        SequenceGap { expected: Sequence },
        ProducerForgotten, SequenceTooOld,
        PublishedTogether { batches: Vec<PublishedBatch>, duplicate: bool },
        RefusedTogether { place: usize, because: Box<Outcome> },
        QueueFull, PartitionsChanged, TooManyIds, QueueNotFound, GroupNotFound,
        GroupCreated { group: GroupId, created: bool },
        GroupUpdated,
        GroupMoved { offset: Offset },
        PositionAfterEnd { next_offset: Offset },
        DeadLettersPending, GroupDeleted, TooManyGroups, Settled, DeadLettersMoved, Trimmed, FeatureLevelRaised,
        Unparked { messages: u64 },
        ProducerFenced, Coordinated, CoordinatorFenced,
        Restore(a: RestoreOutcome),
    }
    thaw [
        Self::Restore(RestoreOutcome::Transaction(outcome)) => live::Outcome::Transaction(outcome),
    ]
    freeze [
        Self::TimeCorrected => return None,
        Self::Transaction(outcome) => Outcome::Restore(RestoreOutcome::Transaction(outcome)),
    ]
}

frozen! {
    #[derive(Debug)]
    enum RestoreOutcome {
        Changed, Unchanged,
        Reached { next_piece: u64, is_whole: bool },
        Surveyed(a: Box<RestoreSurvey>),
        NotEmpty, InProgress, OutOfOrder,
        Invalid(a: String),
    } only released {
        Transaction(TransactionOutcome),
    }
    thaw [
        Self::Transaction(_) => return None,
    ]
    freeze [
        Self::Refused(..) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum CatalogOutcome {
        Created { queue: QueueId, shard: ShardId },
        Exists { queue: QueueId, shard: ShardId },
        ExistsDifferent { queue: QueueId, shard: ShardId, settings: Settings },
        Updated { queue: QueueId, shard: ShardId, revision: u64 },
        NotAsExpected,
        Deleted { queue: QueueId, shard: ShardId },
        NotFound, DeadLetterQueueNotFound, DeadLetterQueueCycle,
        InUse { by: String },
        InUseByTopic { by: String },
        NameTaken,
        IsPartition { of: String },
        PartitionNameTaken { name: String },
        PartitionsOnlyRise { partitions: u32 },
        TopicCreated,
        TopicExists { alternate: Option<String> },
        TopicChanged, TopicUnchanged, TopicDeleted, TopicNotFound, TooManyBindings,
        Node(a: NodeOutcome),
        Access(a: AccessOutcome),
        Topology(a: TopologyOutcome),
        ProducerIds { first: u64 },
        Restore(a: RestoreOutcome),
    }
    thaw [
        Self::Access(AccessOutcome::Invitation(outcome)) => live::CatalogOutcome::Invitation(outcome),
    ]
    freeze [
        Self::Invitation(outcome) => CatalogOutcome::Access(AccessOutcome::Invitation(outcome)),
        Self::LayoutSet => CatalogOutcome::Access(AccessOutcome::Changed),
        Self::LayoutOutdated => CatalogOutcome::Access(AccessOutcome::Unchanged),
        Self::Applied => return None,
    ]
}

frozen! {
    #[derive(Debug, Copy)]
    enum NodeOutcome {
        Changed, Unchanged,
        Invited(a: NodeId),
        Joined(a: NodeId),
        NotFound, NotFounded,
        BeingReplaced { by: NodeId, has_joined: bool },
        TooMany, LastNode, TokenUnknown,
        TokenUsed { by: NodeId },
        AddressTaken { by: NodeId },
    }
}

frozen! {
    #[derive(Debug)]
    enum AccessOutcome {
        Changed, Unchanged, UserNotFound, UserExists, TooManyUsers, TokenNotFound, TokenExists, TooManyTokens,
        JwtSubjectTaken { subject: String, user: String },
        PermissionsTooLarge, TooManyAcls, NamespaceNotFound, NamespaceInUse, TooManyNamespaces, TooManyGroupConfigs,
        NoAdmin, LastCredential,
    } only released {
        Invitation(InvitationOutcome),
    } {
        QueueQuotaExceeded { user: Option<String>, used: u64, quota: u64 },
    }
    thaw [
        Self::Invitation(_) => return None,
    ]
}

frozen! {
    #[derive(Debug)]
    enum TopologyOutcome {
        Changed, Unchanged,
        TopicExists(a: TopicDeclaration),
        TopicInUse, SourceNotFound, DestinationNotFound, NamespaceNotFound,
        IsPartition { of: String },
        TooMany(a: TopologyLimit),
    }
}

frozen! {
    #[derive(Debug, Copy)]
    enum TopologyLimit {
        Topics, Bindings, Policies, Bytes,
    }
}
