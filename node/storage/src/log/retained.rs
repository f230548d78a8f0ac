//! Retained ("kept") parts of entries, which outlive the purge of their entries, and their encoding.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The place of a part of an entry's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    /// The entry.
    pub index: u64,
    /// Where the part begins, in bytes from the start of the payload.
    pub position: u32,
    /// The part's length in bytes.
    pub length: u32,
}

/// The parts that are left of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetainedEntry {
    /// Its place in the shard's log.
    pub index: u64,
    /// The term that it was created in.
    pub term: u64,
    /// The parts.
    pub parts: Parts,
}

/// Parts of one payload, by rising position. A single part at position 0 is the whole payload: a caller that keeps less
/// than all of an entry never keeps its beginning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts(Vec<(u32, Bytes)>);

impl Parts {
    /// Creates parts from positions and bytes; `None` if positions do not rise, or parts overlap or reach past 4 GiB.
    pub fn new(parts: Vec<(u32, Bytes)>) -> Option<Self> {
        let mut free_from = 0;
        for (position, bytes) in &parts {
            if *position < free_from {
                return None;
            }
            free_from = position.checked_add(u32::try_from(bytes.len()).ok()?)?;
        }
        Some(Self(parts))
    }

    /// Creates a single part that is the whole payload.
    pub fn whole(payload: Bytes) -> Self {
        Self(vec![(0, payload)])
    }

    /// Returns the whole payload, if it is here.
    pub fn as_whole(&self) -> Option<&Bytes> {
        match &self.0[..] {
            [(0, payload)] => Some(payload),
            _ => None,
        }
    }

    /// Whether the whole payload is here.
    pub fn is_whole(&self) -> bool {
        self.as_whole().is_some()
    }

    /// Returns `length` bytes of the payload from `position` on, if all of them are here. If they lie in several
    /// adjacent parts, they are copied.
    pub fn get(&self, position: u32, length: u32) -> Option<Bytes> {
        let after = self.0.partition_point(|(start, _)| *start <= position);
        let parts = self.0.get(after.checked_sub(1)?..)?;
        let (start, bytes) = parts.first()?;
        let from = (position - start) as usize;
        let to = from.checked_add(length as usize)?;
        if to <= bytes.len() {
            return Some(bytes.slice(from..to));
        }
        let (mut reached, end) = (position, position.checked_add(length)?);
        let mut joined = BytesMut::new();
        for (start, bytes) in parts {
            let from = reached.checked_sub(*start)? as usize;
            let to = bytes.len().min((end - start) as usize);
            joined.extend_from_slice(bytes.get(from..to)?);
            reached = start + u32::try_from(to).ok()?;
            if reached == end {
                return Some(joined.freeze());
            }
        }
        None
    }

    /// Whether all of the other parts are here, with the same bytes.
    pub(super) fn have_all(&self, others: &Self) -> bool {
        others.iter().all(|(position, bytes)| self.get(position, length(bytes.len())).as_ref() == Some(bytes))
    }

    /// Returns each part's position and bytes.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        self.0.iter().map(|(position, bytes)| (*position, bytes))
    }

    /// Returns how many bytes the parts have together.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Encodes the parts as the payload of a record.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(4 + 8 * self.0.len() + self.bytes());
        out.put_u32_le(length(self.0.len()));
        for (position, bytes) in &self.0 {
            out.put_u32_le(*position);
            out.put_u32_le(length(bytes.len()));
        }
        self.0.iter().for_each(|(_, bytes)| out.put_slice(bytes));
        out.into()
    }

    /// Decodes what [`encode`](Self::encode) made.
    pub(super) fn decode(record: &Bytes) -> Option<Self> {
        let mut table = &record[..];
        let count = table.try_get_u32_le().ok()? as usize;
        let mut at = count.checked_mul(8)?.checked_add(4)?;
        let mut parts = Vec::new();
        for _ in 0..count {
            let position = table.try_get_u32_le().ok()?;
            let end = at.checked_add(table.try_get_u32_le().ok()? as usize)?;
            if end > record.len() {
                return None;
            }
            parts.push((position, record.slice(at..end)));
            at = end;
        }
        if at == record.len() { Self::new(parts) } else { None }
    }
}

fn length(length: usize) -> u32 {
    u32::try_from(length).expect("parts lie in a segment, which is below 4 GiB")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn returns_only_the_retained_parts() {
        let parts =
            Parts::new(vec![(3, Bytes::from_static(b"abc")), (6, Bytes::from_static(b"de"))]).unwrap();
        assert_eq!(parts.get(3, 3).as_deref(), Some(&b"abc"[..]));
        assert_eq!(parts.get(4, 1).as_deref(), Some(&b"b"[..]));
        assert_eq!(parts.get(6, 2).as_deref(), Some(&b"de"[..]));
        assert_eq!(parts.get(8, 0).as_deref(), Some(&b""[..]));
        assert_eq!(parts.get(5, 2).as_deref(), Some(&b"cd"[..]), "they lie side by side");
        assert_eq!(parts.get(3, 5).as_deref(), Some(&b"abcde"[..]));
        for (position, length) in [(2, 1), (3, 6), (5, 4), (7, 2), (9, 0), (5, u32::MAX)] {
            assert_eq!(parts.get(position, length), None, "{length} at {position}");
        }
        assert!(!parts.is_whole() && Parts::whole(Bytes::new()).is_whole());
        let apart = Parts::new(vec![(0, Bytes::from_static(b"ab")), (3, Bytes::from_static(b"de"))]).unwrap();
        assert_eq!(apart.get(1, 3), None, "one is missing between them");
        let overlapping = vec![(3, Bytes::from_static(b"abc")), (5, Bytes::from_static(b"de"))];
        assert_eq!(Parts::new(overlapping), None);
    }

    proptest! {
        #[test]
        fn encoding_round_trips(
            parts in prop::collection::vec((0u32..9, prop::collection::vec(any::<u8>(), 0..9)), 0..9),
        ) {
            let mut position = 0;
            let parts = parts.into_iter().map(|(gap, bytes)| {
                let at = position + gap;
                position = at + u32::try_from(bytes.len()).unwrap();
                (at, Bytes::from(bytes))
            });
            let parts = Parts::new(parts.collect()).unwrap();
            prop_assert_eq!(Parts::decode(&parts.encode()), Some(parts));
        }

        #[test]
        fn arbitrary_bytes_are_refused_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let _ = Parts::decode(&bytes.into());
        }
    }
}
