//! Merges the annotations that consumers add to the messages that they return.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::{broker::ANNOTATIONS_COST_MAX, offsets::OffsetRange};
use skein_proto::{limits::ANNOTATIONS_BYTES_MAX, schema::node::Annotations};

/// The most bytes of a dead letter's annotations, which may come from several queues.
pub(super) const HEADER_BYTES_MAX: usize = 2 * ANNOTATIONS_BYTES_MAX;

/// The tags and lengths around a name and its value.
const ENTRY_OVERHEAD_BYTES: usize = 9;

/// The annotations of one nack.
#[derive(Debug)]
pub struct Annotate {
    /// The returned messages.
    pub range: OffsetRange,
    /// They replace earlier values of the same name.
    pub values: BTreeMap<String, Bytes>,
    /// Whether the attempt counts without having failed.
    pub is_excused: bool,
    /// Whether the messages leave the group.
    pub is_rejected: bool,
}

/// Why annotations were refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnnotateError {
    /// They are too large, together with the message's earlier ones.
    #[error("the annotations added to a message exceed {} bytes; send smaller ones", ANNOTATIONS_BYTES_MAX)]
    TooLarge,
    /// The group has no room for them.
    #[error("too many returned messages have annotations; ack or reject some, or send no annotations")]
    GroupFull,
}

impl Annotate {
    /// Returns the encoded annotations of a message after an attempt.
    pub(super) fn merge(&self, earlier: &[u8], attempt: u32) -> Result<Bytes, AnnotateError> {
        let mut merged = Annotations::decode(earlier).unwrap_or_default();
        merged.values.extend(self.values.clone());
        if self.is_excused && merged.last_excused_attempt != attempt {
            merged.excused_attempts = merged.excused_attempts.saturating_add(1);
            merged.last_excused_attempt = attempt;
        }
        let fits = self.values.is_empty() || merged.encoded_len() <= ANNOTATIONS_BYTES_MAX;
        fits.then(|| merged.encode_to_vec().into()).ok_or(AnnotateError::TooLarge)
    }

    /// Returns how far it may fill its group. Counts leave room for values, and those for the rejects that free room.
    pub(super) fn cost_max(&self) -> usize {
        match (self.values.is_empty(), self.is_rejected) {
            (true, _) => ANNOTATIONS_COST_MAX / 2,
            (false, false) => ANNOTATIONS_COST_MAX / 8 * 7,
            (false, true) => ANNOTATIONS_COST_MAX,
        }
    }
}

/// Returns a dead letter's header: its annotations in this queue, and those of earlier deaths that still fit.
pub(super) fn for_dead_letter(own: Option<&[u8]>, earlier: Option<&[u8]>) -> Option<Bytes> {
    own.or(earlier)?;
    let [mut merged, earlier] = [own, earlier].map(|encoded| {
        // Any client can publish such a header, of any size.
        let encoded = encoded.filter(|encoded| encoded.len() <= HEADER_BYTES_MAX);
        Annotations::decode(encoded.unwrap_or_default()).unwrap_or_default()
    });
    for (name, value) in earlier.values {
        if merged.encoded_len() + name.len() + value.len() + ENTRY_OVERHEAD_BYTES <= HEADER_BYTES_MAX {
            merged.values.entry(name).or_insert(value);
        }
    }
    Some(merged.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::Offset;

    use super::*;

    fn excuse(name: &str, bytes: usize) -> Annotate {
        let values = [(name.to_owned(), vec![0; bytes].into())].into();
        Annotate { range: OffsetRange::new(Offset::ZERO, 1), values, is_excused: true, is_rejected: false }
    }

    fn summary(encoded: &[u8]) -> (Vec<usize>, u32) {
        let decoded = Annotations::decode(encoded).unwrap();
        (decoded.values.values().map(Bytes::len).collect(), decoded.excused_attempts)
    }

    #[test]
    fn values_merge_by_name_within_the_limit_and_an_attempt_is_excused_once() {
        let first = excuse("a", 3_000).merge(&[], 1).unwrap();
        assert_eq!(summary(&excuse("b", 1).merge(&first, 1).unwrap()), (vec![3_000, 1], 1));
        assert_eq!(summary(&excuse("a", 2_000).merge(&first, 2).unwrap()), (vec![2_000], 2));
        assert_eq!(excuse("b", 2_000).merge(&first, 2), Err(AnnotateError::TooLarge));
    }

    #[test]
    fn a_dead_letter_keeps_earlier_values_that_fit_but_no_earlier_count() {
        let mut header = for_dead_letter(None, None);
        assert_eq!(header, None);
        for (name, bytes) in [("a", 1), ("a", 4_000), ("b", 4_001), ("c", 4_002)] {
            let own = excuse(name, bytes).merge(&[], 1).unwrap();
            header = for_dead_letter(Some(&own[..]), header.as_deref());
        }
        assert_eq!(summary(&for_dead_letter(None, header.as_deref()).unwrap()), (vec![4_000, 4_002], 0));
    }
}
