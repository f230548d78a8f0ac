//! A machine's disk and checkpoint store. Syncs take simulated time, during which a crash interrupts them.

mod damage;
pub(crate) mod synced;
#[cfg(test)]
mod tests;

use std::{
    io, mem,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use skein_cluster_tests::stamp;
use skein_node_env::{
    blocking,
    disk::{Access, DirLock, Disk, DiskFile, FreeSpace, faulty::FaultyDisk},
};
use skein_node_storage::checkpoint::{
    CheckpointError, Checkpoints, StoreProvider, engine::memory::MemoryEngine,
};

use self::damage::LogDamage;
use crate::{
    archive, lock,
    meter::{self, Measure},
    network::Host,
    observation::ObservedLog,
    process, system, trace,
};

const TOTAL_BYTES: u64 = 1 << 40;

/// The most free space that a low disk reports. It is below the default watermark of 1 GiB by more than the size of the
/// log's spare files.
const LOW_BYTES_MAX: u64 = 900 << 20;

/// Part of the error with which a node exits if it needs a damaged entry to start, and its peers have purged that
/// entry.
const UNREPAIRABLE: &str = "is damaged, no other node has it";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// The free space is below the disk watermark.
    Low,
    /// Writes that need space fail.
    Full,
    /// The disk has room for this many more segments, and gains what the node deletes.
    Small(u8),
    /// Bits flip in the payloads of log entries while the node runs.
    FlippedBits,
    FlippedBitsStopped,
    /// The log's last write, or one sector of it, is undone.
    LostWrite,
    DamagedCheckpoints,
    LostCheckpoints,
}

/// A machine's files and checkpoint store. Clones share their contents.
#[derive(Clone)]
pub(crate) struct Storage {
    host: Host,
    files: FaultyDisk,
    /// Whether even a write to preallocated space needs free space, and so fails on a full disk.
    is_copy_on_write: bool,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    checkpoints: MemoryEngine,
    log: LogDamage,
    faults: Vec<DiskFault>,
    sync_time_max: Duration,
    low_bytes: u64,
    /// The size of a small disk. 0 if the machine was added after the fault began, and so is not affected.
    capacity_bytes: u64,
    has_been_damaged: bool,
    /// Whether the full disk has refused a write since the process started.
    has_refused_write: bool,
}

struct File {
    storage: Storage,
    path: PathBuf,
    inner: Arc<dyn DiskFile>,
    is_direct: bool,
    /// The UUIDs of the messages written since the last sync.
    unsynced: Mutex<Vec<u64>>,
}

impl DiskFault {
    /// Whether the fault damages stored data. A cluster survives such faults on one node only.
    pub(crate) fn is_damage(self) -> bool {
        !matches!(self, Self::Low | Self::Full | Self::Small(_))
    }

    pub(crate) fn stops_node(self) -> bool {
        self.is_damage() && self != Self::FlippedBits
    }
}

