//! Uploads the blocks beyond their queues' local limits, and checks that the bucket still has the earlier ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use prost::Message as _;
use skein_node_core::broker::{ColdChunk, ColdExtent, ColdObject};
use skein_node_env::{lock::Mutex, tasks};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::archive::{ArchiveSource, DueBlocks, Offloader, cold_name};
use skein_node_service_base::NodeHandles;
use skein_node_storage::log::Part;
use skein_proto::ids::{QueueId, ShardId};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    format::{self, Entries, Entry},
    seal::{Fault, Sealer},
    store::{Store, Unreadable},
};

/// Blocks that do not fill an object wait for so many intervals, five minutes by default.
const PATIENCE_INTERVALS: u32 = 60;

/// The objects of a shard are listed hourly by default, and each minute while one is missing.
const CHECK_INTERVALS: u32 = 720;
const RECHECK_INTERVALS: u32 = 12;

/// A chunk has 1 MiB, unless the log's segments are small.
const CHUNKS_PER_OBJECT: usize = 16;

/// How many objects a node fills and uploads at once.
const UPLOADS_MAX: usize = 2;

/// The uploads of a node's shards.
pub(crate) struct Offloads {
    shared: Arc<Shared>,
    shards: Mutex<BTreeMap<u32, Running>>,
}

struct Shared {
    handles: Arc<NodeHandles>,
    interval: Duration,
    object_bytes: usize,
    turns: Semaphore,
}

#[derive(Default)]
struct Running {
    progress: Arc<Mutex<Progress>>,
    task: Option<AbortOnDropHandle<()>>,
}

#[derive(Default)]
struct Progress {
    due_since: Option<Instant>,
    check_at: Option<Instant>,
    check_problem: Option<String>,
    upload_problem: Option<String>,
}

/// One pass over a shard, which lasts until no whole object is due.
struct Pass {
    shared: Arc<Shared>,
    progress: Arc<Mutex<Progress>>,
    store: Store,
    source: Offloader,
    shard: ShardId,
    cut: u64,
}

/// The queues that a pass could not read. It leaves them out, or they would fill each of its objects.
#[derive(Default)]
struct FailedQueues {
    ids: BTreeSet<QueueId>,
    problem: Option<String>,
}

impl Offloads {
    pub(crate) fn new(handles: &Arc<NodeHandles>, interval: Duration, object_bytes: usize) -> Self {
        let (handles, turns) = (Arc::clone(handles), Semaphore::new(UPLOADS_MAX));
        Self { shared: Arc::new(Shared { handles, interval, object_bytes, turns }), shards: Mutex::default() }
    }

    /// Ends the uploads of the other shards.
    pub(crate) fn retain(&self, is_wanted: impl Fn(ShardId) -> bool) {
        self.shards.lock().retain(|shard, _| is_wanted(ShardId::new(*shard)));
    }

    /// Begins a pass, unless one is under way. Returns the problem of the last one.
    pub(crate) fn advance(
        &self,
        store: &Store,
        source: &ArchiveSource,
        shard: u32,
        cut: u64,
    ) -> Option<String> {
        let source = Offloader(source.clone());
        if shard == 0 || source.0.read_only_since().is_some() || source.queues().is_empty() {
            return None;
        }
        let mut shards = self.shards.lock();
        let running = shards.entry(shard).or_default();
        if running.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let (shared, progress) = (Arc::clone(&self.shared), Arc::clone(&running.progress));
            let pass =
                Pass { shared, progress, store: store.clone(), source, shard: ShardId::new(shard), cut };
            running.task = Some(AbortOnDropHandle::new(tasks::spawn(pass.run())));
        }
        let progress = running.progress.lock();
        progress.check_problem.as_ref().or(progress.upload_problem.as_ref()).cloned()
    }
}

impl Pass {
    async fn run(self) {
        let check_at = self.progress.lock().check_at;
        if check_at.is_none_or(|at| at <= Instant::now()) {
            let problem = self.check().await.err().map(|error| format!("{error:#}"));
            let pause =
                self.shared.interval * if problem.is_some() { RECHECK_INTERVALS } else { CHECK_INTERVALS };
            let mut progress = self.progress.lock();
            (progress.check_at, progress.check_problem) = (Some(Instant::now() + pause), problem);
        }
        let mut failed = FailedQueues::default();
        let problem = self.upload_due(&mut failed).await.err().map(|error| format!("{error:#}"));
        self.progress.lock().upload_problem = problem.or(failed.problem);
    }

