//! Defines queues with additional guarantees: their settings, their messages' options, and how they are consumed so
//! that a violation would show. `checks` judges whether the guarantees were met.

use std::{fmt, time::Duration};

use rand::{RngExt as _, rngs::SmallRng};
use skein_client::{Message, QueueSettings, Retention};

use crate::{history::SettlementKind, stamp::Identity, workload::Plan};

/// The only group that reads such a queue.
const GROUP: &str = "work";

/// How many keys messages have, in a queue that is ordered by key.
const KEYS: u64 = 8;

/// One message in this many fails whenever it is delivered.
const FAILS_ONE_IN: u64 = 10;

/// One failing message in this many is rejected; the others are nacked.
const REJECTED_ONE_IN: u64 = 3;

/// How often a message is delivered before it is dead-lettered.
pub(crate) const DELIVERIES_MAX: u32 = 3;

/// How long ids are remembered: longer than any run.
const DEDUP_WINDOW: Duration = Duration::from_secs(3_600);

/// A consumer pauses after one message in this many, so that others have to wait. This is rare enough to keep up.
const BREAK_ONE_IN: u64 = 200;

/// How long after its expiry a message may still arrive, because it was already in flight.
pub const ON_ITS_WAY: Duration = Duration::from_secs(1);

/// A guarantee of a queue, in addition to those of every queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// No message is delivered before it is due, nor after it expires and becomes a dead letter.
    Timed,
    /// A message that fails too often, or is rejected, becomes a dead letter exactly once, and is not lost.
    GivenUp,
    /// Messages of a key are handled one at a time, in their order.
    Keyed,
    /// A message is stored once, however many producers publish it.
    Ids,
    /// Of the waiting messages, the one with the highest priority is delivered first.
    Urgent,
    /// After a seek, a group continues from its new position.
    Moved,
}

/// A message's delivery options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MessageOptions {
    /// How long its delivery is delayed.
    pub delay: Option<Duration>,
    /// How long it may wait for a consumer, from when it is due, before it expires.
    pub ttl: Option<Duration>,
    /// Its priority; 9 is the highest.
    pub priority: u8,
    /// Its key.
    pub key: Option<u64>,
}

/// The former name of [`MessageOptions`].
#[deprecated(note = "use `MessageOptions`")]
pub type Wishes = MessageOptions;

/// How a consumer handles a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handling {
    /// How the consumer settles the message instead of acking it, on every delivery.
    pub fails: Option<SettlementKind>,
    /// The consumer's pause afterwards, if any.
    pub pause: Option<Pause>,
}

/// A pause of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pause {
    /// How long it lasts.
    pub lasts: Duration,
    /// Whether the consumer unsubscribes for the pause, so that it has no unacked messages meanwhile.
    pub leaves: bool,
}

impl Rule {
    /// All rules.
    pub const ALL: [Self; 6] =
        [Self::Timed, Self::GivenUp, Self::Keyed, Self::Ids, Self::Urgent, Self::Moved];

