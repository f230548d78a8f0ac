//! Uploads bases in the background: a shard's checkpoint, and packs of the live messages that no pack has yet.
//!
//! Nothing is pinned while messages are packed, so those that are acked meanwhile are left out. A base therefore serves
//! only positions after the end of its upload, whose tails have those acks.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::Result;
use skein_node_env::{clock::millis, lock::Mutex, tasks};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::archive::{ArchiveSource, ColdListing, cold_name};
use skein_node_service_base::NodeHandles;
use skein_node_storage::log::RetainedEntry;
use skein_proto::ids::ShardId;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    format::{self, Cut, Entries, Entry, Manifest, ManifestRef, Pack, Records, ShardCut},
    store::{ObjectWriter, Store, if_readable},
};

/// How often a shard gets a base, which bounds the entries that a restore replays.
const BASE_EVERY: Duration = Duration::from_secs(3_600);

/// A checkpoint waits that long once more for each time that it has this size.
const RECORD_BYTES_PER_PERIOD: u64 = 64 << 20;

/// An upload ends after this many packs, so that a failure or a new leader loses no more. The next one goes on.
const PACKS_PER_UPLOAD: u64 = 64;

/// The uploads of a node's shards.
pub(crate) struct Bases {
    handles: Arc<NodeHandles>,
    window: Duration,
    object_bytes: usize,
    /// One runs at a time.
    turn: Arc<Semaphore>,
    running: Mutex<BTreeMap<u32, Running>>,
}

struct Running {
    /// The archive, the shard's run of tails and the manifest that it builds on. It is void once any has changed.
    origin: (String, u64, Option<ManifestRef>),
    outcome: Arc<OnceLock<Result<Uploaded, String>>>,
    _task: AbortOnDropHandle<()>,
}

struct Uploaded {
    manifest: ManifestRef,
    /// The first position that it serves as a base; `None` if it has only packs.
    usable_from: Option<u64>,
}

struct Upload {
    handles: Arc<NodeHandles>,
    store: Store,
    source: ArchiveSource,
    shard: u32,
    cut: u64,
    object_bytes: usize,
    manifest: Manifest,
}

/// Returns the time between two bases of a shard with a checkpoint of this size.
pub(crate) fn period(window: Duration, record_bytes: u64) -> Duration {
    let count = u32::try_from(1 + record_bytes / RECORD_BYTES_PER_PERIOD).unwrap_or(u32::MAX);
    (BASE_EVERY * count).min(window / 4)
}

impl Bases {
    pub(crate) fn new(handles: &Arc<NodeHandles>, window: Duration, object_bytes: usize) -> Self {
        let (handles, turn) = (Arc::clone(handles), Arc::new(Semaphore::new(1)));
        Self { handles, window, object_bytes, turn, running: Mutex::default() }
    }

    /// Ends the uploads of the other shards.
    pub(crate) fn retain(&self, is_wanted: impl Fn(ShardId) -> bool) {
        self.running.lock().retain(|shard, _| is_wanted(ShardId::new(*shard)));
    }

