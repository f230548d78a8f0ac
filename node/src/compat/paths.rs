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
        Access, ApiToken, Backoff, BackupTotals, BatchRun, Binding, Block, BlockSlice, BlockSpan,
        COMMITTED_OFFSETS_MAX, COORDINATED_BYTES_MAX, COORDINATED_GROUPS_MAX, Catalog, CatalogQueue,
        ClusterNode, CommittedOffset, Compaction, ConnectionId, ConsumerSummary, CoordinatedGroup,
        DeadLetter, DeadLetterInfo, DeadLetterReason, DeadLetterRoute, DeadLetterRun, DeclaredBinding,
        Destination, DropCounts, DropReason, EachMessage, EntryMeta, Event, GiveUpReason, GivenUp, Group,
        Growth, IMPLICIT_TOPICS, IdHash, LivePart, LiveSize as Live, LogTime, Loss, Losses, MemberState,
        MessageMeta, NamedBinding, Namespace, NodeAddresses, Overflow, PAGE_BLOCKS, PARKED_RANGES_MAX,
        PRODUCER_IDLE_MAX_MS, PageRecord, PartitionLook, PartitionProgress, PasswordVerifier, Permission,
        Placement, Policy, Position, Properties, PublishedBatch, QUEUE_IDS_MAX, QUEUE_PRODUCERS_MAX, Queue,
        QueueDeclaration, Quota, RecordProducer, RestoreHead, RestoreStage, RestoreSurvey, Retention,
        Returned, Role, Routed, RoutedBatch, Routing, SavedPages, ScramVerifier, SecretBytes, Section,
        Settings, Shard, Spill, StagedQueue, Standing, TimeSpan, Topic, TopicBindings, TopicDeclaration,
        User, Waiting, place,
    };
    pub use skein_node_core::compat::{
        AccessCommand, AccessKey, AccessOutcome, AccessRecord, BackupItem, BackupPiece, CatalogCommand,
        CatalogOutcome, CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, Command, Coordination,
        FittedPublish, GroupRecord, IdsRecord, KafkaKey, KafkaProducerRecord, KafkaQueueRecord,
        KafkaStateRecord, NodeCommand, NodeOutcome, Outcome, ProducerRecord, PublishPart, QueueChange,
        QueuePart, QueueRecord, ReadyRecord, Record, RecordKey, RecordsPublish, RestoreError, RestoreKey,
        RestoreOutcome, RestoreRecord, RestoreStep, Return, ShardRecord, TopologyCommand, TopologyKey,
        TopologyLimit, TopologyOutcome, TopologyRecord, Unpark,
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
            CallEvent as Received, CallHeader, CallReceiver, CallSender, FRAMES_BYTES_MAX, Failure,
            ForwardError, ForwardHandler, ForwardService, Forwarder, IncomingCall, Replies,
        };
        pub use skein_proto::peer::{
            AllocateProducerIdsRequest, AllocateProducerIdsResponse, ChangeQueuesRequest,
            ChangeQueuesResponse, NewQueue, NodeOverviewRequest, ProposeAccessRequest, ProposeAccessResponse,
            ProposeRestoreRequest, ProposeRestoreResponse, QueueToDelete, QueueUse, UseQueueRequest,
            UseQueueResponse,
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
    pub use skein_node_planted::compat::{Bug, is_planted};
}

#[doc(hidden)]
pub mod raft {
    pub use skein_node_raft::compat::{CommandOutcome, GroupsParts, Led, Succession};
    pub use skein_node_raft::{
        AppendRequests, AppendResults, Comparisons, FastFailover, FollowerLag, GroupError, GroupFailure,
        LeaderAnnouncement, LeaderChanges, Leadership, LoadError, MaintenanceError,
        MaintenanceError as UpkeepFailure, MayBeReplaced, MembershipError, NeedsSnapshot, OpenGroupsError,
        PageMemory, ProposeError, ProposedCommand as Proposed, RaftGroup, RaftGroups, ReceiveError,
        RegistryDeps, RepairSource, Repairs, Replica, ReplicaSet, SavedStates, SavedStatesError,
        ScrubOptions as Scrubbing, SnapshotAnswers, SnapshotPieces, Timers, TransferError, Transport,
        TransportError,
    };

    pub mod codec {
        pub use skein_node_raft::codec::{
            DecodeError, EntryHead, KEY_BYTES_MAX, PieceEncoder, ProposedCommand as Proposed, encode_entry,
            queue_key_prefix,
        };
        pub use skein_node_raft::compat::{
            Commands, DecodedEntry, decode_access_command, decode_entry, decode_record,
            encode_access_command, encode_key, encode_record,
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
    pub use skein_node_shard::compat::raise_of;
    pub use skein_node_shard::{
        Bodies, BodyError, BodyReader, ConsumerOptions, DeadLetterBatch, DeliveryHandle,
        DeliveryOutbox as Outbox, FilterPredicate, GroupConsumer, GroupCounts, GroupUpdate, GroupUpdates,
        InternalClient, InternalClientError, JoinError, JoinMode, LeaderSubscription as Subscription,
        LeaseToken, MalformedToken, NewsReader, OutboxItem, ReadyCounts, ReadyError,
        ResumedMessages as Resumed, RetireIf, SettleError, SettleItem, SettleKind, ShardServer, ShardServers,
        SubscribeError, UnsettledRange as Unsettled,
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
