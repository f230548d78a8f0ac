//! Rebuilds the shards of a cut from their bases and tails, as the sections of a backup.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::{
    Section,
    archive::{ColdReader, Rebuilder},
};
use skein_node_storage::log;
use skein_proto::ids::ShardId;

use crate::{
    format::{Cut, Entries, Manifest, ManifestRef, Records, Removal, ShardCut},
    history::{self, History, QueueRemoval},
    store::Store,
};

/// The position to which each shard is restored.
pub struct Target {
    pub time_ms: u64,
    /// The number of message shards. Those without a base are left out.
    pub shard_count: u32,
    last_cut: u64,
    shards: BTreeMap<u32, ShardTarget>,
}

struct ShardTarget {
    base: ManifestRef,
    index: u64,
    /// How many commands of the last entry count, if not all.
    command_count: Option<u32>,
    /// An index on the way, and what to do there.
    stop: (u64, Stop),
}

#[derive(Clone, Copy)]
enum Stop {
    /// Compares the state with this digest of the cluster's replicas.
    Compare(u64),
    /// Keeps the state as it is.
    Freeze,
}

/// The rebuilt shards.
pub struct Restored {
    /// They can be read for as long as the [`Rebuilder`] lives.
    pub sections: Vec<(ShardId, Section)>,
    /// The shards that passed a mark, and whether their state had the cluster's digest there.
    pub digests: BTreeMap<u32, bool>,
    /// Reads the sections with their cold messages.
    pub cold: ColdReader,
}

impl Target {
    pub fn at(cut: &Cut) -> Self {
        let shards =
            cut.shards.iter().filter_map(|(shard, at)| Some((*shard, ShardTarget::at(at)?))).collect();
        let shard_count = cut.shards.keys().chain(&cut.absent_shards).copied().max().unwrap_or(0);
        Self { time_ms: cut.time_ms, shard_count, last_cut: cut.number, shards }
    }

    /// Stops the shards of a queue at the command before its removal, and the catalog before it lost the queue. The
    /// other shards have Kafka's offsets of the cut before, and the outcomes of transactions up to the cut after.
    pub async fn before(history: &History, removal: &QueueRemoval) -> Result<Self> {
        let (last, first) =
            removal.parts.first().zip(removal.parts.last()).context("the removal is empty")?;
        let mut cut = history.store.cut(first.0).await?;
        let mut target = Self { time_ms: removal.time_ms, last_cut: last.0, ..Self::at(&cut) };
        for (shard, before) in history.store.cut(first.0 - 1).await?.shards.range(1..) {
            target.shards.entry(*shard).and_modify(|other| other.stop = (before.index, Stop::Freeze));
        }
        for (shard, after) in history.store.cut(last.0).await?.shards.range(1..) {
            if after.since_cut < first.0 {
                target.shards.entry(*shard).and_modify(|other| other.index = after.index);
            }
        }
        let ids: BTreeSet<_> = removal.parts.iter().map(|(_, part)| part.queue_id).collect();
        for (number, part) in &removal.parts {
            target.stop_before(&history.store.cut(*number).await?, part)?;
        }
        loop {
            if let Some(deletion) = cut.removals.iter().find(|it| it.shard == 0 && ids.contains(&it.queue_id))
            {
                target.stop_before(&cut, deletion)?;
                return Ok(target);
            }
            if !removal.is_deletion {
                return Ok(target);
            }
            ensure!(
                cut.number > history.oldest.number,
                "the archive lacks the deletion's entry; name an earlier time"
            );
            cut = history.store.cut(cut.number - 1).await?;
        }
    }

