//! Collects and prints what a check has found.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde_json::json;

use crate::{output::Output, text::visible};

/// How much a finding matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    /// Something that is in use would not work on Skein.
    Blocker,
    /// It would differ, or needs a step of its own.
    Warning,
    /// The broker does not tell.
    Unchecked,
}

/// Each finding with its subject and its explanation, the worst first.
#[derive(Debug, Default)]
pub(super) struct Findings(pub(super) BTreeSet<(Level, String, String)>);

impl Level {
    const fn word(self) -> &'static str {
        match self {
            Self::Blocker => "blocker",
            Self::Warning => "warning",
            Self::Unchecked => "unchecked",
        }
    }
}

impl Findings {
    pub(super) fn add(&mut self, level: Level, subject: impl Into<String>, explanation: impl Into<String>) {
        self.0.insert((level, subject.into(), explanation.into()));
    }

    /// Returns what was read, or notes that the subject could not be checked.
    pub(super) fn checked<T>(&mut self, subject: &str, read: anyhow::Result<T>) -> Option<T> {
        read.map_err(|error| self.add(Level::Unchecked, subject, format!("{error:#}"))).ok()
    }

    /// Prints the findings and their totals, and fails if there is a blocker.
    pub(super) fn report(&self, output: &Output) -> anyhow::Result<()> {
        for (level, subject, explanation) in &self.0 {
            let value = json!({ "level": level.word(), "subject": subject, "explanation": explanation });
            output.result(&value, || visible(&format!("{:9} {subject}: {explanation}", level.word())))?;
        }
        let [blockers, warnings, unchecked] = [Level::Blocker, Level::Warning, Level::Unchecked]
            .map(|level| self.0.iter().filter(|(of, ..)| *of == level).count());
        let totals = json!({ "blockers": blockers, "warnings": warnings, "unchecked": unchecked });
        output.result(&totals, || {
            format!("nothing was changed; blockers: {blockers}, warnings: {warnings}, unchecked: {unchecked}")
        })?;
        ensure!(blockers == 0, "some of what is in use would not work on Skein");
        Ok(())
    }
}

/// Names a few of many things.
pub(super) fn some_of<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    const NAMED_MAX: usize = 5;
    let others = names.len().saturating_sub(NAMED_MAX);
    let named: Vec<_> = names.take(NAMED_MAX).map(|name| format!("{name:?}")).collect();
    if others == 0 { named.join(", ") } else { format!("{} and {others} more", named.join(", ")) }
}
