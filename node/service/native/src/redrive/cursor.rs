//! How far a redrive has got, as a text that its caller keeps between calls.

use std::fmt;

/// The remaining spans, in processing order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub spans: Vec<Span>,
}

/// The offsets of one partition, or of a queue without partitions, that have not been looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    /// The number of the partition; 0 without partitions.
    pub source: usize,
    /// Offsets mean nothing in a queue that was created again under the same name.
    pub queue_id: u64,
    pub from: u64,
    pub end: u64,
    /// How many messages are in it at most.
    pub remaining: u64,
}

impl Cursor {
    /// Reads a cursor of a queue with so many partitions.
    pub(super) fn parse(text: &str, source_count: usize) -> Option<Self> {
        let spans: Vec<_> = text.split('_').take(source_count + 1).map(Span::parse).collect::<Option<_>>()?;
        let is_valid = spans.is_sorted_by(|before, after| before.source < after.source)
            && spans.iter().all(|span| span.source < source_count);
        is_valid.then_some(Self { spans })
    }

    pub(super) fn drop_finished(&mut self) {
        self.spans.retain(|span| !span.is_finished());
    }
}

impl Span {
    pub(super) const fn is_finished(&self) -> bool {
        self.from >= self.end || self.remaining == 0
    }

    fn parse(text: &str) -> Option<Self> {
        let numbers: Vec<u64> =
            text.splitn(5, '-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let [source, queue_id, from, end, remaining] = numbers[..] else { return None };
        Some(Self { source: source.try_into().ok()?, queue_id, from, end, remaining })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, Span { source, queue_id, from, end, remaining }) in self.spans.iter().enumerate() {
            let separator = if position == 0 { "" } else { "_" };
            write!(formatter, "{separator}{source}-{queue_id}-{from}-{end}-{remaining}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_written_for_such_a_queue_is_read() {
        let span = |source| Span { source, queue_id: 7, from: 3, end: u64::MAX, remaining: 5 };
        let cursor = Cursor { spans: vec![span(0), span(2)] };
        assert_eq!(Cursor::parse(&cursor.to_string(), 2), None, "it names a third partition");
        assert_eq!(Cursor::parse(&cursor.to_string(), 3), Some(cursor));
        for text in ["x", "0-1-2-3", "0-1-2-3-4-5", "0-1-2-3-4_", "0-1-2-3-4_0-1-2-3-4"] {
            assert_eq!(Cursor::parse(text, 3), None, "{text}");
        }
    }
}
