//! After an ack or a rejection was answered, the group does not get the message again.

use std::collections::BTreeMap;

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History, Settlement, SettlementKind},
    rules::Rule,
};

/// Violations: a delivery received after an ok ack or rejection of that offset by that group had returned.
///
/// An ok settlement shows that no other consumer had a lease on the message then. So an earlier delivery can still be
/// in flight only if its lease was lost, in the buffer of a stream that broke. Such a delivery is recognised by its own
/// settlement, which fails. If the leases are known, they decide instead.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    let mut acks: BTreeMap<_, &Settlement> = BTreeMap::new();
    let mut attempts: BTreeMap<_, Vec<&Settlement>> = BTreeMap::new();
    for settlement in &history.settlements {
        let place = (&settlement.reader, settlement.offset);
        attempts.entry(place).or_default().push(settlement);
        if settlement.kind != SettlementKind::Nack && settlement.outcome.is_ok() {
            let earliest = acks.entry(place).or_insert(settlement);
            if settlement.returned < earliest.returned {
                *earliest = settlement;
            }
        }
    }
    let mut was_stale = |delivery: &Delivery| {
        if let Some(leases) = tally.leases() {
            let is_lost = leases.is_lost(history, delivery);
            tally.count(Property::AckedStaysAcked, !is_lost);
            return is_lost;
        }
        let settled =
            attempts.get(&(&delivery.reader, delivery.offset)).into_iter().flatten().find(|settlement| {
                settlement.consumer == delivery.consumer && settlement.invoked >= delivery.received
            });
        settled.is_some_and(|settlement| !settlement.outcome.is_ok())
    };
    // After a seek backwards, the group gets acked messages again.
    let is_moved = |delivery: &&Delivery| history.rule(&delivery.reader.queue) == Some(Rule::Moved);
    history
        .deliveries
        .iter()
        .filter(|delivery| !is_moved(delivery))
        .filter_map(|delivery| {
            let ack = acks.get(&(&delivery.reader, delivery.offset))?;
            ack.returned.filter(|returned| delivery.received > *returned)?;
            if was_stale(delivery) {
                return None;
            }
            let Delivery { reader, offset, .. } = delivery;
            let sentence = format!("{reader} got offset {offset} again after its {:?}", ack.kind);
            let evidence = [ack.to_string(), delivery.to_string()];
            Some(Violation::new(Property::AckedStaysAcked, sentence, evidence))
        })
        .collect()
}
