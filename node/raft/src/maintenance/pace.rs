//! Rate-limits background reads and writes of the log.

use std::{ops::ControlFlow, time::Duration};

use skein_node_env::blocking;

/// Sleeps long enough to keep background work at `bytes_per_s`. Called each time when some bytes have been read or
/// written, on a thread that may sleep.
pub(super) fn pace(bytes: usize, bytes_per_s: u64) -> ControlFlow<()> {
    let nanos = (bytes as u64).saturating_mul(1_000_000_000) / bytes_per_s;
    blocking::sleep(Duration::from_nanos(nanos));
    ControlFlow::Continue(())
}
