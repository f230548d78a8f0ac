//! Compresses the batches that are built for a consumer from converted records, and gives batches their topic's codec.

use std::io::Write as _;

use bytes::{Bytes, BytesMut};
use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use super::{
    BatchError, Compression,
    head::{self, COMPRESSION, CONTROL, HEAD_BYTES, Head},
    inflate::inflate,
};

/// Fewer bytes of records hardly shrink by more than a codec's framing.
const RECORDS_BYTES_MIN: usize = 128;

/// Lower than the default of 6, because each Fetch or Produce pays for it.
const GZIP_LEVEL: u32 = 3;

/// Compresses whole batches in place. Those that are compressed already, or would not shrink, stay as they are.
pub fn compress(batches: &mut BytesMut, compression: Compression) {
    let (mut read, mut written) = (0, 0);
    while let Some((base_offset, bytes)) = head::first_of(&batches[read..]) {
        let smaller = compressed(&batches[read..read + bytes], base_offset, compression);
        match &smaller {
            Some(batch) => batches[written..written + batch.len()].copy_from_slice(batch),
            None => batches.copy_within(read..read + bytes, written),
        }
        read += bytes;
        written += smaller.map_or(bytes, |batch| batch.len());
    }
    batches.truncate(written);
}

/// Returns a checked batch with a topic's compression; without any if that would not shrink it.
///
/// # Errors
/// If the batch would not pass [`check()`](super::check()).
#[doc(hidden)]
pub fn recompress(batch: Bytes, compression: Compression) -> Result<Bytes, BatchError> {
    let (head, records) = Head::split(&batch)?;
    let plain = match (head.compression()?, compression) {
        (sent, wanted) if sent == wanted => return Ok(batch),
        // It would be compressed with gzip again.
        (Compression::Gzip, Compression::Zstd) => return Ok(batch),
        (Compression::None, _) => batch,
        (sent, _) => {
            Head { attributes: head.attributes & !COMPRESSION, ..head }.join(&inflate(sent, records)?)
        }
    };
    Ok(compressed(&plain, 0, compression).map_or(plain, Bytes::from))
}

fn compressed(batch: &[u8], base_offset: u64, compression: Compression) -> Option<Vec<u8>> {
    let (head, records) = Head::split(batch).ok()?;
    if head.has(CONTROL) || head.compression() != Ok(Compression::None) || records.len() < RECORDS_BYTES_MIN {
        return None;
    }
    let mut out = vec![0; HEAD_BYTES];
    let used = match compression {
        Compression::None => return None,
        // ruzstd implements only its fastest level. Every client reads gzip.
        Compression::Gzip | Compression::Zstd => {
            let mut encoder = GzEncoder::new(&mut out, flate2::Compression::new(GZIP_LEVEL));
            encoder.write_all(records).ok()?;
            encoder.finish().ok()?;
            Compression::Gzip
        }
        Compression::Snappy => {
            out.extend(snap::raw::Encoder::new().compress_vec(records).ok()?);
            compression
        }
        Compression::Lz4 => {
            let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, &mut out);
            encoder.write_all(records).ok()?;
            encoder.finish().ok()?;
            compression
        }
    };
    Head { attributes: head.attributes | used as u16, ..head }.write(&mut out, base_offset);
    (out.len() < batch.len()).then_some(out)
}
