//! An engine in memory, which loses unflushed writes in a crash.

use std::{
    collections::BTreeMap,
    io, iter,
    ops::Bound,
    sync::{Arc, MutexGuard},
};

use skein_node_env::lock::Mutex;
use sled::IVec;

use super::{Change, Engine, Entries, SortedMap, Tree};

/// Clones share their trees.
#[derive(Clone, Default)]
pub struct MemoryEngine(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    trees: BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>,
    /// For each write since the last flush: its tree, and the changes that undo it.
    undo: Vec<(String, Vec<Change>)>,
}

#[derive(Clone)]
struct MemoryTree {
    engine: MemoryEngine,
    name: String,
}

struct Hooked<F> {
    engine: MemoryEngine,
    before_flush: F,
}

impl MemoryEngine {
    /// Calls a function before each flush, which can delay or fail it. It gets the tree of the last unflushed write.
    pub fn with_hook(
        self,
        before_flush: impl Fn(Option<&str>) -> io::Result<()> + Send + Sync + 'static,
    ) -> Arc<dyn Engine> {
        Arc::new(Hooked { engine: self, before_flush })
    }

    /// Returns the names of the trees.
    pub fn tree_names(&self) -> Vec<String> {
        self.lock().trees.keys().cloned().collect()
    }

    /// Undoes the last unflushed writes. `choose` gets their number, and returns how many of them survive.
    pub fn crash(&self, choose: impl FnOnce(usize) -> usize) {
        let mut state = self.lock();
        let mut undo = std::mem::take(&mut state.undo);
        for (tree, changes) in undo.split_off(choose(undo.len())).iter().rev() {
            state.write(tree, changes);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Returns the changes that undo these.
    fn write(&mut self, tree: &str, changes: &[Change]) -> Vec<Change> {
        let tree = self.trees.entry(tree.to_owned()).or_default();
        let swap = |(key, value): &Change| match value {
            Some(value) => (key.clone(), tree.insert(key.clone(), value.clone())),
            None => (key.clone(), tree.remove(key)),
        };
        let mut undo: Vec<_> = changes.iter().map(swap).collect();
        undo.reverse();
        undo
    }
}

impl Engine for MemoryEngine {
    fn open_tree(&self, name: &str) -> sled::Result<Tree> {
        self.lock().trees.entry(name.to_owned()).or_default();
        Ok(Arc::new(MemoryTree { engine: self.clone(), name: name.to_owned() }))
    }

    fn flush(&self) -> sled::Result<()> {
        self.lock().undo.clear();
        Ok(())
    }
}

impl<F: Fn(Option<&str>) -> io::Result<()> + Send + Sync> Engine for Hooked<F> {
    fn open_tree(&self, name: &str) -> sled::Result<Tree> {
        self.engine.open_tree(name)
    }

    fn flush(&self) -> sled::Result<()> {
        let tree = self.engine.lock().undo.last().map(|(tree, _)| tree.clone());
        (self.before_flush)(tree.as_deref())?;
        self.engine.flush()
    }
}

impl SortedMap for MemoryTree {
    fn get(&self, key: &[u8]) -> sled::Result<Option<IVec>> {
        Ok(self.engine.lock().trees[&self.name].get(key).map(|value| value[..].into()))
    }

    fn range_from(&self, start: Bound<&[u8]>) -> Entries {
        let (tree, mut start) = (self.clone(), start.map(<[u8]>::to_vec));
        Box::new(iter::from_fn(move || {
            let state = tree.engine.lock();
            let (key, value) = state.trees[&tree.name].range((start.clone(), Bound::Unbounded)).next()?;
            start = Bound::Excluded(key.clone());
            Some(Ok((key[..].into(), value[..].into())))
        }))
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> sled::Result<()> {
        self.apply(&[(key.to_vec(), Some(value.to_vec()))])
    }

    fn apply(&self, changes: &[Change]) -> sled::Result<()> {
        let mut state = self.engine.lock();
        let undo = state.write(&self.name, changes);
        state.undo.push((self.name.clone(), undo));
        Ok(())
    }

    fn clear(&self) -> sled::Result<()> {
        self.range_from(Bound::Unbounded).try_for_each(|entry| self.apply(&[(entry?.0.to_vec(), None)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::Checkpoints;

    fn values(entries: Entries) -> Vec<u8> {
        entries.map(|entry| entry.unwrap().1[0]).collect()
    }

    #[test]
    fn both_engines_behave_alike() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Checkpoints::open(dir.path()).unwrap();
        for engine in [&*sled.store.db, &MemoryEngine::default()] {
            let [tree, same, other] = ["a", "a", "b"].map(|name| engine.open_tree(name).unwrap());
            other.insert(b"", b"9").unwrap();
            tree.insert(b"", b"0").unwrap();
            let changes =
                [("z", Some("1")), ("y", Some("2")), ("x", Some("3")), ("z", Some("4")), ("y", None)];
            tree.apply(&changes.map(|(key, value)| (key.into(), value.map(Into::into)))).unwrap();
            assert_eq!(values(same.range_from(Bound::Unbounded)), b"034");
            assert_eq!(values(same.range_from(Bound::Excluded(b""))), b"34");
            tree.clear().unwrap();
            assert_eq!((same.get(b"").unwrap(), other.get(b"").unwrap()), (None, Some(b"9".into())));
        }
    }

    #[test]
    fn a_crash_keeps_what_was_flushed_and_a_prefix_of_the_rest() {
        for (surviving, expected) in ["0", "1", "12"].into_iter().enumerate() {
            let engine = MemoryEngine::default();
            let tree = engine.open_tree("a").unwrap();
            tree.insert(b"x", b"0").unwrap();
            engine.flush().unwrap();
            tree.insert(b"x", b"1").unwrap();
            tree.insert(b"y", b"2").unwrap();
            engine.crash(|_| surviving);
            assert_eq!(values(tree.range_from(Bound::Unbounded)), expected.as_bytes());
        }
    }
}
