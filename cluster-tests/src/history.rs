//! The history of a run: every call as invoke and return on one monotonic clock, every delivery, and every fault. This
//! is only data; the checks read it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use crate::{
    rules::{MessageOptions, Rule},
    stamp::{Garbled, Identity},
};

/// Time since the run began, on the harness's monotonic clock.
pub type Moment = Duration;

/// How long the effects of a disturbance may last: reconnects, withheld messages, leaders that move back.
pub const DISTURBANCE_LASTS: Duration = Duration::from_secs(5);

/// After a clock was skewed, the cluster's time may be wrong for this long. The clock is corrected within seconds, but
/// the cluster's time never goes back: it is frozen until real time catches up.
pub const CLOCKS_WRONG_LAST: Duration = Duration::from_secs(30);

/// A whole run.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Publishes, in the order in which they were invoked.
    pub publishes: Vec<Publish>,
    /// Deliveries, in the order in which they were received.
    pub deliveries: Vec<Delivery>,
    /// Settlements, in the order in which they were invoked.
    pub settlements: Vec<Settlement>,
    /// Seeks of groups, in the order in which they were invoked.
    pub seeks: Vec<Seek>,
    /// The leaders' views of each queue, after all activity had stopped.
    pub views: Vec<View>,
    /// Each node's counts, after all activity had stopped.
    pub counts: Vec<Counts>,
    /// Events after which connections break and leaders change.
    pub disturbances: Vec<FaultEvent>,
    /// When nodes' clocks were skewed.
    pub clocks_set: Vec<Moment>,
    /// The additional guarantees of queues.
    pub rules: BTreeMap<String, Rule>,
    /// Groups that read their queue from its first message to its last.
    pub readers: BTreeSet<Reader>,
    /// Queues that retain every message, since one of their groups never acks.
    pub kept: BTreeSet<String>,
    /// The dead-letter queue of each queue that has one.
    pub dead_letter_queues: BTreeMap<String, String>,
    /// The duration of a consumer's lease on a message.
    pub lease: Duration,
    /// Faults that must happen for the run to pass.
    pub faults_required: BTreeSet<&'static str>,
    /// Faults that happened.
    pub faults_done: BTreeSet<&'static str>,
    /// The reasons why the run could not be completed, if any.
    pub unfinished: Vec<String>,
}

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome<T> {
    /// It took effect.
    Ok(T),
    /// It provably did not take effect, and never will.
    Failed(String),
    /// It may have taken effect, or may yet.
    Unknown(String),
}

/// One message handed to a producer.
#[derive(Debug, Clone)]
pub struct Publish {
    /// The message.
    pub identity: Identity,
    /// Its delivery options.
    pub wishes: MessageOptions,
    /// When the call began.
    pub invoked: Moment,
    /// When it ended, if it did.
    pub returned: Option<Moment>,
    /// The offset, if it was confirmed.
    pub outcome: Outcome<u64>,
}

/// A consumer group of a queue.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reader {
    /// The queue it reads.
    pub queue: String,
    /// Its name.
    pub group: String,
}

/// One message handed to a consumer.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The group it was delivered to.
    pub reader: Reader,
    /// The consumer, numbered by the harness.
    pub consumer: u64,
    /// The message's offset in the queue.
    pub offset: u64,
    /// 1 when delivered for the first time.
    pub attempt: u32,
    /// The identity that is stamped in its body.
    pub identity: Result<Identity, Garbled>,
    /// When the consumer got it.
    pub received: Moment,
}

/// The kind of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettlementKind {
    /// The message is done.
    Ack,
    /// The message should be delivered again.
    Nack,
    /// The message is dead, and should never be delivered again.
    Reject,
}

/// One ack, nack or rejection of one message.
#[derive(Debug, Clone)]
pub struct Settlement {
    /// The group.
    pub reader: Reader,
    /// The consumer, numbered by the harness.
    pub consumer: u64,
    /// The message's offset.
    pub offset: u64,
    /// Whether it is an ack, a nack or a rejection.
    pub kind: SettlementKind,
    /// When the call began.
    pub invoked: Moment,
    /// When it ended, if it did.
    pub returned: Option<Moment>,
    /// Its outcome.
    pub outcome: Outcome<()>,
}

/// One seek of a group to another offset of its queue.
#[derive(Debug, Clone)]
pub struct Seek {
    /// The group.
    pub reader: Reader,
    /// The offset from which the group should continue.
    pub to: u64,
    /// When the call began.
    pub invoked: Moment,
    /// When it ended, if it did.
    pub returned: Option<Moment>,
    /// Its outcome.
    pub outcome: Outcome<()>,
}

