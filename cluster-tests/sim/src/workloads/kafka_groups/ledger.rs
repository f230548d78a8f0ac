//! Records the responses that a group's members received, and checks each new response against them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use anyhow::{Result, ensure};
use tokio::time::Instant;

use crate::trace;

/// An offset for each partition.
pub(super) type Offsets = BTreeMap<i32, i64>;

#[derive(Default)]
pub(super) struct Ledger {
    /// Member ids by partition and epoch.
    owners: RefCell<BTreeMap<(i32, i32), String>>,
    /// Every commit attempt, in the order of sending.
    commits: RefCell<Vec<Commit>>,
    /// The partitions and offsets that OffsetFetch has returned.
    shown: RefCell<BTreeSet<(i32, i64)>>,
}

struct Commit {
    /// The offsets to commit; empty once the commit is refused.
    offsets: Offsets,
    sent_at: Instant,
    /// When the response arrived. A commit without a response may take effect at any later time.
    answered_at: Option<Instant>,
}

impl Ledger {
    pub(super) fn assigned(&self, member: &str, epoch: i32, partitions: &[i32]) -> Result<()> {
        for partition in partitions {
            match self.owners.borrow_mut().insert((*partition, epoch), member.to_owned()) {
                Some(owner) => {
                    ensure!(owner == member, "{owner} and {member} own {partition} in epoch {epoch}");
                }
                None => trace::count("Kafka assignments judged", 1),
            }
        }
        Ok(())
    }

    /// Whether a partition has had an owner in a later epoch.
    pub(super) fn is_reassigned(&self, partition: i32, epoch: i32) -> bool {
        self.owners.borrow().range((partition, epoch + 1)..(partition, i32::MAX)).next().is_some()
    }

    pub(super) fn commit_sent(&self, offsets: &Offsets) -> usize {
        let mut commits = self.commits.borrow_mut();
        commits.push(Commit { offsets: offsets.clone(), sent_at: Instant::now(), answered_at: None });
        commits.len() - 1
    }

    pub(super) fn commit_answered(&self, commit: usize, is_accepted: bool) {
        let commit = &mut self.commits.borrow_mut()[commit];
        commit.answered_at = Some(Instant::now());
        if !is_accepted {
            commit.offsets.clear();
        }
    }

    /// Checks and records an offset that OffsetFetch returned. It must come from a commit that had not certainly been
    /// superseded when the read began.
    pub(super) fn shown(&self, partition: i32, offset: i64, asked_at: Instant) -> Result<()> {
        let commits = self.commits.borrow();
        let own = || commits.iter().filter(|commit| commit.offsets.contains_key(&partition));
        let last = own().rfind(|commit| commit.is_answered_before(asked_at));
        let mut current =
            own().filter(|commit| last.is_none_or(|last| !commit.is_answered_before(last.sent_at)));
        ensure!(
            current.any(|commit| commit.offsets[&partition] == offset),
            "the committed offset of partition {partition} is {offset}, although {:?} was confirmed",
            last.map(|last| last.offsets[&partition])
        );
        self.shown.borrow_mut().insert((partition, offset));
        trace::count("Kafka committed offsets judged", 1);
        Ok(())
    }

    pub(super) fn has_reached(&self, partition: i32, offset: i64) -> bool {
        self.shown.borrow().contains(&(partition, offset))
    }
}

impl Commit {
    fn is_answered_before(&self, moment: Instant) -> bool {
        self.answered_at.is_some_and(|at| at < moment)
    }
}
