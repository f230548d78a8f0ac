//! A message that is published after another one was confirmed gets a higher offset.

use std::collections::BTreeMap;

use super::{Property, Violation};
use crate::{
    history::{History, Outcome, Publish},
    rules::Rule,
};

/// Violations: a confirmed message with a higher offset than one whose publish began after that confirm had come,
/// whichever producers sent them. The other message's own outcome does not matter: a delivery may show its offset.
pub(super) fn check(history: &History) -> Vec<Violation> {
    // With message ids, a duplicate is confirmed with an offset at which no message is stored.
    let is_placed = |publish: &&Publish| history.rule(&publish.identity.queue) != Some(Rule::Ids);
    let published: BTreeMap<u64, &Publish> =
        history.publishes.iter().filter(is_placed).map(|publish| (publish.identity.uuid, publish)).collect();
    let mut stored: BTreeMap<(&str, u64), &Publish> = BTreeMap::new();
    for sighting in history.sightings() {
        let publish = published.get(&sighting.identity.uuid);
        // Skip dead letters: they are stored in the order in which they were dead-lettered.
        if let Some(publish) = publish.filter(|publish| publish.identity.queue == sighting.queue) {
            stored.entry((sighting.queue, sighting.offset)).or_insert(publish);
        }
    }
    let mut violations = Vec::new();
    let mut youngest: Option<&Publish> = None;
    for ((queue, offset), publish) in stored {
        let before = youngest.filter(|before| before.identity.queue == queue);
        let is_confirmed = publish.outcome == Outcome::Ok(offset);
        if let Some(before) = before
            && is_confirmed
            && publish.returned.is_some_and(|returned| returned < before.invoked)
        {
            let sentence = format!(
                "{} was published after {} was confirmed, and lies before it",
                before.identity, publish.identity
            );
            violations.push(Violation::new(Property::BehindConfirmed, sentence, [publish, before]));
        }
        if before.is_none_or(|before| publish.invoked > before.invoked) {
            youngest = Some(publish);
        }
    }
    violations
}
