//! Verifies a backup file, and reads its pieces.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader, Read, Seek as _, SeekFrom},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use bytes::Bytes;
use prost::Message as _;
use skein_proto::{
    archive::{self, FRAME_HEAD_BYTES, MAGIC, PAYLOAD_BYTES_MAX, VERSION, kind},
    broker::{BackupHead, ShardSummary},
    ids::ShardId,
};

use super::{error::BackupError, expiry::ExpiryCounter, summary::BackupSummary};

/// The maximum number of pieces in a backup. Their locations then take 256 MiB, and the pieces themselves 16 TiB.
const PIECES_MAX: usize = 1 << 24;

/// Far more shards than a cluster can have.
const SHARDS_MAX: u32 = 4_096;

/// A backup file that has been verified; see [`Client::restore`](crate::Client::restore). Cheap to clone.
#[derive(Debug, Clone)]
pub struct BackupFile {
    file: Arc<Mutex<File>>,
    contents: Arc<Contents>,
}

#[derive(Debug)]
struct Contents {
    summary: BackupSummary,
    pieces: BTreeMap<ShardId, Vec<FrameLocation>>,
    piece_count: usize,
}

/// Where a frame begins, the checksum before it, and the size of its payload.
#[derive(Debug, Clone, Copy)]
struct FrameLocation {
    offset: u64,
    checksum: u32,
    payload_bytes: u32,
}

struct Frame {
    kind: u8,
    shard: ShardId,
    payload: Bytes,
    location: FrameLocation,
}

/// Reads frames sequentially.
struct Frames<R> {
    reader: R,
    offset: u64,
    checksum: u32,
}

impl BackupFile {
    /// Reads the whole file, and checks that it is complete and intact. Blocks. `on_progress` gets the number of bytes
    /// that were read.
    ///
    /// # Errors
    /// When the file cannot be read, is no backup, or is damaged.
    pub fn open(path: impl AsRef<Path>, mut on_progress: impl FnMut(u64)) -> Result<Self, BackupError> {
        let file = File::open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file, which could be read twice").into());
        }
        let contents = Arc::new(scan(&mut BufReader::new(&file), &mut on_progress)?);
        Ok(Self { file: Arc::new(Mutex::new(file)), contents })
    }

    /// Checks a backup as [`Self::open`] does, from any source.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn verify(source: impl Read, mut on_progress: impl FnMut(u64)) -> Result<BackupSummary, BackupError> {
        Ok(scan(&mut BufReader::new(source), &mut on_progress)?.summary)
    }

    /// Returns a summary of the backup.
    #[must_use]
    pub fn summary(&self) -> &BackupSummary {
        &self.contents.summary
    }

    /// Returns the total size of the pieces, which is the number of bytes that a restore sends.
    #[must_use]
    pub fn piece_bytes(&self) -> u64 {
        self.contents.pieces.keys().map(|shard| self.bytes_between(*shard, 0, usize::MAX)).sum()
    }

    pub(super) fn piece_count(&self, shard: ShardId) -> usize {
        self.locations(shard).len()
    }

    /// Returns the total size of a shard's pieces in the range `from..to`.
    pub(super) fn bytes_between(&self, shard: ShardId, from: usize, to: usize) -> u64 {
        self.locations(shard)
            .iter()
            .take(to)
            .skip(from)
            .map(|location| u64::from(location.payload_bytes))
            .sum()
    }

    /// Reads a piece, and checks it again. Blocks.
    pub(super) fn piece(&self, shard: ShardId, number: usize) -> Result<Bytes, BackupError> {
        let FrameLocation { offset, checksum, .. } = self.locations(shard)[number];
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        file.seek(SeekFrom::Start(offset))?;
        Ok(Frames { reader: &mut *file, offset, checksum }.next()?.payload)
    }

    fn locations(&self, shard: ShardId) -> &[FrameLocation] {
        self.contents.pieces.get(&shard).map_or(&[], Vec::as_slice)
    }
}

