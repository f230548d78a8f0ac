//! Partitioned queues: several queues under one name.

mod count;
mod expansion;
mod merge;

pub(crate) use self::merge::Merge;
pub use self::{
    count::{EXPANSIONS_MAX, PartitionCount, retry_while_count_pending},
    expansion::{Expansion, pause_after},
    merge::describe,
};
