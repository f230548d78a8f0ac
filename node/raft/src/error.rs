//! Why a group stops, or does not start.

use skein_proto::ids::{NodeId, ShardId};

/// A group failed for good: its storage broke or it met a bug. The node must stop.
#[derive(Debug, thiserror::Error)]
#[error("shard {shard} stopped: {reason}")]
pub struct GroupFailure {
    /// The shard.
    pub shard: ShardId,
    /// openraft's reason.
    pub reason: String,
}

/// Why a group could not be started.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// openraft refuses the timers.
    #[error("the raft timers are refused: {0}")]
    Config(String),
    /// The group stopped.
    #[error(transparent)]
    Failed(#[from] GroupFailure),
    /// The group cannot be opened without an entry that no node has.
    #[error(
        "entry {index} of shard {shard} is damaged, no other node has it, and node {node} cannot start without it. \
         Replace this node: run `skein cluster replace {node}`, and start a new one with an empty data_dir, \
         --join-token and the token that the command prints"
    )]
    EntryLost {
        /// This node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
    /// The checkpoint is older than the beginning of the log, so the state cannot be made again.
    #[error(
        "the checkpoint of shard {shard} is missing or too old, what came after it is no longer in the log, and node \
         {node} knows no other node to rebuild it from. Restore the data directory. If the cluster has other nodes, \
         replace this one instead: run `skein cluster replace {node}`"
    )]
    StateLost {
        /// This node.
        node: NodeId,
        /// The shard.
        shard: ShardId,
    },
}