fn scan(reader: &mut dyn Read, on_progress: &mut dyn FnMut(u64)) -> Result<Contents, BackupError> {
    let mut frames = Frames::open(reader)?;
    let mut found: Option<Contents> = None;
    let mut expiry = ExpiryCounter::at(SystemTime::now());
    loop {
        let frame = frames.next()?;
        on_progress(frames.offset);
        let offset = frame.location.offset;
        let damaged = |what| BackupError::Damaged { offset, what };
        if frame.kind == kind::HEAD {
            found = Some(Contents::new(&frame.payload).map_err(damaged)?);
            expiry = ExpiryCounter::at(SystemTime::now());
            continue;
        }
        let mut contents = found.take().ok_or_else(|| damaged("it has no head"))?;
        if frame.kind != kind::TRAILER {
            contents.add(&frame).map_err(damaged)?;
            if frame.kind == kind::PIECE {
                expiry.add(frame.shard, frame.payload);
            }
            found = Some(contents);
            continue;
        }
        if ![ShardId::CATALOG].iter().chain(contents.pieces.keys()).all(|shard| contents.summary.has(*shard))
        {
            return Err(damaged("a shard has no end"));
        }
        if io::copy(&mut frames.reader.take(1), &mut io::sink())? > 0 {
            return Err(BackupError::Damaged { offset: frames.offset, what: "more bytes follow its end" });
        }
        (contents.summary.file_bytes, contents.summary.expired) = (frames.offset, expiry.finish());
        return Ok(contents);
    }
}

impl Contents {
    fn new(head: &[u8]) -> Result<Self, &'static str> {
        let head = BackupHead::decode(head).ok().filter(|head| head.shard_count <= SHARDS_MAX);
        let summary = BackupSummary::new(head.ok_or("its head is malformed")?);
        Ok(Self { summary, pieces: BTreeMap::new(), piece_count: 0 })
    }

    fn add(&mut self, frame: &Frame) -> Result<(), &'static str> {
        if frame.shard.get() > self.summary.shard_count || self.summary.has(frame.shard) {
            return Err("a frame belongs to no shard, or follows the end of its shard");
        }
        match frame.kind {
            kind::PIECE if self.piece_count == PIECES_MAX => return Err("it has too many pieces"),
            kind::PIECE => {
                self.piece_count += 1;
                self.pieces.entry(frame.shard).or_default().push(frame.location);
            }
            kind::SHARD_END => {
                let end = ShardSummary::decode(&frame.payload[..])
                    .map_err(|_| "the end of a shard is malformed")?;
                self.summary.add(frame.shard, &end);
            }
            _ => return Err("a frame is of an unknown kind"),
        }
        Ok(())
    }
}

impl<R: Read> Frames<R> {
    /// Reads the magic bytes and the format version, which precede the first frame.
    fn open(mut reader: R) -> Result<Self, BackupError> {
        let mut start = Vec::new();
        let offset = reader.by_ref().take(MAGIC.len() as u64 + 4).read_to_end(&mut start)? as u64;
        let version = start.strip_prefix(MAGIC).and_then(|version| version.try_into().ok());
        match version.map(u32::from_le_bytes) {
            Some(VERSION) => Ok(Self { reader, offset, checksum: 0 }),
            Some(other) => Err(BackupError::UnknownFormat(other)),
            None => Err(BackupError::NotABackup),
        }
    }

    fn next(&mut self) -> Result<Frame, BackupError> {
        let offset = self.offset;
        let damaged = |what| BackupError::Damaged { offset, what };
        let mut read = |buffer: &mut [u8]| {
            self.reader.read_exact(buffer).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    damaged("it ends too early; it was not written or copied whole")
                }
                _ => error.into(),
            })
        };
        let (mut head, mut checksum) = ([0; FRAME_HEAD_BYTES], [0; 4]);
        read(&mut head)?;
        let (kind, shard_id, payload_bytes) = archive::parse_frame_head(head);
        if payload_bytes as usize > PAYLOAD_BYTES_MAX {
            return Err(damaged("a frame is too long"));
        }
        let mut payload = vec![0; payload_bytes as usize];
        read(&mut payload)?;
        read(&mut checksum)?;
        let location = FrameLocation { offset, checksum: self.checksum, payload_bytes };
        self.checksum = archive::checksum(location.checksum, &head, &payload);
        if self.checksum.to_le_bytes() != checksum {
            return Err(damaged("a checksum is wrong"));
        }
        self.offset += (head.len() + payload.len() + checksum.len()) as u64;
        Ok(Frame { kind, shard: ShardId::new(shard_id), payload: payload.into(), location })
    }
}
