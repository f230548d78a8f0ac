//! Partitioned queues: several queues under one name.

mod consumers;
mod count;
mod expansion;
mod merge;
mod shared_checks;

pub(crate) use self::merge::Merge;
pub use self::{
    consumers::DistinctConsumers,
    count::{EXPANSIONS_MAX, PartitionCount, retry_while_count_pending},
    expansion::{Expansion, pause_after},
    merge::describe,
};
