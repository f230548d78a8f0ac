//! A file system in memory that loses power, tears writes, fails and is slow on demand, the same way for the same seed.

mod contents;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Barrier, MutexGuard},
};

use contents::{Contents, SECTOR_BYTES};

use super::{Access, DirLock, Disk, DiskFile, FreeSpace, WRITE_ALIGNMENT_BYTES};
use crate::lock::Mutex;

/// The faulty file system. Clones share their files.
#[derive(Clone)]
pub struct FaultyDisk(Arc<Mutex<FaultyState>>);

/// How a change fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Fails with EIO. A write is done in part; a sync makes part of the data durable and forgets the rest.
    Io,
    /// Fails with ENOSPC and does nothing.
    NoSpace,
    /// The power fails during the change.
    PowerLoss,
}

#[derive(Default)]
struct FaultyState {
    files: Vec<Contents>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// Changes of names since their directory was last synced.
    name_changes: Vec<NameChange>,
    random: u64,
    /// Counts restarts. File handles from before a restart no longer work.
    boot: u64,
    has_power: bool,
    locked_dirs: BTreeSet<PathBuf>,
    change_count: u64,
    faults: BTreeMap<u64, Fault>,
    /// From which change on a write or sync is slow, and where it waits.
    slow: Option<(u64, Arc<Barrier>)>,
    fired_count: u64,
    creations_to_refuse: u64,
    /// How many writes and syncs were requested after the first that failed with [`Fault::Io`].
    writes_after_failure: u64,
    has_failed: bool,
    /// The free space to report; an error if it is not set.
    free_space: Option<FreeSpace>,
}

enum NameChange {
    Add(PathBuf, usize),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl FaultyDisk {
    /// Creates an empty disk. The seed determines what a loss of power destroys.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(FaultyState { random: seed, has_power: true, ..FaultyState::default() })))
    }

    /// Returns how many changes (writes, syncs, and changes of names) were requested.
    pub fn change_count(&self) -> u64 {
        self.lock().change_count
    }

    /// Returns how many writes and syncs were requested after the first I/O error.
    pub fn writes_after_failure(&self) -> u64 {
        self.lock().writes_after_failure
    }

    /// Makes the change fail that follows the next `later` changes.
    pub fn inject(&self, later: u64, fault: Fault) {
        let mut twin = self.lock();
        let at = twin.change_count + later + 1;
        twin.faults.insert(at, fault);
    }

    /// Makes a write or sync wait, the first one after the next `later` changes. The caller waits at the barrier twice:
    /// until the call has begun, and to let it go on.
    pub fn slow_down(&self, later: u64) -> Arc<Barrier> {
        let barrier = Arc::new(Barrier::new(2));
        let mut twin = self.lock();
        twin.slow = Some((twin.change_count + later, barrier.clone()));
        barrier
    }

    /// Makes the next `count` creations fail for lack of space.
    pub fn refuse_creations(&self, count: u64) {
        self.lock().creations_to_refuse = count;
    }

    /// Sets the free space to report; with `None`, requests for it fail.
    pub fn set_free_space(&self, free_space: Option<FreeSpace>) {
        self.lock().free_space = free_space;
    }

    /// Returns how many faults have happened.
    pub fn fired_count(&self) -> u64 {
        self.lock().fired_count
    }

    /// Whether the power is on.
    pub fn has_power(&self) -> bool {
        self.lock().has_power
    }

    /// Cancels the faults that have not happened yet.
    pub fn clear_faults(&self) {
        self.lock().faults.clear();
    }

    /// Switches the power off and on. Any data that was not fsynced may be lost. Earlier file handles no longer work.
    pub fn restart(&self) {
        let mut twin = self.lock();
        twin.lose_what_is_not_durable();
        twin.boot += 1;
        twin.has_power = true;
        twin.locked_dirs.clear();
        twin.has_failed = false;
        twin.faults.clear();
    }

    /// Ends the process that uses the disk: its locks are released, and its file handles no longer work.
    pub fn end_process(&self) {
        let mut twin = self.lock();
        twin.boot += 1;
        twin.locked_dirs.clear();
    }

    /// Returns the files' names, sorted.
    pub fn names(&self) -> Vec<PathBuf> {
        self.lock().names.keys().cloned().collect()
    }

    /// Whether the file's name survives a loss of power.
    pub fn is_name_durable(&self, path: &Path) -> bool {
        self.lock().durable_names.contains_key(path)
    }

    /// Returns the contents of a file.
    pub fn contents(&self, path: &Path) -> Vec<u8> {
        let twin = self.lock();
        twin.files[twin.names[path]].bytes.clone()
    }

