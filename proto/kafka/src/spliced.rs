//! Responses whose record batches stay in their own buffers, for vectored writes.

use std::io::IoSlice;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// Fewer bytes are copied, which costs about as much as two more slices of a write.
pub const SPLICED_BYTES_MIN: usize = 2 << 10;

/// A batch's base offset, length and leader epoch. Its CRC covers none of them.
const PATCHED_BYTES: usize = 16;

/// The batches of one partition in a response.
#[derive(Debug, Clone, Default)]
pub struct Batches(Vec<Piece>);

#[derive(Debug, Clone)]
struct Piece {
    /// Whole batches.
    bytes: Bytes,
    /// Replaces their first bytes.
    patch: Option<[u8; PATCHED_BYTES]>,
}

/// Encoded responses: a buffer, and slices that belong between its bytes.
#[derive(Debug, Default)]
pub struct SplicedBuffer {
    /// All but the slices. It may only be appended to.
    pub buffer: BytesMut,
    /// By their rising positions in the buffer.
    slices: Vec<(usize, Bytes)>,
}

impl Batches {
    /// Appends whole batches that are ready for a consumer.
    pub fn push(&mut self, bytes: Bytes) {
        self.0.push(Piece { bytes, patch: None });
    }

    /// Appends a checked batch as it is stored, which is sent with this offset and epoch.
    pub fn push_stored(&mut self, bytes: Bytes, base_offset: u64, leader_epoch: i32) {
        let patch = bytes.first_chunk::<PATCHED_BYTES>().copied().map(|mut head| {
            head[..8].copy_from_slice(&base_offset.to_be_bytes());
            head[12..].copy_from_slice(&leader_epoch.to_be_bytes());
            head
        });
        self.0.push(Piece { bytes, patch });
    }

    /// Returns their size in bytes.
    pub fn len(&self) -> usize {
        self.unpatched().map(<[u8]>::len).sum()
    }

    /// Whether there is no batch.
    pub fn is_empty(&self) -> bool {
        self.unpatched().all(<[u8]>::is_empty)
    }

    /// Returns slices of whole batches, whose offsets and epochs may be wrong.
    pub fn unpatched(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|piece| &piece.bytes[..])
    }

    /// Returns the most that [`Self::write`] adds to the buffer itself.
    pub(crate) fn copied_bytes_max(&self) -> usize {
        self.unpatched()
            .map(|bytes| if bytes.len() < SPLICED_BYTES_MIN { bytes.len() } else { PATCHED_BYTES })
            .sum()
    }

    pub(crate) fn write(self, out: &mut SplicedBuffer) {
        for Piece { mut bytes, patch } in self.0 {
            let is_small = bytes.len() < SPLICED_BYTES_MIN;
            if let Some(patch) = patch {
                out.buffer.put_slice(&patch);
                bytes.advance(PATCHED_BYTES);
            }
            if is_small {
                out.buffer.put_slice(&bytes);
            } else {
                out.slices.push((out.buffer.len(), bytes));
            }
        }
    }
}

impl SplicedBuffer {
    /// Returns its size in bytes, with the slices.
    pub fn len(&self) -> usize {
        self.buffer.len() + self.slices.iter().map(|(_, slice)| slice.len()).sum::<usize>()
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.slices.is_empty()
    }

    /// Returns all bytes in order. No slice is empty.
    pub fn io_slices(&self) -> Vec<IoSlice<'_>> {
        let (mut all, mut from) = (Vec::with_capacity(2 * self.slices.len() + 1), 0);
        for (position, slice) in &self.slices {
            all.extend([IoSlice::new(&self.buffer[from..*position]), IoSlice::new(slice)]);
            from = *position;
        }
        all.push(IoSlice::new(&self.buffer[from..]));
        all.retain(|slice| !slice.is_empty());
        all
    }

    /// Releases the slices, and keeps the buffer's capacity.
    pub fn clear(&mut self) {
        self.buffer.clear();
        self.slices.clear();
    }
}
