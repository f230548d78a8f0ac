//! Limits how long a snapshot pins its sender's checkpoint, and with it the log after that.

use std::time::Duration;

use skein_node_env::{free_space::DiskState, watches::ReadWatch as _};
use skein_node_storage::log::Log;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

/// How often the limits are checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The most that the log grows under a pin while entries are sent, however large the disk is.
const SOFT_BYTES_MAX: u64 = 1 << 30;

/// The limits of one snapshot's pin. They count the whole log, since a few entries of one shard pin whole segments.
pub(crate) struct PinLimits {
    log: Log,
    disk: watch::Receiver<DiskState>,
    /// The disk, and the bytes written to the log, when the pin began.
    before: (DiskState, u64),
    since: Instant,
    time_max: Duration,
}

impl PinLimits {
    pub(crate) fn new(log: Log, disk: watch::Receiver<DiskState>, time_max: Duration) -> Self {
        let state = *disk.current();
        Self { before: (state, log.stats().bytes_written), log, disk, since: Instant::now(), time_max }
    }

    /// Waits until entries must be sent without the pin, which wastes nothing: long before the disk is low.
    pub(super) async fn soft(&self) {
        let DiskState { free_bytes, mark_bytes, .. } = self.before.0;
        self.reached(SOFT_BYTES_MAX.min(free_bytes.saturating_sub(mark_bytes) / 2), || true).await;
    }

    /// Waits until the pin must end whatever is being sent. That lies below the watermark, so that publishers are
    /// stopped before a replica's repair is. They then wait for the pin, so time counts.
    pub(super) async fn hard(&self) {
        let DiskState { free_bytes, mark_bytes, .. } = self.before.0;
        self.reached(free_bytes.saturating_sub(mark_bytes / 2), || self.disk.current().is_low).await;
    }

    /// Waits until a pin must end that no publisher may wait for.
    pub(crate) async fn half_of_room(&self) {
        let DiskState { free_bytes, mark_bytes, .. } = self.before.0;
        self.reached(free_bytes.saturating_sub(mark_bytes) / 2, || self.disk.current().is_low).await;
    }

    async fn reached(&self, growth_bytes: u64, time_counts: impl Fn() -> bool) {
        while self.log.stats().bytes_written - self.before.1 <= growth_bytes.max(self.log.segment_bytes())
            && !(time_counts() && self.since.elapsed() >= self.time_max)
        {
            time::sleep(CHECK_EVERY).await;
        }
    }
}
