//! Damages a log or a checkpoint store, and checks that recovery drops no more of the log than its last write.

use std::{
    io, mem,
    ops::Bound,
    path::{Path, PathBuf},
};

use rand::seq::IteratorRandom as _;
use skein_cluster_tests::faults::damage::{batch_number, entry_payloads};
use skein_node_env::disk::{DiskFile, WRITE_ALIGNMENT_BYTES, faulty::FaultyDisk};
use skein_node_storage::checkpoint::engine::{Engine as _, memory::MemoryEngine};

use crate::trace;

const SECTOR_BYTES: usize = 512;

/// The most entries of a segment that one fault damages.
const FLIPS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct LogDamage {
    last_batch: Option<u64>,
    /// The bytes that the last batch has overwritten, if that write may be lost.
    overwritten: Option<Patch>,
    /// The original bytes of each damaged place, unless the node has written there since.
    originals: Vec<Patch>,
}

struct Patch {
    path: PathBuf,
    at: usize,
    bytes: Vec<u8>,
}

impl LogDamage {
    pub(super) fn before_write(
        &mut self,
        file: &dyn DiskFile,
        path: &Path,
        bytes: &[u8],
        offset: u64,
    ) -> io::Result<()> {
        if !is_segment(path) {
            return Ok(());
        }
        let at = usize::try_from(offset).expect("files fit in memory");
        let mut old = Patch { path: path.to_owned(), at, bytes: vec![0; bytes.len()] };
        file.read_at(&mut old.bytes, offset)?;
        if old.bytes != bytes {
            self.originals.retain(|original| original.path != path || original.at < at);
        }
        // The write that seals a segment may begin with a table of checksums.
        let is_sealing = offset + bytes.len() as u64 == file.bytes()?;
        let mut blocks = bytes.chunks(WRITE_ALIGNMENT_BYTES);
        let batch = if is_sealing { blocks.find_map(batch_number) } else { batch_number(bytes) };
        // Recovery rewrites the last batch that it keeps. It may drop a torn one, and a damaged one before that.
        if let Some((batch, last)) = batch.zip(self.last_batch)
            && batch + 1 + u64::from(!self.originals.is_empty()) < last
        {
            trace::fail(format!("a log was cut back from batch {last} to batch {batch}"));
        }
        (self.last_batch, self.overwritten) = (batch, batch.map(|_| old));
        Ok(())
    }

    /// Rules out losing the last write: if a power loss has also dropped the log's witness, the node cannot detect the
    /// loss.
    pub(super) fn note_power_loss(&mut self) {
        self.overwritten = None;
    }

    pub(super) fn lose_last_write(&mut self, files: &FaultyDisk) {
        let Some(mut old) = self.overwritten.take() else { return };
        // Syncs the witness file, so that a later power loss cannot drop it.
        let witness = old.path.with_file_name("witness");
        files.overwrite(&witness, files.contents(&witness));
        if rand::random() {
            let start = rand::random_range(0..old.bytes.len() / SECTOR_BYTES) * SECTOR_BYTES;
            (old.at, old.bytes) = (old.at + start, old.bytes[start..][..SECTOR_BYTES].to_vec());
        }
        self.damage(files, old);
    }

    pub(super) fn flip_bits(&mut self, files: &FaultyDisk) {
        for path in files.names().into_iter().filter(|path| is_segment(path)) {
            let (bytes, count) = (files.contents(&path), rand::random_range(1..=FLIPS_MAX));
            for payload in entry_payloads(&bytes).into_iter().sample(&mut rand::rng(), count) {
                let at = rand::random_range(payload);
                self.damage(files, Patch { path: path.clone(), at, bytes: vec![flip(bytes[at])] });
            }
        }
    }

    /// Undoes all damage. Returns whether there was any.
    pub(super) fn undo(&mut self, files: &FaultyDisk) -> bool {
        let originals = mem::take(&mut self.originals).into_iter().rev();
        originals.filter_map(|original| original.apply(files)).count() > 0
    }

    fn damage(&mut self, files: &FaultyDisk, patch: Patch) {
        trace::note(format_args!(
            "DAMAGE: {} bytes at {} of {}",
            patch.bytes.len(),
            patch.at,
            patch.path.display()
        ));
        self.originals.extend(patch.apply(files));
    }
}

impl Patch {
    /// Returns the patch that undoes this one; `None` if the file is gone.
    fn apply(mut self, files: &FaultyDisk) -> Option<Self> {
        let mut contents = files.names().contains(&self.path).then(|| files.contents(&self.path))?;
        contents[self.at..][..self.bytes.len()].swap_with_slice(&mut self.bytes);
        files.overwrite(&self.path, contents);
        Some(self)
    }
}

pub(super) fn duplicate(store: &MemoryEngine) -> anyhow::Result<MemoryEngine> {
    let copy = MemoryEngine::default();
    for name in store.tree_names() {
        let tree = copy.open_tree(&name)?;
        for record in store.open_tree(&name)?.range_from(Bound::Unbounded) {
            let (key, value) = record?;
            tree.insert(&key, &value)?;
        }
    }
    copy.flush()?;
    Ok(copy)
}

/// Removes a record of a checkpoint, or flips a bit of it. Only sled's checksums cover the rest of the store.
pub(super) fn change_record(store: &MemoryEngine) -> anyhow::Result<()> {
    let mut records = Vec::new();
    for name in store.tree_names().iter().filter(|name| name.ends_with("-a") || name.ends_with("-b")) {
        let tree = store.open_tree(name)?;
        records.extend(tree.range_from(Bound::Excluded(&[])).map(|record| (tree.clone(), record)));
    }
    let Some((tree, record)) = records.into_iter().choose(&mut rand::rng()) else { return Ok(()) };
    let (key, mut value) = record?;
    let at = rand::random_range(0..value.len());
    value[at] = flip(value[at]);
    tree.apply(&[(key.to_vec(), rand::random::<bool>().then(|| value.to_vec()))])?;
    Ok(store.flush()?)
}

fn flip(byte: u8) -> u8 {
    byte ^ (1 << rand::random_range(0..u8::BITS))
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "seg")
}
