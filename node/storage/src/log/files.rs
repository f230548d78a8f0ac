//! The directory of segment files: names, spares, and the thread that prepares the next segment ahead of its use, so
//! that the writer never waits for a directory fsync.
//!
//! A node's log keeps a reserve of spares, which other programs cannot take. If the disk runs out, they become new
//! segments, or are deleted so that checkpoints can be saved.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    time::Duration,
};

use skein_node_env::{
    blocking::{self, Thread},
    disk::{Access, Disk, DiskFile},
    lock::Mutex,
};
use tokio::sync::{Notify, oneshot};

use super::{
    Log,
    error::{LogFailure, Operation},
    format::{NUMBER_MAX, Seed, SegmentNumber},
    index::summary,
    segment::{OpenFiles, Segment, read_header},
};

const SEGMENT_SUFFIX: &str = ".seg";
const SPARE_SUFFIX: &str = ".spare";
/// Segment numbers have as many digits as the largest u64, so that names sort like numbers.
const NAME_DIGITS: usize = 20;

/// How much of a file's space is freed at a time, and the pause before more follows. File systems often send the disk
/// discards for freed blocks, and all other writes wait for that: 45 ms for 64 MiB at once, and hardly longer than
/// usual for small parts.
const SHRINK_STEP_BYTES: u64 = 4 << 20;
const SHRINK_EVERY: Duration = Duration::from_millis(10);

/// How many spares a reserve has: one to go on writing, and one to give up.
const RESERVE_SEGMENTS: usize = 2;

/// With a reserve, this part of a segment is kept free on the disk, for checkpoints.
const SLACK_PART: u64 = 4;

/// How often a log with a reserve asks the disk for its free space.
const CHECK_RESERVE_EVERY: Duration = Duration::from_millis(500);

/// The files of one log.
pub(super) struct SegmentFiles {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) open: Arc<OpenFiles>,
    pub(super) dir: PathBuf,
    pub(super) segment_bytes: u64,
    /// More spares than this, besides the reserve, are removed.
    pub(super) spare_segments_max: usize,
    pub(super) direct_io: bool,
    /// Files of retired segments, by the number they had.
    pub(super) spares: Vec<SegmentNumber>,
    /// The bytes of all spares, and the remainder of the file that is being removed.
    pub(super) spare_bytes: Arc<AtomicU64>,
    /// The file that is being removed, and how many bytes it still has.
    pub(super) shrinking: Option<(PathBuf, u64)>,
    pub(super) keeps_reserve: bool,
    pub(super) allocations: Arc<Allocations>,
}

/// The allocator's state, shared with the log's handles.
#[derive(Default)]
pub(super) struct Allocations {
    /// Notified whenever a file has been prepared.
    made: Notify,
    /// Whether the next segment had no room when the current one was begun.
    lacks_next: AtomicBool,
    /// The allocator's queue while it keeps a reserve. It is weak, because the thread ends with its queue.
    jobs: Mutex<Weak<Sender<Job>>>,
}

/// A file that is ready to become a segment: it has its name and its length, but no header yet.
pub(super) struct PreparedSegment {
    pub(super) number: SegmentNumber,
    pub(super) path: PathBuf,
    pub(super) files: Arc<OpenFiles>,
    pub(super) reader: Arc<dyn DiskFile>,
    pub(super) writer: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
    /// Whether the file was a segment before, so that its blocks have been written.
    pub(super) is_recycled: bool,
}

impl SegmentFiles {
    /// The files of a log that is only read.
    pub(super) fn to_read(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self {
            open: OpenFiles::new(Arc::clone(&disk)),
            disk,
            dir: dir.to_owned(),
            segment_bytes: 0,
            spare_segments_max: 0,
            direct_io: false,
            spares: Vec::new(),
            spare_bytes: Arc::default(),
            shrinking: None,
            keeps_reserve: false,
            allocations: Arc::default(),
        }
    }

    pub(super) fn segment_path(&self, number: SegmentNumber) -> PathBuf {
        self.dir.join(format!("{number}{SEGMENT_SUFFIX}"))
    }

    pub(super) fn segment(&self, log_id: u64, number: SegmentNumber, bytes: u64) -> Segment {
        let (path, files) = (self.segment_path(number), Arc::clone(&self.open));
        Segment { number, path, files, seed: Seed::new(log_id, number), bytes }
    }

