//! A node's part in a cut: it holds the shards that it leads for a moment, and uploads their new entries.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use skein_node_config::ArchiveConfig;
use skein_node_env::{lock::Mutex, tasks};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::archive::{self, ArchiveSource, Continuity, Hold};
use skein_node_service_base::NodeHandles;
use skein_node_storage::log::EntryId;
use tokio::time::{self, Instant};

use crate::{
    bases::Bases,
    calls::{Announcement, ArchiveRequest, ArchiveResponse, Step},
    format::{Cut, Entries, Entry, Removal, ShardCut, TAILS},
    offload::Offloads,
    store::{ObjectWriter, Store, if_readable},
};

/// After this many intervals, an idle cluster writes a cut, and a node reads its keys and credentials again.
pub(crate) const IDLE_INTERVALS: u32 = 12;

/// Objects are this large unless the log's segments are small. A node has at most four in memory.
const OBJECT_BYTES_MAX: u64 = 16 << 20;

pub(crate) struct Participant {
    pub handles: Arc<NodeHandles>,
    pub config: ArchiveConfig,
    /// The last announcement, and when it came.
    pub announced: Mutex<(Announcement, Instant)>,
    object_bytes: usize,
    round: Arc<Mutex<Round>>,
    /// The store, the archive that it was found to hold, and when.
    store: Mutex<Option<(Store, String, Instant)>>,
    bases: Bases,
    offloads: Offloads,
}

#[derive(Default)]
struct Round {
    id: u64,
    holds: Option<Vec<(u32, Hold)>>,
    positions: BTreeMap<u32, (ArchiveSource, EntryId)>,
}

impl Participant {
    pub(crate) fn new(handles: &Arc<NodeHandles>, config: ArchiveConfig, segment_bytes: u64) -> Self {
        let object_bytes = OBJECT_BYTES_MAX.min(segment_bytes / 4) as usize;
        handles.groups.iter().for_each(|group| ArchiveSource::note_archived(group, 0));
        Self {
            offloads: Offloads::new(handles, config.interval, object_bytes),
            bases: Bases::new(handles, config.window, object_bytes),
            handles: Arc::clone(handles),
            config,
            announced: Mutex::new((Announcement::default(), Instant::now())),
            object_bytes,
            round: Arc::default(),
            store: Mutex::default(),
        }
    }

    pub(crate) async fn serve(
        &self,
        ArchiveRequest { round, step }: ArchiveRequest,
    ) -> Result<ArchiveResponse> {
        match step.context("this node does not know that step of a cut")? {
            Step::Hold(limit_ms) => self.hold(round, Duration::from_millis(limit_ms)),
            Step::Release(()) => return self.release(round).await,
            Step::Upload(previous) => {
                return self.upload(round, &previous).await.inspect_err(|_| *self.store.lock() = None);
            }
            Step::Announce(announcement) => self.note(announcement),
        }
        Ok(ArchiveResponse::default())
    }

    /// Returns this node's store, after checking now and then that it has the archive of this cut.
    pub(crate) async fn store_with(&self, cut: &Cut) -> Result<Store> {
        if let Some((store, archive_id, checked_at)) = &*self.store.lock()
            && *archive_id == cut.archive_id
            && checked_at.elapsed() < self.config.interval * IDLE_INTERVALS
        {
            return Ok(store.clone());
        }
        let store = Store::open(self.handles.connections.env(), &self.config).await?;
        ensure!(
            if_readable(store.cut(cut.number).await)?.is_some_and(|found| found.archive_id == cut.archive_id),
            "it cannot read the newest cut; all nodes need the same archive.url and keys, and must share a folder"
        );
        *self.store.lock() = Some((store.clone(), cut.archive_id.clone(), Instant::now()));
        Ok(store)
    }

    /// Ends the uploads of bases and cold objects.
    pub(crate) fn stop(&self) {
        self.bases.retain(|_| false);
        self.offloads.retain(|_| false);
    }

    fn hold(&self, id: u64, limit: Duration) {
        let groups = self.handles.groups.iter();
        let holds = groups.filter_map(|group| Some((group.shard().get(), ArchiveSource::of(group)?.hold())));
        let holds = Some(holds.collect());
        *self.round.lock() = Round { id, holds, positions: BTreeMap::new() };
        let round = Arc::clone(&self.round);
        tasks::spawn(async move {
            time::sleep(limit).await;
            let mut round = round.lock();
            if round.id == id {
                round.holds = None;
            }
        });
    }

    async fn release(&self, id: u64) -> Result<ArchiveResponse> {
        let holds = self.in_round(id, |round| round.holds.take())?.context("its hold has run out")?;
        let released: Vec<_> =
            holds.into_iter().filter_map(|(shard, hold)| Some((shard, hold.release()?))).collect();
        let confirmed = released.into_iter().map(|(shard, (source, last))| async move {
            source.confirm(last.index).await.ok().map(|()| (shard, (source, last)))
        });
        let positions: BTreeMap<_, _> = join_all(confirmed).await.into_iter().flatten().collect();
        let shards =
            positions.iter().map(|(shard, (_, last))| (*shard, at(*last, ShardCut::default()))).collect();
        self.in_round(id, |round| round.positions = positions)?;
        Ok(ArchiveResponse { shards, ..ArchiveResponse::default() })
    }

