//! Sizes the segment pool: the files of retired segments (spares) that the log keeps for reuse.
//!
//! Removing a file holds up all writes to the disk, and a new file is slower to write than a used one. So a log keeps
//! the files that it would soon have to create again, and deletes them when it is idle.

use skein_node_env::free_space::DiskState;

/// Kept by a log that does not fill a segment from one pass over the segments to the next.
const SPARES_MIN: u64 = 1;

/// The most that are kept on a disk that is short of space. Spares count as free space, but only the log can use them.
const SPARES_MAX_WHEN_TIGHT: u64 = 4;

/// The most spares otherwise: with default settings, the number of segments retired at once when a node that was away
/// has caught up.
const SPARES_MAX: u64 = 24;

/// Returns how many spares to keep if the log is expected to grow by `growth_bytes` soon.
pub(crate) fn worth_keeping(growth_bytes: u64, segment_bytes: u64, disk: DiskState) -> usize {
    let free_segments = disk.free_bytes.saturating_sub(disk.resume_bytes()) / segment_bytes;
    let count_max = free_segments.clamp(SPARES_MAX_WHEN_TIGHT, SPARES_MAX);
    let count = growth_bytes.div_ceil(segment_bytes).clamp(SPARES_MIN, count_max);
    usize::try_from(count).expect("spares are few")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_BYTES: u64 = 64 << 20;

    /// The mark is at 16 segments, and publishing resumes at 18.
    fn spare_count(growth_segments: u64, free_segments: u64) -> usize {
        let (free_bytes, mark_bytes) = (free_segments * SEGMENT_BYTES, 16 * SEGMENT_BYTES);
        let disk = DiskState { free_bytes, mark_bytes, is_low: free_bytes < mark_bytes };
        worth_keeping(growth_segments * SEGMENT_BYTES, SEGMENT_BYTES, disk)
    }

    #[test]
    fn the_number_of_spares_follows_the_growth_of_the_log() {
        assert_eq!([0, 1, 7, 500].map(|growth| spare_count(growth, 1_000)), [1, 1, 7, 24]);
    }

    #[test]
    fn only_a_few_spares_remain_below_the_disk_watermark() {
        assert_eq!([0, 18, 28, 42].map(|free| spare_count(500, free)), [4, 4, 10, 24]);
    }
}