    fn spare_path(&self, number: SegmentNumber) -> PathBuf {
        self.dir.join(format!("{number}{SPARE_SUFFIX}"))
    }

    pub(super) fn open_to_write(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, Access::Write { direct: self.direct_io })
    }

    /// Returns the numbers of the segments in the directory, in rising order. Also notes the spares.
    pub(super) fn scan_dir(&mut self) -> io::Result<Vec<SegmentNumber>> {
        let names = self.disk.list(&self.dir)?;
        let numbered = |suffix: &str| {
            let mut numbers: Vec<_> = names.iter().filter_map(|name| parse_name(name, suffix)).collect();
            numbers.sort();
            numbers
        };
        self.spares = numbered(SPARE_SUFFIX);
        self.note_spares();
        Ok(numbered(SEGMENT_SUFFIX))
    }

    /// Prepares a segment's file, from a spare if there is one.
    pub(super) fn prepare(&mut self, number: SegmentNumber) -> Result<PreparedSegment, LogFailure> {
        let path = self.segment_path(number);
        self.name_file(&path).map_err(|error| LogFailure::new(&path, Operation::Prepare, error))?;
        self.allocations.lacks_next.store(false, Ordering::Relaxed);
        self.allocations.made.notify_one();
        self.open_prepared(number, self.segment_bytes)
    }

    /// Replaces the file of a segment that is prepared, and not started, by one of another length.
    fn prepare_again(&self, number: SegmentNumber, bytes: u64) -> Result<PreparedSegment, LogFailure> {
        let path = self.segment_path(number);
        let replaced = self.disk.remove(&path).and_then(|()| self.disk.create(&path, bytes));
        replaced.map_err(|error| LogFailure::new(&path, Operation::Prepare, error))?;
        self.open_prepared(number, bytes)
    }

    fn open_prepared(&self, number: SegmentNumber, bytes: u64) -> Result<PreparedSegment, LogFailure> {
        let path = self.segment_path(number);
        let at = &path;
        let failed = |operation| move |error: io::Error| LogFailure::new(at, operation, error);
        self.disk.sync_dir(&self.dir).map_err(failed(Operation::Sync))?;
        let opened =
            self.disk.open(&path, Access::Read).and_then(|reader| Ok((reader, self.open_to_write(&path)?)));
        // The file would be in the way of the next attempt.
        let opened = opened.inspect_err(|_| drop(self.disk.remove(&path)));
        let (reader, writer) = opened.map_err(failed(Operation::Prepare))?;
        let is_recycled = read_header(&*reader).is_ok_and(|header| header.is_ok());
        Ok(PreparedSegment {
            number,
            path,
            files: Arc::clone(&self.open),
            reader,
            writer,
            bytes,
            is_recycled,
        })
    }

    fn name_file(&mut self, path: &Path) -> io::Result<()> {
        while let Some(spare) = self.spares.pop() {
            self.note_spares();
            let spare_path = self.spare_path(spare);
            // The length differs if the segment was enlarged, or the log was opened with another segment size.
            if self.disk.open(&spare_path, Access::Read)?.bytes()? == self.segment_bytes {
                return self.disk.rename(&spare_path, path);
            }
            self.disk.remove(&spare_path)?;
        }
        self.disk.create(path, self.segment_bytes).inspect_err(|_| {
            // A file that was created before the disk was full would be in the way of the next attempt.
            drop(self.disk.remove(path));
        })
    }

    /// Keeps the file of a retired segment as a spare.
    pub(super) fn retire(&mut self, number: SegmentNumber) -> Result<(), LogFailure> {
        let path = self.segment_path(number);
        let retired = self.disk.rename(&path, &self.spare_path(number));
        // A spare may be cut off, and must then not pass for the segment that it was.
        retired
            .and_then(|()| self.disk.sync_dir(&self.dir))
            .map_err(|error| LogFailure::new(path, Operation::Retire, error))?;
        self.spares.push(number);
        self.note_spares();
        Ok(())
    }
}

