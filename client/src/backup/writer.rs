//! Writes a backup file, which appears whole or not at all.

use std::{
    fmt,
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, Read as _, Seek as _, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use prost::Message as _;
use skein_proto::{
    archive::{self, MAGIC, PAYLOAD_BYTES_MAX, VERSION, kind},
    broker::{BackupHead, ShardSummary},
    ids::ShardId,
};

use super::{expiry::ExpiryCounter, summary::BackupSummary};

/// The destination of a backup; see [`Client::backup`](crate::Client::backup). All methods block.
pub struct BackupWriter {
    out: BufWriter<Box<dyn Write + Send>>,
    partial: Option<TempFile>,
    checksum: u32,
    written_bytes: u64,
    /// `None` until the backup is begun.
    contents: Option<(BackupSummary, ExpiryCounter)>,
}

/// A file under its temporary name, which is removed when this is dropped.
struct TempFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
}

impl BackupWriter {
    /// Writes to a file that only its owner may read. It gets its name when it is complete and on disk, and then
    /// replaces an older backup. A device or a named pipe is written to directly.
    ///
    /// # Errors
    /// When the file cannot be created, or exists and is not a backup.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        let target = match fs::metadata(path) {
            Ok(found) if !found.is_file() => {
                return Ok(Self::to_stream(OpenOptions::new().write(true).open(path)?));
            }
            Ok(_) => check_replaceable(path).and_then(|()| fs::canonicalize(path))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => std::path::absolute(path)?,
            Err(error) => return Err(error),
        };
        let path = target.with_file_name(format!(".skein-backup-{:016x}.partial", rand::random::<u64>()));
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let partial = TempFile { file: options.write(true).create_new(true).open(&path)?, path, target };
        let writer = Self::to_stream(partial.file.try_clone()?);
        Ok(Self { partial: Some(partial), ..writer })
    }

    /// Writes to a stream, such as standard output. If the backup restarts, the output of the earlier attempt stays in
    /// the stream, and readers skip it.
    pub fn to_stream(stream: impl Write + Send + 'static) -> Self {
        Self {
            out: BufWriter::new(Box::new(stream)),
            partial: None,
            checksum: 0,
            written_bytes: 0,
            contents: None,
        }
    }

    /// Begins or restarts the backup.
    ///
    /// # Errors
    /// When writing fails. The same applies to the other methods.
    pub fn begin(&mut self, head: BackupHead) -> io::Result<()> {
        if let Some(partial) = &mut self.partial {
            self.out.flush()?;
            partial.file.set_len(0)?;
            // Both handles share one position.
            partial.file.rewind()?;
            (self.checksum, self.written_bytes) = (0, 0);
        }
        if self.written_bytes == 0 {
            self.write(&[MAGIC, &VERSION.to_le_bytes()])?;
        }
        self.frame(kind::HEAD, ShardId::CATALOG, &head.encode_to_vec())?;
        self.contents = Some((BackupSummary::new(head), ExpiryCounter::at(SystemTime::now())));
        Ok(())
    }

    /// Adds the next piece of a shard. The pieces of different shards may be interleaved.
    ///
    /// # Errors
    /// See [`Self::begin`].
    pub fn add_piece(&mut self, shard: ShardId, piece: &[u8]) -> io::Result<()> {
        if let Some((_, expiry)) = &mut self.contents {
            expiry.add(shard, piece);
        }
        self.frame(kind::PIECE, shard, piece)
    }

    /// Notes that a shard has no more pieces.
    ///
    /// # Errors
    /// See [`Self::begin`].
    pub fn end_shard(&mut self, shard: ShardId, end: &ShardSummary) -> io::Result<()> {
        self.contents.as_mut().ok_or_else(not_begun)?.0.add(shard, end);
        self.frame(kind::SHARD_END, shard, &end.encode_to_vec())
    }

    /// Writes the trailer, and renames the file to its final name.
    ///
    /// # Errors
    /// See [`Self::begin`].
    pub fn finish(mut self) -> io::Result<BackupSummary> {
        let (summary, expiry) = self.contents.take().ok_or_else(not_begun)?;
        self.frame(kind::TRAILER, ShardId::CATALOG, &[])?;
        self.out.flush()?;
        if let Some(TempFile { file, path, target }) = &self.partial {
            file.sync_all()?;
            fs::rename(path, target)?;
            #[cfg(unix)]
            target.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())?;
        }
        Ok(BackupSummary { file_bytes: self.written_bytes, expired: expiry.finish(), ..summary })
    }

    fn frame(&mut self, kind: u8, shard: ShardId, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).ok().filter(|_| payload.len() <= PAYLOAD_BYTES_MAX);
        let length =
            length.ok_or_else(|| io::Error::other(format!("a piece of shard {shard} is too large")))?;
        let head = archive::frame_head(kind, shard.get(), length);
        self.checksum = archive::checksum(self.checksum, &head, payload);
        self.write(&[&head, payload, &self.checksum.to_le_bytes()])
    }

    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        for part in parts {
            self.out.write_all(part)?;
            self.written_bytes += part.len() as u64;
        }
        Ok(())
    }
}

impl fmt::Debug for BackupWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupWriter").field("written_bytes", &self.written_bytes).finish_non_exhaustive()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // Fails if the file has been renamed to its final name.
        let _ = fs::remove_file(&self.path);
    }
}

/// Prevents a mistyped name from destroying a file that is not a backup.
fn check_replaceable(path: &Path) -> io::Result<()> {
    let mut start = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
    if MAGIC.starts_with(&start) {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists, and is not a backup; choose another name"))
}

fn not_begun() -> io::Error {
    io::Error::other("the backup was not begun")
}
