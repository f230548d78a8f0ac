//! Keeps each shard's checkpoint in a file of its own, in builds in which sled is not [durable](super::durable).
//!
//! Each save extends or rewrites the shard's file and fsyncs it. A start discards sled's files, and loads these.
#![expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufReader, Read as _, Write as _},
    ops::Bound,
    path::{Path, PathBuf},
    sync::{Arc, MutexGuard},
};

use skein_node_env::lock::Mutex;
use skein_proto::ids::ShardId;

use super::{
    POSITION_KEY,
    durable::Store,
    engine::{Change, Engine, Tree},
    hooks::unless_gone,
    staged::{SLOTS_TREE, Slot},
    steps::{self, BATCH_RECORDS_MAX},
};

/// Exists while the copies are complete and current. Versions that keep no copies delete files with this extension when
/// they start, and so invalidate the copies before they change the store.
pub(super) const MARKER: &str = "copies.generating";

/// The folder with the copies, each named by its shard's number.
const FOLDER: &str = "copies";

/// The copies of one store.
///
/// A copy is blocks with all records, an empty block, and one block for each later save. A block is its length, its
/// CRC32C, and its records.
#[derive(Clone)]
pub(super) struct Copies {
    store_dir: PathBuf,
    /// How many bytes may still be appended to each copy: as many as it had when this process wrote it whole.
    appendable_bytes: Arc<Mutex<BTreeMap<ShardId, u64>>>,
}

impl Copies {
    pub(super) fn new(store_dir: &Path) -> Self {
        Self { store_dir: store_dir.to_owned(), appendable_bytes: Arc::default() }
    }

    /// Whether the copies, and not sled's files, are the checkpoints.
    pub(super) fn are_complete(&self) -> io::Result<bool> {
        self.store_dir.join(MARKER).try_exists()
    }

    /// Copies every checkpoint of a store that has no complete copies.
    pub(super) fn create(&self, store: &Store, tree_names: &[sled::IVec]) -> sled::Result<()> {
        self.remove()?;
        fs::create_dir_all(self.folder())?;
        let slots = store.db.open_tree(SLOTS_TREE)?;
        for shard in tree_names.iter().filter_map(|name| Slot::shard_of(name)).collect::<BTreeSet<_>>() {
            let tree = store.db.open_tree(&Slot::read(&slots, shard)?.tree_name(shard))?;
            steps::finish(store, &tree, shard)?;
            self.save(shard, &tree)?;
        }
        sync_dir(&self.store_dir)?;
        File::create(self.store_dir.join(MARKER))?.sync_all()?;
        sync_dir(&self.store_dir)?;
        Ok(sync_dir(&self.store_dir.join(".."))?)
    }

    /// Replaces a shard's copy, all or nothing, and waits until it is on disk.
    pub(super) fn save(&self, shard: ShardId, tree: &Tree) -> sled::Result<()> {
        let path = self.folder().join(shard.to_string());
        let unfinished = path.with_extension("new");
        let mut file = File::create(&unfinished)?;
        let mut records = tree
            .range_from(Bound::Unbounded)
            .map(|record| record.map(|(key, value)| (key.to_vec(), Some(value.to_vec()))));
        loop {
            let block: Vec<Change> = records.by_ref().take(BATCH_RECORDS_MAX).collect::<sled::Result<_>>()?;
            write_block(&mut file, &steps::encode(&block))?;
            if block.is_empty() {
                break;
            }
        }
        file.sync_all()?;
        fs::rename(unfinished, path)?;
        let bytes = file.metadata()?.len();
        self.appendable_bytes().entry(shard).and_modify(|left| *left = bytes);
        Ok(sync_dir(&self.folder())?)
    }

    pub(super) fn allow_appends(&self, shard: ShardId) {
        self.appendable_bytes().entry(shard).or_default();
    }

    /// Appends a save to a shard's copy, and waits until it is on disk. `false` if the copy must be replaced instead.
    pub(super) fn append(&self, shard: ShardId, changes: &[Change], position: &[u8]) -> io::Result<bool> {
        let mut bytes = steps::encode(changes);
        bytes.extend(steps::encode(&[(POSITION_KEY.to_vec(), Some(position.to_vec()))]));
        match self.appendable_bytes().get_mut(&shard) {
            Some(left) if *left >= bytes.len() as u64 => *left -= bytes.len() as u64,
            _ => return Ok(false),
        }
        let mut file = File::options().append(true).open(self.folder().join(shard.to_string()))?;
        write_block(&mut file, &bytes)?;
        file.sync_all().map(|()| true)
    }

