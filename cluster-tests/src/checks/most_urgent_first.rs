//! Of the waiting messages, the one with the highest priority is delivered first.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History, Moment, Outcome, Publish},
    rules::Rule,
};

/// A message counts as waiting from this long after its confirm: the leader has applied it by then, but may notice a
/// moment later that it can be delivered.
const NOTICED_WITHIN: Duration = Duration::from_millis(100);

/// Violations: a queue's only consumer, which has one unacked message at a time, gets a message although one of higher
/// priority has been waiting since before the consumer got its previous message.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    history.ruled(Rule::Urgent).flat_map(|queue| check_queue(history, queue, tally)).collect()
}

fn check_queue(history: &History, queue: &str, tally: &mut Tally<'_>) -> Vec<Violation> {
    let mut confirmed: Vec<(Moment, &Publish)> = history
        .publishes
        .iter()
        .filter(|publish| publish.identity.queue == queue && publish.outcome.is_ok())
        .filter_map(|publish| Some((publish.returned? + NOTICED_WITHIN, publish)))
        .collect();
    confirmed.sort_by_key(|(waits_from, _)| *waits_from);
    let priorities: BTreeMap<u64, u8> =
        confirmed.iter().map(|(_, publish)| (publish.identity.uuid, publish.wishes.priority)).collect();

    let deliveries: Vec<_> =
        history.deliveries.iter().filter(|delivery| delivery.reader.queue == queue).collect();
    let mut arriving = confirmed.into_iter().peekable();
    let mut waiting: BTreeMap<u64, &Publish> = BTreeMap::new();
    let mut has_come = BTreeSet::new();
    let mut violations = Vec::new();
    for pair in deliveries.windows(2) {
        let [before, next] = pair else { continue };
        let uuid = |delivery: &Delivery| delivery.identity.as_ref().ok().map(|identity| identity.uuid);
        has_come.extend(uuid(before));
        while let Some((_, publish)) = arriving.next_if(|(waits_from, _)| *waits_from < before.received) {
            waiting.insert(publish.identity.uuid, publish);
        }
        waiting.retain(|uuid, _| !has_come.contains(uuid));
        let Some(priority) = uuid(next).and_then(|uuid| priorities.get(&uuid)) else { continue };
        let passed_over = waiting.values().find(|publish| publish.wishes.priority > *priority);
        // For a while, a new leader withholds the messages that may have been sent already.
        let is_judged = tally.judges_delivery(Property::MostUrgentFirst, before.received, next, |leases| {
            let is_missing = |offset| leases.is_missing(history, &next.reader, offset, next.received);
            let mut more_urgent = waiting.values().filter(|publish| publish.wishes.priority > *priority);
            leases.broke_between(next.consumer, before.received, next.received)
                || passed_over.is_some()
                    && more_urgent
                        .all(|publish| matches!(publish.outcome, Outcome::Ok(offset) if is_missing(offset)))
        });
        if let Some(passed_over) = passed_over.filter(|_| is_judged) {
            let sentence = format!("offset {} of {queue} came before {}", next.offset, passed_over.identity);
            let evidence = [passed_over.to_string(), before.to_string(), next.to_string()];
            violations.push(Violation::new(Property::MostUrgentFirst, sentence, evidence));
        }
    }
    violations
}
