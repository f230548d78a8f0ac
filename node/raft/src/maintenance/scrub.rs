//! The scrubber: verifies sealed segments periodically, at a limited rate, so that corruption is found while another
//! replica is intact.

use std::time::Duration;

use skein_node_env::{clock::Clock, tasks};
use skein_node_storage::log::{Log, ReadError, SegmentId};

use super::pace::pace;
use crate::state::damage::Repairs;

/// How the log is scrubbed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubOptions {
    /// How many bytes are read per second; 0 for no scrubbing.
    pub bytes_per_s: u64,
    /// The shortest time from the beginning of one round to the beginning of the next.
    pub every: Duration,
}

/// Scrubs the log for as long as the node runs.
pub(crate) async fn scrub(log: Log, repairs: Repairs, scrubbing: ScrubOptions, clock: Clock) {
    if scrubbing.bytes_per_s == 0 {
        return;
    }
    loop {
        let begun = clock.monotonic();
        for segment in log.survey().into_iter().filter(|segment| segment.is_sealed) {
            scrub_segment(&log, &repairs, scrubbing, segment.id).await;
        }
        tokio::time::sleep(scrubbing.every.saturating_sub(clock.monotonic() - begun)).await;
    }
}

async fn scrub_segment(log: &Log, repairs: &Repairs, scrubbing: ScrubOptions, segment: SegmentId) {
    let reader = log.clone();
    let verified = tasks::spawn_blocking(move || {
        reader.verify(segment, &mut |chunk_bytes| pace(chunk_bytes, scrubbing.bytes_per_s))
    });
    match verified.await.expect("reading the log does not panic") {
        Ok(damaged) => damaged.into_iter().for_each(|record| repairs.report(record.shard, record.index)),
        // The segment was retired meanwhile.
        Err(ReadError::NoSegment { .. }) => {}
        // A reader that needs the segment's data meets the same error.
        Err(error) => tracing::warn!(%segment, %error, "a segment cannot be scrubbed"),
    }
}