    /// Enters a finished upload into a shard's part of the next cut, or begins one that is due. Fails if one has.
    pub(crate) fn advance(
        &self,
        store: &Store,
        source: &ArchiveSource,
        previous: &Cut,
        shard: u32,
        next: &mut ShardCut,
    ) -> Result<(), String> {
        let origin = (previous.archive_id.clone(), next.since_cut, next.newest.clone());
        let previous_index = previous.shards[&shard].index;
        let mut running = self.running.lock();
        let mut failure = Ok(());
        if let Some(upload) = running.get(&shard).filter(|upload| upload.origin == origin) {
            match upload.outcome.get() {
                None => return Ok(()),
                Some(Ok(Uploaded { manifest, usable_from })) => {
                    // A base serves every entry of its cut, since a restore may stop before a purge among them.
                    if usable_from.is_none_or(|index| index <= previous_index) {
                        next.newest = Some(manifest.clone());
                        next.base = usable_from.map(|_| manifest.clone()).or(next.base.take());
                    }
                    return Ok(());
                }
                Some(Err(why)) => failure = Err(why.clone()),
            }
        }
        running.remove(&shard);
        let now_ms = self.handles.clock.wall_ms();
        let is_old = |base: &ManifestRef| {
            now_ms.abs_diff(base.time_ms) >= millis(period(self.window, base.record_bytes))
        };
        if next.base.as_ref().is_none_or(is_old) {
            let upload = Upload {
                handles: Arc::clone(&self.handles),
                store: store.clone(),
                source: source.clone(),
                shard,
                cut: previous.number + 1,
                object_bytes: self.object_bytes,
                manifest: Manifest::default(),
            };
            let (outcome, turn, parent) =
                (Arc::new(OnceLock::new()), Arc::clone(&self.turn), next.newest.clone());
            let reported = Arc::clone(&outcome);
            let task = tasks::spawn(async move {
                let _turn = turn.acquire().await;
                let _ = reported
                    .set(upload.run(parent, previous_index).await.map_err(|error| format!("{error:#}")));
            });
            running.insert(shard, Running { origin, outcome, _task: AbortOnDropHandle::new(task) });
        }
        failure
    }
}

impl Upload {
    /// The tails of this upload's cut begin after `previous_index`.
    async fn run(mut self, parent: Option<ManifestRef>, previous_index: u64) -> Result<Uploaded> {
        if let Some(parent) = parent {
            self.reuse_packs(&parent).await?;
        }
        let packed_index = self.source.applied_index().max(previous_index);
        let mut record_bytes = None;
        if self.pack(0..packed_index + 1, PACKS_PER_UPLOAD * self.object_bytes as u64).await?
            && let Some((index, bytes)) = self.upload_checkpoint(packed_index).await?
        {
            self.pack(packed_index + 1..index + 1, u64::MAX).await?;
            record_bytes = Some(bytes);
        }
        // A state that was discarded meanwhile would have shown no live messages.
        let usable_from = self.source.applied_index();
        self.source.confirm(usable_from).await?;
        let mut writer = self.writer();
        let name = writer.push(self.manifest).await?.to_owned();
        writer.finish().await?;
        let (cut, time_ms) = (self.cut, self.handles.clock.wall_ms());
        let manifest = ManifestRef { name, cut, time_ms, record_bytes: record_bytes.unwrap_or(0) };
        Ok(Uploaded { manifest, usable_from: record_bytes.map(|_| usable_from) })
    }

    /// Takes over the packs that still exist, have the current key, and are at least half live.
    async fn reuse_packs(&mut self, parent: &ManifestRef) -> Result<()> {
        let Manifest { mut packs, position, .. } =
            if_readable(self.store.read(&parent.name).await)?.unwrap_or_default();
        // The steps of a long upload do not judge the same packs again and again.
        if !position.is_empty() && !packs.is_empty() {
            // Checking one pack with each base keeps a damaged one from being passed on for ever.
            let drawn = self.handles.connections.env().random().u64() as usize % packs.len();
            if if_readable(self.store.chunks::<()>(&packs[drawn].name).await)?.is_none() {
                let object = packs.remove(drawn).name;
                tracing::warn!(object, "an unreadable pack of the archive is replaced");
            }
            let listed = self.store.list(&format::shard_folder(self.shard), 0).await?;
            let listed: BTreeSet<_> = listed.into_iter().map(|(_, name)| name).collect();
            let mut live_bytes =
                self.source.live_bytes(packs.iter().map(Pack::entries).collect()).await?.into_iter();
            packs.retain(|pack| {
                live_bytes.next() >= Some(pack.bytes.div_ceil(2)) && listed.contains(&pack.name)
            });
        }
        packs.retain(|pack| pack.key_id == self.store.key_id());
        self.manifest.packs = packs;
        Ok(())
    }

