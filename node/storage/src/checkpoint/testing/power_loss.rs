//! Compares random histories with losses of power to a model: each shard is found with the state that was last saved or
//! adopted, or the one that was under way, and never with a mixture.
//!
//! sled opens its files itself, so no faulty disk can stand in for them. Instead, the test looks at them right before
//! each fsync, and makes up what the disk may hold if the power fails there.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ffi::OsString,
    fs,
    hash::{DefaultHasher, Hash, Hasher as _},
    os::fd::RawFd,
    path::{Path, PathBuf},
    sync::MutexGuard,
};

use proptest::prelude::*;
use skein_node_env::lock::Mutex;
use skein_proto::ids::ShardId;
use tempfile::TempDir;

use crate::checkpoint::{Checkpoint, Checkpoints};

const SHARD_COUNT: u32 = 3;

/// The size that a disk writes as a whole or not at all.
const SECTOR_BYTES: usize = 512;

/// The contents of sled's files.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The test's model of its store's disk.
static DISK: Mutex<Disk> = Mutex::new(Disk::new(VecDeque::new()));

struct Disk {
    dir: PathBuf,
    synced: Files,
    losses: VecDeque<Loss>,
    /// The files that survived the first loss of power.
    left: Option<Files>,
}

/// A loss of power.
#[derive(Debug, Clone, Copy)]
struct Loss {
    /// How many fsyncs succeed before it.
    after_syncs: u8,
    /// How many quarters of what was not fsynced are on disk nevertheless.
    surviving_quarters: u64,
    seed: u64,
}

/// Every store calls this before it fsyncs this file and those that belong to it.
pub(in crate::checkpoint) fn before_sync(file: RawFd) {
    let path = fs::read_link(format!("/proc/self/fd/{file}")).unwrap();
    let mut disk = disk();
    if path.starts_with(&disk.dir) && disk.dir != Path::new("") {
        disk.before_sync();
    }
}

/// Every store calls this when it has fsynced these large values, up to these sizes.
#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
pub(in crate::checkpoint) fn after_large_values(store_dir: &Path, sizes: &BTreeMap<OsString, u64>) {
    let mut disk = disk();
    if disk.dir != store_dir {
        return;
    }
    for (name, &size) in sizes {
        let (name, size) = (Path::new("blobs").join(name), usize::try_from(size).unwrap());
        if disk.synced.get(&name).is_none_or(|known| known.len() < size)
            && let Ok(mut bytes) = fs::read(store_dir.join(&name))
        {
            bytes.truncate(size);
            disk.synced.insert(name, bytes);
        }
    }
}

fn disk() -> MutexGuard<'static, Disk> {
    DISK.lock()
}

impl Disk {
    const fn new(losses: VecDeque<Loss>) -> Self {
        Self { dir: PathBuf::new(), synced: Files::new(), losses, left: None }
    }

    fn before_sync(&mut self) {
        let Some(loss) = self.losses.front_mut().filter(|_| self.left.is_none()) else { return };
        let written = read_files(&self.dir);
        if loss.after_syncs == 0 {
            self.left = Some(loss.leave(&self.synced, &written));
            self.losses.pop_front();
        } else {
            loss.after_syncs -= 1;
        }
        self.synced = written;
    }
}

impl Loss {
    /// Returns the surviving data: all that was fsynced, and any part of what was written since.
    fn leave(self, synced: &Files, written: &Files) -> Files {
        let names: BTreeSet<_> = synced.keys().chain(written.keys()).collect();
        // sled fsyncs what it writes when it opens before it renames it and removes the old one.
        let snapshots = if self.keeps("snapshots") { written } else { synced };
        let left = names.into_iter().filter_map(|name| {
            let bytes = match (synced.get(name), written.get(name)) {
                _ if name.to_string_lossy().starts_with("snap.") => snapshots.get(name)?.clone(),
                (Some(old), Some(new)) => self.mix(name, old, new),
                (None, Some(new)) => self.keeps(name).then(|| self.mix(name, &[], new))?,
                (old, None) => old.filter(|_| !self.keeps(name))?.clone(),
            };
            Some((name.clone(), bytes))
        });
        left.collect()
    }

    fn mix(self, name: &Path, old: &[u8], new: &[u8]) -> Vec<u8> {
        let mut bytes = old.to_vec();
        for (number, sector) in new.chunks(SECTOR_BYTES).enumerate() {
            let range = number * SECTOR_BYTES..number * SECTOR_BYTES + sector.len();
            if old.get(range.clone()) != Some(sector) && self.keeps((name, number)) {
                bytes.resize(bytes.len().max(range.end), 0);
                bytes[range].copy_from_slice(sector);
            }
        }
        bytes
    }

    fn keeps(self, what: impl Hash) -> bool {
        let mut hasher = DefaultHasher::new();
        (self.seed, what).hash(&mut hasher);
        hasher.finish() % 4 < self.surviving_quarters
    }
}

#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn read_files(dir: &Path) -> Files {
    let mut files = Files::new();
    for inside in ["", "blobs"] {
        for entry in fs::read_dir(dir.join(inside)).unwrap() {
            let name = Path::new(inside).join(entry.unwrap().file_name());
            // A file may be removed meanwhile, and `blobs` is none.
            if let Ok(bytes) = fs::read(dir.join(&name)) {
                files.insert(name, bytes);
            }
        }
    }
    files
}

#[expect(clippy::disallowed_methods, reason = "sled's files are beside the disk that the log is on")]
fn write_files(dir: &Path, files: &Files) {
    fs::create_dir_all(dir.join("blobs")).unwrap();
    for (name, bytes) in files {
        fs::write(dir.join(name), bytes).unwrap();
    }
}

