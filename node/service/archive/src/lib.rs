//! The archive: a bucket or a folder as one more replica of every shard (docs/decisions/0052).
//!
//! | module | job |
//! |---|---|
//! | [`archiver`] | a node's part as a whole: its tasks, its calls and its metrics |
//! | [`coordinator`] | on the catalog's leader, takes a cut every few seconds |
//! | [`participant`] | on each node, holds the shards that it leads, and uploads their entries |
//! | [`bases`] | uploads a shard's checkpoint and its live messages |
//! | [`offload`], [`cold`] | upload the messages that leave the disks, and read them back |
//! | [`collector`] | deletes what no cut of the window needs |
//! | [`restore`], [`mod@verify`] | rebuild the shards at a cut, and check all objects, without a cluster |
//! | [`standby`], [`reports`] | on a standby's node, follow the cuts and report on that |
//! | [`promotion`], [`fence`] | hand the cluster to a standby, and stop the former primary |
//! | [`history`] | finds cuts, and the purges and deletions in them |
//! | [`store`], [`buckets`] | sealed objects in S3 or a folder |
//! | [`mod@format`], [`seal`], [`calls`] | the stored messages, their encryption, and the calls between nodes |
//!
//! Nearly every error is only shown to an operator, and the work is repeated. So errors are chains of sentences, and
//! [`Unreadable`] is the one kind that callers tell apart.

#![allow(
    missing_docs,
    reason = "only the node uses this crate, so its items are documented like private ones"
)]

mod archiver;
mod bases;
mod buckets;
mod calls;
mod cold;
mod collector;
mod coordinator;
mod fence;
mod format;
pub mod fuzz;
mod history;
mod offload;
mod participant;
mod promotion;
mod reports;
mod restore;
mod seal;
mod standby;
mod store;
mod verify;

pub use self::{
    archiver::{Archiver, NodeArchive},
    calls::ArchiveRequest,
    fence::has_successor,
    format::{Cut, Report},
    history::{History, QueueRemoval},
    promotion::{Promoted, PromotionMode, promote},
    reports::standby_reports,
    restore::{Restored, Target},
    standby::{Standby, StandbyNode},
    store::{Store, Unreadable},
    verify::{Verification, verify},
};
