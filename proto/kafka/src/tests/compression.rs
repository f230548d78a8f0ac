//! Every compression is read, and none can be made to allocate by what it claims.

use std::io::Write as _;

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

use super::{
    allocations,
    reference::{RECORDS_AT, Record, batch, samples, with_records},
};
use crate::records::{self, BatchError, Compression, INFLATED_BYTES_MAX, check};

/// The number in a batch's attributes, what it means, and a compressor.
pub(super) type Codec = (u8, Compression, fn(&[u8]) -> Vec<u8>);

pub(super) const CODECS: [Codec; 7] = [
    (0, Compression::None, <[u8]>::to_vec),
    (1, Compression::Gzip, gzip),
    (2, Compression::Snappy, snappy),
    (2, Compression::Snappy, xerial),
    (3, Compression::Lz4, |plain| lz4(plain, FrameInfo::new())),
    (3, Compression::Lz4, |plain| {
        let info = FrameInfo::new().block_checksums(true).content_checksum(true);
        lz4(plain, info.content_size(Some(plain.len() as u64)))
    }),
    (4, Compression::Zstd, zstd),
];

const XERIAL_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

pub(super) fn compress(batch: &[u8], (number, _, compressor): Codec) -> Bytes {
    with_records(batch, number, &compressor(&batch[RECORDS_AT..]))
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

fn snappy(plain: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(plain).unwrap()
}

fn xerial(plain: &[u8]) -> Vec<u8> {
    let blocks = plain.chunks(32 << 10).map(snappy).flat_map(|block| framed(&block));
    XERIAL_HEADER.iter().copied().chain(blocks).collect()
}

fn framed(block: &[u8]) -> Vec<u8> {
    [&(block.len() as u32).to_be_bytes(), block].concat()
}

fn lz4(plain: &[u8], info: FrameInfo) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(info.block_size(BlockSize::Max64KB), Vec::new());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

fn zstd(plain: &[u8]) -> Vec<u8> {
    ruzstd::encoding::compress_to_vec(plain, ruzstd::encoding::CompressionLevel::Fastest)
}

/// Returns a zstd frame that claims a window of `2^window_log` bytes, and has blocks of 128 KiB of zeros.
fn zstd_zeros(window_log: u8, block_count: usize) -> Vec<u8> {
    [ZSTD_MAGIC, &[0, (window_log - 10) << 3], &[2, 0, 16, 0].repeat(block_count), &[1, 0, 0]].concat()
}

/// Returns why these compressed records are refused, and the largest allocation on the way.
fn refusal(number: u8, compressed: &[u8]) -> (BatchError, usize) {
    let batch = with_records(&batch(&samples(1)), number, compressed);
    allocations::largest(|| check(batch).unwrap_err())
}

#[test]
fn every_compression_gives_the_same_records_and_is_stored_as_sent() {
    let plain = batch(&samples(1_000));
    for codec in CODECS {
        let sent = compress(&plain, codec);
        let checked = check(sent.clone()).unwrap();
        assert_eq!((checked.count, checked.compression), (1_000, codec.1));
        assert_eq!((checked.inflated_bytes, &checked.batch), (plain.len() - RECORDS_AT, &sent));
        assert_eq!(records::is_compressed(&sent), codec.0 != 0);
        assert_eq!(records::to_messages(&sent), records::to_messages(&plain));
    }
}

#[test]
fn a_stream_that_is_cut_or_followed_by_more_is_refused() {
    let plain = batch(&samples(1));
    for (number, compression, compressor) in &CODECS[1..] {
        let whole = compressor(&plain[RECORDS_AT..]);
        for bad in [&whole[..whole.len() - 1], &whole[..whole.len() - 4], &whole.repeat(2)] {
            assert_eq!(refusal(*number, bad).0, BatchError::Inflate(*compression));
        }
    }
    let linked = lz4(&plain[RECORDS_AT..], FrameInfo::new().block_mode(BlockMode::Linked));
    assert_eq!(refusal(3, &linked).0, BatchError::Inflate(Compression::Lz4));
    let mut wrong_checksum = zstd(&plain[RECORDS_AT..]);
    *wrong_checksum.last_mut().unwrap() ^= 1;
    assert_eq!(refusal(4, &wrong_checksum).0, BatchError::Inflate(Compression::Zstd));
}

#[test]
fn claimed_sizes_are_not_allocated() {
    let too_large = (BatchError::TooManyBytes, 0);
    assert_eq!(refusal(2, &[0xff, 0xff, 0xff, 0xff, 0x0f, 0]), too_large);
    assert_eq!(refusal(2, &[0x80, 0x80, 0x80, 0x04, 0]), (BatchError::Inflate(Compression::Snappy), 0));
    let blocks = framed(&snappy(&[0; 1 << 16])).repeat(257);
    assert_eq!(refusal(2, &[XERIAL_HEADER, &blocks].concat()), too_large);

    let huge_block = [&lz4(b"", FrameInfo::new())[..7], &[0xff, 0xff, 0xff, 0x7f, 0]].concat();
    assert_eq!(refusal(3, &huge_block), (BatchError::Inflate(Compression::Lz4), 0));

    let huge_content = [ZSTD_MAGIC, &[0x80, 0, 0xff, 0xff, 0xff, 0xff, 1, 0, 0]].concat();
    for (frame, error) in [
        (huge_content, BatchError::TooManyBytes),
        (zstd_zeros(27, 0), BatchError::Count),
        (zstd_zeros(40, 0), BatchError::Inflate(Compression::Zstd)),
    ] {
        let (refused, allocated) = refusal(4, &frame);
        assert!(refused == error && allocated < 1 << 16, "{refused:?} after {allocated} bytes");
    }
}

#[test]
fn decompression_stops_at_the_limit() {
    // Each of these would inflate to 1 GiB. They repeat one block, since compressing as much would take long.
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&vec![0; 1 << 18]).unwrap();
    encoder.flush().unwrap();
    let (header, block) = encoder.get_ref().split_at(10);
    let gzip = [header, &block.repeat(1 << 12)].concat();
    let frame = lz4(&[0; 1 << 16], FrameInfo::new());
    let lz4 = [&frame[..7], &frame[7..frame.len() - 4].repeat(1 << 14), &[0; 4]].concat();
    for (number, bomb, factor) in [(1, gzip, 1), (3, lz4, 1), (4, zstd_zeros(27, 1 << 13), 2)] {
        let (refused, allocated) = refusal(number, &bomb);
        assert_eq!(refused, BatchError::TooManyBytes);
        assert!(allocated <= factor * INFLATED_BYTES_MAX + 1, "{allocated} bytes for compression {number}");
    }
}

#[test]
fn the_limit_itself_is_accepted() {
    let of = |bytes: usize| batch(&[Record { value: Some(vec![0; bytes - 13]), ..Record::default() }]);
    assert_eq!(check(of(INFLATED_BYTES_MAX)).map(|checked| checked.inflated_bytes), Ok(INFLATED_BYTES_MAX));
    assert_eq!(check(of(INFLATED_BYTES_MAX + 1)).err(), Some(BatchError::TooManyBytes));
}
