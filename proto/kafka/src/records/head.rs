//! The fixed fields at the start of a record batch.

use bytes::{Buf as _, BufMut as _, Bytes};

use super::{BatchError, Compression, NO_TIMESTAMP};

pub(super) const HEAD_BYTES: usize = 61;

/// Bits of the attributes.
pub(super) const COMPRESSION: u16 = 0b111;
pub(super) const APPEND_TIME: u16 = 1 << 3;
pub(super) const TRANSACTIONAL: u16 = 1 << 4;
pub(super) const CONTROL: u16 = 1 << 5;

const FORMAT: u8 = 2;
const NO_LEADER_EPOCH: i32 = -1;

/// Where fields begin. The length counts from the leader epoch on, and the CRC covers all from the attributes on.
const LEADER_EPOCH_AT: usize = 12;
const FORMAT_AT: usize = 16;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;

/// The fields that the CRC covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Head {
    pub(super) attributes: u16,
    pub(super) last_offset_delta: i32,
    pub(super) base_timestamp_ms: i64,
    pub(super) max_timestamp_ms: i64,
    pub(super) producer_id: i64,
    pub(super) producer_epoch: i16,
    pub(super) first_sequence: i32,
    pub(super) count: i32,
}

impl Head {
    pub(super) const EMPTY: Self = Self {
        attributes: 0,
        last_offset_delta: 0,
        base_timestamp_ms: NO_TIMESTAMP,
        max_timestamp_ms: NO_TIMESTAMP,
        producer_id: -1,
        producer_epoch: -1,
        first_sequence: -1,
        count: 0,
    };

    /// Splits exactly one batch into its head and its records, which may be compressed.
    pub(super) fn split(batch: &[u8]) -> Result<(Self, &[u8]), BatchError> {
        match batch.get(FORMAT_AT) {
            None if batch.is_empty() => return Err(BatchError::Empty),
            Some(&format) if format != FORMAT => return Err(BatchError::Format(format)),
            _ => {}
        }
        let (head, records) = batch.split_at_checked(HEAD_BYTES).ok_or(BatchError::Length)?;
        let claimed = LEADER_EPOCH_AT as u64 + u64::from((&head[8..]).get_u32());
        if !(HEAD_BYTES as u64..=batch.len() as u64).contains(&claimed) {
            return Err(BatchError::Length);
        }
        if claimed < batch.len() as u64 {
            return Err(BatchError::SeveralBatches);
        }
        let mut fields = &head[ATTRIBUTES_AT..];
        let head = Self {
            attributes: fields.get_u16(),
            last_offset_delta: fields.get_i32(),
            base_timestamp_ms: fields.get_i64(),
            max_timestamp_ms: fields.get_i64(),
            producer_id: fields.get_i64(),
            producer_epoch: fields.get_i16(),
            first_sequence: fields.get_i32(),
            count: fields.get_i32(),
        };
        Ok((head, records))
    }

    pub(super) fn has(&self, attribute: u16) -> bool {
        self.attributes & attribute != 0
    }

    pub(super) fn compression(&self) -> Result<Compression, BatchError> {
        let number = (self.attributes & COMPRESSION) as u8;
        Compression::from_number(number.into()).ok_or(BatchError::UnknownCompression(number))
    }

    /// Returns a batch of this head and these records, at offset 0.
    pub(super) fn join(&self, records: &[u8]) -> Bytes {
        let mut batch = [&[0; HEAD_BYTES], records].concat();
        self.write(&mut batch, 0);
        batch.into()
    }

    /// Fills in the first [`HEAD_BYTES`] of a batch whose records are in place.
    pub(super) fn write(&self, batch: &mut [u8], base_offset: u64) {
        let length = i32::try_from(batch.len() - LEADER_EPOCH_AT).unwrap_or(i32::MAX);
        let mut fields = &mut batch[..HEAD_BYTES];
        fields.put_u64(base_offset);
        fields.put_i32(length);
        fields.put_i32(NO_LEADER_EPOCH);
        fields.put_u8(FORMAT);
        fields.put_u32(0);
        fields.put_u16(self.attributes);
        fields.put_i32(self.last_offset_delta);
        fields.put_i64(self.base_timestamp_ms);
        fields.put_i64(self.max_timestamp_ms);
        fields.put_i64(self.producer_id);
        fields.put_i16(self.producer_epoch);
        fields.put_i32(self.first_sequence);
        fields.put_i32(self.count);
        let crc = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
        batch[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
    }
}

/// Returns the base offset and the size of the first of several whole batches.
pub(super) fn first_of(batches: &[u8]) -> Option<(u64, usize)> {
    let mut fields = batches.get(..LEADER_EPOCH_AT)?;
    Some((fields.get_u64(), LEADER_EPOCH_AT + fields.get_u32() as usize))
}

/// Whether a batch that [`Head::split`] has accepted matches its CRC.
pub(super) fn matches_crc(batch: &[u8]) -> bool {
    batch[CRC_AT..ATTRIBUTES_AT] == crc32c::crc32c(&batch[ATTRIBUTES_AT..]).to_be_bytes()
}

/// Sets the leader epoch of whole batches. Their CRCs do not cover it.
#[doc(hidden)]
pub fn set_leader_epoch(mut batches: &mut [u8], epoch: i32) {
    while let Some((_, bytes)) = first_of(batches)
        && (FORMAT_AT..=batches.len()).contains(&bytes)
    {
        batches[LEADER_EPOCH_AT..FORMAT_AT].copy_from_slice(&epoch.to_be_bytes());
        batches = &mut batches[bytes..];
    }
}

/// Sets a batch's base offset, and removes its leader epoch.
pub(super) fn place(batch: &mut [u8], base_offset: u64) {
    if let Some(head) = batch.first_chunk_mut::<FORMAT_AT>() {
        head[..8].copy_from_slice(&base_offset.to_be_bytes());
        head[LEADER_EPOCH_AT..].copy_from_slice(&NO_LEADER_EPOCH.to_be_bytes());
    }
}
