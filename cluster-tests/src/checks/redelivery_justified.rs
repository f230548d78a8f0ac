//! A message is leased to one consumer of a group at a time: it is redelivered only when it was nacked, its lease
//! expired, or its shard or stream was disturbed.

use std::{collections::BTreeMap, time::Duration};

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History, Moment, SettlementKind},
    rules::Rule,
};

/// A lease begins when the node sends the message. The consumer takes the message within this time, and
/// within half of the lease.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);

/// Violations: a message delivered to a group again, in whichever attempt, with nothing in between that could have
/// ended the previous delivery. Deliveries after an answered ack are found by another check.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    let mut returns: BTreeMap<_, Vec<Moment>> = BTreeMap::new();
    let mut ends: BTreeMap<_, Moment> = BTreeMap::new();
    for settlement in &history.settlements {
        let key = (&settlement.reader, settlement.offset);
        if settlement.kind == SettlementKind::Nack {
            returns.entry(key).or_default().push(settlement.invoked);
        } else if let Some(answered) = settlement.returned.filter(|_| settlement.outcome.is_ok()) {
            let end = ends.entry(key).or_insert(answered);
            *end = answered.min(*end);
        }
    }
    let mut latest: BTreeMap<_, &Delivery> = BTreeMap::new();
    let mut violations = Vec::new();
    // After a seek backwards, the group gets messages again.
    let is_moved = |delivery: &&Delivery| history.rule(&delivery.reader.queue) == Some(Rule::Moved);
    for delivery in history.deliveries.iter().filter(|delivery| !is_moved(delivery)) {
        let key = (&delivery.reader, delivery.offset);
        let before = latest.insert(key, delivery);
        // A first delivery is a case too: it would have been a violation if the message had been delivered just before.
        let since = before.unwrap_or(delivery).received;
        let is_judged = tally.judges_delivery(Property::RedeliveryJustified, since, delivery, |leases| {
            // A deposed leader's delivery may arrive second.
            before.into_iter().chain([delivery]).any(|each| leases.is_lost(history, each))
        });
        let Some(before) = before.filter(|_| is_judged) else {
            continue;
        };
        let lease = tally.lease(&delivery.reader.queue);
        let between = before.received..=delivery.received;
        let is_justified =
            returns.get(&key).is_some_and(|returns| returns.iter().any(|at| between.contains(at)))
                || ends.get(&key).is_some_and(|end| *end < delivery.received)
                || delivery.received.saturating_sub(before.received) + TAKEN_WITHIN.min(lease / 2) >= lease;
        if !is_justified {
            let Delivery { reader, offset, .. } = delivery;
            let sentence = format!("offset {offset} was delivered to {reader} again while somebody held it");
            violations.push(Violation::new(Property::RedeliveryJustified, sentence, [before, delivery]));
        }
    }
    violations
}
