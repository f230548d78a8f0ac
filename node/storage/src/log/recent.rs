//! A cache of one value for each of the most recently used segments.

use std::collections::VecDeque;

use super::format::SegmentNumber;

/// Values whose weights add up to at most `WEIGHT_MAX`, or one that is heavier. Searched from the most recent on.
pub(super) struct Recent<T, const WEIGHT_MAX: usize> {
    values: VecDeque<(SegmentNumber, usize, T)>,
    weight: usize,
}

impl<T: Clone, const WEIGHT_MAX: usize> Recent<T, WEIGHT_MAX> {
    pub(super) const fn new() -> Self {
        Self { values: VecDeque::new(), weight: 0 }
    }

    pub(super) fn get(&mut self, segment: SegmentNumber) -> Option<T> {
        let found = self.values.remove(self.place(segment)?)?;
        let value = found.2.clone();
        self.values.push_front(found);
        Some(value)
    }

    pub(super) fn insert(&mut self, segment: SegmentNumber, weight: usize, value: T) {
        self.remove(segment);
        self.weight += weight;
        while let Some((_, evicted, _)) = self.values.pop_back_if(|_| self.weight > WEIGHT_MAX) {
            self.weight -= evicted;
        }
        self.values.push_front((segment, weight, value));
    }

    pub(super) fn remove(&mut self, segment: SegmentNumber) {
        let removed = self.place(segment).and_then(|place| self.values.remove(place));
        self.weight -= removed.map_or(0, |(_, weight, _)| weight);
    }

    fn place(&self, segment: SegmentNumber) -> Option<usize> {
        self.values.iter().position(|(number, ..)| *number == segment)
    }
}
