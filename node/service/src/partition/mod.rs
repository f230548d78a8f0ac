//! Partitioned queues: several queues under one name.

mod count;
mod expansion;
mod merge;

pub(super) use self::{
    count::{EXPANSIONS_MAX, PartitionCount, retry_while_count_pending},
    expansion::{Expansion, pause_after},
    merge::{Merge, describe},
};
