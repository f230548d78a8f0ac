//! The released paths of items that are defined in the node's inner crates.
//!
//! Each item is listed by name, so that an item which an inner crate makes public does not become part of this crate's
//! API. Add one only if users need it. Hidden modules promise only the items and methods that were released.
//! A type that its crate has renamed keeps its released name here.
#![allow(deprecated, reason = "deprecated names are released too")]

#[doc(hidden)]
pub mod auth {
    pub use skein_node_auth::{
        AuthConfigError, Authenticator, Busy, Credentials, Login, LoginError, Passwords, hash_password,
        new_token,
    };

    pub mod recovery {
        pub use skein_node_auth::recovery::{
            INITIAL_ADMIN, ResetFile, ResetRequest, password_in, read_password,
        };
    }

    pub mod scram {
        pub use skein_node_auth::scram::{Answer, Challenge, Mechanism};
    }
}

#[doc(hidden)]
pub mod batch {
    pub use skein_node_core::batch::{
        Allowances, BatchError, CheckedBatch as Checked, Fields, MessageLimits, check, check_converted,
        check_with, cut, encoded_messages, messages, single, split, without_later_fields,
    };
}

#[doc(hidden)]
pub mod broker {
    pub use skein_node_core::broker::{
        Access, AccessCommand, AccessKey, AccessOutcome, AccessRecord, ApiToken, Backoff, BackupItem,
        BackupPiece, BackupTotals, BatchRun, Binding, Block, BlockSlice, BlockSpan, COMMITTED_OFFSETS_MAX,
        COORDINATED_BYTES_MAX, COORDINATED_GROUPS_MAX, Catalog, CatalogCommand, CatalogOutcome, CatalogQueue,
        CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, ClusterNode, Command, CommittedOffset,
        Compaction, ConnectionId, ConsumerSummary, CoordinatedGroup, Coordination, DeadLetter,
        DeadLetterInfo, DeadLetterReason, DeadLetterRoute, DeadLetterRun, DeclaredBinding, Destination,
        DropCounts, DropReason, EachMessage, EntryMeta, Event, FittedPublish, GiveUpReason, GivenUp, Group,
        GroupRecord, Growth, IMPLICIT_TOPICS, IdHash, IdsRecord, KafkaKey, KafkaProducerRecord,
        KafkaQueueRecord, KafkaStateRecord, LivePart, LiveSize as Live, LogTime, Loss, Losses, MemberState,
        MessageMeta, NamedBinding, Namespace, NodeAddresses, NodeCommand, NodeOutcome, Outcome, Overflow,
        PAGE_BLOCKS, PARKED_RANGES_MAX, PRODUCER_IDLE_MAX_MS, PageRecord, PartitionLook, PartitionProgress,
        PasswordVerifier, Permission, Placement, Policy, Position, ProducerRecord, Properties, PublishPart,
        PublishedBatch, QUEUE_IDS_MAX, QUEUE_PRODUCERS_MAX, Queue, QueueChange, QueueDeclaration, QueuePart,
        QueueRecord, Quota, ReadyRecord, Record, RecordKey, RecordProducer, RecordsPublish, RestoreError,
        RestoreHead, RestoreKey, RestoreOutcome, RestoreRecord, RestoreStage, RestoreStep, RestoreSurvey,
        Retention, Return, Returned, Role, Routed, RoutedBatch, Routing, SavedPages, ScramVerifier,
        SecretBytes, Section, Settings, Shard, ShardRecord, Spill, StagedQueue, Standing, TimeSpan, Topic,
        TopicBindings, TopicDeclaration, TopologyCommand, TopologyKey, TopologyLimit, TopologyOutcome,
        TopologyRecord, Unpark, User, Waiting, place,
    };
}

#[doc(hidden)]
pub mod checkpoint {
    pub use skein_node_storage::checkpoint::{
        ChangeGuard as Changing, Checkpoint, CheckpointError, CheckpointReader, Checkpoints, Staged,
        StoredRecord,
    };
}

/// The clock of a node.
pub mod clock {
    pub use skein_node_env::clock::{Clock, TimeSource, millis};
}

