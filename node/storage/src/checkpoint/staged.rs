//! Stages another node's state of a shard beside the checkpoint, and then replaces the checkpoint with it at once.
//!
//! A shard has two trees. One key says which of them is the checkpoint; changing that key adopts the other state.

use skein_proto::ids::ShardId;

use super::{
    ChangeGuard, Checkpoint, CheckpointError, POSITION_KEY, StoredRecord, durable::Store, engine::Tree,
    steps::BATCH_RECORDS_MAX,
};

/// The tree that says which of a shard's trees is its checkpoint.
pub(super) const SLOTS_TREE: &str = "slots";

/// One of a shard's two trees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    /// The tree that is the checkpoint until the key says otherwise.
    A,
    /// The other tree.
    B,
}

impl Slot {
    pub(super) fn read(slots: &Tree, shard: ShardId) -> sled::Result<Self> {
        let is_b = slots.get(&shard.get().to_be_bytes())?.is_some_and(|name| name == Self::B.name());
        Ok(if is_b { Self::B } else { Self::A })
    }

    pub(super) fn tree_name(self, shard: ShardId) -> String {
        format!("shard-{shard}-{}", self.name())
    }

    /// Returns the shard to which the tree with this name belongs.
    pub(super) fn shard_of(tree_name: &[u8]) -> Option<ShardId> {
        let (number, _) = str::from_utf8(tree_name).ok()?.strip_prefix("shard-")?.split_once('-')?;
        number.parse().ok().map(ShardId::new)
    }

    fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::A => "a",
            Self::B => "b",
        }
    }
}

/// Another node's state that is being received.
pub struct Staged {
    store: Store,
    tree: Tree,
    slot: Slot,
    shard: ShardId,
}

impl Staged {
    /// Adds records. They need not be durable yet.
    ///
    /// # Errors
    /// When sled cannot write them.
    pub fn add(&self, records: &[StoredRecord]) -> Result<(), CheckpointError> {
        for records in records.chunks(BATCH_RECORDS_MAX) {
            let changes: Vec<_> =
                records.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
            self.tree.apply(&changes).map_err(self.store.save_error(self.shard))?;
        }
        Ok(())
    }

    /// Saves the position of the state, and waits until all of the state is on disk.
    ///
    /// # Errors
    /// When sled cannot write or flush.
    pub fn finish(&self, position: &[u8]) -> Result<(), CheckpointError> {
        let finish = || {
            self.tree.insert(POSITION_KEY, position)?;
            self.store.flush()
        };
        finish().map_err(self.store.save_error(self.shard))
    }
}

impl Checkpoint {
    /// Starts to stage another state. The remains of an earlier attempt are removed.
    ///
    /// # Errors
    /// When sled fails.
    pub fn stage(&self) -> Result<Staged, CheckpointError> {
        let slot = self.current().0.other();
        self.summaries_in(slot).clear()?;
        let stage = || {
            let tree = self.store.db.open_tree(&slot.tree_name(self.shard))?;
            tree.clear()?;
            Ok(tree)
        };
        let tree = stage().map_err(self.store.save_error(self.shard))?;
        Ok(Staged { store: self.store.clone(), tree, slot, shard: self.shard })
    }

    /// Replaces the checkpoint with a finished state, all or nothing, and waits until that is on disk. There must be no
    /// save that began earlier: it would write the old state's position into the new state. The replaced state takes
    /// space until it is [cleared](Self::clear_other).
    ///
    /// # Errors
    /// When sled cannot write or flush.
    ///
    /// # Panics
    /// When the state belongs to another shard, or was staged before the last adoption.
    pub fn adopt(&self, staged: Staged, _: &ChangeGuard) -> Result<(), CheckpointError> {
        let Staged { store, tree, slot, shard } = staged;
        store.copy_if_needed(shard, &tree).map_err(store.save_error(shard))?;
        let mut current = self.current();
        assert_eq!((shard, slot), (self.shard, current.0.other()), "a state is adopted where it was staged");
        let switch = || {
            self.slots.insert(&shard.get().to_be_bytes(), slot.name().as_bytes())?;
            store.flush()
        };
        switch().map_err(store.save_error(shard))?;
        *current = (slot, tree);
        Ok(())
    }

    /// Frees the space of the state that is not the checkpoint: one that was replaced, and can be read until then, or
    /// one that was staged and not adopted. No state may be staged meanwhile.
    ///
    /// # Errors
    /// When sled fails.
    pub fn clear_other(&self) -> Result<(), CheckpointError> {
        self.stage().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Checkpoints, *};

    fn put(key: &[u8], value: &[u8]) -> (Vec<u8>, Option<Vec<u8>>) {
        (key.to_vec(), Some(value.to_vec()))
    }

    #[test]
    fn an_adopted_state_replaces_the_checkpoint_also_after_a_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(3);
        {
            let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap();
            let clone = checkpoint.clone();
            checkpoint.save(b"old", vec![put(b"a", b"1")]).unwrap();
            for (kept, key, position) in [(b"a", b"b", b"one"), (b"b", b"c", b"two")] {
                let staged = checkpoint.stage().unwrap();
                staged.add(&[(key.to_vec(), b"1".to_vec())]).unwrap();
                staged.finish(position).unwrap();
                let before = clone.reader();
                checkpoint.adopt(staged, &checkpoint.try_change().unwrap()).unwrap();
                assert_eq!(
                    before.get(kept).unwrap().as_deref(),
                    Some(&b"1"[..]),
                    "whoever reads it, reads it on"
                );
                assert_eq!(clone.reader().get(kept).unwrap(), None);
                checkpoint.clear_other().unwrap();
                assert_eq!(before.get(kept).unwrap(), None);
                assert_eq!(clone.load().0.as_deref(), Some(&position[..]));
            }
        }
        let (position, records) = Checkpoints::reopen(dir.path()).shard(shard).unwrap().load();
        assert_eq!(position.as_deref(), Some(&b"two"[..]));
        assert_eq!(records, vec![(b"c".to_vec(), b"1".to_vec())]);
    }

    #[test]
    fn a_state_that_was_not_adopted_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(3);
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap();
        checkpoint.save(b"old", vec![put(b"a", b"1")]).unwrap();
        let abandoned = checkpoint.stage().unwrap();
        abandoned.add(&[(b"z".to_vec(), b"9".to_vec())]).unwrap();
        drop(abandoned);
        assert_eq!(checkpoint.load().0.as_deref(), Some(&b"old"[..]));
        let staged = checkpoint.stage().unwrap();
        staged.finish(b"new").unwrap();
        checkpoint.adopt(staged, &checkpoint.try_change().unwrap()).unwrap();
        assert!(checkpoint.load().1.is_empty());
    }

    /// A node may be killed after it has adopted a state, and before it has cleared the old one.
    #[test]
    fn a_state_that_was_replaced_is_gone_after_a_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(3);
        {
            let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap();
            checkpoint.save(b"old", vec![put(b"a", b"1")]).unwrap();
            let staged = checkpoint.stage().unwrap();
            staged.finish(b"new").unwrap();
            checkpoint.adopt(staged, &checkpoint.try_change().unwrap()).unwrap();
        }
        let store = Checkpoints::reopen(dir.path());
        assert_eq!(store.shard(shard).unwrap().load().0.as_deref(), Some(&b"new"[..]));
        assert!(
            store
                .store
                .db
                .open_tree(&Slot::A.tree_name(shard))
                .unwrap()
                .range_from(std::ops::Bound::Unbounded)
                .next()
                .is_none()
        );
    }
}