#[derive(Debug, Clone, Copy)]
struct Step {
    shard: u32,
    kind: Kind,
    first_key: u16,
    count: u16,
    value_bytes: usize,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Save,
    /// Deletes every other record, and replaces the rest.
    Thin,
    Adopt {
        clears: bool,
    },
    /// Stages a state that is not adopted.
    GiveUp,
}

fn step() -> impl Strategy<Value = Step> {
    let kind = prop_oneof![
        4 => Just(Kind::Save),
        2 => Just(Kind::Thin),
        2 => any::<bool>().prop_map(|clears| Kind::Adopt { clears }),
        1 => Just(Kind::GiveUp),
    ];
    let size = prop_oneof![
        6 => (0u16..20, 0usize..2000),
        3 => (60u16..200, 0usize..1000),
        // Pages of these are files of their own.
        2 => (5u16..30, 5_000usize..20_000),
        // And so are these.
        1 => (1u16..4, 90_000usize..250_000),
    ];
    (0..SHARD_COUNT, kind, 0u16..200, size).prop_map(|(shard, kind, first_key, (count, value_bytes))| Step {
        shard,
        kind,
        first_key,
        count,
        value_bytes,
    })
}

fn loss() -> impl Strategy<Value = Loss> {
    (0u8..40, 0u64..=4, any::<u64>()).prop_map(|(after_syncs, surviving_quarters, seed)| Loss {
        after_syncs,
        surviving_quarters,
        seed,
    })
}

/// The expected state of a shard.
#[derive(Clone, Default, PartialEq)]
struct State {
    position: Option<Vec<u8>>,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl State {
    fn load(checkpoint: &Checkpoint) -> Self {
        let (position, records) = checkpoint.load();
        Self { position, records: records.into_iter().collect() }
    }

    /// How many records each step has left.
    fn summary(&self) -> (Option<u8>, BTreeMap<u8, usize>) {
        let mut counts = BTreeMap::new();
        for value in self.records.values() {
            *counts.entry(value[0]).or_default() += 1;
        }
        (self.position.as_ref().map(|position| position[0]), counts)
    }
}

struct Run {
    // Dropped before the directory, in which sled writes until then.
    shards: Vec<Checkpoint>,
    dir: TempDir,
    states: Vec<State>,
    step_number: u8,
}

impl Run {
    fn new(losses: Vec<Loss>) -> Self {
        *disk() = Disk::new(losses.into());
        let states = vec![State::default(); SHARD_COUNT as usize];
        let mut run = Self { dir: tempfile::tempdir().unwrap(), shards: Vec::new(), states, step_number: 0 };
        run.start(Files::new());
        run
    }

    /// Starts on what is on disk. The power may fail again meanwhile.
    fn start(&mut self, mut files: Files) {
        loop {
            let dir = tempfile::tempdir().unwrap();
            write_files(dir.path(), &files);
            {
                let mut disk = disk();
                dir.path().clone_into(&mut disk.dir);
                disk.synced = files;
            }
            let store = Checkpoints::open(dir.path()).unwrap();
            self.shards = (0..SHARD_COUNT).map(|shard| store.shard(ShardId::new(shard)).unwrap()).collect();
            self.dir = dir;
            let left = disk().left.take();
            match left {
                Some(left) => files = left,
                None => return,
            }
        }
    }

    fn step(&mut self, step: Step) {
        self.step_number += 1;
        let shard = step.shard as usize;
        let after = self.make(step);
        let left = disk().left.take();
        let Some(left) = left else {
            self.states[shard] = after;
            return;
        };
        self.start(left);
        for (number, (state, checkpoint)) in self.states.iter_mut().zip(&self.shards).enumerate() {
            let found = State::load(checkpoint);
            assert!(
                found == *state || (number == shard && found == after),
                "shard {number} in step {} of shard {shard}: found {:?}, not {:?}, nor {:?}",
                self.step_number,
                found.summary(),
                state.summary(),
                after.summary(),
            );
            *state = found;
        }
    }

    /// Makes a step, and returns the shard's state after it.
    fn make(&self, step: Step) -> State {
        let checkpoint = &self.shards[step.shard as usize];
        let position = vec![self.step_number];
        let mut after = self.states[step.shard as usize].clone();
        let keys = (step.first_key..).take(step.count.into()).map(|key| key.to_be_bytes().to_vec());
        let records = keys.map(|key| (key, vec![self.step_number; step.value_bytes + 1]));
        let mut changes: Vec<_> = records.clone().map(|(key, value)| (key, Some(value))).collect();
        match step.kind {
            Kind::Thin => changes.iter_mut().step_by(2).for_each(|(_, value)| *value = None),
            Kind::Save => {}
            Kind::Adopt { .. } | Kind::GiveUp => {
                let staged = checkpoint.stage().unwrap();
                staged.add(&records.clone().collect::<Vec<_>>()).unwrap();
                if let Kind::Adopt { clears } = step.kind {
                    staged.finish(&position).unwrap();
                    checkpoint.adopt(staged, &checkpoint.try_change().unwrap()).unwrap();
                    if clears {
                        checkpoint.clear_other().unwrap();
                    }
                    after = State { position: Some(position), records: records.collect() };
                }
                return after;
            }
        }
        checkpoint.save(&position, changes.clone()).unwrap();
        after.position = Some(position);
        for (key, value) in changes {
            match value {
                Some(value) => drop(after.records.insert(key, value)),
                None => drop(after.records.remove(&key)),
            }
        }
        after
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_loss_of_power_leaves_the_last_state_or_the_next(
        losses in prop::collection::vec(loss(), 1..6),
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let mut run = Run::new(losses);
        steps.into_iter().for_each(|step| run.step(step));
    }
}
