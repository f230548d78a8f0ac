//! Timers for the delays and expiries of messages.

use std::{collections::BTreeSet, ops::Bound};

use skein_proto::ids::Offset;

use super::{GroupKey, Stored};
use crate::offsets::OffsetRange;

/// Timers of one group that are yet to be set.
#[derive(Debug, Default)]
pub(super) struct NewTimers {
    /// When messages become deliverable.
    pub(super) delays: Vec<(u64, OffsetRange)>,
    /// When messages may wait no longer.
    pub(super) expiries: Vec<(u64, OffsetRange)>,
}

/// A timer: the time, the group, the first offset and how many there are.
type Entry = (u64, GroupKey, Offset, u64);

/// The timers of all groups. An entry whose messages are gone does nothing when its time comes.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// When delayed messages become deliverable.
    pub(super) delays: BTreeSet<Entry>,
    /// When messages expire, unless they may wait longer by then.
    pub(super) expiries: BTreeSet<Entry>,
    /// How far each of the two has been searched for entries whose messages are gone.
    swept_to: [Option<Entry>; 2],
}

/// How many entries are swept for each new one, so that entries for messages that were acked long before do not
/// pile up: there are never many more than twice as many entries as messages that wait.
const SWEPT_FOR_EACH: usize = 2;

impl Timers {
    /// Makes messages due that were kept from expiring.
    pub(super) fn expire_overdue(&mut self, key: GroupKey, overdue: &mut Vec<OffsetRange>) {
        let overdue = std::mem::take(overdue).into_iter();
        self.expiries.extend(overdue.map(|range| (0, key, range.first, range.count)));
    }

    pub(super) fn set(&mut self, key: GroupKey, timers: NewTimers, stored: &dyn Stored) {
        let NewTimers { delays, expiries } = timers;
        let [delays_swept_to, expiries_swept_to] = &mut self.swept_to;
        add(&mut self.delays, key, delays, delays_swept_to, stored);
        add(&mut self.expiries, key, expiries, expiries_swept_to, stored);
    }
}

/// Adds entries, sweeps the next few of the others, and removes those whose messages are gone.
fn add(
    entries: &mut BTreeSet<Entry>,
    key: GroupKey,
    new: Vec<(u64, OffsetRange)>,
    swept_to: &mut Option<Entry>,
    stored: &dyn Stored,
) {
    let swept_count = SWEPT_FOR_EACH * new.len();
    entries.extend(new.into_iter().map(|(at_ms, range)| (at_ms, key, range.first, range.count)));
    for _ in 0..swept_count {
        let from = swept_to.map_or(Bound::Unbounded, Bound::Excluded);
        *swept_to = entries.range((from, Bound::Unbounded)).next().copied();
        let Some(entry) = *swept_to else { return };
        let (_, key, first, count) = entry;
        if stored.open_in(key, OffsetRange::new(first, count)).is_empty() {
            entries.remove(&entry);
        }
    }
}
