//! No message comes before it is due, nor after its time to live.

use std::{collections::BTreeMap, time::Duration};

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History, Moment, Publish},
    rules::{ON_ITS_WAY, Rule},
};

/// Tolerance: times on the wire are in whole milliseconds, and the compared clocks are not read at the same instant.
const ROUNDING: Duration = Duration::from_millis(2);

/// Violations: a delivery before the message's delay has passed since it was handed to its producer, or after its time
/// to live has passed since it was confirmed. While clocks are wrong, nothing is reported.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    let published: BTreeMap<u64, &Publish> = history
        .publishes
        .iter()
        .filter(|publish| history.rule(&publish.identity.queue) == Some(Rule::Timed))
        .map(|publish| (publish.identity.uuid, publish))
        .collect();
    let mut violations = Vec::new();
    for delivery in &history.deliveries {
        let publish = delivery.identity.as_ref().ok().and_then(|identity| published.get(&identity.uuid));
        let Some(publish) = publish else { continue };
        if history.clocks_wrong_between(publish.invoked, delivery.received) {
            if publish.wishes.ttl.is_some() {
                tally.count(Property::NotAfterExpiry, false);
            }
            continue;
        }
        let delay = publish.wishes.delay.unwrap_or_default();
        let mut report = |property, what: String| {
            let sentence = format!("{} came {what}", publish.identity);
            let evidence = [publish.to_string(), delivery.to_string()];
            violations.push(Violation::new(property, sentence, evidence));
        };
        if let Some(early) = (publish.invoked + delay).checked_sub(delivery.received + ROUNDING) {
            report(Property::NotBeforeDue, format!("{early:?} before it was due"));
        }
        if let Some(late) = lateness(tally, publish, delivery, delay) {
            report(Property::NotAfterExpiry, format!("{late:?} after its time to live had ended"));
        }
    }
    violations
}

/// Returns by how much a delivery came too late for the message's time to live; `None` if it did not.
fn lateness(
    tally: &mut Tally<'_>,
    publish: &Publish,
    delivery: &Delivery,
    delay: Duration,
) -> Option<Duration> {
    let expired: Moment = publish.returned? + delay + publish.wishes.ttl?;
    if !publish.outcome.is_ok() {
        return None;
    }
    if let Some(leases) = tally.leases() {
        let sent = leases
            .sends(&delivery.reader, delivery.offset, delivery.received)
            .last()
            .unwrap_or(delivery.received);
        tally.count(Property::NotAfterExpiry, true);
        return sent.checked_sub(expired + ON_ITS_WAY);
    }
    // If a leader was paused after it sent a message, the message arrives only when the leader resumes.
    let since = expired.min(delivery.received);
    let is_judged = tally.judges(Property::NotAfterExpiry, &delivery.reader, since, delivery.received);
    delivery.received.checked_sub(expired + ON_ITS_WAY).filter(|_| is_judged)
}
