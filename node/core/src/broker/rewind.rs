//! Sets a shard's time back after clocks were ahead, so that its messages expire again.
//!
//! Nothing tells whether the clocks were ahead before, or are behind now. In the second case, the messages that got the
//! earlier time would look too old once the clocks are corrected. So a shard remembers a rewind until the clocks reach
//! its former time, and undoes it if they get there by a jump.

use std::ops::Range;

/// Clocks that pass the former time with a longer step than this may have jumped.
const STEP_MAX_MS: u64 = 10_000;

/// A shard's time was set back, and the clocks have not reached its former value yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rewind {
    /// The shard's former time.
    pub from_ms: u64,
    /// The earliest time that it was set to.
    pub to_ms: u64,
    /// Set while the rewind is undone: the time that the clocks have jumped to.
    pub undo_to_ms: Option<u64>,
}

/// Replaces the stored times in a range by one just outside of it, which keeps their order.
#[derive(Debug, Clone)]
pub(super) struct Restamp {
    pub(super) times_ms: Range<u64>,
    pub(super) to_ms: u64,
}

impl Rewind {
    /// Returns the time by which messages age while the clock shows `now_ms`. It stands still from when the clock
    /// passes the former time until the shard has dealt with that.
    pub fn aging_ms(self, now_ms: u64) -> u64 {
        if self.is_over(now_ms) { now_ms.min(self.to_ms) } else { now_ms }
    }

    /// Whether the clocks have passed the former time.
    pub(super) const fn is_over(self, now_ms: u64) -> bool {
        now_ms >= self.from_ms || self.undo_to_ms.is_some()
    }

    /// Returns what is left of it after the clocks have gone from `before_ms` to `now_ms`.
    pub(super) fn after(self, before_ms: u64, now_ms: u64) -> Option<Self> {
        if self.undo_to_ms.is_some() || now_ms < self.from_ms {
            return Some(self);
        }
        // Clocks that were behind jump by at least the length of the rewind.
        let step_max_ms = STEP_MAX_MS.max(self.from_ms.saturating_sub(self.to_ms) / 2);
        (now_ms.saturating_sub(before_ms) > step_max_ms).then_some(Self { undo_to_ms: Some(now_ms), ..self })
    }
}

impl Restamp {
    pub(super) const fn is_backward(&self) -> bool {
        self.to_ms < self.times_ms.start
    }

    /// Replaces a time. Returns whether it was in the range.
    pub(super) fn apply(&self, time_ms: &mut u64) -> bool {
        let is_inside = self.times_ms.contains(time_ms);
        if is_inside {
            *time_ms = self.to_ms;
        }
        is_inside
    }
}
