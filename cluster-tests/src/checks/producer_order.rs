//! Offsets follow the order of each producer's messages.

use std::collections::BTreeMap;

use super::{Property, Violation};
use crate::{
    history::{History, Outcome, Publish},
    rules::Rule,
};

/// Violations: a later message of a producer at a lower offset. Only confirmed messages count: one whose outcome is
/// unknown may have been stored late.
pub(super) fn check(history: &History) -> Vec<Violation> {
    let mut producers: BTreeMap<_, Vec<(u64, u64, &Publish)>> = BTreeMap::new();
    for publish in &history.publishes {
        let identity = &publish.identity;
        // With message ids, a duplicate is confirmed with an offset at which no message is stored.
        let is_placed = history.rule(&identity.queue) != Some(Rule::Ids);
        if let Outcome::Ok(offset) = publish.outcome
            && is_placed
        {
            let confirmed = producers.entry((&identity.queue, identity.producer)).or_default();
            confirmed.push((identity.sequence, offset, publish));
        }
    }
    let mut violations = Vec::new();
    for confirmed in producers.values_mut() {
        confirmed.sort_by_key(|(sequence, ..)| *sequence);
        for pair in confirmed.windows(2) {
            let [(_, earlier, first), (_, later, second)] = pair else {
                continue;
            };
            // Equal offsets are two messages at one offset, which another check finds.
            if earlier > later {
                let sentence = format!("{} lies before {}", second.identity, first.identity);
                violations.push(Violation::new(Property::ProducerOrder, sentence, [first, second]));
            }
        }
    }
    violations
}
