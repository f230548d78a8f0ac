//! Kafka's consumer groups: the leader of the shard that a group's name hashes to is its coordinator.

mod config;
mod coordinators;
mod eviction;
mod expiry;
mod lag;
mod lost_members;
mod matcher;
mod pending;
mod re2;
mod share_groups;
mod term;

pub(crate) use skein_node_service_base::kafka_config::group::ShareStart;
use skein_proto::ids::ShardId;

pub use self::{
    config::GroupConfig,
    lag::GroupLags,
    share_groups::{ShareGroups, ShareOffset, ShareTopic},
};
pub(crate) use self::{
    coordinators::Coordinators,
    lag::{EndOffsetSource, GroupProgress, ReadTopic},
    matcher::MatchResult,
    pending::size_of_offset,
    term::Term,
};

/// Stored groups are found by this, so it never changes.
pub fn shard_of(qualified: &str, shard_count: u32) -> ShardId {
    ShardId::new(1 + crc32c::crc32c(qualified.as_bytes()) % shard_count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_keeps_its_shard_across_releases() {
        // The check value of CRC-32C is 0xe3069283.
        assert_eq!([1, 8, 256].map(|count| shard_of("123456789", count).get()), [1, 4, 0x84]);
    }
}
