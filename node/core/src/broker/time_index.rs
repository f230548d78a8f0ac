//! A sparse index of the timestamps that producers gave their records, which may come in any order.

use skein_proto::ids::Offset;

/// The most spans of a queue: a record of some 6 KiB, which is written with each checkpoint of the queue.
pub(super) const SPANS_MAX: usize = 256;

/// A span grows until reading it costs this much. Full indexes join spans, which are then larger.
const SPAN_COST_BYTES: u64 = 256 << 10;

/// The fixed cost of finding and reading a batch, added to its size.
const BATCH_COST_BYTES: u64 = 1 << 10;

/// Bounds of the timestamps from an offset up to the next span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeSpan {
    /// Where it begins.
    pub first: Offset,
    /// The greatest timestamp that it has ever had.
    pub max_timestamp_ms: i64,
    /// No timestamp is further ahead of its block's publish time. Blocks are sorted by that time, so this finds the
    /// records of producers with steady clocks, however long the span is.
    pub lead_ms: i64,
    /// An estimate of the work to read it.
    pub cost_bytes: u64,
}

impl TimeSpan {
    /// Describes one batch.
    pub(super) fn of(first: Offset, max_timestamp_ms: i64, published_at_ms: u64, bytes: u64) -> Self {
        let lead_ms = max_timestamp_ms.saturating_sub_unsigned(published_at_ms);
        Self { first, max_timestamp_ms, lead_ms, cost_bytes: bytes.saturating_add(BATCH_COST_BYTES) }
    }

    /// Returns the earliest publish time of a block in the span that may have this timestamp or a later one.
    pub(super) fn earliest_publish_ms(&self, timestamp_ms: i64) -> u64 {
        u64::try_from(timestamp_ms.saturating_sub(self.lead_ms)).unwrap_or(0)
    }

    fn join(&mut self, next: Self) {
        self.max_timestamp_ms = self.max_timestamp_ms.max(next.max_timestamp_ms);
        self.lead_ms = self.lead_ms.max(next.lead_ms);
        self.cost_bytes = self.cost_bytes.saturating_add(next.cost_bytes);
    }
}

/// Spans by rising offset. Each has its own maximum, so that a wrong timestamp matters only until its span is gone.
#[derive(Debug, Default)]
pub(super) struct TimeIndex(pub(super) Vec<TimeSpan>);

impl TimeIndex {
    /// Adds the span that is appended to a queue which begins at `first_offset`.
    pub(super) fn push(&mut self, span: TimeSpan, first_offset: Offset) {
        let spans = &mut self.0;
        let gone = match first_offset >= span.first {
            true => spans.len(),
            false => spans.partition_point(|span| span.first <= first_offset).saturating_sub(1),
        };
        spans.drain(..gone);
        match spans.last_mut() {
            Some(last) if last.cost_bytes < SPAN_COST_BYTES => last.join(span),
            _ => {
                if spans.len() >= SPANS_MAX {
                    self.join_cheapest();
                }
                self.0.push(span);
            }
        }
    }

    fn join_cheapest(&mut self) {
        let spans = &mut self.0;
        let cost = |&place: &usize| spans[place - 1].cost_bytes.saturating_add(spans[place].cost_bytes);
        if let Some(place) = (1..spans.len()).min_by_key(cost) {
            let next = spans.remove(place);
            spans[place - 1].join(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_index_keeps_its_spans_even_and_drops_those_that_are_gone() {
        let mut index = TimeIndex::default();
        let span = |offset| TimeSpan::of(Offset::new(offset), 0, 0, SPAN_COST_BYTES);
        (0..3_000).for_each(|offset| index.push(span(offset), Offset::ZERO));
        assert_eq!(index.0.len(), SPANS_MAX);
        let longest = index.0.windows(2).map(|pair| pair[1].first.since(pair[0].first)).max().unwrap();
        assert!(longest <= 2 * 3_000 / (SPANS_MAX as u64 - 1), "{longest}");
        index.push(span(3_000), Offset::new(2_000));
        assert!(index.0[0].first.get() <= 2_000 && index.0[1].first.get() > 2_000);
        index.push(span(3_001), Offset::new(3_001));
        assert_eq!(index.0, [span(3_001)]);
    }
}
