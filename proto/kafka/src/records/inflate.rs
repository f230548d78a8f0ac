//! Decompresses the records of a batch, up to [`INFLATED_BYTES_MAX`] whatever the compressed bytes claim.
//!
//! Only one complete stream with nothing after it is accepted: not all consumers read more, and the batch is stored as
//! it is.

use std::{borrow::Cow, io::Read};

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use super::{BatchError, INFLATED_BYTES_MAX};

/// How Java's snappy library begins a stream. Two versions of four bytes each follow, and then blocks with lengths.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// Snappy expands by less than this factor: its longest copy makes 64 bytes of 3.
const SNAPPY_RATIO_MAX: usize = 22;

const LZ4_MAGIC: &[u8] = &[0x04, 0x22, 0x4d, 0x18];

/// Flags of an LZ4 frame.
const LZ4_CONTENT_CHECKSUM: u8 = 1 << 2;
const LZ4_CONTENT_SIZE: u8 = 1 << 3;
const LZ4_BLOCK_CHECKSUMS: u8 = 1 << 4;
const LZ4_INDEPENDENT_BLOCKS: u8 = 1 << 5;

/// The largest window that the consumers' zstd library accepts by default. It is a claim, and is not allocated.
const ZSTD_WINDOW_BYTES_MAX: u64 = 128 << 20;

/// How the records of a batch are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compression {
    /// Not at all.
    None,
    /// With gzip.
    Gzip,
    /// With snappy, raw or in the framing of Java's library.
    Snappy,
    /// As an LZ4 frame.
    Lz4,
    /// With Zstandard.
    Zstd,
}

impl Compression {
    /// The variants are in the order of Kafka's numbers.
    pub(super) fn from_number(number: u64) -> Option<Self> {
        let all = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];
        all.into_iter().find(|known| *known as u64 == number)
    }
}

enum Failure {
    Invalid,
    TooLarge,
}

pub(super) fn inflate(compression: Compression, records: &[u8]) -> Result<Cow<'_, [u8]>, BatchError> {
    let inflated = match compression {
        Compression::None => Ok(Cow::Borrowed(records)),
        Compression::Gzip => gzip(records).map(Cow::Owned),
        Compression::Snappy => snappy(records).map(Cow::Owned),
        Compression::Lz4 => lz4(records).map(Cow::Owned),
        Compression::Zstd => zstd(records).map(Cow::Owned),
    };
    match inflated {
        Ok(inflated) if inflated.len() <= INFLATED_BYTES_MAX => Ok(inflated),
        Ok(_) | Err(Failure::TooLarge) => Err(BatchError::TooManyBytes),
        Err(Failure::Invalid) => Err(BatchError::Inflate(compression)),
    }
}

fn gzip(mut rest: &[u8]) -> Result<Vec<u8>, Failure> {
    let sent_bytes = rest.len();
    let inflated = read_bounded(&mut flate2::bufread::GzDecoder::new(&mut rest), sent_bytes)?;
    if rest.is_empty() { Ok(inflated) } else { Err(Failure::Invalid) }
}

fn snappy(sent: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut total_bytes = 0;
    for_each_snappy_block(sent, &mut |block| {
        let claimed_bytes = snap::raw::decompress_len(block).map_err(|_| Failure::Invalid)?;
        if claimed_bytes > INFLATED_BYTES_MAX - total_bytes {
            return Err(Failure::TooLarge);
        }
        total_bytes += claimed_bytes;
        if claimed_bytes / SNAPPY_RATIO_MAX <= block.len() { Ok(()) } else { Err(Failure::Invalid) }
    })?;
    let (mut inflated, mut at) = (vec![0; total_bytes], 0);
    for_each_snappy_block(sent, &mut |block| {
        at +=
            snap::raw::Decoder::new().decompress(block, &mut inflated[at..]).map_err(|_| Failure::Invalid)?;
        Ok(())
    })?;
    Ok(inflated)
}

