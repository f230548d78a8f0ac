//! Publishing to queues, partitioned queues and topics, through any node, and the [`WritePath`] on which every protocol
//! stores messages.
//!
//! Nothing here passes the guard, so listeners do not depend on this crate.

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

mod atomic;
mod destination;
mod partitioned;
mod publish;
mod queue_writer;
mod replies;
mod session;
mod topic;
mod traffic;
mod write_path;

pub use self::{
    destination::internal_topic,
    publish::{PublishService, RoutedMessages, RunAcks, check_commit},
    queue_writer::no_key,
    replies::{Replies, ReplyAddress, ReplyMailbox},
    topic::{UNROUTED, is_not_found},
    write_path::{
        Accepted, Admitted, BatchOrigin, PendingOutcome, TracedBatch, WithinQuota, WriteCommand, WritePath,
    },
};
