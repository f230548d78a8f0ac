//! Former methods of the dispatcher, which keep working.

use super::Dispatcher;
use crate::{
    dispatch::{ConsumerId, GroupKey, Settlements, Stored},
    offsets::{OffsetRange, OffsetSet},
};

impl Dispatcher {
    /// Like [`Dispatcher::ack_at`], without renewing other leases.
    #[deprecated(since = "0.2.0", note = "use `ack_at`")]
    pub fn ack(&mut self, id: ConsumerId, range: OffsetRange) -> Settlements {
        self.ack_at(id, range, 0)
    }

    /// Like [`Dispatcher::nack_at`], without renewing other leases.
    #[deprecated(since = "0.2.0", note = "use `nack_at`")]
    pub fn nack(&mut self, id: ConsumerId, range: OffsetRange) -> Settlements {
        self.nack_at(id, range, 0)
    }

    /// Like [`Dispatcher::nack_all_at`], but leaves out what waits in the backlog of a stuck key.
    #[deprecated(since = "0.2.0", note = "use `nack_all_at`")]
    pub fn nack_all(&mut self, id: ConsumerId, range: OffsetRange) -> Settlements {
        self.nack_sorted(id, range, 0)
    }

    /// Sets when leases end, by the steady clock.
    #[deprecated(since = "0.2.0", note = "use `extend_by`")]
    pub fn extend(&mut self, id: ConsumerId, range: OffsetRange, lease_until_ms: u64) -> Settlements {
        let lease_ms = u32::try_from(lease_until_ms).unwrap_or(u32::MAX);
        self.extend_by(id, range, lease_ms, lease_until_ms - u64::from(lease_ms))
    }

    /// The former name of [`Dispatcher::handle_dead_lettered`].
    #[deprecated(since = "0.2.0", note = "use `handle_dead_lettered`")]
    pub fn handle_given_up(&mut self, key: GroupKey, range: OffsetRange) {
        self.handle_dead_lettered(key, range);
    }

    /// The former name of [`Dispatcher::schedule_filter_scan`].
    #[deprecated(since = "0.2.0", note = "use `schedule_filter_scan`")]
    pub fn line_up_to_sift(&mut self, key: GroupKey) {
        self.schedule_filter_scan(key);
    }

    /// The former name of [`Dispatcher::next_filter_scan`].
    #[deprecated(since = "0.2.0", note = "use `next_filter_scan`")]
    pub fn next_unsifted(&mut self) -> Option<(GroupKey, OffsetRange)> {
        self.next_filter_scan()
    }

    /// The former name of [`Dispatcher::finish_filter_scan`].
    #[deprecated(since = "0.2.0", note = "use `finish_filter_scan`")]
    pub fn sift(
        &mut self,
        key: GroupKey,
        range: OffsetRange,
        unmatched: &OffsetSet,
        stored: &dyn Stored,
    ) -> Vec<OffsetRange> {
        self.finish_filter_scan(key, range, unmatched, stored)
    }
}