    async fn upload(&self, id: u64, previous: &Cut) -> Result<ArchiveResponse> {
        let positions = self.in_round(id, |round| std::mem::take(&mut round.positions))?;
        let (store, number) = (self.store_with(previous).await?, previous.number + 1);
        let (mut tails, mut response) =
            (store.writer(TAILS, number, self.object_bytes), ArchiveResponse::default());
        for (shard, (source, last)) in positions {
            let mut next = at(last, ShardCut { since_cut: number, ..ShardCut::default() });
            match previous.shards.get(&shard).map(|before| (before, source.continuity(before.last(), last))) {
                None => {}
                Some((_, Continuity::Recovered)) => next.recovered_term = last.term,
                Some((_, Continuity::Diverged)) => {
                    response.has_diverged = true;
                    break;
                }
                Some((before, Continuity::Continues)) => {
                    let entries = before.index + 1..last.index + 1;
                    if self.upload_entries(&mut tails, shard, &source, entries.clone()).await? {
                        next = at(last, before.clone());
                        response
                            .removals
                            .extend(source.removals_in(&entries).into_iter().map(|it| stored(shard, it)));
                        let advanced = self.bases.advance(&store, &source, previous, shard, &mut next);
                        let cold = self.offloads.advance(&store, &source, shard, number);
                        response
                            .problems
                            .extend(cold.or(advanced.err()).map(|why| format!("shard {shard}: {why}")));
                    } else {
                        tracing::warn!(
                            shard,
                            "the archive gets a gap: the log no longer has the entries that it lacks"
                        );
                        // After another term, nothing shows that the packs are from this log.
                        next.newest = before.newest.clone().filter(|_| before.term == last.term);
                        next.recovered_term = before.recovered_term;
                    }
                }
            }
            if let Some(mark) = source.digest_up_to(last.index) {
                (next.digest_index, next.digest) = mark;
            }
            next.is_read_only = follow_hand_over(&source, previous).await;
            response.shards.insert(shard, next);
        }
        response.problems.extend(self.handles.shards.cold().problem().map(|error| error.to_string()));
        response.tails = tails.finish().await?;
        Ok(response)
    }

    /// Returns false if some of the entries are gone.
    async fn upload_entries(
        &self,
        tails: &mut ObjectWriter,
        shard: u32,
        source: &ArchiveSource,
        mut left: Range<u64>,
    ) -> Result<bool> {
        while !left.is_empty() {
            let Some(read) = source.entries(left.clone(), self.object_bytes / 16).await? else {
                return Ok(is_planted(Bug::ArchiveGapIgnored));
            };
            left.start += read.len() as u64;
            let entries = read.into_iter().map(|entry| Entry {
                index: entry.index,
                term: entry.term,
                payload: entry.payload,
                parts: BTreeMap::new(),
            });
            tails.push(Entries { shard, entries: entries.collect() }).await?;
        }
        Ok(true)
    }

    fn note(&self, announcement: Announcement) {
        let groups = &self.handles.groups;
        for group in groups.iter() {
            ArchiveSource::note_archived(
                group,
                announcement.indexes.get(&group.shard().get()).copied().unwrap_or(0),
            );
        }
        let is_led = |shard| groups.get(shard).is_some_and(|group| group.is_leader());
        self.bases.retain(is_led);
        self.offloads.retain(is_led);
        *self.announced.lock() = (announcement, Instant::now());
    }

    fn in_round<T>(&self, id: u64, change: impl FnOnce(&mut Round) -> T) -> Result<T> {
        let mut round = self.round.lock();
        ensure!(round.id == id, "another cut has begun");
        Ok(change(&mut round))
    }
}

/// Makes a shard read-only during a hand-over, and writable otherwise. Returns whether it already was read-only for it.
async fn follow_hand_over(source: &ArchiveSource, cut: &Cut) -> bool {
    let (is_wanted, since) = (cut.hand_over_cut != 0, source.read_only_since());
    // A late entry can still undo the order of an earlier hand-over, but not that of this one.
    let is_current =
        since.is_some_and(|(archive, since)| archive == cut.archive_id && since >= cut.hand_over_cut);
    if is_wanted && (is_current || is_planted(Bug::HandOverKeepsWriting)) {
        return true;
    }
    if is_wanted || since.is_some() {
        source.set_read_only(&cut.archive_id, cut.number, is_wanted).await;
    }
    false
}

fn at(EntryId { term, index }: EntryId, rest: ShardCut) -> ShardCut {
    ShardCut { index, term, ..rest }
}

fn stored(shard: u32, removal: archive::Removal) -> Removal {
    let archive::Removal { entry, command, queue, name, message_count, is_deletion } = removal;
    let (index, time_ms, queue_id) = (entry.index, entry.leader_time_ms, queue.get());
    Removal { shard, index, command, time_ms, queue_id, name, message_count, is_deletion }
}