    /// Returns the queue that has this guarantee.
    #[must_use]
    pub const fn queue(self) -> &'static str {
        match self {
            Self::Timed => "reminders",
            Self::GivenUp => "payments",
            Self::Keyed => "accounts",
            Self::Ids => "events",
            Self::Urgent => "alarms",
            Self::Moved => "prices",
        }
    }

    /// Returns the dead-letter queue of this rule's queue.
    #[must_use]
    pub const fn dead_letter_queue(self) -> Option<&'static str> {
        match self {
            Self::Timed => Some("reminders-missed"),
            Self::GivenUp => Some("payments-failed"),
            Self::Keyed | Self::Ids | Self::Urgent | Self::Moved => None,
        }
    }

    /// Returns the settings of this rule's queue.
    #[must_use]
    pub fn settings(self) -> QueueSettings {
        let dead_letter_queue = self.dead_letter_queue().map(str::to_owned);
        let settings = QueueSettings { dead_letter_queue, ..QueueSettings::default() };
        match self {
            Self::GivenUp => QueueSettings { max_deliveries: Some(DELIVERIES_MAX), ..settings },
            Self::Keyed => QueueSettings { order_by_key: true, ..settings },
            Self::Ids => QueueSettings { dedup_window: Some(DEDUP_WINDOW), ..settings },
            Self::Moved => QueueSettings { retention: Retention::Limits, ..settings },
            Self::Timed | Self::Urgent => settings,
        }
    }

    /// Returns the publishers and consumers of this rule's queue: about 50 messages a second, which is little enough to
    /// judge besides everything else.
    #[must_use]
    pub fn plan(self) -> Plan {
        let (producers, consumers) = match self {
            // When the only consumer pauses, messages wait.
            Self::Timed | Self::Urgent => (1, 1),
            Self::Ids => (2, 2),
            Self::GivenUp | Self::Keyed | Self::Moved => (1, 3),
        };
        Plan {
            queues: vec![self.queue().to_owned()],
            rule: Some(self),
            producers,
            groups: vec![GROUP.to_owned()],
            // A group that never acks would dead-letter every message that has a time to live.
            keeps: self.dead_letter_queue().is_none(),
            consumers,
            burst_messages: 1,
            ..Plan::default()
        }
    }

    /// Returns how many unacked messages a consumer may have, if that is limited.
    #[must_use]
    pub const fn credit_messages(self) -> Option<u32> {
        match self {
            // A prefetched message had the highest priority when it was sent, which may be long ago.
            Self::Urgent => Some(1),
            Self::Timed | Self::GivenUp | Self::Keyed | Self::Ids | Self::Moved => None,
        }
    }

    /// Whether all producers publish the same messages.
    #[must_use]
    pub const fn shares_messages(self) -> bool {
        matches!(self, Self::Ids)
    }

    /// Whether a consumer gets messages in the order in which they were published, as long as none is redelivered.
    #[must_use]
    pub const fn keeps_order(self) -> bool {
        match self {
            Self::Timed | Self::Keyed | Self::Urgent => false,
            Self::GivenUp | Self::Ids | Self::Moved => true,
        }
    }

    /// Draws a message's delivery options.
    pub fn wishes(self, identity: &Identity, random: &mut SmallRng) -> MessageOptions {
        let plain = MessageOptions::default();
        let millis = |random: &mut SmallRng, range| Some(Duration::from_millis(random.random_range(range)));
        match self {
            Self::Timed => match random.random_range(0..10) {
                0..4 => plain,
                4..7 => MessageOptions { delay: millis(random, 50..2_000), ..plain },
                7..9 => MessageOptions { ttl: millis(random, 100..800), ..plain },
                _ => MessageOptions {
                    delay: millis(random, 50..2_000),
                    ttl: millis(random, 100..800),
                    ..plain
                },
            },
            Self::Keyed => MessageOptions { key: Some(identity.uuid % KEYS), ..plain },
            Self::Urgent => MessageOptions { priority: random.random_range(0..10), ..plain },
            Self::GivenUp | Self::Ids | Self::Moved => plain,
        }
    }

    /// Returns the message as its publisher sends it, with its delivery options.
    #[must_use]
    pub fn dress(self, message: Message, identity: &Identity, wishes: &MessageOptions) -> Message {
        let mut message = message.priority(wishes.priority);
        if let Some(delay) = wishes.delay {
            message = message.delay(delay);
        }
        if let Some(ttl) = wishes.ttl {
            message = message.ttl(ttl);
        }
        if let Some(key) = wishes.key {
            message = message.key(format!("key-{key}"));
        }
        if self == Self::Ids {
            message = message.message_id(format!("{:016x}", identity.uuid));
        }
        message
    }

    /// Returns how a consumer handles a message.
    #[must_use]
    pub fn handling(self, identity: &Identity) -> Handling {
        self.handling_with_breaks(identity, BREAK_ONE_IN)
    }

    pub(crate) fn handling_with_breaks(self, identity: &Identity, break_one_in: u64) -> Handling {
        // This depends on the message alone, so that it fails at every consumer.
        let fails = self == Self::GivenUp && identity.uuid.is_multiple_of(FAILS_ONE_IN);
        let is_rejected = identity.sequence.is_multiple_of(REJECTED_ONE_IN);
        let kind = if is_rejected { SettlementKind::Reject } else { SettlementKind::Nack };
        let breaks = (identity.uuid / FAILS_ONE_IN).is_multiple_of(break_one_in);
        let pause = match self {
            Self::Timed => Some(Pause { lasts: Duration::from_secs(3), leaves: true }),
            Self::Urgent => Some(Pause { lasts: Duration::from_millis(500), leaves: false }),
            Self::Keyed => Some(Pause { lasts: Duration::from_millis(300), leaves: true }),
            Self::GivenUp | Self::Ids | Self::Moved => None,
        };
        Handling { fails: fails.then_some(kind), pause: pause.filter(|_| breaks) }
    }
}

impl fmt::Display for MessageOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { delay, ttl, priority, key } = self;
        if let Some(delay) = delay {
            write!(f, ", in {delay:?}")?;
        }
        if let Some(ttl) = ttl {
            write!(f, ", for {ttl:?}")?;
        }
        if *priority > 0 {
            write!(f, ", priority {priority}")?;
        }
        key.map_or(Ok(()), |key| write!(f, ", key {key}"))
    }
}
