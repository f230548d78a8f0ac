//! Calls that another node serves: made through [`Remote`], and taken by the handler there.

mod calls;
mod handler;
mod remote;

pub(super) use self::{
    calls::{BROWSE, CONSUME, Call, PUBLISH, PUBLISH_SHARES, QueueCall, READ_SHARD},
    remote::Remote,
};
