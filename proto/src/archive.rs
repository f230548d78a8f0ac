//! The framing of a backup file. `docs/contribute/backup-format.md` describes it.

/// The first bytes of a backup file. The format's version follows, as four bytes.
pub const MAGIC: &[u8; 8] = b"SKEINBAK";

/// The version that is written, and the newest that is read.
pub const VERSION: u32 = 1;

/// The size of a frame's header.
pub const FRAME_HEAD_BYTES: usize = 9;

/// The largest payload of a frame: a piece travels in one gRPC message.
pub const PAYLOAD_BYTES_MAX: usize = crate::limits::LARGE_GRPC_MESSAGE_BYTES_MAX;

/// The kinds of frames.
pub mod kind {
    /// A [`BackupHead`](crate::broker::BackupHead). Voids all frames before it.
    pub const HEAD: u8 = 1;
    /// The next piece of a shard.
    pub const PIECE: u8 = 2;
    /// A [`ShardSummary`](crate::broker::ShardSummary), after the last piece of its shard.
    pub const SHARD_END: u8 = 3;
    /// The last frame, without a payload.
    pub const TRAILER: u8 = 4;
}

/// Returns a frame's header.
#[must_use]
pub fn frame_head(kind: u8, shard_id: u32, payload_bytes: u32) -> [u8; FRAME_HEAD_BYTES] {
    let ([a, b, c, d], [e, f, g, h]) = (shard_id.to_le_bytes(), payload_bytes.to_le_bytes());
    [kind, a, b, c, d, e, f, g, h]
}

/// Returns the kind, the shard and the size of the payload.
#[must_use]
pub fn parse_frame_head([kind, a, b, c, d, e, f, g, h]: [u8; FRAME_HEAD_BYTES]) -> (u8, u32, u32) {
    (kind, u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]))
}

/// Returns a frame's trailer. It continues the checksum of the frame before, so that frames can be neither
/// left out nor swapped.
#[must_use]
pub fn checksum(previous: u32, head: &[u8; FRAME_HEAD_BYTES], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(previous, head), payload)
}