/// The contents of a queue, as browsed on one leader.
#[derive(Debug, Clone)]
pub struct View {
    /// The leader that served it.
    pub node_id: u64,
    /// The queue.
    pub queue: String,
    /// When the call began.
    pub invoked: Moment,
    /// Offsets and the messages at them.
    pub contents: Vec<(u64, Result<Identity, Garbled>)>,
}

/// One node's counts for a queue, from its own applied state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counts {
    /// The node.
    pub node_id: u64,
    /// The queue.
    pub queue: String,
    /// The queue's and its groups' figures, by name.
    pub figures: BTreeMap<String, u64>,
}

/// An event after which connections break and leaders change.
#[derive(Debug, Clone)]
pub struct FaultEvent {
    /// When it began.
    pub at: Moment,
    /// Its description.
    pub what: String,
}

/// The former name of [`FaultEvent`].
#[deprecated(note = "use `FaultEvent`")]
pub type Disturbance = FaultEvent;

/// One observation of a message at an offset.
#[derive(Debug, Clone, Copy)]
pub struct Sighting<'a> {
    /// The queue in which it was seen.
    pub queue: &'a str,
    /// The offset at which it was seen.
    pub offset: u64,
    /// The message.
    pub identity: &'a Identity,
    /// The event in which it was seen.
    pub source: SightingSource<'a>,
}

/// The event in which a message was seen at an offset.
#[derive(Debug, Clone, Copy)]
pub enum SightingSource<'a> {
    /// The confirm of its publish.
    Confirm(&'a Publish),
    /// A delivery.
    Delivery(&'a Delivery),
    /// A browse.
    View(&'a View),
}

impl History {
    /// Returns every observation of a message at an offset. Bodies that cannot be read are skipped.
    pub fn sightings(&self) -> impl Iterator<Item = Sighting<'_>> {
        let confirms = self.publishes.iter().filter_map(|publish| match publish.outcome {
            // With message ids, a duplicate is confirmed with an offset at which no message is stored.
            _ if self.rule(&publish.identity.queue) == Some(Rule::Ids) => None,
            Outcome::Ok(offset) => Some(Sighting {
                queue: &publish.identity.queue,
                offset,
                identity: &publish.identity,
                source: SightingSource::Confirm(publish),
            }),
            _ => None,
        });
        let deliveries = self.deliveries.iter().filter_map(|delivery| {
            Some(Sighting {
                queue: &delivery.reader.queue,
                offset: delivery.offset,
                identity: delivery.identity.as_ref().ok()?,
                source: SightingSource::Delivery(delivery),
            })
        });
        let browsed = self.views.iter().flat_map(|view| {
            view.contents.iter().filter_map(move |(offset, identity)| {
                Some(Sighting {
                    queue: &view.queue,
                    offset: *offset,
                    identity: identity.as_ref().ok()?,
                    source: SightingSource::View(view),
                })
            })
        });
        confirms.chain(deliveries).chain(browsed)
    }

    /// Returns a queue's additional guarantee.
    pub fn rule(&self, queue: &str) -> Option<Rule> {
        self.rules.get(queue).copied()
    }

    /// Returns the queues that have this guarantee.
    pub fn ruled(&self, rule: Rule) -> impl Iterator<Item = &str> {
        self.rules.iter().filter(move |(_, promised)| **promised == rule).map(|(queue, _)| queue.as_str())
    }

    /// Returns the dead letters of a queue, each with its offset in the dead-letter queue, from the latest view of it.
    pub fn given_up(&self, queue: &str) -> impl Iterator<Item = (u64, &Identity)> {
        let graveyard = self.dead_letter_queues.get(queue);
        let view = self.views.iter().rev().find(|view| Some(&view.queue) == graveyard);
        let contents = view.into_iter().flat_map(|view| &view.contents);
        contents.filter_map(|(offset, identity)| Some((*offset, identity.as_ref().ok()?)))
    }

    /// Whether the history has a view of a queue's dead-letter queue.
    pub fn given_up_is_known(&self, queue: &str) -> bool {
        let graveyard = self.dead_letter_queues.get(queue);
        graveyard.is_some_and(|graveyard| self.views.iter().any(|view| view.queue == *graveyard))
    }

    /// Whether the cluster's time may be wrong between these moments.
    pub fn clocks_wrong_between(&self, from: Moment, to: Moment) -> bool {
        self.clocks_set.iter().any(|set| *set <= to && set.saturating_add(CLOCKS_WRONG_LAST) >= from)
    }

    /// Returns a disturbance whose effects may show between these moments.
    pub fn disturbance_between(&self, from: Moment, to: Moment) -> Option<&FaultEvent> {
        self.disturbances.iter().find(|disturbance| {
            disturbance.at <= to && disturbance.at.saturating_add(DISTURBANCE_LASTS) >= from
        })
    }

    /// Returns every event on a line of its own, in the order in which they began: the text to search when a run has
    /// failed.
    pub fn transcript(&self) -> String {
        let publishes = self.publishes.iter().map(|publish| (publish.invoked, publish.to_string()));
        let deliveries = self.deliveries.iter().map(|delivery| (delivery.received, delivery.to_string()));
        let settlements =
            self.settlements.iter().map(|settlement| (settlement.invoked, settlement.to_string()));
        let seeks = self.seeks.iter().map(|seek| (seek.invoked, seek.to_string()));
        let disturbances =
            self.disturbances.iter().map(|disturbance| (disturbance.at, disturbance.to_string()));
        let calls = publishes.chain(settlements).chain(seeks);
        let mut events: Vec<_> = calls.chain(deliveries).chain(disturbances).collect();
        events.sort();
        events.into_iter().map(|(_, event)| event + "\n").collect()
    }

    /// Returns every call that failed, or whose outcome is unknown.
    pub fn calls_without_success(&self) -> Vec<String> {
        let publishes = self.publishes.iter().filter(|publish| !publish.outcome.is_ok());
        let settlements = self.settlements.iter().filter(|settlement| !settlement.outcome.is_ok());
        let seeks = self.seeks.iter().filter(|seek| !seek.outcome.is_ok());
        let calls = publishes.map(ToString::to_string).chain(settlements.map(ToString::to_string));
        calls.chain(seeks.map(ToString::to_string)).collect()
    }

    /// Returns how many publishes were confirmed.
    pub fn confirmed_count(&self) -> usize {
        self.publishes.iter().filter(|publish| matches!(publish.outcome, Outcome::Ok(_))).count()
    }
}

impl<T> Outcome<T> {
    /// Whether the call took effect for certain.
    pub const fn is_ok(&self) -> bool {
        matches!(self, Self::Ok(_))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} p{} #{} {:016x}", self.queue, self.producer, self.sequence, self.uuid)
    }
}

