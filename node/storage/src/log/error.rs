//! The log's errors, one type per operation.

use std::{fmt, io, path::PathBuf};

use skein_proto::ids::ShardId;

use super::SegmentId;

/// Why nothing can be written any more. The first failure is the one that is reported. Nothing is retried after it,
/// because a failed fsync leaves it unknown what is on disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{operation} {} failed: {reason}; nothing more is written, restart the node", .path.display())]
pub struct LogFailure {
    /// The file or directory concerned.
    pub path: PathBuf,
    /// The operation that failed.
    pub operation: Operation,
    /// The file system's error message.
    pub reason: String,
}

/// The writer's operation that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Preparing a segment file.
    Prepare,
    /// Writing a batch.
    Write,
    /// Making a batch durable.
    Sync,
    /// Putting aside the file of a retired segment.
    Retire,
    /// Running: a callback panicked on the writer thread.
    Run,
    /// Taking another append after the log was closed.
    Append,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prepare => "preparing",
            Self::Write => "writing",
            Self::Sync => "syncing",
            Self::Retire => "retiring",
            Self::Run => "serving",
            Self::Append => "appending to",
        })
    }
}

impl LogFailure {
    pub(super) fn new(path: impl Into<PathBuf>, operation: Operation, reason: impl fmt::Display) -> Self {
        Self { path: path.into(), operation, reason: reason.to_string() }
    }
}

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The configured segment size is out of bounds.
    #[error("segments of {bytes} bytes: must be a multiple of 4096 from {min} to {max}")]
    SegmentBytes {
        /// The configured size.
        bytes: u64,
        /// The smallest allowed.
        min: u64,
        /// The largest allowed.
        max: u64,
    },
    /// Another process has the log open.
    #[error("{} is in use by another process; stop it first", .dir.display())]
    Locked {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The file system failed.
    #[error("cannot {action} {}", .path.display())]
    Io {
        /// The file or directory concerned.
        path: PathBuf,
        /// The action that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A later version of Skein wrote the segment.
    #[error("{} has format version {found}, newer than {supported}, the newest this program reads; \
    upgrade it", .path.display())]
    NewerVersion {
        /// The segment.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// The newest version this program reads.
        supported: u32,
    },
    /// The log is damaged. Nothing on disk was changed.
    #[error(
        "{} is damaged at byte {offset}: {damage}; nothing was changed. Check the disk. If the file is damaged for \
         good, replace this node: run `skein cluster replace` with its id. Never start a node on an empty directory or \
         an older copy: that could lose confirmed messages",
        .path.display()
    )]
    Damaged {
        /// The segment.
        path: PathBuf,
        /// The place in the segment, in bytes from its start.
        offset: u64,
        /// The shard whose record is damaged, if that is known.
        shard: Option<ShardId>,
        /// The kind of damage.
        damage: Damage,
    },
    /// The writer's thread could not be started, or its first segment could not be written.
    #[error(transparent)]
    Failed(#[from] LogFailure),
}

/// The kind of damage at a position in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The header of a segment that is in use cannot be read.
    #[error("the segment's header is unreadable")]
    Header,
    /// The header is that of another segment.
    #[error("the header is that of another segment")]
    Misplaced,
    /// The segment belongs to another log.
    #[error("the segment belongs to another log")]
    ForeignLog,
    /// A segment that is part of the log is missing.
    #[error("segment {number} is missing")]
    MissingSegment {
        /// The number of the missing segment.
        number: u64,
    },
    /// A batch cannot be read although a later one was written.
    #[error("batch {number} is unreadable or missing, though later ones were written")]
    Batch {
        /// The batch.
        number: u64,
    },
    /// A record with a valid checksum that contradicts the records before it.
    #[error("a record of shard {shard} at index {index} does not follow from those before it")]
    Inconsistent {
        /// Its shard.
        shard: ShardId,
        /// Its index.
        index: u64,
    },
    /// A record of a kind that this version does not know.
    #[error("record kind {kind} is unknown")]
    UnknownKind {
        /// The kind.
        kind: u8,
    },
    /// A live entry is in no segment.
    #[error("entry {index} of shard {shard} is nowhere in the log")]
    MissingEntry {
        /// Its shard.
        shard: ShardId,
        /// The first missing index.
        index: u64,
    },
}

/// Why a segment was not rewritten, or not completely.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// The caller stopped it.
    #[error("it was stopped")]
    Stopped,
    /// The segment cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log cannot be written.
    #[error(transparent)]
    Log(#[from] LogFailure),
    /// The requested parts overlap, or are not in rising order.
    #[error("the parts of entry {index} of shard {shard} contradict each other")]
    Contradiction {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
    },
}

impl RewriteError {
    /// Returns the damaged entry, if damage is the reason.
    pub fn damaged_entry(&self) -> Option<(ShardId, u64)> {
        match self {
            Self::Read(ReadError::Damaged { shard, index, .. }) => Some((*shard, *index)),
            _ => None,
        }
    }
}

/// Why entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entry lies below the shard's purge point.
    #[error("entry {index} of shard {shard} was purged; the log starts after {purged}")]
    Purged {
        /// The shard.
        shard: ShardId,
        /// The first requested index.
        index: u64,
        /// The last index that was purged.
        purged: u64,
    },
    /// The entry lies past the end: it was never written, or was truncated.
    #[error("entry {index} of shard {shard} does not exist")]
    NotFound {
        /// The shard.
        shard: ShardId,
        /// The first requested index.
        index: u64,
    },
    /// The entry was written but is damaged now: it must come from another replica.
    #[error("entry {index} of shard {shard} is damaged, in {} at byte {offset}", .path.display())]
    Damaged {
        /// The shard.
        shard: ShardId,
        /// The entry.
        index: u64,
        /// The segment.
        path: PathBuf,
        /// The place in the segment, in bytes from its start.
        offset: u64,
    },
    /// The segment is not part of the log any more, or is not sealed.
    #[error("segment {segment} is not there any more, or not sealed")]
    NoSegment {
        /// The segment.
        segment: SegmentId,
    },
    /// The file system failed.
    #[error("cannot read {}", .path.display())]
    Io {
        /// The segment.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl ReadError {
    /// Returns the damaged entry, if damage is the reason. It need not be the first requested one.
    pub fn damaged_index(&self) -> Option<u64> {
        match self {
            Self::Damaged { index, .. } => Some(*index),
            _ => None,
        }
    }
}
