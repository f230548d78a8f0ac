//! How near the state is to the limits that applications reach by running long enough. Past them, calls are refused.

use skein_proto::limits::{
    ACLS_MAX, NAMESPACES_MAX, QUEUE_GROUPS_MAX, TOPIC_BINDINGS_MAX, TOPIC_FILTER_BYTES_MAX, USER_TOKENS_MAX,
    USERS_MAX,
};

use super::{
    ApiToken, Catalog, ERASED_RANGES_MAX, GROUP_CONFIGS_MAX, OWNERS_MAX, PARKED_RANGES_MAX, QUEUE_IDS_MAX,
    QUEUE_PRODUCERS_MAX, Shard,
};

/// Producers and transactional ids make room for new ones, longest idle first. Only those used this recently count.
const RECENT_USE_MS: u64 = 3_600_000;

/// The use of one limit, by whatever comes nearest to it.
#[derive(Debug, Clone, PartialEq)]
pub struct LimitUsage {
    /// The name of the limit.
    pub limit: &'static str,
    /// The qualified name of the queue or topic, or the name of the user or namespace. Empty for the whole cluster.
    pub holder: String,
    /// From 0 to 1, or more where a quota was lowered.
    pub ratio: f64,
}

impl LimitUsage {
    /// Returns the fullest of these holders, each with its use and its limit. A limit of 0 is none.
    pub fn fullest<'a>(
        limit: &'static str,
        holders: impl IntoIterator<Item = (&'a str, u64, u64)>,
    ) -> Option<Self> {
        let limited = holders.into_iter().filter(|(.., max)| *max > 0);
        let ratios = limited.map(|(holder, used, max)| (holder, used as f64 / max as f64));
        let (holder, ratio) = ratios.max_by(|left, right| left.1.total_cmp(&right.1))?;
        Some(Self { limit, holder: holder.to_owned(), ratio })
    }

    fn of_counts<'a>(
        limit: &'static str,
        max: usize,
        counts: impl IntoIterator<Item = (&'a str, usize)>,
    ) -> Option<Self> {
        Self::fullest(limit, counts.into_iter().map(|(holder, count)| (holder, count as u64, max as u64)))
    }
}

impl Catalog {
    /// Returns the use of the catalog's limits, and of the quotas of queues.
    pub fn limit_usage(&self, now_ms: u64) -> Vec<LimitUsage> {
        let (access, topics) = (self.access(), || self.topics_after(""));
        let is_valid = |token: &&ApiToken| token.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms);
        let tokens = access.users().map(|user| (&*user.name, user.tokens.values().filter(is_valid).count()));
        let of_users = access.users().filter(|user| user.quota.queues > 0);
        let of_users =
            of_users.map(|it| (&*it.name, self.queues_owned_by(it.id).count() as u64, it.quota.queues));
        let of_namespaces = access.namespaces().filter(|namespace| namespace.quota.queues > 0);
        let of_namespaces =
            of_namespaces.map(|it| (&*it.name, self.queue_count_in(&it.name), it.quota.queues));
        let all = [
            LimitUsage::of_counts("users", USERS_MAX, [("", access.users().count())]),
            LimitUsage::of_counts("namespaces", NAMESPACES_MAX, [("", access.namespaces().count())]),
            LimitUsage::of_counts("acls", ACLS_MAX, [("", access.all_acls().count())]),
            LimitUsage::of_counts(
                "kafka_configurations",
                GROUP_CONFIGS_MAX,
                [("", access.group_config_count())],
            ),
            LimitUsage::of_counts("user_tokens", USER_TOKENS_MAX, tokens),
            LimitUsage::of_counts(
                "topic_bindings",
                TOPIC_BINDINGS_MAX,
                topics().map(|it| (&*it.name, it.bindings.len())),
            ),
            LimitUsage::of_counts(
                "topic_binding_bytes",
                TOPIC_FILTER_BYTES_MAX,
                topics().map(|topic| (&*topic.name, topic.binding_bytes())),
            ),
            LimitUsage::fullest("user_queues", of_users),
            LimitUsage::fullest("namespace_queues", of_namespaces),
        ];
        all.into_iter().flatten().collect()
    }
}

impl Shard {
    /// Returns the use of the limits of its queues and transactions.
    pub fn limit_usage(&self) -> Vec<LimitUsage> {
        let since_ms = self.elapsed_ms().saturating_sub(RECENT_USE_MS);
        let producers = self.queues().map(|queue| (queue.name(), queue.producers_used_since(since_ms)));
        let parked = self
            .queues()
            .flat_map(|queue| queue.groups().map(|group| (queue.name(), group.parked_range_count())));
        let all = [
            LimitUsage::of_counts(
                "queue_groups",
                QUEUE_GROUPS_MAX,
                self.queues().map(|it| (it.name(), it.groups().len())),
            ),
            LimitUsage::of_counts(
                "queue_message_ids",
                QUEUE_IDS_MAX,
                self.queues().map(|it| (it.name(), it.id_count())),
            ),
            LimitUsage::of_counts("queue_producers", QUEUE_PRODUCERS_MAX, producers),
            LimitUsage::of_counts(
                "transactional_ids",
                OWNERS_MAX,
                [("", self.home().count_used_since(since_ms))],
            ),
            LimitUsage::of_counts("parked_ranges", PARKED_RANGES_MAX, parked),
            LimitUsage::of_counts(
                "erased_ranges",
                ERASED_RANGES_MAX,
                self.queues().map(|it| (it.name(), it.erased().range_count())),
            ),
        ];
        all.into_iter().flatten().collect()
    }
}