    /// Deletes sled's files, unless a copy is damaged or the store is open.
    pub(super) fn discard_store(&self) -> sled::Result<()> {
        let lock = unless_gone(File::open(self.store_dir.join("db")))?;
        if let Some(Err(error)) = lock.as_ref().map(File::try_lock) {
            return Err(io::Error::other(format!("could not acquire lock: {error}")).into());
        }
        for (_, path) in self.files()? {
            read(&path, |_| Ok(()))?;
        }
        for entry in fs::read_dir(&self.store_dir)? {
            let entry = entry?;
            if entry.file_name() == FOLDER || entry.file_name() == MARKER {
                continue;
            }
            match entry.file_type()?.is_dir() {
                true => fs::remove_dir_all(entry.path())?,
                false => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }

    /// Fills an empty store.
    pub(super) fn load_into(&self, db: &dyn Engine) -> sled::Result<()> {
        for (shard, path) in self.files()? {
            let tree = db.open_tree(&Slot::A.tree_name(shard))?;
            read(&path, |block| block.chunks(BATCH_RECORDS_MAX).try_for_each(|batch| tree.apply(batch)))?;
        }
        db.flush()
    }

    /// Makes sled's files the checkpoints again.
    pub(super) fn remove(&self) -> io::Result<()> {
        sync_dir(&self.store_dir)?;
        if unless_gone(fs::remove_file(self.store_dir.join(MARKER)))?.is_some() {
            sync_dir(&self.store_dir)?;
        }
        unless_gone(fs::remove_dir_all(self.folder())).map(drop)
    }

    fn files(&self) -> io::Result<Vec<(ShardId, PathBuf)>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.folder())? {
            let entry = entry?;
            let shard = entry.file_name().to_str().and_then(|name| name.parse().ok());
            files.extend(shard.map(|shard| (ShardId::new(shard), entry.path())));
        }
        Ok(files)
    }

    fn appendable_bytes(&self) -> MutexGuard<'_, BTreeMap<ShardId, u64>> {
        self.appendable_bytes.lock()
    }

    fn folder(&self) -> PathBuf {
        self.store_dir.join(FOLDER)
    }
}

/// Checks each block of a copy, and passes its records on.
fn read(path: &Path, mut each: impl FnMut(&[Change]) -> sled::Result<()>) -> sled::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()));
    let mut is_empty = true;
    while let bytes = read_block(&mut file)?.ok_or_else(damaged)?
        && !bytes.is_empty()
    {
        is_empty = false;
        each(&steps::decode(&bytes)?)?;
    }
    // Zeroed bytes look like an empty block. The checkpoint's digest shows them after the first block.
    if is_empty && file.read(&mut [0])? > 0 {
        return Err(damaged().into());
    }
    // A torn or damaged save leaves an older checkpoint, which is refused if the log no longer continues it.
    while let Some(bytes) = read_block(&mut file)?.filter(|bytes| !bytes.is_empty()) {
        each(&steps::decode(&bytes)?)?;
    }
    Ok(())
}

fn write_block(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(&(bytes.len() as u64).to_be_bytes())?;
    file.write_all(&crc32c::crc32c(bytes).to_be_bytes())?;
    file.write_all(bytes)
}

