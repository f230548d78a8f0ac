//! The settings of a declared queue, which follow from its arguments and from the policy that matches it.

use std::time::Duration;

use bytes::Bytes;
use skein_node_core::broker::{DeadLetterRoute, Overflow, QueueDeclaration, QueueType, Retention, Settings};
use skein_node_service_base::arguments;
use skein_proto::{
    arguments::{REJECT_PUBLISH_DLX, StreamLimits},
    limits::LONG_DELAY_MS_MAX,
    schema::node::{Arguments, value::Kind},
};

use super::queue_arguments::type_of;

/// How often a quorum queue delivers a message again, unless it is told otherwise.
const DELIVERY_LIMIT_DEFAULT: u64 = 20;

/// The highest priority that a quorum queue tells apart.
const QUORUM_PRIORITY_MAX: u8 = 31;

/// Returns the settings of a new queue.
pub(super) fn settings(declaration: QueueDeclaration) -> Settings {
    if let Some(limits) = StreamLimits::of(&declaration.arguments, &declaration.policy) {
        return stream_settings(declaration, limits);
    }
    let sources = Sources::of(&declaration);
    let is_quorum = sources.queue_type == QueueType::Quorum;
    let overflow = sources.overflow();
    let span_ms = |span_ms: u64| span_ms.clamp(1, LONG_DELAY_MS_MAX);
    let [expires_ms, policy_expires_ms] = sources.counts("expires");
    let [priority_max, _] = sources.counts("max-priority");
    Settings {
        max_deliveries: if is_quorum { sources.max_deliveries() } else { u32::MAX },
        // RabbitMQ drops messages that exceed a quorum queue's limit. Nobody relies on losing a message.
        drop_exhausted: !is_quorum,
        message_ttl_ms: sources.least("message-ttl").map(span_ms),
        expires_ms: if is_quorum { policy_expires_ms.or(expires_ms) } else { sources.least("expires") }
            .map(span_ms),
        max_messages: sources.least("max-length"),
        max_bytes: sources.least("max-length-bytes"),
        overflow,
        limits_spare_leased: true,
        dead_letter_route: sources.dead_letter_route(overflow),
        priority_max: Some(match is_quorum {
            true => QUORUM_PRIORITY_MAX,
            false => priority_max.map_or(0, |max| u8::try_from(max).unwrap_or(u8::MAX)),
        }),
        single_active_consumer: sources.values("single-active-consumer")[0] == Some(&Kind::Boolean(true)),
        declaration: Some(declaration),
        ..Settings::default()
    }
}

fn stream_settings(declaration: QueueDeclaration, limits: StreamLimits) -> Settings {
    Settings {
        retention: Retention::Limits,
        max_age_ms: limits.max_age_ms,
        max_bytes: limits.max_bytes,
        overflow: Overflow::DropOldest,
        priority_max: Some(0),
        declaration: Some(declaration),
        ..Settings::default()
    }
}

/// Returns a queue's settings under another policy; `None` if the queue is not declared, or has that policy already.
/// Only settings that differ between the two policies change, so an operator's other changes are preserved.
pub(crate) fn with_policy(current: &Settings, policy: &Bytes) -> Option<Settings> {
    let declaration = current.declaration.as_ref().filter(|declaration| declaration.policy != *policy)?;
    let before = settings(declaration.clone());
    let after = settings(QueueDeclaration { policy: policy.clone(), ..declaration.clone() });
    let mut merged = current.clone();
    if after.dead_letter_route.is_some() && after.dead_letter_route != before.dead_letter_route {
        merged.dead_letter_queue = None;
    }
    macro_rules! take_changed {
        ($($field:ident),*) => {
            $(if after.$field != before.$field {
                merged.$field = after.$field;
            })*
        };
    }
    take_changed!(
        max_deliveries,
        message_ttl_ms,
        expires_ms,
        max_age_ms,
        max_messages,
        max_bytes,
        overflow,
        dead_letter_route
    );
    // An operator may have turned it off, and a limit of 0 needs it.
    merged.limits_spare_leased |= [merged.max_messages, merged.max_bytes].contains(&Some(0));
    Some(Settings { declaration: after.declaration, ..merged })
}

