//! After a seek, a group continues from its new position.

use std::{collections::BTreeSet, time::Duration};

use super::{Property, Tally, Violation};
use crate::{
    history::{Delivery, History, Moment, Outcome, Seek},
    rules::Rule,
};

/// For this long after a seek, messages may arrive that were already in flight.
const IN_FLIGHT_GRACE: Duration = Duration::from_secs(1);

/// The first message from the new position arrives within this time.
const COMES_WITHIN: Duration = Duration::from_secs(2);

/// Violations: between one seek of a group and the next, a message from before the new position, or no message at that
/// position; after the last seek, a confirmed message from there on that the group did not get.
pub(super) fn check(history: &History, tally: &mut Tally<'_>) -> Vec<Violation> {
    let moved = |queue: &str| history.rule(queue) == Some(Rule::Moved);
    let readers: BTreeSet<_> = history.readers.iter().filter(|reader| moved(&reader.queue)).collect();
    let mut violations = Vec::new();
    for reader in readers {
        let seeks: Vec<_> = history.seeks.iter().filter(|seek| seek.reader == *reader).collect();
        // A seek whose outcome is unknown may take effect at any time, so the check stops there.
        let is_known = |seek: &&&Seek| seek.outcome.is_ok();
        let known = seeks.iter().take_while(is_known).count();
        for (number, seek) in seeks[..known].iter().enumerate() {
            let until = seeks.get(number + 1).map_or(Moment::MAX, |next| next.invoked);
            let of_reader = |delivery: &&Delivery| delivery.reader == *reader;
            let deliveries: Vec<_> = history
                .deliveries
                .iter()
                .filter(of_reader)
                .filter(|delivery| seek.invoked < delivery.received && delivery.received < until)
                .collect();
            violations.extend(check_seek(history, tally, seek, until, &deliveries));
        }
    }
    violations
}

fn check_seek(
    history: &History,
    tally: &mut Tally<'_>,
    seek: &Seek,
    until: Moment,
    deliveries: &[&Delivery],
) -> Vec<Violation> {
    let Some(returned) = seek.returned else { return Vec::new() };
    let mut violations = Vec::new();
    let mut report = |sentence: String, delivery: Option<&Delivery>| {
        let evidence = [Some(seek.to_string()), delivery.map(ToString::to_string)];
        violations.push(Violation::new(Property::SeeksHonoured, sentence, evidence.into_iter().flatten()));
    };
    let mut is_calm = |until| !tally.is_excused(&seek.reader, seek.invoked, until);
    for delivery in deliveries.iter().filter(|delivery| delivery.offset < seek.to) {
        if delivery.received > returned + IN_FLIGHT_GRACE && is_calm(delivery.received) {
            let sentence = format!("{} got offset {} after it was moved", seek.reader, delivery.offset);
            report(sentence, Some(delivery));
        }
    }
    let got: BTreeSet<_> = deliveries.iter().map(|delivery| delivery.offset).collect();
    let due = returned + COMES_WITHIN;
    if due < until
        && tally.judges(Property::SeeksHonoured, &seek.reader, seek.invoked, due)
        && !got.contains(&seek.to)
    {
        report(format!("{} did not go on from offset {}", seek.reader, seek.to), None);
    }
    if until == Moment::MAX && history.unfinished.is_empty() {
        let missing = history.publishes.iter().find_map(|publish| match publish.outcome {
            Outcome::Ok(offset) if publish.identity.queue == seek.reader.queue => {
                (offset >= seek.to && !got.contains(&offset)).then_some(offset)
            }
            _ => None,
        });
        if let Some(missing) = missing {
            report(format!("{} did not get offset {missing} after it was moved", seek.reader), None);
        }
    }
    violations
}
