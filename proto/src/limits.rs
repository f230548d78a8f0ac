//! Every maximum that both ends of a connection must agree on, and the reason for its value.

/// The largest message that a node accepts, encoded, in bytes. A node's configuration can change it.
pub const MESSAGE_BYTES_MAX_DEFAULT: usize = 1 << 20;

/// The largest message that a node can be configured to take: it must fit a batch.
pub const MESSAGE_BYTES_MAX_CEILING: usize = BATCH_BYTES_MAX / 2;

/// The largest body of a large message, in bytes: RabbitMQ's default. Large messages need feature level 4.
pub const LARGE_BODY_BYTES_MAX: usize = 16 << 20;

/// The largest message at feature level 4, encoded, in bytes: the largest body, and room for a frame of AMQP properties
/// with what the other fields repeat of them. A message above [`BATCH_BYTES_MAX`] is alone in its batch.
pub const LARGE_MESSAGE_BYTES_MAX: usize = LARGE_BODY_BYTES_MAX + (1 << 20);

/// The largest batch that holds one large message, encoded, in bytes. It has room for what a dead letter gains.
pub const LARGE_BATCH_BYTES_MAX: usize = LARGE_MESSAGE_BYTES_MAX + (1 << 20);

/// The largest gRPC message that nodes and clients with feature level 4 decode: a large batch, and an ordinary one.
pub const LARGE_GRPC_MESSAGE_BYTES_MAX: usize = LARGE_BATCH_BYTES_MAX + GRPC_MESSAGE_BYTES_MAX;

/// The largest batch, encoded, in bytes. Larger ones gain nothing: an entry of 1 MiB already amortises its fsync.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// The most messages in a batch. Bounds the work of decoding one.
pub const BATCH_MESSAGES_MAX: usize = 16_384;

/// The largest gRPC message that nodes and clients decode. A batch plus room for the fields around it.
pub const GRPC_MESSAGE_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX;

/// The largest response that a node sends to a client, encoded, in bytes: what gRPC libraries accept by default.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The longest name of a queue, topic, group, namespace or user, in bytes: AMQP's limit.
pub const NAME_BYTES_MAX: usize = 255;

/// The most unconfirmed batches of a producer. A node remembers this many outcomes for each producer.
pub const PRODUCER_BATCHES_IN_FLIGHT_MAX: usize = 64;

/// How many settlements of one stream may wait for their answer, whatever their size, before backpressure sets in.
pub const SETTLES_IN_FLIGHT_MAX: usize = 256;

/// The most ranges of messages that a consumer resumes. Each is a range of messages that it holds; only unusual
/// patterns of acks lead to more than a few hundred.
pub const RESUME_RANGES_MAX: usize = 65_536;

/// The error that a consumer reports for a message is cut off after this many bytes.
pub const ERROR_BYTES_MAX: usize = 1_024;

/// The most encoded bytes of the annotations that consumers add to a message.
pub const ANNOTATIONS_BYTES_MAX: usize = 4 << 10;

/// The most parts of one settlement: ranges of offsets, or lease tokens.
pub const SETTLE_RANGES_MAX: usize = 16_384;

/// The most messages a consumer may hold unsettled. Bounds what a node keeps for a consumer that does not read.
pub const CREDIT_MESSAGES_MAX: u32 = 1 << 17;

/// The most consumers of one group, waiting `Receive` calls included. Bounds memory only: the work for a message does
/// not depend on their number.
pub const GROUP_CONSUMERS_MAX: usize = 32_768;

/// The most consumers that the description of a group lists. With the longest names, they fit a response.
pub const GROUP_CONSUMERS_LISTED_MAX: usize = 10_000;

/// The most groups of one queue.
pub const QUEUE_GROUPS_MAX: usize = 1_024;

/// The longest lease, and the longest delay of a returned message, in milliseconds: one day.
pub const SETTLE_DURATION_MS_MAX: u32 = 24 * 60 * 60 * 1_000;

/// The most extra keys of a message: AMQP's CC and BCC. Each is matched with the bindings of every topic on its way.
pub const EXTRA_KEYS_MAX: usize = 1_000;

/// The highest priority of a message.
pub const PRIORITY_MAX: u8 = 9;

/// The largest share of deliveries that a queue can give to less urgent messages, in percent.
pub const LOWER_PRIORITY_PERCENT_MAX: u32 = 50;

/// The longest time that a message can be delayed or can wait, in milliseconds: one year.
pub const DELAY_MS_MAX: u64 = 366 * 24 * 60 * 60 * 1_000;

/// The longest delay and time to live of messages from AMQP and of declared queues, in milliseconds: RabbitMQ's ten
/// years.
pub const LONG_DELAY_MS_MAX: u64 = 10 * 365 * 24 * 60 * 60 * 1_000;

/// How long a message stays parked by default, in milliseconds: a week, which outlasts a long weekend. Stored settings
/// leave this value out, so it cannot change.
pub const PARK_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1_000;

/// How long a tombstone stays in a queue with compaction by default, in milliseconds: a day, as in Kafka.
pub const TOMBSTONE_MS_DEFAULT: u64 = 24 * 60 * 60 * 1_000;