    /// Notices a changed `archive.url`, a rule that expires objects, or a key that was given up, before readers do.
    async fn check(&self) -> Result<()> {
        let needed = self.source.objects();
        let listed = self.store.list(&format::cold_folder(self.shard.get()), 0).await?;
        let listed: BTreeSet<_> = listed.into_iter().map(|(_, name)| name).collect();
        for object in needed {
            let name = cold_name(self.shard, object);
            let (fault, advice) = if !listed.contains(&name) {
                (Fault::Missing, "put it back, or copy cold/ from the former archive.url")
            } else if self.store.has_key(object.key_id) {
                tokio::task::consume_budget().await;
                continue;
            } else {
                (Fault::UnknownKey(object.key_id), "put the key back")
            };
            anyhow::bail!("{}, and has the only copy of cold messages; {advice}", Unreadable { name, fault });
        }
        Ok(())
    }

    async fn upload_due(&self, failed: &mut FailedQueues) -> Result<()> {
        let Shared { handles, interval, object_bytes, turns } = &*self.shared;
        loop {
            let _turn = turns.acquire().await;
            let (index, now_ms) = (self.source.0.applied_index(), handles.clock.wall_ms());
            let chunk_bytes = object_bytes / CHUNKS_PER_OBJECT;
            let due = self.source.due(now_ms, *object_bytes as u64, chunk_bytes as u64, &failed.ids).await?;
            if due.queues.is_empty() {
                if failed.ids.is_empty() {
                    self.progress.lock().due_since = None;
                }
                return Ok(());
            }
            let waited = self.progress.lock().due_since.get_or_insert_with(Instant::now).elapsed();
            if !due.is_full && waited < *interval * PATIENCE_INTERVALS {
                return Ok(());
            }
            let nonce = handles.connections.env().random().u64();
            let object = ColdObject { cut: self.cut, index, nonce, key_id: self.store.key_id() };
            if self.upload(object, due, chunk_bytes, failed).await? {
                let mut progress = self.progress.lock();
                (progress.due_since, progress.upload_problem) = (None, failed.problem.clone());
            }
        }
    }

    /// Returns whether an object was stored. A queue that cannot be read is left out, and added to `failed`.
    async fn upload(
        &self,
        object: ColdObject,
        due: DueBlocks,
        chunk_bytes: usize,
        failed: &mut FailedQueues,
    ) -> Result<bool> {
        let (name, shard) = (cold_name(self.shard, object), self.shard.get());
        let (mut sealer, mut extents) = (Box::new(self.store.cold_sealer(&name)), Vec::new());
        for (queue, blocks) in due.queues {
            let first_index = blocks[0].index;
            let parts = match self.source.read(queue, blocks).await {
                Ok(parts) => parts,
                Err(error) => {
                    failed.ids.insert(queue);
                    failed.problem = Some(error.to_string());
                    continue;
                }
            };
            let seal = move || (seal_chunks(&mut sealer, shard, &parts, chunk_bytes), sealer);
            let (chunks, rest) = tasks::spawn_blocking(seal).await?;
            sealer = rest;
            extents.push((queue, ColdExtent { object, first_index, chunks: chunks? }));
        }
        let has_any = !extents.is_empty();
        if has_any {
            if is_planted(Bug::ColdBeforeStored) {
                self.source.register(extents.clone()).await?;
            }
            let stored = self.store.clone().upload(name.clone(), sealer.finish()).await;
            stored.inspect_err(|_| self.store.discard(vec![name]))?;
            self.source.register(extents).await?;
        }
        Ok(has_any)
    }
}

/// Adds the blocks of one queue. No entry is divided, since readers join the blocks that lie side by side.
fn seal_chunks(
    sealer: &mut Sealer,
    shard: u32,
    parts: &[(Part, Bytes)],
    chunk_bytes: usize,
) -> Result<Vec<ColdChunk>> {
    let (mut chunks, mut entries, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut by_entry = parts.chunk_by(|(one, _), (next, _)| one.index == next.index).peekable();
    while let Some(blocks) = by_entry.next() {
        let index = blocks[0].0.index;
        let parts = blocks.iter().map(|(part, block)| (part.position, block.clone())).collect();
        let entry = Entry { index, parts, ..Entry::default() };
        bytes += entry.encoded_len();
        entries.push(entry);
        if bytes >= chunk_bytes || by_entry.peek().is_none() {
            let chunk = Entries { shard, entries: std::mem::take(&mut entries) };
            let (number, position, length) =
                sealer.push_placed(&chunk.encode_to_vec()).context("it is too large")?;
            // The local copy is about to go, so nothing may be stored that a reader would refuse.
            chunk.into_parts()?;
            chunks.push(ColdChunk { end_index: index + 1, number, position, length });
            bytes = 0;
        }
    }
    Ok(chunks)
}