impl SegmentFiles {
    /// Does the allocator's jobs until there can be no more, or the disk fails.
    fn keep(
        &mut self,
        jobs: &Receiver<Job>,
        prepared: &Sender<Result<PreparedSegment, LogFailure>>,
    ) -> Result<(), LogFailure> {
        loop {
            let idle = if self.keeps_reserve { CHECK_RESERVE_EVERY } else { Duration::MAX };
            match blocking::recv_timeout(jobs, if self.has_too_many() { SHRINK_EVERY } else { idle }) {
                // The last free space is taken only when the writer needs it.
                Ok(Job::PrepareAhead(number)) if self.spares.is_empty() && !self.has_room_for(1) => {
                    self.allocations.lacks_next.store(true, Ordering::Relaxed);
                    let full = io::Error::from(io::ErrorKind::StorageFull);
                    drop(prepared.send(Err(LogFailure::new(
                        self.segment_path(number),
                        Operation::Prepare,
                        full,
                    ))));
                }
                Ok(Job::PrepareAhead(number) | Job::Prepare(number)) => match self.prepare(number) {
                    Err(failure) if failure.operation == Operation::Sync => return Err(failure),
                    // A disk that is full now may have space when the segment is needed.
                    result => drop(prepared.send(result)),
                },
                Ok(Job::Enlarge(number, bytes)) => drop(prepared.send(self.prepare_again(number, bytes))),
                Ok(Job::SaveSummary(bytes)) => summary::save(self, &bytes),
                Ok(Job::Retire(number)) => self.retire(number)?,
                Ok(Job::ReleaseReserve(_done)) => self.release_reserve(1)?,
                Ok(Job::LimitSpares(count_max)) => self.spare_segments_max = count_max,
                Err(RecvTimeoutError::Timeout) if self.has_too_many() => {
                    self.shrink_file(SHRINK_STEP_BYTES)?;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            // A program that goes on writing would take the last one too.
            self.release_reserve(1)?;
            self.fill_reserve();
        }
        // Nothing is written any more that would have to wait.
        while self.has_too_many() {
            self.shrink_file(u64::MAX)?;
        }
        Ok(())
    }

    /// Whether so many segments fit on the disk, besides the slack. Without a reserve, or a measurement, they do.
    fn has_room_for(&self, segment_count: u64) -> bool {
        let needed_bytes = segment_count * self.segment_bytes + self.segment_bytes / SLACK_PART;
        !self.keeps_reserve
            || self.disk.free_space(&self.dir).map_or(true, |disk| disk.free_bytes >= needed_bytes)
    }

    /// Deletes a spare if the disk has run out, and there are more than this many.
    pub(super) fn release_reserve(&mut self, kept_count: usize) -> Result<(), LogFailure> {
        if self.spares.len() > kept_count && !self.has_room_for(0) {
            tracing::warn!(dir = %self.dir.display(), "the disk has run out of space; the log gives up a spare file");
            self.shrink_file(u64::MAX)?;
        }
        Ok(())
    }

    /// Adds a spare if the reserve lacks one, and that leaves room for another.
    fn fill_reserve(&mut self) {
        if !self.keeps_reserve
            || self.spares.len() >= RESERVE_SEGMENTS
            || self.shrinking.is_some()
            || !self.has_room_for(2)
        {
            return;
        }
        // No segment ever gets these numbers.
        let mut numbers = (1..=NUMBER_MAX).rev().map(SegmentNumber::new);
        let Some(number) = numbers.find(|number| !self.spares.contains(number)) else { return };
        let path = self.spare_path(number);
        match self.disk.create(&path, self.segment_bytes) {
            // Files that were segments are faster to write, so they are reused first.
            Ok(()) => self.spares.insert(0, number),
            Err(_) => drop(self.disk.remove(&path)),
        }
        self.note_spares();
    }

    fn note_spares(&self) {
        let shrinking_bytes = self.shrinking.as_ref().map_or(0, |(_, bytes)| *bytes);
        let bytes = self.spares.len() as u64 * self.segment_bytes + shrinking_bytes;
        self.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    fn has_too_many(&self) -> bool {
        let reserved = if self.keeps_reserve { RESERVE_SEGMENTS } else { 0 };
        self.shrinking.is_some() || self.spares.len() > self.spare_segments_max.saturating_add(reserved)
    }

    /// Gives back up to `bytes_max` of the space of a file that is not wanted.
    fn shrink_file(&mut self, bytes_max: u64) -> Result<(), LogFailure> {
        let (path, bytes) = match self.shrinking.take() {
            Some(shrinking) => shrinking,
            None => {
                let oldest = self.spares.remove(0);
                let path = self.spare_path(oldest);
                let bytes = self.disk.open(&path, Access::Read).and_then(|file| file.bytes());
                let bytes = bytes.map_err(|error| LogFailure::new(&path, Operation::Retire, error))?;
                (path, bytes)
            }
        };
        let left = bytes.saturating_sub(bytes_max);
        let given_back = if left == 0 { self.disk.remove(&path) } else { self.disk.shorten(&path, left) };
        given_back.map_err(|error| LogFailure::new(&path, Operation::Retire, error))?;
        self.shrinking = (left > 0).then_some((path, left));
        self.note_spares();
        Ok(())
    }
}

impl Log {
    /// Waits until the log has taken another file from its spares or from the disk. For one caller at a time.
    #[doc(hidden)]
    pub async fn allocated(&self) {
        self.allocations.made.notified().await;
    }

    /// Gives up a spare file now if the disk has run out of space, rather than at the next periodic check.
    #[doc(hidden)]
    pub async fn make_room_for_checkpoint(&self) {
        let (done, released) = oneshot::channel();
        let jobs = self.allocations.jobs.lock().upgrade();
        if jobs.is_some_and(|jobs| jobs.send(Job::ReleaseReserve(done)).is_ok()) {
            let _ = released.await;
        }
    }

    /// Returns how much more the log can certainly write if the disk has these free bytes, counting the spares.
    #[doc(hidden)]
    pub fn room_bytes(&self, free_bytes: u64) -> u64 {
        let segment_bytes = self.segment_bytes();
        let prepared_count = u64::from(!self.allocations.lacks_next.load(Ordering::Relaxed));
        (free_bytes.saturating_sub(segment_bytes / SLACK_PART) / segment_bytes + prepared_count)
            * segment_bytes
    }

    /// Returns whether a directory contains a segment of a log.
    ///
    /// # Errors
    /// When the directory exists but cannot be read.
    pub fn is_in(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        match disk.list(dir) {
            Ok(names) => Ok(names.iter().any(|name| parse_name(name, SEGMENT_SUFFIX).is_some())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn parse_name(name: &str, suffix: &str) -> Option<SegmentNumber> {
    let digits = name.strip_suffix(suffix)?;
    let is_ours = digits.len() == NAME_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
    let is_number = |number: &u64| is_ours && (1..=NUMBER_MAX).contains(number);
    digits.parse().ok().filter(is_number).map(SegmentNumber::new)
}

/// The handle to the thread that owns the directory while the log is open.
pub(super) struct SegmentAllocator {
    /// Bounded by the number of segments: one preparation, and one retirement for each. Other jobs are rare.
    jobs: Option<Arc<Sender<Job>>>,
    prepared: Receiver<Result<PreparedSegment, LogFailure>>,
    thread: Option<Thread>,
}

enum Job {
    PrepareAhead(SegmentNumber),
    Prepare(SegmentNumber),
    Enlarge(SegmentNumber, u64),
    Retire(SegmentNumber),
    LimitSpares(usize),
    /// The sender is dropped when that is done.
    ReleaseReserve(oneshot::Sender<()>),
    SaveSummary(Vec<u8>),
}

impl SegmentAllocator {
    /// Starts the thread, which prepares segment `next` at once. `on_failure` is called at most once, when the disk
    /// fails in a way that must not be tried again.
    pub(super) fn start(
        mut files: SegmentFiles,
        next: SegmentNumber,
        on_failure: impl FnOnce(LogFailure) + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, queue) = channel();
        let jobs = Arc::new(jobs);
        if files.keeps_reserve {
            *files.allocations.jobs.lock() = Arc::downgrade(&jobs);
        }
        let (done, prepared) = channel();
        let body = move || {
            if let Err(failure) = files.keep(&queue, &done) {
                // The writer may be waiting for a segment.
                drop(done.send(Err(failure.clone())));
                on_failure(failure);
            }
        };
        let thread = Thread::spawn("log-files", body)?;
        let allocator = Self { jobs: Some(jobs), prepared, thread: Some(thread) };
        allocator.prepare(next);
        Ok(allocator)
    }

    /// Returns the segment that was prepared last; waits for it if necessary. A failed preparation is tried once more,
    /// since the disk may have been full only for a while; a failed fsync is not.
    pub(super) fn take_prepared(&self, number: SegmentNumber) -> Result<PreparedSegment, LogFailure> {
        let prepared = self.receive(number).or_else(|failure| match failure.operation {
            Operation::Prepare => {
                self.send(Job::Prepare(number));
                self.receive(number)
            }
            _ => Err(failure),
        })?;
        assert_eq!(prepared.number, number, "segments are prepared in order");
        Ok(prepared)
    }

    /// Exchanges a prepared segment for one of `bytes`, and waits for that.
    pub(super) fn enlarge(
        &self,
        prepared: PreparedSegment,
        bytes: u64,
    ) -> Result<PreparedSegment, LogFailure> {
        let number = prepared.number;
        drop(prepared);
        self.send(Job::Enlarge(number, bytes));
        self.receive(number)
    }

    /// Prepares the next segment. Call it only once the previous segment has been started, because recovery accepts at
    /// most one segment that was not started.
    pub(super) fn prepare(&self, number: SegmentNumber) {
        self.send(Job::PrepareAhead(number));
    }

    /// Puts the file of a retired segment aside.
    pub(super) fn retire(&self, number: SegmentNumber) {
        self.send(Job::Retire(number));
    }

    /// Keeps at most `count_max` spares from now on.
    pub(super) fn limit_spares(&self, count_max: usize) {
        self.send(Job::LimitSpares(count_max));
    }

    pub(super) fn save_summary(&self, bytes: Vec<u8>) {
        self.send(Job::SaveSummary(bytes));
    }

    fn receive(&self, number: SegmentNumber) -> Result<PreparedSegment, LogFailure> {
        blocking::recv(&self.prepared).unwrap_or_else(|| {
            let path = format!("{number}{SEGMENT_SUFFIX}");
            Err(LogFailure::new(path, Operation::Prepare, "the thread that prepares segments is gone"))
        })
    }

    fn send(&self, job: Job) {
        if let Some(jobs) = &self.jobs {
            // If the thread has ended, its answer will be missing.
            drop(jobs.send(job));
        }
    }
}

impl Drop for SegmentAllocator {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // The thread ends with its queue.
            thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::disk::faulty::FaultyDisk;

    use super::*;

    const SEGMENT_BYTES: u64 = 2 * SHRINK_STEP_BYTES + 4096;

    fn files(disk: &FaultyDisk, spare_segments_max: usize) -> SegmentFiles {
        let disk = Arc::new(disk.clone());
        let files = SegmentFiles::to_read(disk, Path::new("/log"));
        SegmentFiles { segment_bytes: SEGMENT_BYTES, spare_segments_max, ..files }
    }

    #[test]
    fn a_large_file_is_removed_in_parts() {
        let disk = FaultyDisk::new(1);
        let mut files = files(&disk, 0);
        let number = SegmentNumber::new(1);
        let segment = files.prepare(number).unwrap();
        files.retire(number).unwrap();
        let mut left = Vec::new();
        while files.has_too_many() {
            files.shrink_file(SHRINK_STEP_BYTES).unwrap();
            let noted = files.spare_bytes.load(Ordering::Relaxed);
            left.push((segment.reader.bytes().unwrap(), noted));
        }
        // The last part goes with the name.
        assert_eq!(left, [(SHRINK_STEP_BYTES + 4096, SHRINK_STEP_BYTES + 4096), (4096, 4096), (4096, 0)]);
        assert!(disk.names().is_empty());
    }

    /// Power may be lost while a file is being removed.
    #[test]
    fn a_spare_that_was_cut_off_does_not_become_a_segment() {
        let disk = FaultyDisk::new(1);
        let mut files = files(&disk, 1);
        let [first, second] = [1, 2].map(SegmentNumber::new);
        files.prepare(first).unwrap();
        files.retire(first).unwrap();
        files.spare_segments_max = 0;
        files.shrink_file(SHRINK_STEP_BYTES).unwrap();
        disk.restart();
        let mut files = self::files(&disk, 1);
        files.scan_dir().unwrap();
        assert_eq!(files.spares, [first]);
        assert_eq!(files.prepare(second).unwrap().reader.bytes().unwrap(), SEGMENT_BYTES);
        assert_eq!(disk.names(), [files.segment_path(second)]);
    }
}
