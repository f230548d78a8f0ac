//! Keeps each shard's checkpoint in a file of its own, in builds in which sled is not [durable](super::durable).
//!
//! Each save rewrites the shard's file and fsyncs it. A start discards sled's files, and loads these instead.
#![expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufReader, Read as _, Write as _},
    ops::Bound,
    path::{Path, PathBuf},
};

use skein_proto::ids::ShardId;

use super::{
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
/// A copy is a sequence of blocks, of which the last one is empty. A block is its length, its CRC32C, and its records.
#[derive(Clone)]
pub(super) struct Copies {
    store_dir: PathBuf,
}

impl Copies {
    pub(super) fn new(store_dir: &Path) -> Self {
        Self { store_dir: store_dir.to_owned() }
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
            let bytes = steps::encode(&block);
            file.write_all(&(bytes.len() as u64).to_be_bytes())?;
            file.write_all(&crc32c::crc32c(&bytes).to_be_bytes())?;
            file.write_all(&bytes)?;
            if block.is_empty() {
                break;
            }
        }
        file.sync_all()?;
        fs::rename(unfinished, path)?;
        Ok(sync_dir(&self.folder())?)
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
            read(&path, |block| tree.apply(block))?;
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

    fn folder(&self) -> PathBuf {
        self.store_dir.join(FOLDER)
    }
}

/// Checks each block of a copy, and passes its records on.
fn read(path: &Path, mut each: impl FnMut(&[Change]) -> sled::Result<()>) -> sled::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display()));
    loop {
        let (mut length, mut checksum, mut bytes) = ([0; 8], [0; 4], Vec::new());
        file.read_exact(&mut length)?;
        file.read_exact(&mut checksum)?;
        file.by_ref().take(u64::from_be_bytes(length)).read_to_end(&mut bytes)?;
        if crc32c::crc32c(&bytes).to_be_bytes() != checksum {
            return Err(damaged().into());
        }
        if bytes.is_empty() {
            // Zeroed bytes look like the last block.
            return if file.read(&mut [0])? == 0 { Ok(()) } else { Err(damaged().into()) };
        }
        each(&steps::decode(&bytes)?)?;
    }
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
