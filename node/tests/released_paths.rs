//! Imports every path that commits 13f3d92 and fd72d02 have released, so that removing one fails the build.
#![allow(deprecated, unused_imports, reason = "the imports are the test")]

mod api {
    use skein_node::api::{
        Activities, Admission, Api, ApiCourier, ApiSlot, BrokerService, ClusterService, GroupFigures,
        QueueFigures, QueuesService, RoutingTables, TopicsService, UNROUTED, Unwritten,
    };
}

mod auth {
    use skein_node::auth::{
        AuthConfigError, Authenticator, Busy, Credentials, Login, LoginError, Passwords, hash_password,
        new_token,
    };
}

mod auth_recovery {
    use skein_node::auth::recovery::{INITIAL_ADMIN, ResetFile, ResetRequest, password_in, read_password};
}

mod auth_scram {
    use skein_node::auth::scram::{Answer, Challenge, Mechanism};
}

mod batch {
    use skein_node::batch::{
        Allowances, BatchError, Checked, Fields, MessageLimits, check, check_converted, check_with, cut,
        encoded_messages, messages, single, split, without_later_fields,
    };
}

mod bootstrap {
    use skein_node::bootstrap::{BootstrapError, join};
}

mod broker {
    use skein_node::broker::{
        Access, AccessCommand, AccessKey, AccessOutcome, AccessRecord, ApiToken, Backoff, BackupItem,
        BackupPiece, BackupTotals, BatchRun, Binding, Block, BlockSlice, BlockSpan, COMMITTED_OFFSETS_MAX,
        COORDINATED_BYTES_MAX, COORDINATED_GROUPS_MAX, Catalog, CatalogCommand, CatalogOutcome, CatalogQueue,
        CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, ClusterNode, Command, CommittedOffset,
        Compaction, ConnectionId, ConsumerSummary, CoordinatedGroup, Coordination, DeadLetter,
        DeadLetterInfo, DeadLetterReason, DeadLetterRoute, DeadLetterRun, DeclaredBinding, Destination,
        DropCounts, DropReason, EachMessage, EntryMeta, Event, FittedPublish, GiveUpReason, GivenUp, Group,
        GroupRecord, Growth, IMPLICIT_TOPICS, IdHash, IdsRecord, KafkaKey, KafkaProducerRecord,
        KafkaQueueRecord, KafkaStateRecord, Live, LivePart, LogTime, Loss, Losses, MemberState, MessageMeta,
        NamedBinding, Namespace, NodeAddresses, NodeCommand, NodeOutcome, Outcome, Overflow, PAGE_BLOCKS,
        PARKED_RANGES_MAX, PRODUCER_IDLE_MAX_MS, PageRecord, PartitionLook, PartitionProgress,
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

mod checkpoint {
    use skein_node::checkpoint::{
        Changing, Checkpoint, CheckpointError, CheckpointReader, Checkpoints, Staged, StoredRecord,
    };
}

mod clock {
    use skein_node::clock::{Clock, TimeSource, millis};
}

mod config {
    use skein_node::config::{
        AmqpConfig, AuthConfig, Config, ConfigError, Guest, HttpConfig, JwtConfig, KafkaConfig, Limits,
        LogConfig, NodeConfig, PeerPortError, ServiceLimits, TlsConfig, TlsMode,
    };
}

mod controller {
    use skein_node::controller::{
        Activities, LeaderBalance, LevelKeeper, LevelReconciler, MemberListReconciler, ReachableSince,
        ReplicaKeeper, ReplicaReconciler, RosterKeeper, gc_removed_replicas, introduce, let_go_of_leftovers,
        placed_at_first, reconcile_queues,
    };
}

mod datadir {
    use skein_node::datadir::{DataDir, DataDirError, NodeIdentity, Owner};
}

mod disk {
    use skein_node::disk::{
        Access, DirLock, Disk, DiskFile, FreeSpace, RealDisk, WRITE_ALIGNMENT_BYTES, is_readable_by_others,
        read_text, read_text_from, replace_secret, replace_text,
    };
}

#[cfg(feature = "fuzzing")]
mod disk_faulty {
    use skein_node::disk::faulty::{Fault, FaultyDisk};
}

mod dispatch {
    use skein_node::dispatch::{
        AddConsumerError, Claim, ConsumerId, ConsumerOptions, Credit, Delivery, Dispatcher, Expired,
        GroupCounts, GroupKey, GroupRun, GroupStart, Now, Ready, Refusal, Resumption, Returned, Rules,
        Settlements, Stored, Waiting,
    };
}

mod env {
    use skein_node::env::Env;
}

mod env_net {
    use skein_node::env::net::{ConnectionInfo, Listener, ListenerRole, Network, Socket, Tcp};
}

mod formation {
    use skein_node::formation::{FormationError, join};
}

mod free_space {
    use skein_node::free_space::{DiskState, Watched, watch};
}

#[cfg(feature = "fuzzing")]
mod fuzz {
    use skein_node::fuzz::{amqp, checkpoint, entry, kafka, record, segment, snapshot};
}

mod http {
    use skein_node::http::{HttpState, serve};
}

mod joining {
    use skein_node::joining::{JoinError, join, join_in, join_node};
}

mod listener_grpc {
    use skein_node::listener::grpc::{
        BrokerService, ClusterService, QueuesService, TopicsService, http2_streams_max, routes,
    };
}

mod log {
    use skein_node::log::{
        Damage, DamagedRecord, Done, Entry, EntryId, Inspection, KeptEntry, Log, LogFailure, LogOptions,
        LogStats, Lost, LostWrite, OpenError, Operation, Part, Parts, ReadError, RecordReport, RewriteError,
        Rewritten, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, STATE_BYTES_MAX, SegmentFault, SegmentId,
        SegmentReport, SegmentSurvey, ShardReport, ShardShare, ShardState, Stage, inspect,
    };
}

mod node {
    use skein_node::node::{Node, NodeFailure, StartError};
}

mod offsets {
    use skein_node::offsets::{OffsetRange, OffsetRuns, OffsetSet};
}

mod peer {
    use skein_node::peer::{
        Connections, Dismissal, FailureDetector, Identity, IdentityCheck, Incoming, LevelSurvey, MemberList,
        Members, NodeVersion, Peer, PeerHealth, PeerService, PeerTransport, Presence, Roster, Sightings,
        is_host_and_port, says_removed, says_too_old,
    };
}

mod peer_forward {
    use skein_node::peer::forward::{
        AllocateProducerIdsRequest, AllocateProducerIdsResponse, CallHeader, CallReceiver, CallSender,
        ChangeQueuesRequest, ChangeQueuesResponse, FRAMES_BYTES_MAX, Failure, ForwardError, ForwardHandler,
        ForwardService, Forwarder, IncomingCall, NewQueue, NodeOverviewRequest, ProposeAccessRequest,
        ProposeAccessResponse, ProposeRestoreRequest, ProposeRestoreResponse, QueueToDelete, QueueUse,
        Received, Replies, UseQueueRequest, UseQueueResponse,
    };
}

mod pki {
    use skein_node::pki::{
        Authority, CA_DAYS, CLIENT_DAYS, Certificate, Fingerprint, Host, JoinToken, NODE_DAYS, NodeName,
        PkiError, PrivateKey, PublicKey,
    };
}

mod pki_files {
    use skein_node::pki::files::{CA, CA_KEY, CLIENT_CA, NODE, NODE_KEY, read};
}

mod planted {
    use skein_node::planted::{Bug, is_planted};
}

mod program {
    use skein_node::program::{
        BackupOptions, CertificateOptions, DemoOptions, DevOptions, DumpOptions, ExportOptions,
        HealthOptions, InitOptions, ResetPasswordOptions, RunOptions, backup, certificate, demo, dev, dump,
        exit_code, export, health, init, reset_password, run,
    };
}

mod raft {
    use skein_node::raft::{
        AppendRequests, AppendResults, CommandOutcome, Comparisons, FastFailover, FollowerLag, GroupError,
        GroupFailure, GroupsParts, LeaderAnnouncement, LeaderChanges, Leadership, Led, LoadError,
        MaintenanceError, MayBeReplaced, MembershipError, NeedsSnapshot, OpenGroupsError, PageMemory,
        ProposeError, Proposed, RaftGroup, RaftGroups, ReceiveError, RegistryDeps, RepairSource, Repairs,
        Replica, ReplicaSet, SavedStates, SavedStatesError, Scrubbing, SnapshotAnswers, SnapshotPieces,
        Succession, Timers, TransferError, Transport, TransportError, UpkeepFailure,
    };
}

mod raft_codec {
    use skein_node::raft::codec::{
        Commands, DecodeError, DecodedEntry, EntryHead, KEY_BYTES_MAX, PieceEncoder, Proposed,
        decode_access_command, decode_entry, decode_record, encode_access_command, encode_entry, encode_key,
        encode_record, queue_key_prefix,
    };
}

mod raft_wire {
    use skein_node::raft::wire::{
        AppendRequest, AppendResult, LeaderStatus, ReplicaStatus, SnapshotAnswer, SnapshotBegin,
        SnapshotPiece, Standing, Standpoint, StateDigest, StoredRecord, TransferRequest, Vote, VoteRequest,
        VoteResponse,
    };
}

mod random {
    use skein_node::random::{Random, random_name, random_u64};
}

mod service {
    use skein_node::service::{
        Activities, Admission, Charge, Charged, DeliveryBudget, Effect, Error, ErrorKind, FailoverBy,
        Finished, GroupStats, NodeHandles, OpenConnection, Origin, OverBudget, Principal, Publisher,
        QueueStats, Refusal, ReplyMailbox, RequestContext, Requests, Responses, RoutingTables, Service,
        ServiceLimits, ServiceSlot, StreamLimit, UNROUTED, WriteBacklog,
    };
}

mod shard {
    use skein_node::shard::{
        Bodies, BodyError, BodyReader, ConsumerOptions, DeadLetterBatch, DeliveryHandle, FilterPredicate,
        GroupConsumer, GroupCounts, GroupUpdate, GroupUpdates, InternalClient, InternalClientError,
        JoinError, JoinMode, LeaseToken, MalformedToken, NewsReader, Outbox, OutboxItem, ReadyCounts,
        ReadyError, Resumed, RetireIf, SettleError, SettleItem, SettleKind, ShardServer, ShardServers,
        SubscribeError, Subscription, Unsettled, raise_of,
    };
}

mod shard_dead_letters {
    use skein_node::shard::dead_letters::{
        Courier, CourierError, DEAD_LETTER_BYTES_MAX, Fate, Letters, RoutedLetters, Wants,
    };
}

mod tasks {
    use skein_node::tasks::{TaskGroup, spawn, spawn_blocking, spawn_thread};
}

mod telemetry {
    use skein_node::telemetry::{
        Counted, Histogram, Metrics, TRACES, TelemetryError, TraceId, Traces, start,
    };
}

mod tls {
    use skein_node::tls::{Caller, Expiry, NodeTls, TlsConfig, TlsError, TlsMode, client_config_builder};
}

mod tls_pem {
    use skein_node::tls::pem::{PemError, certificates, private_key};
}
