//! The settings that need feature level 4. [`QueueSettings`](super::QueueSettings) cannot get further fields.

use bytes::Bytes;
use skein_proto::broker;

/// Where the messages go that a queue gives up. The topic need not exist yet, and may lead back to the same queue.
///
/// ```
/// # use skein_client::DeadLetterRoute;
/// let route = DeadLetterRoute::new("dead").key("orders").hold_unroutable();
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterRoute {
    /// The topic. Empty: the queue that the key names.
    pub topic: String,
    /// The key that dead letters get; `None` if they keep their keys.
    pub key: Option<Bytes>,
    /// Whether dead letters that the route leads nowhere are kept until it does. Otherwise they are dropped.
    pub hold_unroutable: bool,
}

/// Each setting as far as it is named. An inner `None` is the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ExtraSettings {
    pub(crate) dead_letter_route: Option<Option<DeadLetterRoute>>,
    pub(crate) priority_max: Option<Option<u8>>,
    pub(crate) limits_spare_leased: Option<bool>,
}

impl DeadLetterRoute {
    /// Routes dead letters through this topic, by their own keys.
    #[must_use]
    pub fn new(topic: impl Into<String>) -> Self {
        Self { topic: topic.into(), key: None, hold_unroutable: false }
    }

    /// Gives dead letters this key.
    #[must_use]
    pub fn key(self, key: impl Into<Bytes>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Keeps dead letters that the route leads nowhere, until it does.
    #[must_use]
    pub fn hold_unroutable(self) -> Self {
        Self { hold_unroutable: true, ..self }
    }
}

impl ExtraSettings {
    /// For the error of a cluster that does not have them.
    pub(crate) const NAMES: &str = "dead-letter routes, priority_max and limits_spare_leased";

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Sets the named settings, and returns the names of their fields.
    pub(crate) fn add_to(self, wire: &mut broker::QueueSettings) -> Vec<String> {
        let named = [
            ("dead_letter_route", self.dead_letter_route.is_some()),
            ("priority_max", self.priority_max.is_some()),
            ("limits_spare_leased", self.limits_spare_leased.is_some()),
        ];
        wire.dead_letter_route = self.dead_letter_route.flatten().map(Into::into);
        wire.priority_max = self.priority_max.flatten().map(u32::from);
        wire.limits_spare_leased = self.limits_spare_leased.unwrap_or_default();
        named.into_iter().filter(|(_, is_named)| *is_named).map(|(field, _)| field.to_owned()).collect()
    }
}

impl From<DeadLetterRoute> for broker::DeadLetterRoute {
    fn from(DeadLetterRoute { topic, key, hold_unroutable }: DeadLetterRoute) -> Self {
        Self { topic, key, hold_unroutable }
    }
}

impl From<broker::DeadLetterRoute> for DeadLetterRoute {
    fn from(broker::DeadLetterRoute { topic, key, hold_unroutable }: broker::DeadLetterRoute) -> Self {
        Self { topic, key, hold_unroutable }
    }
}
