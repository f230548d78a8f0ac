//! Makes the syncs of a [`FaultyDisk`] take simulated time, during which a loss of power tears the write.

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use skein_node_env::{
    blocking,
    disk::{Access, DirLock, Disk, DiskFile, FreeSpace, faulty::FaultyDisk},
};

use crate::{lock, process, system, trace};

/// Clones share their files.
#[derive(Clone)]
pub(crate) struct TimedDisk {
    pub(crate) files: FaultyDisk,
    sync_time_max: Arc<Mutex<Duration>>,
}

struct TimedFile {
    disk: TimedDisk,
    file: Arc<dyn DiskFile>,
    is_direct: bool,
}

impl TimedDisk {
    pub(crate) fn new() -> Self {
        Self { files: FaultyDisk::new(rand::random()), sync_time_max: Arc::default() }
    }

    /// Applies to syncs in progress too.
    pub(crate) fn set_sync_time_max(&self, time: Duration) {
        *lock(&self.sync_time_max) = time;
    }

    fn wait(&self) {
        let (since, percent) = (system::now(), rand::random_range(1..=100));
        while process::may_block() && system::now() - since < *lock(&self.sync_time_max) / 100 * percent {
            blocking::sleep(system::TICK);
        }
    }
}

impl Disk for TimedDisk {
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
        self.files.create(path, bytes)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let is_direct = access == Access::Write { direct: true };
        let file = self.files.open(path, if is_direct { Access::Write { direct: false } } else { access })?;
        Ok(Arc::new(TimedFile { disk: self.clone(), file, is_direct }))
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

    fn free_space(&self, dir: &Path) -> io::Result<FreeSpace> {
        self.files.free_space(dir)
    }
}

impl DiskFile for TimedFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        trace::hash((offset, bytes));
        self.file.write_at(bytes, offset)?;
        if self.is_direct { self.sync_data() } else { Ok(()) }
    }

    fn write_cached(&self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_cached(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.wait();
        self.file.sync_data()
    }

    fn writes_are_durable(&self) -> bool {
        self.is_direct
    }
}
