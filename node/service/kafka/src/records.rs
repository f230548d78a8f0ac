//! Stores and reads the records of Kafka clients, for the partitions on this node.

mod compressor;
mod error;
mod fetch;
mod followers;
mod inflater;
mod intake;
mod offsets;
mod partitions;
mod plan;
mod produce;
mod search;
mod share;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use self::{
    compressor::Compressor, fetch::FetchState, followers::FollowerReads, inflater::Inflater,
    partitions::LocalPartitions,
};
pub use self::{
    error::{PartitionError, RecordFault},
    fetch::{FetchLimits, FetchService, FetchedRecords, SessionChanges, SessionPartition},
    offsets::{ListedOffset, OffsetQuery, PartitionOffsets},
    partitions::{Isolation, PartitionKey},
    plan::FetchFrom,
    produce::{ProduceService, ProduceTransaction, StoredBatch},
    share::{
        Acknowledgement, ShareFetch, ShareFetchService, ShareOutcome, SharePartition, ShareRequest,
        ShareResponse,
    },
};
use self::{
    fetch::{FetchSession, ReadAhead},
    followers::Redirects,
    share::OwnedShareSession,
};

/// The state of one connection's Fetches.
#[derive(Default)]
pub struct Fetcher {
    session: Option<FetchSession>,
    redirects: Redirects,
    read_ahead: ReadAhead,
    share_session: Option<OwnedShareSession>,
}
