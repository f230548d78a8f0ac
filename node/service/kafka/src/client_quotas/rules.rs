//! Kafka's quotas of users and client ids, as the catalog stores them, and which one applies to a client.
//!
//! They are stored like the configurations of groups, under names that no group can have. The producer rate of a named
//! user is not among them: it is that user's own quota, which holds in every protocol.

use std::collections::BTreeMap;

use skein_node_core::broker::Access;
use skein_proto::names::DEFAULT_NAMESPACE;

const KEY_PREFIX: &str = "quota\t";

/// The direction of the traffic that a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// The bytes of the batches that a client sends.
    Produce,
    /// The bytes of the batches that a client gets.
    Fetch,
}

/// Which users, or which client ids, a quota is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Selector {
    /// All of them together.
    #[default]
    Absent,
    /// Each that has no quota of its own.
    Default,
    /// One. The name has no control character.
    Named(String),
}

/// Whom a quota is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuotaEntity {
    /// The users.
    pub user: Selector,
    /// The client ids.
    pub client: Selector,
}

/// The quotas of a cluster, in bytes a second.
#[derive(Debug, Default)]
pub(super) struct Rules(pub(super) BTreeMap<(QuotaEntity, Traffic), u64>);

impl Traffic {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::Produce, Self::Fetch];

    /// Returns Kafka's name for its quota.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
        }
    }
}

impl Selector {
    fn encode(&self) -> String {
        match self {
            Self::Absent => String::new(),
            Self::Default => "*".to_owned(),
            Self::Named(name) => format!("={name}"),
        }
    }

    fn decode(text: &str) -> Self {
        match text.strip_prefix('=') {
            Some(name) => Self::Named(name.to_owned()),
            None if text.is_empty() => Self::Absent,
            None => Self::Default,
        }
    }

    /// Returns those that match a name, the most specific first.
    fn matching(name: &str) -> [Self; 3] {
        [Self::Named(name.to_owned()), Self::Default, Self::Absent]
    }
}

impl QuotaEntity {
    pub(super) fn storage_key(&self) -> String {
        format!("{KEY_PREFIX}{}\t{}", self.user.encode(), self.client.encode())
    }

    fn of_storage_key(key: &str) -> Option<Self> {
        let (user, client) = key.strip_prefix(KEY_PREFIX)?.split_once('\t')?;
        Some(Self { user: Selector::decode(user), client: Selector::decode(client) })
    }

    /// Returns the user whose own quota this is, if it is one.
    pub(super) fn owner(&self, traffic: Traffic) -> Option<&str> {
        match (&self.user, &self.client, traffic) {
            (Selector::Named(user), Selector::Absent, Traffic::Produce) => Some(user),
            _ => None,
        }
    }
}

impl Rules {
    /// Also has the users' own quotas.
    pub(super) fn of(access: &Access) -> Self {
        let mut rates = BTreeMap::new();
        for key in access.configured_groups(DEFAULT_NAMESPACE) {
            let Some((entity, values)) = QuotaEntity::of_storage_key(key).zip(access.group_config(key))
            else {
                continue;
            };
            for traffic in Traffic::ALL {
                let rate = values.get(traffic.key()).and_then(|rate| rate.parse::<u64>().ok());
                rates.extend(rate.map(|rate| ((entity.clone(), traffic), rate)));
            }
        }
        for user in access.users() {
            let entity = QuotaEntity { user: Selector::Named(user.name.clone()), client: Selector::Absent };
            rates.insert((entity, Traffic::Produce), user.quota.publish_bytes_per_s);
        }
        rates.retain(|_, rate| *rate > 0);
        Self(rates)
    }

    /// Returns the most specific quota that matches a client, in Kafka's order.
    pub(super) fn find(&self, user: &str, client_id: &str, traffic: Traffic) -> Option<(QuotaEntity, u64)> {
        if self.0.is_empty() {
            return None;
        }
        let entities = Selector::matching(user).into_iter().flat_map(|user| {
            Selector::matching(client_id).map(|client| QuotaEntity { user: user.clone(), client })
        });
        entities.map(|entity| (entity, traffic)).find_map(|key| self.0.get(&key).map(|rate| (key.0, *rate)))
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Selector::{Absent, Default, Named},
        *,
    };

    #[test]
    fn the_most_specific_quota_applies_in_kafkas_order() {
        let (ann, loader) = (|| Named("ann".to_owned()), || Named("=loader *".to_owned()));
        let order = [
            (ann(), loader()),
            (ann(), Default),
            (ann(), Absent),
            (Default, loader()),
            (Default, Default),
            (Default, Absent),
            (Absent, loader()),
            (Absent, Default),
        ];
        let mut rules = Rules::default();
        for (user, client) in order.into_iter().rev() {
            let entity = QuotaEntity { user, client };
            assert_eq!(QuotaEntity::of_storage_key(&entity.storage_key()).as_ref(), Some(&entity));
            rules.0.insert((entity.clone(), Traffic::Fetch), 5);
            assert_eq!(rules.find("ann", "=loader *", Traffic::Fetch), Some((entity, 5)));
        }
        assert_eq!(rules.find("ann", "other", Traffic::Produce), None);
        let (entity, _) = rules.find("bob", "other", Traffic::Fetch).unwrap();
        assert_eq!(entity, QuotaEntity { user: Default, client: Default });
    }
}