    /// Fails if any object that it needs is missing or damaged.
    pub async fn rebuild(&self, history: &History, into: &mut Rebuilder) -> Result<Restored> {
        ensure!(self.shards.contains_key(&0), "the archive has no catalog at that time");
        let (store, mut digests) = (&history.store, BTreeMap::new());
        for (shard, target) in &self.shards {
            load_base(store, ShardId::new(*shard), &target.base, into).await?;
            target.stop_if_due(*shard, into, &mut digests)?;
        }
        let first_cut = self.shards.values().map(|target| target.base.cut).fold(self.last_cut, u64::min);
        let (numbers, names) = history::tails(store, first_cut..=self.last_cut, &|_| true).await?;
        let mut objects = store.download::<Entries>(names);
        for number in numbers {
            for chunk in objects.try_next().await?.unwrap_or_default() {
                let shard = chunk.shard;
                // Older tails may have entries that a recovery has replaced since.
                let Some(target) = self.shards.get(&shard).filter(|target| target.base.cut <= number) else {
                    continue;
                };
                let entries = target.select(chunk.into_whole(), into.last_index(ShardId::new(shard)));
                for run in entries.split_inclusive(|entry| entry.index == target.stop.0) {
                    into.append(ShardId::new(shard), run.to_vec()).await?;
                    target.stop_if_due(shard, into, &mut digests)?;
                }
            }
        }
        let mut sections = Vec::new();
        for (shard, target) in &self.shards {
            let shard = ShardId::new(*shard);
            let last = into.last_index(shard);
            ensure!(last == target.index, "the archive lacks the entries of shard {shard} after {last}");
            sections.push((shard, into.replay(shard)?));
        }
        for (shard, _) in sections.iter().skip(1).filter(|_| !is_planted(Bug::ArchiveCommitTorn)) {
            into.complete_commits(*shard)?;
        }
        let cold = ColdReader::default();
        cold.connect(store.clone());
        Ok(Restored { sections, digests, cold })
    }

    fn stop_before(&mut self, cut: &Cut, removal: &Removal) -> Result<()> {
        let Removal { shard, index, command, .. } = *removal;
        let at_cut = cut.shards.get(&shard).and_then(ShardTarget::at);
        let at_cut =
            at_cut.with_context(|| format!("the archive has a gap in shard {shard} at that time"))?;
        let (index, command_count) = if command == 0 { (index - 1, None) } else { (index, Some(command)) };
        self.shards.insert(shard, ShardTarget { index, command_count, ..at_cut });
        Ok(())
    }
}

impl ShardTarget {
    fn at(cut: &ShardCut) -> Option<Self> {
        Some(Self {
            base: cut.base.clone()?,
            index: cut.index,
            command_count: None,
            stop: (cut.digest_index, Stop::Compare(cut.digest)),
        })
    }

    /// Returns the entries after an index that lead to this position.
    fn select(&self, mut wanted: Vec<log::Entry>, after: u64) -> Vec<log::Entry> {
        wanted.retain(|entry| after < entry.index && entry.index <= self.index);
        if let Some((last, count)) =
            wanted.last_mut().filter(|last| last.index == self.index).zip(self.command_count)
        {
            Rebuilder::truncate(last, count);
        }
        wanted
    }

    fn stop_if_due(
        &self,
        shard: u32,
        rebuilder: &mut Rebuilder,
        digests: &mut BTreeMap<u32, bool>,
    ) -> Result<()> {
        let id = ShardId::new(shard);
        match self.stop {
            (index, _) if index == 0 || index != rebuilder.last_index(id) => {}
            (_, Stop::Compare(digest)) => _ = digests.insert(shard, rebuilder.digest(id)? == digest),
            (_, Stop::Freeze) => rebuilder.freeze(id)?,
        }
        Ok(())
    }
}

async fn load_base(store: &Store, shard: ShardId, base: &ManifestRef, into: &Rebuilder) -> Result<()> {
    let Manifest { packs, position, records, .. } = store.read(&base.name).await?;
    let mut objects = store.download::<Entries>(packs.into_iter().map(|pack| pack.name).collect());
    while let Some(chunks) = objects.try_next().await? {
        let entries = chunks.into_iter().map(Entries::into_parts).collect::<Result<Vec<_>>>()?;
        into.add_parts(shard, &entries.concat()).await?;
    }
    // An empty state has a position, but may have no records.
    into.add_records(shard, &position, Vec::new())?;
    let mut objects = store.download::<Records>(records);
    while let Some(chunks) = objects.try_next().await? {
        let records = chunks.into_iter().flat_map(Records::into_pairs);
        into.add_records(shard, &position, records.collect())?;
    }
    Ok(())
}