/// Returns how long a consumer may hold a message; `None` if neither an argument nor the policy says.
pub(super) fn consumer_timeout(declaration: &QueueDeclaration) -> Option<Duration> {
    Sources::of(declaration).least("consumer-timeout").map(Duration::from_millis)
}

/// Returns the route of the messages that a full queue refuses, if it dead-letters them.
pub(crate) fn route_of_refused(settings: &Settings) -> Option<&DeadLetterRoute> {
    let route = settings.dead_letter_route.as_ref()?;
    Sources::of(settings.declaration.as_ref()?).dead_letters_refused().then_some(route)
}

/// A queue's arguments and its policy's definition. Keys are spelled as in policies: without `x-`.
struct Sources {
    queue_type: QueueType,
    arguments: Arguments,
    policy: Arguments,
}

impl Sources {
    fn of(declaration: &QueueDeclaration) -> Self {
        let (arguments, policy) =
            (arguments::decode(&declaration.arguments), arguments::decode(&declaration.policy));
        Self { queue_type: type_of(&arguments), arguments, policy }
    }

    fn overflow(&self) -> Overflow {
        let [argument, policy] = self.texts("overflow");
        let chosen =
            if self.queue_type == QueueType::Quorum { policy.or(argument) } else { argument.or(policy) };
        if chosen == Some(b"reject-publish".as_slice()) || self.dead_letters_refused() {
            Overflow::RejectPublish
        } else {
            Overflow::DropOldest
        }
    }

    /// As in RabbitMQ, a quorum queue takes this overflow for `drop-head`.
    fn dead_letters_refused(&self) -> bool {
        let [argument, policy] = self.texts("overflow");
        self.queue_type == QueueType::Classic && argument.or(policy) == Some(REJECT_PUBLISH_DLX.as_bytes())
    }

    /// The limit counts the deliveries after the first. A negative one is none, and yields to any other.
    fn max_deliveries(&self) -> u32 {
        let is_given = self.values("delivery-limit") != [None, None];
        let limit = if is_given { self.least("delivery-limit") } else { Some(DELIVERY_LIMIT_DEFAULT) };
        limit.and_then(|limit| u32::try_from(limit + 1).ok()).unwrap_or(u32::MAX)
    }

    fn dead_letter_route(&self, overflow: Overflow) -> Option<DeadLetterRoute> {
        let text = |key| self.texts(key).into_iter().flatten().next();
        // As in RabbitMQ, a queue that drops its oldest messages holds no dead letters either.
        let is_at_least_once = text("dead-letter-strategy") == Some(b"at-least-once".as_slice());
        Some(DeadLetterRoute {
            topic: String::from_utf8_lossy(text("dead-letter-exchange")?).into_owned(),
            key: text("dead-letter-routing-key").map(Bytes::copy_from_slice),
            hold_unroutable: is_at_least_once && overflow == Overflow::RejectPublish,
        })
    }

    fn least(&self, key: &str) -> Option<u64> {
        self.counts(key).into_iter().flatten().min()
    }

    fn counts(&self, key: &str) -> [Option<u64>; 2] {
        self.values(key).map(|value| match value {
            Some(Kind::Integer(integer)) => u64::try_from(*integer).ok(),
            _ => None,
        })
    }

    fn texts(&self, key: &str) -> [Option<&[u8]>; 2] {
        self.values(key).map(|value| match value {
            Some(Kind::Text(text)) => Some(&text[..]),
            _ => None,
        })
    }

    /// Returns the value of the argument, and that of the policy.
    fn values(&self, key: &str) -> [Option<&Kind>; 2] {
        let values = [self.arguments.values.get(&format!("x-{key}")), self.policy.values.get(key)];
        values.map(|value| value?.kind.as_ref())
    }
}