    /// Replaces the contents of a file durably, without the knowledge of those that have it open.
    pub fn overwrite(&self, path: &Path, bytes: Vec<u8>) {
        let mut twin = self.lock();
        let id = twin.names[path];
        twin.files[id] = Contents { durable: bytes.clone(), bytes, ..Contents::default() };
    }

    /// Makes the sector with this byte of a file unreadable, until it is written again.
    pub fn make_unreadable(&self, path: &Path, at: usize) {
        let mut twin = self.lock();
        let id = twin.names[path];
        twin.files[id].unreadable.insert(at / SECTOR_BYTES);
    }

    /// Returns an independent disk with the same files, all of them durable.
    pub fn duplicate(&self) -> Self {
        let twin = self.lock();
        let files = twin.files.iter().map(|file| Contents {
            bytes: file.bytes.clone(),
            durable: file.bytes.clone(),
            unreadable: file.unreadable.clone(),
            ..Contents::default()
        });
        Self(Arc::new(Mutex::new(FaultyState {
            files: files.collect(),
            names: twin.names.clone(),
            durable_names: twin.names.clone(),
            random: twin.random,
            has_power: true,
            ..FaultyState::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, FaultyState> {
        self.0.lock()
    }
}

impl FaultyState {
    fn next_random(&mut self) -> u64 {
        // splitmix64
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn powered(&self) -> io::Result<()> {
        if self.has_power { Ok(()) } else { Err(io::Error::other("no power")) }
    }

    /// Counts a change, and returns the fault that hits it, if any.
    fn begin_change(&mut self) -> io::Result<Option<Fault>> {
        self.powered()?;
        self.change_count += 1;
        let fault = self.faults.remove(&self.change_count);
        self.fired_count += u64::from(fault.is_some());
        if fault == Some(Fault::PowerLoss) {
            self.has_power = false;
        }
        Ok(fault)
    }

    /// Starts a change that happens completely or not at all.
    fn change_names(&mut self) -> io::Result<()> {
        match self.begin_change()? {
            None => Ok(()),
            Some(fault) => Err(error_of(fault)),
        }
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }

    fn lose_what_is_not_durable(&mut self) {
        let surviving = self.next_random() as usize % (self.name_changes.len() + 1);
        for change in std::mem::take(&mut self.name_changes).into_iter().take(surviving) {
            apply(&mut self.durable_names, change);
        }
        self.names = self.durable_names.clone();
        for id in 0..self.files.len() {
            let dirty = std::mem::take(&mut self.files[id].dirty);
            for sector in dirty {
                if self.next_random().is_multiple_of(2) {
                    self.files[id].keep(sector);
                }
            }
            let file = &mut self.files[id];
            file.bytes = file.durable.clone();
        }
    }
}

fn apply(names: &mut BTreeMap<PathBuf, usize>, change: NameChange) {
    match change {
        NameChange::Add(path, id) => {
            names.insert(path, id);
        }
        NameChange::Rename(from, to) => {
            let id = names.remove(&from).expect("it was found before the change");
            names.insert(to, id);
        }
        NameChange::Remove(path) => {
            names.remove(&path).expect("it was found before the change");
        }
    }
}

fn error_of(fault: Fault) -> io::Error {
    match fault {
        Fault::Io => io::Error::from_raw_os_error(5),
        Fault::NoSpace => io::Error::from(io::ErrorKind::StorageFull),
        Fault::PowerLoss => io::Error::other("the power went"),
    }
}

impl Disk for FaultyDisk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        self.lock().powered()
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Option<DirLock>> {
        let mut twin = self.lock();
        twin.powered()?;
        if !twin.locked_dirs.insert(dir.to_owned()) {
            return Ok(None);
        }
        Ok(Some(DirLock::new(HeldLock { disk: self.clone(), dir: dir.to_owned(), boot: twin.boot })))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let twin = self.lock();
        twin.powered()?;
        let inside = twin.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let mut twin = self.lock();
        twin.change_names()?;
        if let Some(left) = twin.creations_to_refuse.checked_sub(1) {
            twin.creations_to_refuse = left;
            return Err(error_of(Fault::NoSpace));
        }
        if twin.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let zeros = vec![0; usize::try_from(bytes).expect("files fit in memory")];
        twin.files.push(Contents { durable: zeros.clone(), bytes: zeros, ..Contents::default() });
        let id = twin.files.len() - 1;
        twin.names.insert(path.to_owned(), id);
        twin.name_changes.push(NameChange::Add(path.to_owned(), id));
        Ok(())
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let twin = self.lock();
        twin.powered()?;
        let (id, boot) = (twin.find(path)?, twin.boot);
        let durable = access == Access::Write { direct: true };
        Ok(Arc::new(FaultyFile {
            disk: self.clone(),
            id,
            boot,
            is_writable: access != Access::Read,
            durable,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut twin = self.lock();
        twin.change_names()?;
        twin.find(from)?;
        let change = || NameChange::Rename(from.to_owned(), to.to_owned());
        apply(&mut twin.names, change());
        twin.name_changes.push(change());
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut twin = self.lock();
        twin.change_names()?;
        twin.find(path)?;
        apply(&mut twin.names, NameChange::Remove(path.to_owned()));
        twin.name_changes.push(NameChange::Remove(path.to_owned()));
        Ok(())
    }

    /// Never undone by a loss of power, while the file's new name may be.
    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let mut twin = self.lock();
        twin.change_names()?;
        let id = twin.find(path)?;
        twin.files[id].shorten(usize::try_from(bytes).expect("files fit in memory"));
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        let mut twin = self.lock();
        twin.change_names()?;
        for change in std::mem::take(&mut twin.name_changes) {
            apply(&mut twin.durable_names, change);
        }
        Ok(())
    }

    fn free_space(&self, _dir: &Path) -> io::Result<FreeSpace> {
        let twin = self.lock();
        twin.powered()?;
        twin.free_space.ok_or_else(|| error_of(Fault::Io))
    }
}

struct HeldLock {
    disk: FaultyDisk,
    dir: PathBuf,
    boot: u64,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        let mut twin = self.disk.lock();
        if twin.boot == self.boot {
            twin.locked_dirs.remove(&self.dir);
        }
    }
}

struct FaultyFile {
    disk: FaultyDisk,
    id: usize,
    boot: u64,
    is_writable: bool,
    durable: bool,
}

impl FaultyFile {
    fn lock(&self) -> io::Result<MutexGuard<'_, FaultyState>> {
        let twin = self.disk.lock();
        twin.powered()?;
        if twin.boot == self.boot { Ok(twin) } else { Err(io::Error::other("opened before the restart")) }
    }

    fn begin_change<'a>(&'a self) -> io::Result<(MutexGuard<'a, FaultyState>, Option<Fault>)> {
        assert!(self.is_writable, "the file was opened to be read");
        let mut twin = self.lock()?;
        let count = twin.change_count;
        if let Some((_, barrier)) = twin.slow.take_if(|(from, _)| *from <= count) {
            drop(twin);
            barrier.wait();
            barrier.wait();
            twin = self.lock()?;
        }
        if twin.has_failed {
            twin.writes_after_failure += 1;
        }
        let fault = twin.begin_change()?;
        twin.has_failed |= fault == Some(Fault::Io);
        Ok((twin, fault))
    }
}

impl DiskFile for FaultyFile {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.lock()?.files[self.id].bytes.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let twin = self.lock()?;
        let start = usize::try_from(offset).expect("files fit in memory");
        let end = start + buffer.len();
        let file = &twin.files[self.id];
        let found = file.bytes.get(start..end);
        if found.is_some()
            && file.unreadable.range(start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).next().is_some()
        {
            return Err(error_of(Fault::Io));
        }
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let is_aligned = |number: usize| number.is_multiple_of(WRITE_ALIGNMENT_BYTES);
        let offset = usize::try_from(offset).expect("files fit in memory");
        assert!(is_aligned(offset) && is_aligned(bytes.len()) && is_aligned(bytes.as_ptr().addr()));
        let (mut twin, fault) = self.begin_change()?;
        let written = match fault {
            None | Some(Fault::PowerLoss) => bytes.len(),
            Some(Fault::Io) => bytes.len() / 2,
            Some(Fault::NoSpace) => 0,
        };
        let file = &mut twin.files[self.id];
        file.write(&bytes[..written], offset);
        match fault {
            Some(fault) => Err(error_of(fault)),
            None => {
                if self.durable {
                    file.sync();
                }
                Ok(())
            }
        }
    }

    fn write_cached(&self, bytes: &[u8]) -> io::Result<()> {
        let (mut twin, fault) = self.begin_change()?;
        if let Some(fault) = fault {
            return Err(error_of(fault));
        }
        twin.files[self.id].write(bytes, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let (mut twin, fault) = self.begin_change()?;
        match fault {
            None => twin.files[self.id].sync(),
            Some(Fault::Io) => {
                // Linux does the same: pages that it failed to write are clean afterwards, and the next sync succeeds.
                for sector in std::mem::take(&mut twin.files[self.id].dirty) {
                    if twin.next_random().is_multiple_of(2) {
                        twin.files[self.id].keep(sector);
                    }
                }
            }
            Some(Fault::NoSpace | Fault::PowerLoss) => {}
        }
        fault.map_or(Ok(()), |fault| Err(error_of(fault)))
    }

    fn writes_are_durable(&self) -> bool {
        self.durable
    }
}