    /// Packs the live parts of those entries that lie in no pack. Returns false if it stopped after `bytes_left`.
    async fn pack(&mut self, entries: Range<u64>, mut bytes_left: u64) -> Result<bool> {
        let mut writer = self.writer();
        for range in uncovered(&self.manifest.packs, entries) {
            let mut live = self.source.live_entries(range);
            while bytes_left > 0
                && let Some(read) = live.read().await?
            {
                let (Some(first), Some(last)) = (read.first(), read.last()) else { continue };
                let (first_index, end_index) = (first.index, last.index + 1);
                let bytes = read.iter().map(|entry| entry.parts.bytes() as u64).sum();
                bytes_left = bytes_left.saturating_sub(bytes);
                let skipped = usize::from(is_planted(Bug::ArchivePackLacks));
                let chunk =
                    Entries { shard: self.shard, entries: read[skipped..].iter().map(packed).collect() };
                let name = writer.push(chunk).await?.to_owned();
                match self.manifest.packs.last_mut().filter(|pack| pack.name == name) {
                    Some(pack) => (pack.end_index, pack.bytes) = (end_index, pack.bytes + bytes),
                    None => {
                        let key_id = self.store.key_id();
                        self.manifest.packs.push(Pack { name, first_index, end_index, bytes, key_id });
                    }
                }
            }
            writer.end_object().await?;
            // There may be a range after each of many packs, and most have nothing to read.
            tasks::yield_to_ready().await;
        }
        writer.finish().await?;
        self.manifest.packs.sort_by_key(|pack| pack.first_index);
        Ok(bytes_left > 0)
    }

    /// Returns the checkpoint's index and size; `None` if none from `index_min` on can be saved now.
    async fn upload_checkpoint(&mut self, index_min: u64) -> Result<Option<(u64, u64)>> {
        let Some(mut pinned) = self.source.pin(index_min).await? else { return Ok(None) };
        let (mut writer, mut bytes) = (self.writer(), 0);
        let mut cold = ColdListing::default();
        let copy = async {
            while let Some(records) = pinned.read(self.object_bytes / 16).await? {
                bytes += records.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
                records.iter().try_for_each(|(key, value)| cold.add(key, value))?;
                let (keys, values) = records.into_iter().unzip();
                writer.push(Records { keys, values }).await?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            biased;
            copied = copy => copied?,
            reached = self.source.pin_limit(self.handles.disk.clone()) => return Err(reached.into()),
        }
        self.manifest.records = writer.finish().await?;
        let named = cold.objects.into_iter().map(|it| (cold_name(ShardId::new(self.shard), it), it.key_id));
        (self.manifest.cold, self.manifest.cold_floor) = (named.collect(), cold.floor);
        let (position, index) = pinned.position;
        self.manifest.position = position;
        Ok(Some((index, bytes)))
    }

    fn writer(&self) -> ObjectWriter {
        self.store.writer(&format::shard_folder(self.shard), self.cut, self.object_bytes)
    }
}

fn packed(entry: &RetainedEntry) -> Entry {
    let parts = entry.parts.iter().map(|(position, bytes)| (position, bytes.clone())).collect();
    Entry { index: entry.index, term: entry.term, parts, ..Entry::default() }
}

/// Returns the ranges of these entries that lie in none of the sorted packs.
fn uncovered(packs: &[Pack], entries: Range<u64>) -> Vec<Range<u64>> {
    let starts = [0].into_iter().chain(packs.iter().map(|pack| pack.end_index));
    let ends = packs.iter().map(|pack| pack.first_index).chain([u64::MAX]);
    let between = starts.zip(ends).map(|(start, end)| start.max(entries.start)..end.min(entries.end));
    between.filter(|range| !range.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_outside_the_packs_are_packed() {
        let packs = [(3, 5), (5, 8), (10, 12)].map(|(first_index, end_index)| Pack {
            first_index,
            end_index,
            ..Pack::default()
        });
        assert_eq!(uncovered(&packs, 0..20), [0..3, 8..10, 12..20]);
        assert_eq!(uncovered(&packs, 9..13), [9..10, 12..13]);
        assert!(uncovered(&packs, 4..8).is_empty());
    }
}