/// A node's configuration, and the file that it is read from.
pub mod config {
    pub use skein_node_config::{
        AmqpConfig, AuthConfig, Config, ConfigError, Guest, HttpConfig, JwtConfig, KafkaConfig, Limits,
        LogConfig, NodeConfig, PeerPortError, PlacementConfig, ServiceLimits, TlsConfig, TlsMode,
    };
}

/// The file system, behind a trait.
pub mod disk {
    pub use skein_node_env::disk::{
        Access, DirLock, Disk, DiskFile, FreeSpace, RealDisk, WRITE_ALIGNMENT_BYTES, is_readable_by_others,
        read_text, read_text_from, replace_secret, replace_text,
    };

    #[cfg(feature = "fuzzing")]
    #[doc(hidden)]
    pub mod faulty {
        pub use skein_node_env::disk::faulty::{Fault, FaultyDisk};
    }
}

#[doc(hidden)]
pub mod dispatch {
    pub use skein_node_core::dispatch::{
        AddConsumerError, Claim, ConsumerId, ConsumerOptions, Credit, Delivery, Dispatcher, Expired,
        GroupCounts, GroupKey, GroupRun, GroupStart, Now, Ready, Refusal, Resumption, Returned, Rules,
        Settlements, Stored, Waiting,
    };
}

/// The environment that a node is started in: its clock, randomness, disk and network.
pub mod env {
    pub use skein_node_env::Env;

    /// The network, behind a trait.
    pub mod net {
        pub use skein_node_env::net::{ConnectionInfo, Listener, ListenerRole, Network, Socket, Tcp};
    }
}

#[doc(hidden)]
pub mod free_space {
    pub use skein_node_env::free_space::{DiskState, WatchedDisk as Watched, watch};
}

#[doc(hidden)]
pub mod http {
    pub use skein_node_http::monitoring::{HttpState, serve};
}

#[doc(hidden)]
pub mod listener {

    pub mod grpc {
        pub use skein_node_grpc::{
            BrokerService, ClusterService, QueuesService, TopicsService, http2_streams_max, routes,
        };
    }
}

#[doc(hidden)]
pub mod log {
    pub use skein_node_storage::log::{
        Damage, DamagedRecord, Done, Entry, EntryId, Inspection, Log, LogFailure, LogOptions, LogStats,
        LostWrite, OpenError, Operation, Part, Parts, ReadError, RecordReport, RetainedEntry as KeptEntry,
        RewriteError, RewriteStats as Rewritten, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, STATE_BYTES_MAX,
        SegmentFault, SegmentId, SegmentReport, SegmentSurvey, ShardLoss as Lost, ShardReport, ShardShare,
        ShardState, Stage, inspect,
    };
}

#[doc(hidden)]
pub mod offsets {
    pub use skein_node_core::offsets::{OffsetRange, OffsetRuns, OffsetSet};
}

#[doc(hidden)]
pub mod peer {
    pub use skein_node_peer::{
        Connections, FailureDetector, Identity, IdentityCheck, Incoming, LevelSurvey, MemberList, Members,
        NodeVersion, Peer, PeerHealth, PeerService, PeerTransport, Presence, RemovalNotice as Dismissal,
        Roster, Sightings, is_host_and_port, says_removed, says_too_old,
    };

    pub mod forward {
        pub use skein_node_peer::forward::{
            AllocateProducerIdsRequest, AllocateProducerIdsResponse, CallEvent as Received, CallHeader,
            CallReceiver, CallSender, ChangeQueuesRequest, ChangeQueuesResponse, FRAMES_BYTES_MAX, Failure,
            ForwardError, ForwardHandler, ForwardService, Forwarder, IncomingCall, NewQueue,
            NodeOverviewRequest, ProposeAccessRequest, ProposeAccessResponse, ProposeRestoreRequest,
            ProposeRestoreResponse, QueueToDelete, QueueUse, Replies, UseQueueRequest, UseQueueResponse,
        };
    }
}

#[doc(hidden)]
pub mod pki {
    pub use skein_node_tls::pki::{
        Authority, CA_DAYS, CLIENT_DAYS, Certificate, Fingerprint, Host, JoinToken, NODE_DAYS, NodeName,
        PkiError, PrivateKey, PublicKey,
    };

