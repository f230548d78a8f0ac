//! Merges the annotations that consumers add to the messages that they return.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use prost::Message as _;
use skein_node_core::{broker::ANNOTATIONS_COST_MAX, offsets::OffsetRange};
use skein_proto::{
    dead_letter::HEADER_ANNOTATIONS_BYTES_MAX, limits::ANNOTATIONS_BYTES_MAX, schema::broker::Annotations,
};

/// The most encoded bytes of the two counts.
const COUNTS_BYTES_MAX: usize = 12;

/// The room for a few small values, such as retry counters.
const SMALL_BYTES: usize = 128;

/// The annotations of one nack.
#[derive(Debug)]
pub struct Annotate {
    /// The returned messages.
    pub range: OffsetRange,
    /// They replace earlier values of the same name.
    pub values: BTreeMap<String, Bytes>,
    /// Whether the nack had more values than fit a message.
    pub is_cut: bool,
    /// Whether the attempt counts without having failed.
    pub is_excused: bool,
    /// Whether the messages leave the group.
    pub is_rejected: bool,
}

impl Annotate {
    /// Copies the smallest values, as far as they fit a message.
    pub fn fitting(values: &BTreeMap<String, Bytes>) -> BTreeMap<String, Bytes> {
        smallest(values, ANNOTATIONS_BYTES_MAX - COUNTS_BYTES_MAX)
    }

    /// Returns a message's encoded annotations after an attempt, grown by up to `room`, and whether any are left out.
    pub(super) fn merge(&self, earlier: &[u8], attempt: u32, room: usize) -> (Bytes, bool) {
        if room == 0 && earlier.is_empty() {
            return (Bytes::new(), self.is_cut || !self.values.is_empty());
        }
        let mut merged = Annotations::decode(earlier).unwrap_or_default();
        let bytes_max = merged.values.iter().map(entry_bytes).sum::<usize>() + room;
        merged.values.extend(self.values.clone());
        let count = merged.values.len();
        merged.values = smallest(&merged.values, bytes_max.min(ANNOTATIONS_BYTES_MAX - COUNTS_BYTES_MAX));
        if self.is_excused && merged.last_excused_attempt != attempt {
            merged.excused_attempts = merged.excused_attempts.saturating_add(1);
            merged.last_excused_attempt = attempt;
        }
        (merged.encode_to_vec().into(), self.is_cut || merged.values.len() < count)
    }

    /// Returns its room in a group. Counts leave room for values, large values for small ones, and all for rejects.
    pub(super) fn room(&self, group_cost: usize) -> usize {
        let steps =
            |eighths: usize| (ANNOTATIONS_COST_MAX / 8 * eighths).saturating_sub(group_cost) / SMALL_BYTES;
        let free = match (self.values.is_empty(), self.is_rejected) {
            (true, _) => steps(4),
            (false, false) => steps(6).max(steps(7).min(1)),
            // The last step covers the cost of the message's entry.
            (false, true) => steps(8).saturating_sub(1),
        };
        free * SMALL_BYTES
    }
}

/// Returns the most encoded bytes of a name and its value, with their tags and lengths.
fn entry_bytes((name, value): (&String, &Bytes)) -> usize {
    name.len() + value.len() + 9
}

/// Copies the values, since a slice would keep those that are left out in memory.
fn smallest(values: &BTreeMap<String, Bytes>, mut room: usize) -> BTreeMap<String, Bytes> {
    let mut entries: Vec<_> = values.iter().collect();
    entries.sort_by_key(|entry| entry_bytes(*entry));
    let kept = entries.into_iter().map_while(|(name, value)| {
        room = room.checked_sub(entry_bytes((name, value)))?;
        Some((name.clone(), Bytes::copy_from_slice(value)))
    });
    kept.collect()
}

/// Returns a dead letter's header: its annotations in this queue, and those of earlier deaths that still fit.
pub(super) fn for_dead_letter(own: Option<&[u8]>, earlier: Option<&[u8]>) -> Option<Bytes> {
    own.or(earlier)?;
    // Any client can publish such a header, of any size.
    let earlier = earlier.filter(|text| text.len() <= HEADER_ANNOTATIONS_BYTES_MAX);
    let earlier = earlier.and_then(|text| BASE64_STANDARD.decode(text).ok());
    let own = own.filter(|encoded| encoded.len() <= ANNOTATIONS_BYTES_MAX);
    let [mut merged, mut earlier] = [own, earlier.as_deref()]
        .map(|encoded| Annotations::decode(encoded.unwrap_or_default()).unwrap_or_default());
    earlier.values.retain(|name, _| !merged.values.contains_key(name));
    let room = (HEADER_ANNOTATIONS_BYTES_MAX / 4 * 3).saturating_sub(merged.encoded_len());
    merged.values.extend(smallest(&earlier.values, room));
    Some(BASE64_STANDARD.encode(merged.encode_to_vec()).into())
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::Offset;

    use super::*;

    fn excuse(name: &str, bytes: usize) -> Annotate {
        let values = [(name.to_owned(), vec![0; bytes].into())].into();
        Annotate {
            range: OffsetRange::new(Offset::ZERO, 1),
            values,
            is_cut: false,
            is_excused: true,
            is_rejected: false,
        }
    }

    fn summary(encoded: &[u8]) -> (Vec<usize>, u32) {
        let decoded = Annotations::decode(encoded).unwrap();
        (decoded.values.values().map(Bytes::len).collect(), decoded.excused_attempts)
    }

    #[test]
    fn values_merge_by_name_within_the_limit_and_an_attempt_is_excused_once() {
        let (first, _) = excuse("a", 3_000).merge(&[], 1, 9_000);
        let merge = |name, bytes, attempt, room| {
            let (merged, is_cut) = excuse(name, bytes).merge(&first, attempt, room);
            (summary(&merged), is_cut)
        };
        assert_eq!(merge("b", 1, 1, 9_000), ((vec![3_000, 1], 1), false));
        assert_eq!(merge("a", 3_000, 2, 0), ((vec![3_000], 2), false));
        assert_eq!(merge("b", 2_000, 2, 9_000), ((vec![2_000], 2), true));
        assert_eq!(merge("b", 1, 2, 0), ((vec![1], 2), true));
    }

    #[test]
    fn a_dead_letter_keeps_earlier_values_that_fit_but_no_earlier_count() {
        let mut header = for_dead_letter(None, None);
        assert_eq!(header, None);
        for (name, bytes) in [("a", 1), ("a", 4_000), ("b", 4_001), ("c", 4_002)] {
            let (own, _) = excuse(name, bytes).merge(&[], 1, 9_000);
            header = for_dead_letter(Some(&own[..]), header.as_deref());
        }
        let text = for_dead_letter(None, header.as_deref()).unwrap();
        assert_eq!(summary(&BASE64_STANDARD.decode(text).unwrap()), (vec![4_000, 4_002], 0));
    }
}
