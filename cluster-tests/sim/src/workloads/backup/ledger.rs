//! The clients' ledgers before and after a backup, and the checks of a restored cluster against them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    ops::Range,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use skein_client::BackupSummary;

use crate::trace;

/// The workload's main queue. Its name is the prefix of the other queues' names.
pub(super) const QUEUE: &str = "backup";
pub(super) const DEAD: &str = "backup.dead";
pub(super) const ACCOUNTS: [&str; 3] = ["backup.account-0", "backup.account-1", "backup.account-2"];
pub(super) const INPUTS: &str = "backup.inputs";
pub(super) const OUTPUTS: &str = "backup.outputs";
pub(super) const GROUP: &str = "workers";

/// A group without consumers, which makes the queue retain every message.
pub(super) const ARCHIVE: &str = "archive";

/// The number of messages in each batch.
pub(super) const BATCH: u64 = 4;

#[derive(Clone, Default)]
pub(super) struct Ledger {
    pub(super) has_archive: bool,
    pub(super) queues: Vec<String>,
    /// The bodies of the messages that were confirmed or delivered, by offset. No two are equal.
    pub(super) bodies: BTreeMap<u64, Bytes>,
    pub(super) delivered: BTreeSet<u64>,
    /// The offsets whose ack or reject was confirmed.
    pub(super) settled: BTreeSet<u64>,
    /// How many transfers of each token were confirmed.
    pub(super) hops: BTreeMap<u64, u64>,
    /// The confirmed messages of the pipeline, the outputs with their offsets.
    pub(super) inputs: Vec<Bytes>,
    pub(super) outputs: Vec<(u64, Bytes)>,
}

pub(super) struct Backup {
    pub(super) file: File,
    pub(super) summary: BackupSummary,
    pub(super) during: Range<Duration>,
    pub(super) before: Ledger,
    pub(super) after: Ledger,
    /// The purge just before which it ends. Only that queue is judged then.
    pub(super) undone: Option<Purge>,
}

#[derive(Debug)]
pub(super) struct Purge {
    pub(super) queue: String,
    pub(super) during: Range<Duration>,
    /// The messages that it removed, by offset.
    pub(super) bodies: BTreeMap<u64, Bytes>,
}

/// The queues and messages of a restored cluster.
pub(super) struct Contents {
    pub(super) queues: Vec<String>,
    pub(super) end: u64,
    pub(super) stored: BTreeMap<u64, Bytes>,
    /// The messages that were delivered to [`GROUP`] after the restore.
    pub(super) unsettled: BTreeMap<u64, Bytes>,
    /// The dead letters, once all have been moved.
    pub(super) dead: BTreeMap<u64, Bytes>,
    /// The unacked messages of all [`ACCOUNTS`].
    pub(super) tokens: Vec<Bytes>,
}

pub(super) fn is_rejected(offset: u64) -> bool {
    !offset.is_multiple_of(3)
}

/// Returns a token's id, and how often it was transferred.
pub(super) fn read_token(body: &[u8]) -> Result<(u64, u64)> {
    let (token, hops) = str::from_utf8(body)?.split_once(' ').context("a token is malformed")?;
    Ok((token.parse()?, hops.parse()?))
}

impl Ledger {
    /// Returns a number that rises with every change.
    pub(super) fn event_count(&self) -> u64 {
        let messages = self.bodies.len() + self.delivered.len() + self.settled.len();
        (self.queues.len() + messages + self.inputs.len() + self.outputs.len()) as u64
            + self.hops.values().sum::<u64>()
    }
}

impl Backup {
    pub(super) fn check_pipeline(
        &self,
        unacked: &BTreeMap<u64, Bytes>,
        outputs: &BTreeMap<u64, Bytes>,
    ) -> Result<()> {
        for (offset, body) in &self.before.outputs {
            ensure!(outputs.get(offset) == Some(body), "the confirmed output {offset} is lost");
        }
        let found: BTreeSet<_> = unacked.values().chain(outputs.values()).collect();
        let lost_count = self.before.inputs.iter().filter(|body| !found.contains(body)).count();
        ensure!(lost_count == 0, "{lost_count} inputs are gone without their outputs");
        trace::count("restored inputs judged", self.before.inputs.len());
        Ok(())
    }

    fn check_transfers(&self, tokens: &[Bytes]) -> Result<()> {
        let restored: BTreeMap<_, _> = tokens.iter().map(|body| read_token(body)).collect::<Result<_>>()?;
        ensure!(restored.len() == tokens.len(), "a transfer is torn, and lacks its ack: {tokens:?}");
        for (token, hops) in &self.before.hops {
            let found = restored
                .get(token)
                .with_context(|| format!("a transfer is torn: {token} is in no account"))?;
            ensure!(found >= hops, "token {token} has {found} of its {hops} confirmed transfers");
        }
        trace::count("restored tokens judged", self.before.hops.len());
        Ok(())
    }

    pub(super) fn check(
        &self,
        Contents { queues, end, stored, unsettled, dead, tokens }: &Contents,
    ) -> Result<()> {
        self.check_transfers(tokens)?;
        let Self { before, after, summary, .. } = self;
        ensure!(summary.damaged_count() == 0, "messages were saved without content: {summary:?}");
        ensure!(before.queues.iter().all(|name| queues.contains(name)), "{queues:?} of {:?}", before.queues);
        ensure!(before.bodies.keys().all(|offset| offset < end), "confirmed messages from {end} on are lost");
        ensure!(end.is_multiple_of(BATCH), "the queue ends within a batch, at {end}");
        ensure!(
            !before.has_archive || stored.keys().copied().eq(0..*end),
            "{:?} of {end} are kept",
            stored.keys()
        );
        for (offset, body) in stored.iter().chain(unsettled) {
            ensure!(after.bodies.get(offset).is_none_or(|sent| sent == body), "message {offset} has changed");
        }
        for offset in 0..*end {
            let copies = dead.values().filter(|body| after.bodies.get(&offset) == Some(body)).count();
            // A dead letter that was saved in both queues is moved again, so it may have two copies.
            ensure!(
                copies <= 2 * usize::from(is_rejected(offset)),
                "message {offset} has {copies} dead letters"
            );
            if unsettled.contains_key(&offset) {
                ensure!(!before.settled.contains(&offset), "message {offset} was settled, and came again");
            } else {
                ensure!(
                    after.delivered.contains(&offset),
                    "message {offset} was not settled, and did not come"
                );
                ensure!(
                    copies > 0 || !is_rejected(offset),
                    "the dead letter of {offset} is in neither queue"
                );
            }
            let is_in_both = copies + usize::from(unsettled.contains_key(&offset)) > 1;
            trace::count("dead letters saved in both queues", is_in_both.into());
            trace::count("restored messages judged", 1);
        }
        Ok(())
    }
}
