//! The requests about consumer groups.

mod administration;
mod membership;
mod offsets;
mod share_members;

use skein_kafka::ResponseError;

pub(super) use self::{
    administration::{consumer_group_describe, delete_groups, describe_groups, list_groups},
    membership::{
        consumer_group_heartbeat, find_coordinator, heartbeat, join_group, leave_group, sync_group,
    },
    offsets::{offset_commit, offset_delete, offset_fetch, txn_offset_commit},
    share_members::{share_group_describe, share_group_heartbeat},
};

pub(super) fn code_of<T>(result: &Result<T, ResponseError>) -> i16 {
    result.as_ref().err().map_or(0, ResponseError::code)
}
