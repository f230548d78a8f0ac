//! The scrubber: verifies the pages of checkpoints and sealed segments periodically, at a limited rate, so that
//! corruption is found while another replica is intact.

use std::{sync::Arc, time::Duration};

use skein_node_env::{clock::Clock, tasks};
use skein_node_storage::log::{Log, ReadError, SegmentId};

use super::pace::pace;
use crate::{
    group::RaftGroup,
    state::{damage::Repairs, heads},
};

/// How the log is scrubbed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubOptions {
    /// How many bytes are read per second; 0 for no scrubbing.
    pub bytes_per_s: u64,
    /// The shortest time from the beginning of one round to the beginning of the next.
    pub every: Duration,
}

/// Scrubs for as long as the node runs.
pub(crate) async fn scrub(
    groups: impl Fn() -> Vec<Arc<RaftGroup>>,
    log: Log,
    repairs: Repairs,
    scrubbing: ScrubOptions,
    clock: Clock,
) {
    if scrubbing.bytes_per_s == 0 {
        return;
    }
    loop {
        let begun = clock.monotonic();
        for group in groups() {
            scrub_pages(&group, scrubbing).await;
        }
        for segment in log.segment_ids() {
            scrub_segment(&log, &repairs, scrubbing, segment).await;
        }
        tokio::time::sleep(scrubbing.every.saturating_sub(clock.monotonic() - begun)).await;
    }
}

/// Verifies the pages that a start does not read. A damaged one ends the process, as it would when it is needed.
async fn scrub_pages(group: &RaftGroup, scrubbing: ScrubOptions) {
    let checkpoint = &group.handle.store.checkpoint;
    let (mut after, mut held) = (Vec::new(), None);
    loop {
        let (reader, key) = (checkpoint.clone(), after.clone());
        let verified = tasks::spawn_blocking(move || heads::verify_next(&reader, &key));
        match verified.await.expect("sled's panics are caught") {
            Ok(None) => return,
            Ok(Some(verified)) if verified.is_intact => {
                (after, held) = (verified.key, None);
                tokio::time::sleep(Duration::from_micros(
                    verified.bytes as u64 * 1_000_000 / scrubbing.bytes_per_s,
                ))
                .await;
            }
            // Once more, while no save changes them.
            _ if held.is_none() => held = Some(checkpoint.hold().await),
            _ => {
                checkpoint.summaries().suspect_damage();
                panic!("a page in the checkpoint of shard {} is damaged", group.shard());
            }
        }
    }
}

async fn scrub_segment(log: &Log, repairs: &Repairs, scrubbing: ScrubOptions, segment: SegmentId) {
    let reader = log.clone();
    let verified = tasks::spawn_blocking(move || {
        reader.verify(segment, &mut |chunk_bytes| pace(chunk_bytes, scrubbing.bytes_per_s))
    });
    match verified.await.expect("reading the log does not panic") {
        Ok(damaged) => damaged.into_iter().for_each(|record| repairs.report(record.shard, record.index)),
        // The segment is not sealed, or was retired meanwhile.
        Err(ReadError::NoSegment { .. }) => {}
        // A reader that needs the segment's data meets the same error.
        Err(error) => tracing::warn!(%segment, %error, "a segment cannot be scrubbed"),
    }
}