/// Returns `None` unless an intact block follows.
fn read_block(file: &mut BufReader<File>) -> io::Result<Option<Vec<u8>>> {
    let (mut length, mut checksum, mut bytes) = ([0; 8], [0; 4], Vec::new());
    match file.read_exact(&mut length).and_then(|()| file.read_exact(&mut checksum)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    file.by_ref().take(u64::from_be_bytes(length)).read_to_end(&mut bytes)?;
    Ok((crc32c::crc32c(&bytes).to_be_bytes() == checksum).then_some(bytes))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::{
        super::{CheckpointError, Checkpoints, StoredRecord, durable::VALUE_BYTES_MAX},
        *,
    };

    const SHARD: ShardId = ShardId::new(3);

    /// Opens the store in a new directory, since sled's threads may hold the old one's lock for a while.
    fn open(from: &Path, may_use_hooks: bool) -> Result<(Checkpoints, tempfile::TempDir), CheckpointError> {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(from, dir.path());
        let store = Store::open_with(dir.path(), sled::Config::new().flush_every_ms(None), may_use_hooks)
            .map_err(|source| CheckpointError::Open { path: from.to_owned(), source })?;
        Ok((Checkpoints { slots: store.db.open_tree(SLOTS_TREE).unwrap(), store }, dir))
    }

    fn copy_dir(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            let target = to.join(entry.file_name());
            match entry.file_type().unwrap().is_dir() {
                true => copy_dir(&entry.path(), &target),
                false => drop(unless_gone(fs::copy(entry.path(), target)).unwrap()),
            }
        }
    }

    fn records(value: u8) -> Vec<StoredRecord> {
        let bytes = |key| if key == 7 { 2 * VALUE_BYTES_MAX } else { 10 };
        (1..200).map(|key| (vec![key], vec![value; bytes(key)])).collect()
    }

    fn save(store: &Checkpoints, value: u8) {
        let changes = records(value).into_iter().map(|(key, value)| (key, Some(value)));
        store.shard(SHARD).unwrap().save(&[value], changes.collect()).unwrap();
    }

    fn has(store: &Checkpoints, value: u8) -> bool {
        store.shard(SHARD).unwrap().load() == (Some(vec![value]), records(value))
    }

    #[test]
    fn saved_and_adopted_checkpoints_survive_whatever_happens_to_sled() {
        let (store, first) = open(tempfile::tempdir().unwrap().path(), false).unwrap();
        save(&store, 1);
        fs::remove_file(first.path().join("db")).unwrap();
        let (store, second) = open(first.path(), false).unwrap();
        assert!(has(&store, 1));

        let checkpoint = store.shard(SHARD).unwrap();
        let staged = checkpoint.stage().unwrap();
        staged.add(&records(2)).unwrap();
        staged.finish(&[2]).unwrap();
        assert!(has(&open(second.path(), false).unwrap().0, 1), "a staged state is no checkpoint");
        checkpoint.adopt(staged, &checkpoint.try_change().unwrap()).unwrap();
        fs::write(second.path().join("conf"), "torn").unwrap();
        fs::write(second.path().join("copies/3.new"), "torn").unwrap();
        assert!(has(&open(second.path(), false).unwrap().0, 2));
    }

    #[test]
    fn a_store_passes_between_builds_with_copies_and_without() {
        let (mut store, mut dir) = open(tempfile::tempdir().unwrap().path(), true).unwrap();
        for (value, may_use_hooks) in (1..).zip([false, false, true, false]) {
            save(&store, value);
            (store, dir) = open(dir.path(), may_use_hooks).unwrap();
            assert!(has(&store, value), "save {value}");
            let has_hooks = may_use_hooks && cfg!(all(target_os = "linux", target_env = "gnu"));
            assert_eq!(dir.path().join(FOLDER).exists(), !has_hooks);
        }
        // An older version removes the marker, and changes only sled's files.
        let outdated = fs::read(dir.path().join("copies/3")).unwrap();
        save(&store, 9);
        fs::write(dir.path().join("copies/3"), outdated).unwrap();
        fs::remove_file(dir.path().join(MARKER)).unwrap();
        assert!(has(&open(dir.path(), false).unwrap().0, 9));
    }

    #[test]
    fn small_saves_are_appended_once_that_is_allowed_and_a_torn_one_is_dropped() {
        let (store, dir) = open(tempfile::tempdir().unwrap().path(), false).unwrap();
        let (checkpoint, path) = (store.shard(SHARD).unwrap(), dir.path().join("copies/3"));
        for is_allowed in [false, true] {
            save(&store, 1);
            let whole = fs::read(&path).unwrap();
            checkpoint.save(&[2], vec![(vec![1], None)]).unwrap();
            assert_eq!(fs::read(&path).unwrap().starts_with(&whole), is_allowed);
            checkpoint.allow_appends();
        }
        assert_eq!(open(dir.path(), false).unwrap().0.shard(SHARD).unwrap().load(), checkpoint.load());
        let appended = fs::read(&path).unwrap();
        fs::write(&path, &appended[..appended.len() - 1]).unwrap();
        assert!(has(&open(dir.path(), false).unwrap().0, 1));
        (3..6).for_each(|value| save(&store, value));
        assert!(fs::read(&path).unwrap().len() < 2 * appended.len());
    }

    #[test]
    fn a_copy_that_is_cut_off_changed_or_zeroed_is_damage() {
        let (store, dir) = open(tempfile::tempdir().unwrap().path(), false).unwrap();
        save(&store, 1);
        let path = dir.path().join("copies/3");
        let intact = fs::read(&path).unwrap();
        let mut changed = intact.clone();
        changed[100] ^= 1;
        for bytes in [intact[..intact.len() - 12].to_vec(), changed, vec![0; intact.len()]] {
            fs::write(&path, bytes).unwrap();
            assert!(open(dir.path(), false).err().unwrap().is_damage());
        }
    }
}