impl fmt::Display for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.queue, self.group)
    }
}

impl<T: fmt::Debug> fmt::Display for Outcome<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok(value) => write!(f, "ok {value:?}"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::Unknown(why) => write!(f, "unknown: {why}"),
        }
    }
}

impl fmt::Display for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { identity, wishes, outcome, .. } = self;
        write!(f, "{} publish {identity}{wishes}: {outcome}", span(self.invoked, self.returned))
    }
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reader, consumer, offset, attempt, .. } = self;
        write!(f, "[{}] deliver {reader} c{consumer} @{offset} attempt {attempt}: ", seconds(self.received))?;
        match &self.identity {
            Ok(identity) => identity.fmt(f),
            Err(garbled) => f.write_str(garbled.why),
        }
    }
}

impl fmt::Display for Settlement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reader, consumer, offset, kind, outcome, .. } = self;
        let span = span(self.invoked, self.returned);
        write!(f, "{span} {kind:?} {reader} c{consumer} @{offset}: {outcome}")
    }
}

impl fmt::Display for Seek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reader, to, outcome, .. } = self;
        write!(f, "{} seek {reader} @{to}: {outcome}", span(self.invoked, self.returned))
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] {}", seconds(self.at), self.what)
    }
}

impl fmt::Display for Sighting<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.source {
            SightingSource::Confirm(publish) => publish.fmt(f),
            SightingSource::Delivery(delivery) => delivery.fmt(f),
            SightingSource::View(view) => {
                let Self { queue, offset, identity, .. } = self;
                write!(
                    f,
                    "[{}] browse {queue} on node {} @{offset}: {identity}",
                    seconds(view.invoked),
                    view.node_id
                )
            }
        }
    }
}

fn span(invoked: Moment, returned: Option<Moment>) -> String {
    let end = returned.map_or_else(String::new, seconds);
    format!("[{}..{end}]", seconds(invoked))
}

fn seconds(moment: Moment) -> String {
    format!("{:.4}", moment.as_secs_f64())
}
