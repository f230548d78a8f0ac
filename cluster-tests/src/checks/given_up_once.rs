//! A dead-lettered message is in the dead-letter queue exactly once, and no other message is there.

use std::collections::{BTreeMap, BTreeSet};

use super::{Property, Tally, Violation};
use crate::{
    history::{History, Moment, Outcome, Publish, SettlementKind},
    rules::DELIVERIES_MAX,
    scopes::Leases,
};

/// How the only group of a queue settled a message.
#[derive(Default)]
struct Disposition {
    is_acked: bool,
    may_be_acked: bool,
    is_returned: bool,
    is_rejected: bool,
}

/// Violations, in queues that have a dead-letter queue: a message that is dead-lettered twice, despite a successful
/// ack, or for no reason; a message that was neither acked nor dead-lettered.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    history.dead_letter_queues.keys().flat_map(|queue| check_queue(history, queue, tally.leases())).collect()
}

fn check_queue(history: &History, queue: &str, leases: Option<&Leases>) -> Vec<Violation> {
    let published: BTreeMap<u64, &Publish> = history
        .publishes
        .iter()
        .filter(|publish| publish.identity.queue == queue)
        .map(|publish| (publish.identity.uuid, publish))
        .collect();
    let dispositions = dispositions(history, queue);
    let mut dead = BTreeSet::new();
    let mut violations = Vec::new();
    let mut report = |sentence: String, publish: &Publish| {
        violations.push(Violation::new(Property::GivenUpOnce, sentence, [publish]));
    };
    for (offset, identity) in history.given_up(queue) {
        // Messages that were never published are found by another check.
        let Some(publish) = published.get(&identity.uuid) else { continue };
        if !dead.insert(identity.uuid) {
            report(
                format!("{identity} lies among the dead letters twice, again at offset {offset}"),
                publish,
            );
        }
        let disposition = dispositions.get(&identity.uuid);
        if disposition.is_some_and(|disposition| disposition.is_acked) {
            report(format!("{identity} was acked, and is a dead letter all the same"), publish);
        }
        if publish.wishes.ttl.is_none()
            && !disposition.is_some_and(|disposition| disposition.is_returned)
            && !leases.is_some_and(|leases| is_exhausted(history, leases, publish))
        {
            report(format!("{identity} was given up for no reason"), publish);
        }
    }
    // A queue that was not drained may still hold the missing messages.
    let is_done = history.unfinished.is_empty() && history.given_up_is_known(queue);
    for publish in published.values().filter(|publish| is_done && publish.outcome.is_ok()) {
        let uuid = publish.identity.uuid;
        let disposition = dispositions.get(&uuid);
        let may_be_acked = disposition.is_some_and(|disposition| {
            (disposition.is_acked || disposition.may_be_acked) && !disposition.is_rejected
        });
        if !may_be_acked && !dead.contains(&uuid) {
            let what = if disposition.is_some_and(|disposition| disposition.is_rejected) {
                "rejected, and not"
            } else {
                "neither acked nor"
            };
            report(format!("{} was {what} given up", publish.identity), publish);
        }
    }
    violations
}

/// Whether a message was sent so often that broken streams alone may have used up its attempts.
fn is_exhausted(history: &History, leases: &Leases, publish: &Publish) -> bool {
    let Outcome::Ok(offset) = publish.outcome else { return false };
    let mut readers = history.readers.iter().filter(|reader| reader.queue == publish.identity.queue);
    readers.any(|reader| leases.sends(reader, offset, Moment::MAX).count() >= DELIVERIES_MAX as usize)
}

fn dispositions(history: &History, queue: &str) -> BTreeMap<u64, Disposition> {
    let deliveries = history.deliveries.iter().filter(|delivery| delivery.reader.queue == queue);
    let at: BTreeMap<u64, u64> = deliveries
        .filter_map(|delivery| Some((delivery.offset, delivery.identity.as_ref().ok()?.uuid)))
        .collect();
    let mut dispositions: BTreeMap<u64, Disposition> = BTreeMap::new();
    for settlement in history.settlements.iter().filter(|settlement| settlement.reader.queue == queue) {
        let Some(uuid) = at.get(&settlement.offset) else { continue };
        let disposition = dispositions.entry(*uuid).or_default();
        disposition.is_returned |= settlement.kind != SettlementKind::Ack;
        match settlement.kind {
            SettlementKind::Ack if settlement.outcome.is_ok() => disposition.is_acked = true,
            SettlementKind::Ack => disposition.may_be_acked = true,
            SettlementKind::Reject if settlement.outcome.is_ok() => disposition.is_rejected = true,
            SettlementKind::Nack | SettlementKind::Reject => {}
        }
    }
    dispositions
}
