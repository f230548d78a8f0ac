//! Brings the replicas of a standby's node to a cut: from the tails, and from a base where those do not reach back.
//!
//! No progress is stored. After a restart, each replica's log tells which entries it lacks.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_node_raft::{
    StandbyGroups,
    archive::{ArchiveSink, BasePieces, SinkError},
    wire::SnapshotPiece,
};
use skein_proto::{features::FeatureLevel, ids::ShardId};

use crate::{
    format::{Cut, Entries, Manifest, Records, Report, ShardCut},
    history,
    store::Store,
};

pub(super) struct Replicas {
    groups: StandbyGroups,
    /// The node and its members.
    node: Report,
    shard_count: u32,
    sinks: BTreeMap<u32, ArchiveSink>,
    /// The newest cut that all have applied since the start.
    pub applied: Cut,
    /// The newest mark at which each had the primary's digest.
    compared: BTreeMap<u32, u64>,
    pub compared_count: u64,
}

impl Replicas {
    pub(super) fn new(groups: StandbyGroups, node: &Report, shard_count: u32) -> Self {
        let (sinks, applied, compared) = Default::default();
        Self { groups, node: node.clone(), shard_count, sinks, applied, compared, compared_count: 0 }
    }

    /// If the cut `promotes` this node, the replicas become members of their shards.
    pub(super) async fn catch_up(&mut self, store: &Store, target: Cut, promotes: bool) -> Result<()> {
        let Cut { initial_shard_count: count, feature_level, .. } = target;
        ensure!(
            count == self.shard_count,
            "the primary was formed with cluster.shards = {count}; write the same here"
        );
        ensure!(
            FeatureLevel::new(feature_level) <= FeatureLevel::NEWEST,
            "the primary runs a newer version of Skein; upgrade this node"
        );
        let mut first_cuts = BTreeMap::new();
        for (shard, at) in target.consecutive_shards() {
            let sink = self.groups.sink(ShardId::new(shard)).await?;
            if self.node.voters(shard).contains(&self.node.node_id) {
                let first_cut = match sink.last() == Some(at.last()) {
                    true => Ok(target.number),
                    false => self.reach_tails(store, &sink, at).await,
                };
                first_cuts.insert(shard, first_cut.with_context(|| format!("shard {shard}"))?);
                self.sinks.insert(shard, sink);
            }
        }
        let lacks =
            |shard, at: &ShardCut| self.sinks.get(&shard).is_some_and(|sink| sink.last_index() < at.index);
        let has_new_entries = |cut: &Cut| cut.shards.iter().any(|(shard, at)| lacks(*shard, at));
        let first_cut = first_cuts.values().copied().fold(target.number, u64::min);
        let (numbers, names) = history::tails(store, first_cut..=target.number, &has_new_entries).await?;
        let mut objects = store.download::<Entries>(names);
        for number in numbers {
            for chunk in objects.try_next().await?.unwrap_or_default() {
                let shard = chunk.shard;
                // Older tails may have entries that a recovery has replaced since.
                if first_cuts.get(&shard).is_some_and(|first| *first <= number) {
                    let appended =
                        self.sinks[&shard].append(chunk.into_whole(), promotes && number == target.number);
                    appended.await.with_context(|| format!("shard {shard}"))?;
                }
            }
        }
        for shard in first_cuts.keys() {
            self.sinks[shard]
                .confirm(target.shards[shard].last())
                .await
                .with_context(|| format!("shard {shard}"))?;
        }
        self.applied = target;
        Ok(())
    }

    /// Compares the replicas with the primary's. A digest is taken a moment after its entry is applied.
    pub(super) fn compare(&mut self) -> Result<()> {
        for (shard, at) in &self.applied.shards {
            let Some(digest) = self.sinks.get(shard).and_then(|sink| sink.digest_at(at.digest_index)) else {
                continue;
            };
            ensure!(
                digest == at.digest,
                "shard {shard} differs from the primary's; empty data_dir, and start again"
            );
            self.compared_count +=
                u64::from(self.compared.insert(*shard, at.digest_index) != Some(at.digest_index));
        }
        Ok(())
    }

    /// Installs the shard's base if the replica is before it. Returns the first cut whose tails it may need.
    async fn reach_tails(&self, store: &Store, sink: &ArchiveSink, at: &ShardCut) -> Result<u64> {
        ensure!(sink.last().is_none_or(|last| last.term >= at.recovered_term), SinkError::Diverged);
        let base = at.base.as_ref().context("it has no base")?;
        if base.cut <= self.applied.number {
            return Ok(self.applied.number + 1);
        }
        let manifest: Manifest = store.read(&base.name).await?;
        sink.install(&manifest.position, |after| base_pieces(store, &manifest, after)).await?;
        Ok(base.cut)
    }
}

/// Returns the live parts of the entries after an index, and the records.
fn base_pieces(store: &Store, manifest: &Manifest, after: u64) -> BasePieces {
    let packs = manifest.packs.iter().filter(|pack| pack.end_index > after + 1).map(|pack| pack.name.clone());
    let entries = store.download::<Entries>(packs.collect()).map_ok(move |mut chunks| {
        chunks.retain_mut(|chunk| {
            chunk.entries.retain(|entry| entry.index > after);
            !chunk.entries.is_empty()
        });
        stream::iter(chunks).map(|chunk| chunk.into_parts().map(SnapshotPiece::Entries))
    });
    let records = store
        .download::<Records>(manifest.records.clone())
        .map_ok(|chunks| stream::iter(chunks).map(|chunk| Ok(SnapshotPiece::Records(chunk.into_pairs()))));
    entries.try_flatten().chain(records.try_flatten()).map_err(|error| format!("{error:#}")).boxed()
}
