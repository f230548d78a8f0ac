//! Calls that another node serves, made through [`Remote`].

mod calls;
mod remote;

pub(super) use self::{
    calls::{BROWSE, CONSUME, Call, PUBLISH, PUBLISH_SHARES, QueueCall, READ_SHARD},
    remote::Remote,
};
