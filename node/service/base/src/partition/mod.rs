//! Partitioned queues: several queues under one name.

mod consumers;
mod count;
mod expansion;
mod merge;
mod shared_checks;

pub(crate) use self::merge::Merge;
use futures::{StreamExt as _, stream};

pub use self::{
    consumers::DistinctConsumers,
    count::{EXPANSIONS_MAX, PartitionCount, retry_while_count_pending},
    expansion::{Expansion, pause_after},
    merge::describe,
};
use crate::resolver::PARTITIONS_AT_ONCE;

/// Runs one call for each partition, and returns their results in order. Thousands at once would flood the peers.
pub async fn ask_each<F: Future>(calls: Vec<F>) -> Vec<F::Output> {
    stream::iter(calls).buffered(PARTITIONS_AT_ONCE).collect().await
}