    pub mod files {
        pub use skein_node_tls::pki::files::{CA, CA_KEY, CLIENT_CA, NODE, NODE_KEY, read};
    }
}

#[doc(hidden)]
pub mod planted {
    pub use skein_node_planted::{Bug, is_planted};
}

#[doc(hidden)]
pub mod raft {
    pub use skein_node_raft::{
        AppendRequests, AppendResults, CommandOutcome, Comparisons, FastFailover, FollowerLag, GroupError,
        GroupFailure, GroupsParts, LeaderAnnouncement, LeaderChanges, Leadership, Led, LoadError,
        MaintenanceError, MayBeReplaced, MembershipError, NeedsSnapshot, OpenGroupsError, PageMemory,
        ProposeError, ProposedCommand as Proposed, RaftGroup, RaftGroups, ReceiveError, RegistryDeps,
        RepairSource, Repairs, Replica, ReplicaSet, SavedStates, SavedStatesError, ScrubOptions as Scrubbing,
        SnapshotAnswers, SnapshotPieces, Succession, Timers, TransferError, Transport, TransportError,
        UpkeepFailure,
    };

    pub mod codec {
        pub use skein_node_raft::codec::{
            Commands, DecodeError, DecodedEntry, EntryHead, KEY_BYTES_MAX, PieceEncoder,
            ProposedCommand as Proposed, decode_access_command, decode_entry, decode_record,
            encode_access_command, encode_entry, encode_key, encode_record, queue_key_prefix,
        };
    }

    pub mod wire {
        pub use skein_node_raft::wire::{
            AppendRequest, AppendResult, LeaderStatus, ReplicaStatus, SnapshotAnswer, SnapshotBegin,
            SnapshotPiece, Standing, Standpoint, StateDigest, StoredRecord, TransferRequest, Vote,
            VoteRequest, VoteResponse,
        };
    }
}

/// The source of random numbers.
pub mod random {
    pub use skein_node_env::random::{Random, random_name, random_u64};
}

#[doc(hidden)]
pub mod service {
    pub use skein_node_service::{
        Activities, Admission, Charge, Charged, DeliveryBudget, Effect, Error, ErrorKind, FailoverBy,
        GroupStats, NodeHandles, OpenConnection, Origin, OverBudget, Principal, PublishOutcomes as Finished,
        Publisher, QueueStats, Refusal, ReplyMailbox, RequestContext, Requests, Responses, RoutingTables,
        Service, ServiceLimits, ServiceSlot, StreamLimit, UNROUTED, WriteBacklog,
    };
}

#[doc(hidden)]
pub mod shard {
    pub use skein_node_shard::{
        Bodies, BodyError, BodyReader, ConsumerOptions, DeadLetterBatch, DeliveryHandle, FilterPredicate,
        GroupConsumer, GroupCounts, GroupUpdate, GroupUpdates, InternalClient, InternalClientError,
        JoinError, JoinMode, LeaseToken, MalformedToken, NewsReader, Outbox, OutboxItem, ReadyCounts,
        ReadyError, ResumedMessages as Resumed, RetireIf, SettleError, SettleItem, SettleKind, ShardServer,
        ShardServers, SubscribeError, Subscription, UnsettledRange as Unsettled, raise_of,
    };

    pub mod dead_letters {
        pub use skein_node_shard::dead_letters::{
            Courier, CourierError, DEAD_LETTER_BYTES_MAX, Letters, RouteOutcome as Fate, RoutedLetters, Wants,
        };
    }
}

#[doc(hidden)]
pub mod tasks {
    pub use skein_node_env::tasks::{TaskGroup, spawn, spawn_blocking, spawn_thread};
}

#[doc(hidden)]
pub mod telemetry {
    pub use skein_node_env::telemetry::{
        Histogram, HistogramCounts as Counted, Metrics, TRACES, TelemetryError, TraceId, Traces, start,
    };
}

#[doc(hidden)]
pub mod tls {
    pub use skein_node_tls::{Caller, Expiry, NodeTls, TlsConfig, TlsError, TlsMode, client_config_builder};

    pub mod pem {
        pub use skein_node_tls::pem::{PemError, certificates, private_key};
    }
}
