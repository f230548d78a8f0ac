//! Measures a shard's size and average traffic on its leader.

use std::time::Duration;

use skein_node_core::broker::{LiveSize, Queue, Shard};

/// The time constant of the moving average.
const TRAFFIC_WINDOW: Duration = Duration::from_secs(120);

/// A shard's size is reused for this long for each of its queues, so summing visits a thousand queues a second.
const SIZE_AGE_PER_QUEUE: Duration = Duration::from_millis(1);

/// One shard's load, as far as this node knows it.
#[derive(Debug, Default)]
pub(super) struct Load {
    bytes_per_s: f64,
    /// The shard's counter at the last reading. It grows only while this node leads.
    total_bytes: u64,
    /// The time of that reading. `None` unless this node leads.
    counted_at: Option<Duration>,
    size: LiveSize,
    knows_traffic: bool,
    size_due_at: Duration,
}

impl Load {
    pub(super) const fn traffic_bytes_per_s(&self) -> u64 {
        self.bytes_per_s as u64
    }

    /// Whether this node has led the shard, or was told its traffic.
    pub(super) const fn knows_traffic(&self) -> bool {
        self.knows_traffic
    }

    /// Updates the average. `total_bytes` is `None` unless this node leads.
    pub(super) fn count(&mut self, now: Duration, total_bytes: Option<u64>) {
        if let Some(total) = total_bytes {
            self.knows_traffic = true;
            // The counter starts anew when a snapshot is installed.
            let added = total.saturating_sub(std::mem::replace(&mut self.total_bytes, total));
            let span = TRAFFIC_WINDOW + now.saturating_sub(self.counted_at.unwrap_or(now));
            self.bytes_per_s =
                (self.bytes_per_s * TRAFFIC_WINDOW.as_secs_f64() + added as f64) / span.as_secs_f64();
        }
        self.counted_at = total_bytes.map(|_| now);
    }

    /// Takes another leader's average, to continue from it.
    pub(super) const fn adopt(&mut self, bytes_per_s: u64) {
        if self.counted_at.is_none() {
            (self.bytes_per_s, self.knows_traffic) = (bytes_per_s as f64, true);
        }
    }

    pub(super) fn size(&mut self, now: Duration, shard: &Shard) -> LiveSize {
        if now >= self.size_due_at {
            (self.size, self.size_due_at) = (LiveSize::default(), now);
            for LiveSize { bytes, parts } in shard.stored_queues().map(Queue::live_size) {
                self.size = LiveSize { bytes: self.size.bytes + bytes, parts: self.size.parts + parts };
                self.size_due_at += SIZE_AGE_PER_QUEUE;
            }
        }
        self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_averaged_over_minutes_and_across_leaders() {
        let lead = |load: &mut Load, seconds: u64, rate: u64| {
            (0..=seconds).for_each(|second| load.count(Duration::from_secs(second), Some(second * rate)));
            load.traffic_bytes_per_s()
        };
        assert!(lead(&mut Load::default(), 10, 1_000) < 100, "a burst counts little");
        let mut next = Load::default();
        next.adopt(lead(&mut Load::default(), 600, 1_000));
        assert!((990..=1_000).contains(&lead(&mut next, 1, 1_000)));
        assert!(lead(&mut next, 600, 0) < 10);
        next.adopt(1_000);
        assert!(next.traffic_bytes_per_s() < 10, "a leader keeps its own average");
    }
}
