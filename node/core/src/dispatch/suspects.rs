//! Messages that consumers held when they died. One of them may be a poison message, so they are retried in ever
//! smaller batches until it is alone.

use crate::offsets::{OffsetRange, OffsetRuns, OffsetSet};

/// Each further death divides a suspect's batch by this. A poison message among a thousand is alone after four
/// deaths, while consumers that die twice for other reasons still get 125 messages at a time.
const ISOLATION_DIVISOR: u64 = 8;

/// How long isolation may keep a consumer idle that settles nothing: it may hold a message for good. This doubles with
/// each further death, so that a message that takes long to kill is alone in the end as well.
const IDLE_TIMEOUT_MS: u64 = 1_000;
const IDLE_DOUBLINGS_MAX: u32 = 12;

/// The isolation imposed on a suspect message. The strictest sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Suspicion {
    /// The most messages that a consumer may hold while this is one of them.
    pub(super) unacked_max: u32,
    /// How many consumers died while they held it.
    pub(super) deaths: u32,
}

/// The suspects of one group. A new leader knows of none.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    all: OffsetRuns<Suspicion>,
    /// Suspects whose consumers keep dying, even in isolation. Looked up for each consumer that joins.
    persistent: OffsetSet,
}

impl Suspicion {
    /// Most deaths have nothing to do with messages, so the first one slows nothing down.
    const FIRST: Self = Self { unacked_max: u32::MAX, deaths: 1 };

    pub(super) fn idle_timeout_ms(self) -> u64 {
        IDLE_TIMEOUT_MS << self.deaths.saturating_sub(2).min(IDLE_DOUBLINGS_MAX)
    }
}

impl Suspects {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether some message keeps being there when consumers die, even in isolation.
    pub(super) fn has_persistent(&self) -> bool {
        !self.persistent.is_empty()
    }

    /// Returns the first messages of a range that are treated alike, and how they are isolated, if they are.
    pub(super) fn first_alike(&self, range: OffsetRange) -> (OffsetRange, Option<Suspicion>) {
        match self.all.overlapping(range).next() {
            None => (range, None),
            Some((run, _)) if run.first > range.first => (range.split_at(run.first).0, None),
            Some((run, &suspicion)) => (run, (suspicion != Suspicion::FIRST).then_some(suspicion)),
        }
    }

    /// Notes that a consumer died with these messages among `unacked_count`.
    pub(super) fn add(&mut self, range: OffsetRange, unacked_count: u64) {
        let batch = u32::try_from(unacked_count / ISOLATION_DIVISOR).unwrap_or(u32::MAX).max(1);
        let again = |(run, known): (OffsetRange, &Suspicion)| {
            let (unacked_max, deaths) = (known.unacked_max.min(batch), known.deaths.saturating_add(1));
            (run, Suspicion { unacked_max, deaths })
        };
        let known: Vec<_> = self.all.overlapping(range).map(again).collect();
        self.all.insert(range, Suspicion::FIRST);
        known.into_iter().for_each(|(run, suspicion)| self.raise(run, suspicion));
    }

    /// Lets the likeliest suspect of a death come alone, unless that was its first and it has attempts to spare.
    pub(super) fn single_out(&mut self, message: OffsetRange, is_nearly_exhausted: bool) {
        if let Some((_, &suspicion)) = self.all.get(message.first)
            && (suspicion.deaths > 1 || is_nearly_exhausted)
        {
            self.raise(message, Suspicion { unacked_max: 1, ..suspicion });
        }
    }

    /// Forgets messages that are gone, or that a consumer has survived.
    pub(super) fn clear(&mut self, range: OffsetRange) {
        self.all.remove(range);
        self.persistent.remove(range);
    }

    /// Suspicion only grows, until it is cleared.
    fn raise(&mut self, range: OffsetRange, suspicion: Suspicion) {
        self.all.insert(range, suspicion);
        if suspicion.unacked_max == 1 && suspicion.deaths > 2 {
            self.persistent.insert(range);
        }
    }
}