fn for_each_snappy_block(
    sent: &[u8],
    each: &mut dyn FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Some(framed) = sent.strip_prefix(XERIAL_MAGIC) else { return each(sent) };
    let mut rest = framed.get(8..).ok_or(Failure::Invalid)?;
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk().ok_or(Failure::Invalid)?;
        let (block, after) =
            after.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or(Failure::Invalid)?;
        each(block)?;
        rest = after;
    }
    Ok(())
}

/// The decoder has two buffers of the frame's block size, which the format limits to 4 MiB.
fn lz4(mut rest: &[u8]) -> Result<Vec<u8>, Failure> {
    if after_lz4_frame(rest) != Some(&[]) {
        return Err(Failure::Invalid);
    }
    let sent_bytes = rest.len();
    let inflated = read_bounded(&mut lz4_flex::frame::FrameDecoder::new(&mut rest), sent_bytes)?;
    if rest.is_empty() { Ok(inflated) } else { Err(Failure::Invalid) }
}

/// Skips a frame that Java can read. The decoder alone would also accept linked blocks, and a frame without its end.
fn after_lz4_frame(frame: &[u8]) -> Option<&[u8]> {
    let rest = frame.strip_prefix(LZ4_MAGIC)?;
    let flags = *rest.first().filter(|&flags| flags & LZ4_INDEPENDENT_BLOCKS != 0)?;
    let bytes_if = |flag: u8, bytes: usize| if flags & flag == 0 { 0 } else { bytes };
    let mut rest = rest.get(3 + bytes_if(LZ4_CONTENT_SIZE, 8)..)?;
    loop {
        let (length, after) = rest.split_first_chunk()?;
        rest = match u32::from_le_bytes(*length) {
            0 => return after.get(bytes_if(LZ4_CONTENT_CHECKSUM, 4)..),
            // The highest bit marks a block without compression.
            length => after.get((length & (u32::MAX >> 1)) as usize + bytes_if(LZ4_BLOCK_CHECKSUMS, 4)..)?,
        };
    }
}

fn zstd(mut rest: &[u8]) -> Result<Vec<u8>, Failure> {
    // A new decoder grows with its output. One that is used again would allocate the window that the frame claims.
    let mut decoder = FrameDecoder::new();
    decoder.set_max_window_size(ZSTD_WINDOW_BYTES_MAX);
    decoder.init(&mut rest).map_err(|_| Failure::Invalid)?;
    let claimed_bytes = decoder.content_size();
    if claimed_bytes > INFLATED_BYTES_MAX as u64 {
        return Err(Failure::TooLarge);
    }
    let strategy = BlockDecodingStrategy::UptoBytes(INFLATED_BYTES_MAX + 1);
    if !decoder.decode_blocks(&mut rest, strategy).map_err(|_| Failure::Invalid)? {
        return Err(Failure::TooLarge);
    }
    let inflated = decoder.collect().ok_or(Failure::Invalid)?;
    let is_valid = rest.is_empty()
        && (claimed_bytes == 0 || claimed_bytes == inflated.len() as u64)
        && decoder
            .get_checksum_from_data()
            .is_none_or(|sent| Some(sent) == decoder.get_calculated_checksum());
    if is_valid { Ok(inflated) } else { Err(Failure::Invalid) }
}

/// Reads to the end, into a buffer that doubles, but never grows by more than a byte past the limit.
fn read_bounded(reader: &mut dyn Read, sent_bytes: usize) -> Result<Vec<u8>, Failure> {
    let (mut inflated, mut filled) = (Vec::new(), 0);
    loop {
        if filled > INFLATED_BYTES_MAX {
            return Err(Failure::TooLarge);
        }
        if filled == inflated.len() {
            let size = (2 * filled).max(sent_bytes.saturating_mul(4)).clamp(1_024, INFLATED_BYTES_MAX + 1);
            inflated.reserve_exact(size - filled);
            inflated.resize(size, 0);
        }
        match reader.read(&mut inflated[filled..]).map_err(|_| Failure::Invalid)? {
            0 => break,
            read => filled += read,
        }
    }
    inflated.truncate(filled);
    Ok(inflated)
}
