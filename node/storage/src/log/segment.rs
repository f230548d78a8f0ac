//! One segment file, which is opened when it is read, and where its index is.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, MutexGuard},
};

use bytes::Bytes;
use rustix::io::Errno;
use skein_node_env::{
    disk::{Access, Disk, DiskFile},
    lock::Mutex,
};

use super::{
    block_checksums::{BlockChecksums, table_bytes},
    format::{
        BLOCK_BYTES, BatchHeader, Corruption, HeaderProblem, Kind, PlacedRecord, RECORD_HEADER_BYTES, Seed,
        SegmentHeader, SegmentNumber, TRAILER_BYTES, Trailer, decode_batch,
    },
    index_block::{self, IndexBlock},
    positions::{Position, SegmentPositions},
    recent::Recent,
};

/// How many segments stay open after a read. Opening one costs far less than reading from it.
pub(super) const OPEN_FILES_MAX: usize = 32;

/// The files of a log that are open for reading.
pub(super) struct OpenFiles {
    disk: Arc<dyn Disk>,
    files: Mutex<Recent<Arc<dyn DiskFile>, OPEN_FILES_MAX>>,
}

impl OpenFiles {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self { disk, files: Mutex::new(Recent::new()) })
    }

    pub(super) fn insert(&self, segment: SegmentNumber, file: Arc<dyn DiskFile>) {
        self.lock().insert(segment, 1, file);
    }

    fn lock(&self) -> MutexGuard<'_, Recent<Arc<dyn DiskFile>, OPEN_FILES_MAX>> {
        self.files.lock()
    }
}

/// A segment that entries are read from. It may outlive its place in the log: a reader whose file was recycled in the
/// meantime finds no file, or checksums that do not match.
pub(super) struct Segment {
    pub(super) number: SegmentNumber,
    pub(super) path: PathBuf,
    pub(super) files: Arc<OpenFiles>,
    pub(super) seed: Seed,
    /// The length of the file, a multiple of a block.
    pub(super) bytes: u64,
}

/// A segment of the log, and where to find its index.
#[derive(Clone)]
pub(super) struct Slot {
    pub(super) segment: Arc<Segment>,
    pub(super) index: IndexLocation,
}

/// Where a segment's index is.
#[derive(Clone)]
pub(super) enum IndexLocation {
    /// In the log's [`Index`](super::index::Index): the segment is the active one.
    Active,
    /// On disk, in a batch at this offset that reaches to the end of the segment.
    OnDisk { offset: u64 },
    /// In memory: the index on disk could not be read and was rebuilt from the records.
    Rebuilt(Arc<SegmentPositions>),
}

/// The result of reading at a position where a batch is expected.
pub(super) enum BatchRead {
    /// A batch, with the places in `bytes` of all its records, and of those whose payload is damaged. If there are any
    /// of the latter, the batch may also be one whose write was cut off.
    Sound { header: BatchHeader, bytes: Bytes, records: Vec<PlacedRecord>, damaged: Vec<PlacedRecord> },
    /// No batch, or a damaged one.
    Corruption,
    /// An intact batch with a record of an unknown kind, written by a newer program.
    UnknownKind { number: u64, kind: u8 },
}

/// Reads a segment's header.
pub(super) fn read_header(file: &dyn DiskFile) -> io::Result<Result<SegmentHeader, HeaderProblem>> {
    let mut block = vec![0; BLOCK_BYTES];
    if file.bytes()? < BLOCK_BYTES as u64 {
        return Ok(Err(HeaderProblem::Unreadable));
    }
    file.read_at(&mut block, 0)?;
    Ok(SegmentHeader::decode(&block))
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.files.lock().remove(self.number);
    }
}

