//! Calls that another node serves, made through [`Remote`].

mod calls;
mod remote;

pub(crate) use self::calls::QueueCall;
pub use self::{
    calls::{
        BROWSE, CONSUME, Call, CatalogRevisionRequest, CatalogRevisionResponse, ClaimGroupRequest,
        ClaimGroupResponse, ConfirmPreparedRequest, ConfirmPreparedResponse, PUBLISH, PUBLISH_SHARES,
        READ_SHARD, READ_STREAM, ReadStreamRequest, StableOffsetRequest, StableOffsetResponse,
    },
    remote::Remote,
};
