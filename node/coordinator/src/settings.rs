//! The coordinator's timeouts and limits.

/// The most that a group's stored state takes, so that it fits one entry of the log.
pub const GROUP_BYTES_MAX: usize = 2 << 20;

/// The longest qualified group name, member id, instance id, rack, protocol name or regular expression. Streams makes
/// group ids from topic names, and applications list topics in expressions, so this is well above a topic's 249.
pub const NAME_BYTES_MAX: usize = 1024;

/// The settings of a [`Coordinator`](crate::Coordinator). The defaults are Kafka's unless they say otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// How long an empty classic group waits for more members after each that joins. Kafka waits 3 s. Consumers
    /// of librdkafka that start together can join 1 s apart.
    pub initial_rebalance_delay_ms: u64,
    /// The least session timeout that a classic member may ask for. Kafka's is 6 s.
    pub session_timeout_min_ms: u64,
    /// The greatest.
    pub session_timeout_max_ms: u64,
    /// Longer rebalance timeouts are cut to this, which is the most that librdkafka allows.
    pub rebalance_timeout_max_ms: u64,
    /// The session timeout of KIP-848 members.
    pub consumer_session_timeout_ms: u64,
    /// Their heartbeat interval in a stable group, and so how long a change may go unnoticed. Kafka's is 5 s.
    pub consumer_heartbeat_interval_ms: u64,
    /// The interval of a member that waits for partitions or revokes some. librdkafka also takes it as the timeout of
    /// the next heartbeat, so it must leave time to replicate a store.
    pub reconciling_heartbeat_interval_ms: u64,
    /// The most members of a group, and also the most ids that it has handed out and that have not joined yet.
    pub members_max: usize,
    /// The most groups.
    pub groups_max: usize,
    /// The most bytes of all groups' states.
    pub bytes_max: usize,
}

/// What applies to one request and its group, beyond the [`Settings`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOptions {
    /// The ConsumerGroupHeartbeat stands for a ShareGroupHeartbeat, whose fields are a subset of its own.
    pub is_share: bool,
    /// Classic and KIP-848 members may be in the group together. Like `is_share`, this needs feature level 10.
    pub may_mix_protocols: bool,
    /// Replaces [`Settings::consumer_session_timeout_ms`].
    pub session_timeout_ms: Option<u64>,
    /// Replaces [`Settings::consumer_heartbeat_interval_ms`].
    pub heartbeat_interval_ms: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            initial_rebalance_delay_ms: 1_500,
            session_timeout_min_ms: 1_000,
            session_timeout_max_ms: 1_800_000,
            rebalance_timeout_max_ms: 86_400_000,
            consumer_session_timeout_ms: 45_000,
            consumer_heartbeat_interval_ms: 1_500,
            reconciling_heartbeat_interval_ms: 500,
            members_max: 4_000,
            groups_max: 10_000,
            bytes_max: 64 << 20,
        }
    }
}
