//! Leader election: who leads a shard, which replicas may lead and vote, and how leadership is transferred.

pub(super) mod eligibility;
pub(super) mod leader_hints;
pub(super) mod leadership;
pub(super) mod recovery;
mod role;
pub(super) mod ticker;
pub(super) mod transfer;
