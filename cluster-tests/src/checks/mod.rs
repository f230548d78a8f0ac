//! Judges a history. One file for each property; each is a pure function from a history to violations.

use std::fmt;

use self::coverage::Tally;
pub use self::coverage::{Cases, Coverage, Floor};
use crate::{history::History, scopes::Scopes};

mod acked_stays_acked;
mod behind_confirmed;
mod coverage;
mod delivered_in_order;
mod failed_stays_hidden;
mod given_up_once;
mod in_time;
mod keys_in_order;
mod most_urgent_first;
mod no_phantom;
mod nothing_lost;
mod one_message_per_offset;
mod producer_order;
mod redelivery_justified;
mod replicas_agree;
mod seeks_honoured;
mod stored_once;

/// The most events that are printed as evidence of one violation.
const EVIDENCE_MAX: usize = 12;

/// The most violations that are printed for one property.
const PRINTED_PER_PROPERTY_MAX: usize = 5;

/// A guarantee of the broker, as described in `docs/contribute/testing.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Property {
    /// A confirmed message reaches every group, and stays in a queue that retains every message.
    NothingLost,
    /// Only published messages are delivered: intact, in their own queue, and not before they were published.
    NoPhantom,
    /// A message whose publish provably failed is never seen.
    FailedStaysHidden,
    /// Everyone sees the same message at an offset.
    OneMessagePerOffset,
    /// Offsets follow the order of each producer's messages.
    ProducerOrder,
    /// A message that is published after another one was confirmed gets a higher offset.
    BehindConfirmed,
    /// A consumer gets messages that are delivered for the first time in the order of their offsets.
    DeliveredInOrder,
    /// After an ack was answered, the group does not get the message again.
    AckedStaysAcked,
    /// A message is stored at one offset only, however often its publish was retried.
    StoredOnce,
    /// A message is leased to one consumer of a group at a time: it is redelivered only for a reason.
    RedeliveryJustified,
    /// After healing, all nodes report the same counts and the same messages.
    ReplicasAgree,
    /// A delayed message is not delivered before it is due.
    NotBeforeDue,
    /// An expired message is not delivered.
    NotAfterExpiry,
    /// A dead-lettered message is in the dead-letter queue exactly once, and no other message is there.
    GivenUpOnce,
    /// A message is not delivered before the earlier ones with its key are done.
    KeysInOrder,
    /// Of the waiting messages, the one with the highest priority is delivered first.
    MostUrgentFirst,
    /// After a seek, a group continues from its new position.
    SeeksHonoured,
}

/// One violation of a guarantee.
#[derive(Debug, Clone)]
pub struct Violation {
    /// The guarantee that was violated.
    pub property: Property,
    /// A description of the violation.
    pub sentence: String,
    /// The events that show it.
    pub evidence: Vec<String>,
}

/// The result of checking a run.
#[derive(Debug)]
pub enum Verdict {
    /// No guarantee was violated, and the run was conclusive.
    Passed(Summary),
    /// Guarantees were violated.
    Violated(Vec<Violation>),
    /// No violation was found, but the run was inconclusive. This is not a pass.
    Unknown(Vec<String>),
}

/// The message counts of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// Messages handed to producers.
    pub published: usize,
    /// Messages that were confirmed.
    pub confirmed: usize,
    /// Messages handed to consumers.
    pub delivered: usize,
}

type Check = fn(&History) -> Vec<Violation>;

const CHECKS: [Check; 9] = [
    nothing_lost::check,
    no_phantom::check,
    failed_stays_hidden::check,
    one_message_per_offset::check,
    producer_order::check,
    behind_confirmed::check,
    stored_once::check,
    replicas_agree::check,
    keys_in_order::check,
];

/// A check of a property that a disturbance can excuse.
type ExcusableCheck = fn(&History, &mut Tally<'_>) -> Vec<Violation>;

const EXCUSABLE_CHECKS: [ExcusableCheck; 7] = [
    acked_stays_acked::check,
    given_up_once::check,
    delivered_in_order::check,
    redelivery_justified::check,
    in_time::check,
    most_urgent_first::check,
    seeks_honoured::check,
];

/// Runs every check on a history in which every disturbance may have affected every queue.
pub fn judge(history: &History) -> Verdict {
    judge_scoped(history, &Scopes::default(), &[]).0
}

/// Runs every check, and returns how much was judged as well. A run that falls short of a floor is no pass.
pub fn judge_scoped(history: &History, scopes: &Scopes, floors: &[(Property, Floor)]) -> (Verdict, Coverage) {
    let mut tally = Tally::new(history, scopes);
    let mut violations: Vec<_> = CHECKS.iter().flat_map(|check| check(history)).collect();
    violations.extend(EXCUSABLE_CHECKS.iter().flat_map(|check| check(history, &mut tally)));
    let coverage = tally.into_coverage();
    if !violations.is_empty() {
        return (Verdict::Violated(violations), coverage);
    }
    let mut unfit = reasons_to_doubt(history);
    unfit.extend(floors.iter().filter_map(|(property, floor)| coverage.shortfall(*property, *floor)));
    if !unfit.is_empty() {
        return (Verdict::Unknown(unfit), coverage);
    }
    let summary = Summary {
        published: history.publishes.len(),
        confirmed: history.confirmed_count(),
        delivered: history.deliveries.len(),
    };
    (Verdict::Passed(summary), coverage)
}

/// Returns the reasons why a history without violations proves nothing.
fn reasons_to_doubt(history: &History) -> Vec<String> {
    let mut reasons = history.unfinished.clone();
    for fault in history.faults_required.difference(&history.faults_done) {
        reasons.push(format!("the fault `{fault}` was promised and never happened"));
    }
    if history.confirmed_count() == 0 {
        reasons.push("no publish was confirmed".to_owned());
    }
    for reader in &history.readers {
        if !history.deliveries.iter().any(|delivery| delivery.reader == *reader) {
            reasons.push(format!("{reader} was delivered nothing"));
        }
    }
    reasons.extend(replicas_agree::reasons_to_doubt(history));
    reasons
}

impl Violation {
    fn new<E: ToString>(property: Property, sentence: String, evidence: impl IntoIterator<Item = E>) -> Self {
        let evidence = evidence.into_iter().take(EVIDENCE_MAX).map(|event| event.to_string()).collect();
        Self { property, sentence, evidence }
    }
}

impl Verdict {
    /// Whether no guarantee was violated and the run was conclusive.
    pub const fn is_pass(&self) -> bool {
        matches!(self, Self::Passed(_))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.property, self.sentence)?;
        self.evidence.iter().try_for_each(|event| write!(f, "\n    {event}"))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed(Summary { published, confirmed, delivered }) => {
                write!(f, "passed: {published} published, {confirmed} confirmed, {delivered} delivered")
            }
            Self::Unknown(reasons) => {
                write!(f, "unknown, which is no pass:")?;
                reasons.iter().try_for_each(|reason| write!(f, "\n  {reason}"))
            }
            Self::Violated(violations) => {
                write!(f, "violated, {} times:", violations.len())?;
                for same in violations.chunk_by(|a, b| a.property == b.property) {
                    for violation in same.iter().take(PRINTED_PER_PROPERTY_MAX) {
                        write!(f, "\n  {violation}")?;
                    }
                    if let Some(more @ 1..) = same.len().checked_sub(PRINTED_PER_PROPERTY_MAX) {
                        write!(f, "\n  {:?}: {more} more", same[0].property)?;
                    }
                }
                Ok(())
            }
        }
    }
}