/// The flow-control window of one gRPC stream, in bytes: two of the largest messages, so that one can be in flight
/// while the other is read.
pub const STREAM_WINDOW_BYTES: u32 = 2 * GRPC_MESSAGE_BYTES_MAX as u32;

/// The flow-control window of one connection, in bytes. Larger than a stream's, so that one stalled stream does not
/// stop the others.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// The largest HTTP/2 frame that a node accepts, in bytes. A batch in a few large frames costs fewer reads and copies
/// than in frames of the default 16 KiB.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;

const _: () = assert!(MESSAGE_BYTES_MAX_DEFAULT <= MESSAGE_BYTES_MAX_CEILING);
// Beside its name, a listed consumer has an address and two numbers.
const _: () = assert!(GROUP_CONSUMERS_LISTED_MAX * (NAME_BYTES_MAX + 100) < RESPONSE_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX < GRPC_MESSAGE_BYTES_MAX);

/// Whether a queue, topic, group or namespace may have this name: 1 to [`NAME_BYTES_MAX`] bytes without control
/// characters. Below feature level 3, it must also be [plain](crate::names::is_plain).
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// The most bytes of filters in the bindings of one topic, counting 16 more for each binding.
pub const TOPIC_FILTER_BYTES_MAX: usize = 2 << 20;

/// The most queues that one call publishes to. They are all in one shard, and their batches in one entry of its log.
pub const ATOMIC_QUEUES_MAX: usize = 16;

/// The former name of [`ATOMIC_QUEUES_MAX`].
#[deprecated(since = "0.2.0", note = "use `ATOMIC_QUEUES_MAX`")]
pub const TOGETHER_QUEUES_MAX: usize = ATOMIC_QUEUES_MAX;

/// The most partitions of a queue. Each partition is a queue; a few times the number of processors is enough.
pub const PARTITIONS_MAX: u32 = 4_096;

/// A partitioned queue reserves the names of this many partitions, even if it has fewer. Stored logs depend on the
/// number. It is also the most partitions below feature level 9.
#[doc(hidden)]
pub const PARTITIONS_RESERVED: u32 = 256;

/// The most voters of a shard: every write waits for a quorum of them. So it is also the most nodes that form a
/// cluster, and the most members below feature level 9, where all of them vote in the catalog.
pub const CLUSTER_NODES_MAX: usize = 7;

/// The most members of a cluster, from feature level 9 on. Every member monitors every other.
pub const CLUSTER_MEMBERS_MAX: usize = 64;

/// The most message shards of a cluster. Every node runs a Raft instance for each.
pub const SHARDS_MAX: u32 = 256;

/// The number of replicas of a shard, if the cluster has that many nodes. Clusters can change it. The catalog has a
/// replica on each node.
pub const SHARD_REPLICAS_DEFAULT: u32 = 3;

/// The longest address of a node, and the longest name of its data directory, in bytes.
pub const NODE_TEXT_BYTES_MAX: usize = 300;

/// The most bindings of one topic.
pub const TOPIC_BINDINGS_MAX: usize = 10_000;

/// The most users of a cluster. Each change of a user may copy the map of all.
pub const USERS_MAX: usize = 10_000;

/// The most namespaces of a cluster, the default one included. One response lists them all.
pub const NAMESPACES_MAX: usize = 1_000;

/// The most API tokens of one user that have not expired. A login compares its token with each.
pub const USER_TOKENS_MAX: usize = 100;

/// The most ACLs of a cluster. Kafka lists them in one response, of about 12 MB with the longest names.
pub const ACLS_MAX: usize = 20_000;

/// The most ACLs that one call adds and removes: they fit one Raft entry.
pub const ACL_CHANGES_MAX: usize = 1_000;

/// The most JWT subjects of one user: enough for one service in each of many namespaces of Kubernetes.
pub const USER_JWT_SUBJECTS_MAX: usize = 100;

/// The most patterns in each list of one permission. A call is checked against each.
pub const PERMISSION_PATTERNS_MAX: usize = 100;

/// The most bytes of one user's permissions, counting 8 more for each namespace and pattern: a few patterns in every
/// namespace, or the largest permission three times.
pub const USER_PERMISSION_BYTES_MAX: usize = 256 << 10;

/// The longest password, in bytes: far more than a passphrase, and little enough for a header.
pub const PASSWORD_BYTES_MAX: usize = 1_024;

// Beside its name, a token or a namespace has at most six numbers.
const _: () =
    assert!(USER_PERMISSION_BYTES_MAX + USER_TOKENS_MAX * (NAME_BYTES_MAX + 100) < RESPONSE_BYTES_MAX / 2);
const _: () = assert!(NAMESPACES_MAX * (NAME_BYTES_MAX + 100) < RESPONSE_BYTES_MAX / 2);

/// Whether a user may have this name: a [valid name](is_valid_name) without a colon, which ends the name in Basic
/// authentication.
#[must_use]
pub fn is_valid_user_name(name: &str) -> bool {
    is_valid_name(name) && !name.contains(':')
}
