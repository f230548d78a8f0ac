//! Reports the outcome of each definition, and the totals.

use std::io;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::plan::Step;
use crate::{output::Output, text::visible};

/// The actual or predicted outcome of importing a definition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// With an optional note.
    Created(Option<&'static str>),
    Updated,
    /// With an optional note.
    Unchanged(Option<&'static str>),
    Skipped(String),
    Failed(String),
}

/// Each outcome in JSON, for people, and for people in a dry run.
const WORDS: [[&str; 3]; 5] = [
    ["created", "created", "would create"],
    ["updated", "updated", "would update"],
    ["unchanged", "unchanged", "unchanged"],
    ["skipped", "skipped", "would skip"],
    ["failed", "failed", "would fail"],
];

pub(super) struct Report<'a> {
    output: &'a Output,
    is_dry_run: bool,
    /// How many have had each outcome, in the order of [`WORDS`].
    counts: [u64; 5],
    /// Reported at the end: a broken pipe must not leave the import half done.
    written: io::Result<()>,
}

impl Outcome {
    pub(super) const fn of(is_new: bool) -> Self {
        if is_new { Self::Created(None) } else { Self::Unchanged(None) }
    }
}

impl<'a> Report<'a> {
    pub(super) const fn new(output: &'a Output, is_dry_run: bool) -> Self {
        Self { output, is_dry_run, counts: [0; 5], written: Ok(()) }
    }

    pub(super) fn add(&mut self, step: &Step, outcome: &Outcome) {
        let (place, reason) = match outcome {
            Outcome::Created(note) => (0, note.or(step.note.as_deref())),
            Outcome::Updated => (1, None),
            Outcome::Unchanged(note) => (2, *note),
            Outcome::Skipped(why) => (3, Some(why.as_str())),
            Outcome::Failed(why) => (4, Some(why.as_str())),
        };
        self.counts[place] += 1;
        if self.written.is_err() || *outcome == Outcome::Unchanged(None) && !self.output.is_json() {
            return;
        }
        let Step { kind, name, namespace, .. } = step;
        let value = json!({
            "kind": kind, "name": name, "namespace": namespace, "outcome": WORDS[place][0], "reason": reason
        });
        let word = WORDS[place][1 + usize::from(self.is_dry_run)];
        self.written = self.output.result(&value, || {
            let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            visible(&format!("{word:12} {}{reason}", step.subject()))
        });
    }

    pub(super) fn note(&self, sentence: &str) {
        self.output.note(sentence);
    }

    /// Writes the totals, and fails if the import has stopped or a definition has failed.
    pub(super) fn finish(self, imported: anyhow::Result<()>) -> anyhow::Result<()> {
        let [created, updated, unchanged, skipped, failed] = self.counts;
        if self.counts == [0; 5] && imported.is_err() {
            return imported;
        }
        let value = json!({
            "dry_run": self.is_dry_run,
            "created": created, "updated": updated, "unchanged": unchanged, "skipped": skipped, "failed": failed,
        });
        let written = self.written.and(self.output.result(&value, || {
            let taken = format!("{created} created, {updated} updated, {unchanged} unchanged");
            let sums = format!("{taken}, {skipped} skipped, {failed} failed");
            if self.is_dry_run { format!("dry run, nothing was changed: {sums}") } else { sums }
        }));
        imported.context("the import has stopped, and can be run again")?;
        let verb = if self.is_dry_run { "would fail" } else { "failed" };
        ensure!(failed == 0, "{failed} of the definitions {verb}");
        Ok(written?)
    }
}
