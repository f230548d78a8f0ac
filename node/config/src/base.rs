//! The base settings of a node, which callers may build field by field.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use skein_node_core::broker::NodeAddresses;
use skein_node_peer::Members;
use skein_node_raft::{ScrubOptions, Timers};
use skein_proto::ids::NodeId;

/// A checked configuration, without the settings of [`NodeConfig`](crate::NodeConfig). See `deploy/node.example.toml`
/// for what each field means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Which of `members` this node is. `None` if it joins a running cluster.
    pub node: Option<NodeId>,
    /// Where other nodes and clients reach this node.
    pub advertised: NodeAddresses,
    /// The directory in which this node keeps everything.
    pub data_dir: PathBuf,
    /// Where gRPC listens: for clients and, unless they have
    /// [a listener of their own](crate::NodeConfig::listen_peer), peers.
    pub listen_grpc: SocketAddr,
    /// Where HTTP listens.
    pub listen_http: SocketAddr,
    /// The number of message shards that the cluster is formed with. It is 8 if the file has none; a
    /// [`NodeConfig`](crate::NodeConfig) that was read from such a file leaves the number to the cluster.
    pub shard_count: u32,
    /// The nodes that form the cluster; for a node that joins a running cluster, the nodes that it asks first.
    pub members: Members,
    /// Whether this node lets the cluster raise its feature level without a command.
    pub auto_raise_feature_level: bool,
    /// Limits on what clients may do.
    pub limits: Limits,
    /// The log.
    pub log: LogConfig,
    /// The timers of raft.
    pub timers: Timers,
    /// How long a stopping node waits for other nodes to take over the shards that it leads.
    pub drain: Duration,
    /// How long a new leader holds messages back for the consumers that may hold them.
    pub grace: Duration,
    /// Threads of the async runtime.
    pub threads: usize,
    /// Bytes of memory for the positions of messages that wait in queues.
    pub page_memory_bytes: u64,
    /// Whether a second process holds on to the node's memory, so that a crash closes its connections first.
    pub defer_teardown: bool,
}

/// Limits on what clients may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most bytes of batches in flight.
    pub in_flight_bytes_max: u32,
    /// The largest message, encoded, in bytes.
    pub message_bytes_max: usize,
    /// Publishes are refused while the disk has fewer free bytes than this; 0 chooses a value that suits the disk.
    pub disk_low_bytes: u64,
}

/// The log's sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogConfig {
    /// Bytes of one segment file.
    pub segment_bytes: u64,
    /// Bytes of the newest entries kept in memory.
    pub cache_bytes: usize,
    /// Whether to write past the page cache where the file system can.
    pub direct_io: bool,
    /// Bytes of the log that are kept for lagging replicas.
    pub lag_bytes_max: u64,
    /// How fast snapshots are sent to other nodes, all of them together, in bytes a second; 0 for no limit.
    pub snapshot_bytes_per_s: u64,
    /// How cold segments are checked for damage.
    pub scrubbing: ScrubOptions,
}
