//! Records transfers with their outcomes, and compares them with the stored and the delivered messages.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::Offset;

/// How often each case of interest has happened.
pub type Counts = BTreeMap<&'static str, usize>;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// By number.
    pub(super) transfers: Vec<Transfer>,
    /// The offsets distinguish duplicates from redeliveries.
    pub(super) delivered: BTreeSet<(Entry, Offset)>,
    counts: Counts,
}

/// The commits and the deliveries that clients have seen up to some time.
#[derive(Debug)]
pub struct Progress {
    outcomes: Vec<Outcome>,
    delivered: BTreeSet<(Entry, Offset)>,
}

#[derive(Debug)]
pub(super) struct Transfer {
    /// The entries that a commit leads to, by queue. They add up to zero.
    pub(super) amounts: [(&'static str, i64); 3],
    pub(super) outcome: Outcome,
}

/// The answer that the client got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed,
    Refused,
    Unknown,
}

/// A message in an account, or in the pipeline's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    transfer: usize,
    queue: &'static str,
    amount: i64,
}

impl Entry {
    pub(super) fn parse(queue: &'static str, body: &str) -> Result<Self> {
        let (transfer, amount) = body.split_once(' ').with_context(|| format!("{queue} has {body:?}"))?;
        Ok(Self { transfer: transfer.parse()?, queue, amount: amount.parse()? })
    }
}

impl Ledger {
    /// Returns the transfer's number.
    pub(super) fn begin(&mut self, transfer: Transfer) -> usize {
        self.transfers.push(transfer);
        self.transfers.len() - 1
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(super) fn counted(&self, name: &str) -> usize {
        self.counts.get(name).copied().unwrap_or(0)
    }

    pub(super) fn delivered_count(&self, queue: &str) -> usize {
        self.delivered.iter().filter(|(entry, _)| entry.queue == queue).count()
    }

    pub(super) fn progress(&self) -> Progress {
        let outcomes = self.transfers.iter().map(|transfer| transfer.outcome).collect();
        Progress { outcomes, delivered: self.delivered.clone() }
    }

    /// Lets the transfers after `kept` be missing, each as a whole, and forgets the deliveries of lost messages.
    pub(super) fn allow_loss(&mut self, kept: &Progress, stored: &BTreeSet<(Entry, Offset)>) -> Result<()> {
        let missing: Vec<_> = kept.delivered.difference(stored).collect();
        ensure!(missing.is_empty(), "lost, or at other offsets: {missing:?}");
        self.delivered.retain(|delivery| stored.contains(delivery));
        for (number, transfer) in self.transfers.iter_mut().enumerate() {
            if transfer.outcome == Outcome::Committed {
                transfer.outcome = kept.outcomes.get(number).copied().unwrap_or(Outcome::Unknown);
            }
        }
        Ok(())
    }

    pub(super) fn check(&self, stored: &[Entry]) -> Result<Counts> {
        let delivered: Vec<_> = self.delivered.iter().map(|(entry, _)| *entry).collect();
        self.check_whole(stored).context("among the stored messages")?;
        self.check_whole(&delivered).context("among the delivered messages")?;
        let (stored, delivered) = (BTreeSet::from_iter(stored), BTreeSet::from_iter(&delivered));
        let differing: Vec<_> = stored.symmetric_difference(&delivered).collect();
        ensure!(differing.is_empty(), "only stored, or only delivered: {differing:?}");
        Ok(self.counts.clone())
    }

    /// Each transfer has all its entries once, or none, so the accounts add up.
    fn check_whole(&self, entries: &[Entry]) -> Result<()> {
        let mut found = vec![BTreeSet::new(); self.transfers.len()];
        for entry in entries {
            let amounts = found.get_mut(entry.transfer).with_context(|| format!("phantom: {entry:?}"))?;
            ensure!(amounts.insert((entry.queue, entry.amount)), "duplicate: {entry:?}");
        }
        for (number, (transfer, found)) in self.transfers.iter().zip(found).enumerate() {
            let anomaly = match (transfer.outcome, found.is_empty()) {
                (Outcome::Refused, false) => "aborted read",
                (Outcome::Committed, true) => "lost transaction",
                (_, false) if found != BTreeSet::from(transfer.amounts) => "torn transaction",
                _ => continue,
            };
            bail!("{anomaly}: transfer {number}, {transfer:?}, has left {found:?}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_anomaly_is_found() {
        let amounts = [("a", -5), ("b", 5), ("out", 0)];
        let entries = amounts.map(|(queue, amount)| Entry { transfer: 0, queue, amount }).repeat(2);
        for (outcome, stored, delivered, verdict) in [
            (Outcome::Committed, 3, 3, "passed"),
            (Outcome::Unknown, 3, 3, "passed"),
            (Outcome::Unknown, 0, 0, "passed"),
            (Outcome::Refused, 0, 0, "passed"),
            (Outcome::Refused, 0, 1, "aborted read"),
            (Outcome::Unknown, 0, 3, "only delivered"),
            (Outcome::Committed, 0, 0, "lost"),
            (Outcome::Unknown, 2, 2, "torn"),
            (Outcome::Committed, 4, 3, "duplicate"),
            (Outcome::Committed, 3, 4, "duplicate"),
        ] {
            let delivered = entries[..delivered].iter().copied().zip((0..).map(Offset::new)).collect();
            let ledger =
                Ledger { transfers: vec![Transfer { amounts, outcome }], delivered, counts: Counts::new() };
            let found =
                ledger.check(&entries[..stored]).map_or_else(|it| format!("{it:#}"), |_| "passed".into());
            assert!(found.contains(verdict), "{found}, not {verdict}");
        }
    }
}