impl Segment {
    /// Returns the file, which is opened if necessary.
    pub(super) fn file(&self) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.files.lock().get(self.number) {
            return Ok(file);
        }
        let file = self.files.disk.open(&self.path, Access::Read)?;
        self.files.insert(self.number, Arc::clone(&file));
        Ok(file)
    }

    /// Fills the buffer from `offset`, or fails.
    pub(super) fn read_all(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file()?.read_at(buffer, offset)
    }

    /// Fills the buffer from `offset`. Unreadable ranges are left as zeros, which match no checksum: they count as
    /// ordinary damage, and the surrounding data stays usable.
    pub(super) fn read_readable(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        match self.read_all(buffer, offset) {
            Err(error) if is_unreadable(&error) => {}
            read => return read,
        }
        let (mut rest, mut at) = (buffer, offset);
        while !rest.is_empty() {
            let to_block_end = BLOCK_BYTES - usize::try_from(at % BLOCK_BYTES as u64).unwrap_or_default();
            let (part, later) = rest.split_at_mut(to_block_end.min(rest.len()));
            match self.read_all(part, at) {
                Err(error) if is_unreadable(&error) => part.fill(0),
                read => read?,
            }
            at += part.len() as u64;
            rest = later;
        }
        Ok(())
    }

    /// Reads the batch at `offset`.
    pub(super) fn read_batch(&self, offset: u64) -> io::Result<BatchRead> {
        let Some(header) = self.read_batch_header(offset)? else {
            return Ok(BatchRead::Corruption);
        };
        if header.padded_bytes() as u64 > self.bytes - offset {
            return Ok(BatchRead::Corruption);
        }
        let mut bytes = vec![0; header.padded_bytes()];
        self.read_readable(&mut bytes, offset)?;
        Ok(match decode_batch(&bytes, &header, self.seed) {
            Ok((records, damaged)) => BatchRead::Sound { header, bytes: bytes.into(), records, damaged },
            Err(Corruption::Checksum | Corruption::Payload(_)) => BatchRead::Corruption,
            Err(Corruption::UnknownKind(kind)) => BatchRead::UnknownKind { number: header.number, kind },
        })
    }

    fn read_batch_header(&self, offset: u64) -> io::Result<Option<BatchHeader>> {
        if offset + BLOCK_BYTES as u64 > self.bytes {
            return Ok(None);
        }
        let mut block = vec![0; BLOCK_BYTES];
        self.read_readable(&mut block, offset)?;
        Ok(BatchHeader::decode(&block, self.seed))
    }

    /// Reads where the segment's index lies; `None` if the segment is not sealed or its trailer is damaged.
    pub(super) fn read_index_offset(&self) -> io::Result<Option<u64>> {
        let mut trailer = [0; TRAILER_BYTES];
        let Some(at) = self.bytes.checked_sub(TRAILER_BYTES as u64) else {
            return Ok(None);
        };
        self.read_readable(&mut trailer, at)?;
        let offset = Trailer::decode(&trailer, self.seed).map(|trailer| trailer.index_offset);
        Ok(offset.filter(|offset| offset.is_multiple_of(BLOCK_BYTES as u64) && *offset < self.bytes))
    }

    /// Reads the index at `offset`, and the number of its batch; `None` if it is damaged.
    pub(super) fn read_index(&self, offset: u64) -> io::Result<Option<(u64, IndexBlock)>> {
        let BatchRead::Sound { header, bytes, records, damaged } = self.read_batch(offset)? else {
            return Ok(None);
        };
        let [(at, record)] = records[..] else {
            return Ok(None);
        };
        if record.kind != Kind::Index || !damaged.is_empty() {
            return Ok(None);
        }
        let start = at + RECORD_HEADER_BYTES;
        let block = index_block::decode(&bytes[start..start + record.payload_bytes]);
        Ok(block.map(|block| (header.number, block)))
    }

    /// Reads where the records of a sealed segment lie: from its index at `offset`, or if that is damaged, from the
    /// records.
    pub(super) fn read_positions(&self, offset: u64) -> io::Result<SegmentPositions> {
        match self.read_index(offset)? {
            Some((_, block)) => {
                let checksums = self.read_checksums(offset).unwrap_or_default();
                Ok(SegmentPositions { checksums, ..block.into_positions() })
            }
            None => {
                tracing::warn!(segment = %self.path.display(), "an index is damaged; it is rebuilt");
                self.rebuild_positions(offset)
            }
        }
    }

    /// Reads the table that ends where the index begins, if there is one.
    fn read_checksums(&self, index_offset: u64) -> Option<BlockChecksums> {
        let mut table = vec![0; table_bytes(self.bytes)];
        let offset = index_offset.checked_sub(table.len() as u64).filter(|_| !table.is_empty())?;
        self.read_all(&mut table, offset).ok()?;
        BlockChecksums::decode(&table, self.seed)
    }

    /// Finds where the records before `end` lie, as far as intact batches follow one another.
    fn rebuild_positions(&self, end: u64) -> io::Result<SegmentPositions> {
        let mut positions = SegmentPositions::default();
        let mut batch_offset = BLOCK_BYTES as u64;
        let mut last_batch = None;
        while batch_offset < end
            && let BatchRead::Sound { header, records, .. } = self.read_batch(batch_offset)?
        {
            for (at, record) in records {
                let place = (u32::try_from(batch_offset + at as u64), u32::try_from(record.payload_bytes));
                let (Ok(offset), Ok(payload_bytes)) = place else { break };
                let shard = positions.shards.entry(record.shard).or_default();
                match record.kind {
                    Kind::Entry => shard.entries.replace(record.index, Position { offset, payload_bytes }),
                    Kind::Kept => shard.retained.insert(record.index, Position { offset, payload_bytes }),
                    _ => {}
                }
            }
            batch_offset += header.padded_bytes() as u64;
            last_batch = Some(header.number);
        }
        let index_batch = self.read_batch_header(end)?.map(|header| header.number);
        positions.may_lack = index_batch.is_none() || index_batch != last_batch.map(|last| last + 1);
        Ok(positions)
    }
}

/// Whether the disk works, but cannot read this position, or the file has lost its end.
fn is_unreadable(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO) || error.kind() == io::ErrorKind::UnexpectedEof
}
