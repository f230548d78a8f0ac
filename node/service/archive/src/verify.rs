//! Reads and authenticates every object that a cut of the window needs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures::{StreamExt as _, stream};

use crate::{
    format::Manifest,
    history::History,
    store::{DOWNLOADS_MAX, Unreadable},
};

#[derive(Debug, Default)]
pub struct Verification {
    pub object_count: u64,
    pub faults: Vec<Unreadable>,
    /// How many cold objects need another key than the first. They are never sealed again.
    pub old_key_count: usize,
}

/// Which cuts need an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    /// Those that replay this cut.
    Replay(u64),
    /// Cuts up to this one, for a base.
    Base(u64),
}

#[derive(Default)]
struct Tally {
    object_count: u64,
    faults: Vec<(Use, Unreadable)>,
}

/// Fails only if the bucket does.
pub async fn verify(history: &History) -> Result<Verification> {
    let History { store, numbers, oldest, newest, .. } = history;
    let (mut tally, mut manifests, mut objects) = (Tally::default(), BTreeMap::new(), BTreeMap::new());
    let needed = oldest.oldest_needed()..=numbers.last().copied().unwrap_or(newest.number);
    let mut cuts =
        stream::iter(needed).map(async |number| (number, store.cut(number).await)).buffered(DOWNLOADS_MAX);
    while let Some((number, cut)) = cuts.next().await {
        let Some(cut) = tally.note(Use::Replay(number), cut)? else { continue };
        objects.extend(cut.tails.into_iter().map(|name| (name, Use::Replay(number))));
        let bases =
            cut.shards.into_values().filter_map(|shard| shard.base).filter(|_| number >= oldest.number);
        manifests.extend(bases.map(|base| (base.name, Use::Base(number))));
    }
    let mut with_old_keys = BTreeSet::new();
    for (name, used) in manifests {
        let manifest: Manifest = tally.note(used, store.read(&name).await)?.unwrap_or_default();
        let old = manifest.cold.iter().filter(|(_, key_id)| **key_id != store.key_id());
        with_old_keys.extend(old.map(|(name, _)| name.clone()));
        for name in manifest.objects().chain(manifest.cold.keys()) {
            objects.entry(name.clone()).and_modify(|known| *known = used.max(*known)).or_insert(used);
        }
    }
    let reads = stream::iter(objects).map(async |(name, used)| (used, store.chunks::<()>(&name).await));
    let mut reads = reads.buffered(DOWNLOADS_MAX);
    while let Some((used, read)) = reads.next().await {
        tally.note(used, read)?;
    }
    // A running cluster may have collected the oldest cuts meanwhile.
    let oldest = History::open(store.clone()).await?.oldest;
    let faults = tally.faults.into_iter().filter(|(used, _)| match *used {
        Use::Replay(number) => number >= oldest.oldest_needed(),
        Use::Base(number) => number >= oldest.number,
    });
    Ok(Verification {
        old_key_count: with_old_keys.len(),
        object_count: tally.object_count,
        faults: faults.map(|(_, fault)| fault).collect(),
    })
}

impl Tally {
    fn note<T>(&mut self, used: Use, read: Result<T>) -> Result<Option<T>> {
        self.object_count += 1;
        read.map(Some).or_else(|error| {
            self.faults.push((used, error.downcast()?));
            Ok(None)
        })
    }
}
