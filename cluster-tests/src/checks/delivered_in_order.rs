//! A consumer gets messages that are delivered for the first time in the order of their offsets.

use std::collections::{BTreeMap, BTreeSet};

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History},
    rules::Rule,
};

/// Violations: a consumer gets a message, and after it an earlier one that no consumer of its group has had yet: the
/// earlier one was skipped.
///
/// Deliveries to different consumers cannot be compared, and a disturbance requeues messages: those that were in flight
/// to a consumer are delivered after later ones.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    let mut delivered = BTreeSet::new();
    let mut newest: BTreeMap<_, &Delivery> = BTreeMap::new();
    let mut violations = Vec::new();
    for delivery in &history.deliveries {
        let Delivery { reader, consumer, offset, .. } = delivery;
        let is_first = delivered.insert((reader, offset)) && delivery.attempt == 1;
        if !is_first || !history.rule(&reader.queue).is_none_or(Rule::keeps_order) {
            continue;
        }
        let newest = newest.entry((reader, consumer)).or_insert(delivery);
        let is_judged =
            tally.judges_delivery(Property::DeliveredInOrder, newest.received, delivery, |leases| {
                leases.is_missing(history, reader, *offset, delivery.received)
            });
        if *offset >= newest.offset {
            *newest = delivery;
        } else if is_judged && !is_moved_between(history, newest, delivery) {
            let sentence = format!("offset {offset} was first delivered to {reader} after a later one");
            violations.push(Violation::new(Property::DeliveredInOrder, sentence, [*newest, delivery]));
        }
    }
    violations
}

/// Whether the group had a seek between the two deliveries. If so, a message that was in flight to another consumer may
/// come to this one, after later messages that it has already received.
fn is_moved_between(history: &History, from: &Delivery, to: &Delivery) -> bool {
    history.seeks.iter().filter(|seek| seek.reader == to.reader).any(|seek| {
        seek.invoked <= to.received && seek.returned.is_none_or(|returned| returned >= from.received)
    })
}