impl Storage {
    pub(crate) fn new(host: Host) -> Self {
        Self {
            host,
            files: FaultyDisk::new(rand::random()),
            is_copy_on_write: rand::random(),
            state: Arc::default(),
        }
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// Returns the files without the faults and delays of the disk.
    pub(crate) fn files(&self) -> &dyn Disk {
        &self.files
    }

    /// Sets the longest sync time and the active faults. The change also applies to syncs in progress.
    pub(crate) fn set_faults(&self, sync_time_max: Duration, faults: &[DiskFault]) {
        let mut state = lock(&self.state);
        (state.sync_time_max, state.faults) = (sync_time_max, faults.to_vec());
    }

    pub(crate) fn begin(&self, fault: DiskFault, segment_bytes: u64) {
        let mut state = lock(&self.state);
        state.has_been_damaged |= fault.is_damage();
        match fault {
            DiskFault::Low => state.low_bytes = rand::random_range(0..LOW_BYTES_MAX),
            DiskFault::Full => {}
            DiskFault::Small(segments) => {
                state.capacity_bytes = self.used_bytes() + u64::from(segments) * segment_bytes;
            }
            DiskFault::FlippedBits | DiskFault::FlippedBitsStopped => state.log.flip_bits(&self.files),
            DiskFault::LostWrite => state.log.lose_last_write(&self.files),
            DiskFault::DamagedCheckpoints => {
                damage::change_record(&state.checkpoints).expect("the in-memory store does not fail");
            }
            DiskFault::LostCheckpoints => state.checkpoints = MemoryEngine::default(),
        }
    }

    pub(crate) fn end_process(&self) {
        self.files.end_process();
        let mut state = lock(&self.state);
        state.has_refused_write = false;
        state.checkpoints.crash(|unflushed| {
            trace::count("crashes with unflushed checkpoints", usize::from(unflushed > 0));
            rand::random_range(0..=unflushed)
        });
    }

    pub(crate) fn lose_power(&self) {
        self.files.restart();
        lock(&self.state).log.note_power_loss();
    }

    pub(crate) fn observe_log(&self, data_dir: &str) -> ObservedLog {
        let names = self.files.list(&Path::new(data_dir).join("log")).unwrap_or_default();
        let numbers = || names.iter().filter_map(|name| name.strip_suffix(".seg")?.parse::<u64>().ok());
        let spares = names.iter().filter(|name| name.contains("spare")).count();
        ObservedLog {
            node: self.host,
            segments: (numbers().count() + spares) as u64,
            segments_begun: numbers().max().unwrap_or_default(),
        }
    }

    /// Returns an independent copy.
    pub(crate) fn duplicate(&self) -> Self {
        let checkpoints =
            damage::duplicate(&lock(&self.state).checkpoints).expect("the in-memory store does not fail");
        let state = Arc::new(Mutex::new(State { checkpoints, ..State::default() }));
        Self { files: self.files.duplicate(), state, ..self.clone() }
    }

    /// Whether a fault of this disk explains its node's exit. If the node would have to be replaced, the damage is
    /// undone instead.
    pub(crate) fn excuses_exit(&self, error: &anyhow::Error) -> bool {
        let (mut state, error) = (lock(&self.state), format!("{error:#}"));
        if state.has_refused_write && error.contains(&io::ErrorKind::StorageFull.to_string()) {
            trace::count("exits on a full disk", 1);
            return true;
        }
        let is_excused = error.contains(UNREPAIRABLE) && state.log.undo(&self.files);
        trace::count("exits on a damaged log", usize::from(is_excused));
        is_excused
    }

    fn refuse_if_full(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.faults.contains(&DiskFault::Full) {
            state.has_refused_write = true;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Refuses to take more bytes than a small disk has left. That excuses an exit only if the disk was filled at once.
    fn refuse_beyond_capacity(&self, bytes: u64) -> io::Result<()> {
        if self.small_space().is_none_or(|space| bytes <= space.free_bytes) {
            return Ok(());
        }
        let mut state = lock(&self.state);
        state.has_refused_write |= state.faults.contains(&DiskFault::Small(0));
        Err(io::ErrorKind::StorageFull.into())
    }

    fn small_space(&self) -> Option<FreeSpace> {
        let state = lock(&self.state);
        let total_bytes = state.capacity_bytes;
        let is_small =
            total_bytes > 0 && state.faults.iter().any(|fault| matches!(fault, DiskFault::Small(_)));
        is_small.then(|| FreeSpace { free_bytes: total_bytes.saturating_sub(self.used_bytes()), total_bytes })
    }

    fn used_bytes(&self) -> u64 {
        let bytes = |path: PathBuf| self.files.open(&path, Access::Read)?.bytes();
        self.files.names().into_iter().flat_map(bytes).sum()
    }

    fn wait(&self) {
        let (since, percent) = (system::now(), rand::random_range(1..=100));
        while process::may_block() && system::now() - since < lock(&self.state).sync_time_max / 100 * percent
        {
            blocking::sleep(system::TICK);
        }
    }
}

impl StoreProvider for Storage {
    fn open(&self, path: &Path) -> Result<Checkpoints, CheckpointError> {
        let storage = self.clone();
        let engine = lock(&self.state).checkpoints.clone().with_hook(move |last_written| {
            // A snapshot is adopted under a lock, and a simulated thread must not be suspended while it holds one.
            if last_written != Some("slots") {
                storage.wait();
            }
            storage.refuse_beyond_capacity(1)?;
            storage.refuse_if_full()
        });
        Checkpoints::open_on(engine, path)
    }

    fn set_aside(&self, path: &Path) -> Result<PathBuf, CheckpointError> {
        let mut state = lock(&self.state);
        if !state.has_been_damaged {
            trace::fail(format!("node {} discards checkpoints that no fault has damaged", self.host));
        }
        trace::count("checkpoint stores set aside", 1);
        state.checkpoints = MemoryEngine::default();
        Ok(path.to_owned())
    }
}

impl Disk for Storage {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.files.create_dir_all(dir)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Option<DirLock>> {
        self.files.lock_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.files.list(dir)
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.refuse_if_full()?;
        self.refuse_beyond_capacity(bytes)?;
        self.files.create(path, bytes)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        if path == Path::new(archive::KEY_FILE) {
            return archive::key_disk()?.open(path, access);
        }
        let is_direct = access == Access::Write { direct: true };
        let inner =
            self.files.open(path, if is_direct { Access::Write { direct: false } } else { access })?;
        Ok(Arc::new(File {
            storage: self.clone(),
            path: path.to_owned(),
            inner,
            is_direct,
            unsynced: Mutex::default(),
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files.remove(path)
    }

    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.files.shorten(path, bytes)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.wait();
        self.files.sync_dir(dir)
    }

    fn free_space(&self, _: &Path) -> io::Result<FreeSpace> {
        let (small, state) = (self.small_space(), lock(&self.state));
        if let Some(space) = small.filter(|_| !state.faults.contains(&DiskFault::Full)) {
            return Ok(space);
        }
        let free_bytes = match &state.faults {
            faults if faults.contains(&DiskFault::Full) => 0,
            faults if faults.contains(&DiskFault::Low) => state.low_bytes,
            _ => TOTAL_BYTES,
        };
        Ok(FreeSpace { free_bytes, total_bytes: TOTAL_BYTES })
    }
}

impl DiskFile for File {
    fn bytes(&self) -> io::Result<u64> {
        self.inner.bytes()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        trace::hash((offset, bytes));
        meter::add(Measure::DiskWrites, 1);
        if self.storage.is_copy_on_write {
            self.storage.refuse_if_full()?;
        }
        lock(&self.storage.state).log.before_write(&*self.inner, &self.path, bytes, offset)?;
        self.inner.write_at(bytes, offset)?;
        lock(&self.unsynced).extend(stamp::uuids_in(bytes));
        if self.is_direct { self.sync_data() } else { Ok(()) }
    }

    fn write_cached(&self, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_cached(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.storage.wait();
        self.inner.sync_data()?;
        synced::note(self.storage.host, mem::take(&mut lock(&self.unsynced)));
        Ok(())
    }

    fn writes_are_durable(&self) -> bool {
        self.is_direct
    }
}
