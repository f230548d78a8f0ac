//! An append-only table with one value for each shard. Shards are added while a node runs, and never removed.

use std::sync::{Arc, OnceLock};

use skein_proto::{ids::ShardId, limits::SHARDS_MAX};
use tokio::sync::watch;

/// Values by shard, from a first shard on and without gaps. Reads take no lock. Clones share the table.
#[derive(Clone)]
pub struct ShardTable<T> {
    first: ShardId,
    slots: Arc<[OnceLock<T>]>,
    len: watch::Sender<usize>,
}

impl<T> ShardTable<T> {
    /// Returns an empty table whose first value will be that of this shard.
    pub fn starting_at(first: ShardId) -> Self {
        let slots = (first.get()..=SHARDS_MAX).map(|_| OnceLock::new()).collect();
        Self { first, slots, len: watch::Sender::new(0) }
    }

    /// Adds the value of the next shard.
    ///
    /// # Panics
    /// Beyond [`SHARDS_MAX`], which neither the configuration nor the catalog allows.
    pub fn push(&self, value: T) {
        self.len.send_modify(|len| {
            self.slots[*len].get_or_init(|| value);
            *len += 1;
        });
    }

    /// Returns a shard's value, if it has one yet.
    pub fn get(&self, shard: ShardId) -> Option<&T> {
        self.slots.get(shard.get().checked_sub(self.first.get())? as usize)?.get()
    }

    /// Waits until a shard has a value.
    pub async fn wait_for(&self, shard: ShardId) -> &T {
        let mut len = self.len.subscribe();
        loop {
            if let Some(value) = self.get(shard) {
                return value;
            }
            // Cannot fail: the sender lives as long as `self`.
            let _ = len.changed().await;
        }
    }

    /// Returns the values in the order of their shards, including those that are added meanwhile.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().map_while(OnceLock::get)
    }
}
