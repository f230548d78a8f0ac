//! Log compaction. The log knows where entries lie, and the shards' states know which parts of them some consumer group
//! may still need. A segment without such parts is retired; a segment with few is rewritten first.
//!
//! No segment is retired that a saved checkpoint refers to. A pass first finds the live parts, then checkpoints every
//! shard, and only then retires segments. The next pass finds parts that have lost their last reader in between.

mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_node_core::broker::LivePart;
use skein_node_env::tasks;
use skein_node_storage::log::{Log, LogFailure, Part, RewriteError, SegmentId};
use skein_proto::ids::ShardId;

use self::usage::Usage;
use super::pace::pace;
use crate::{
    error::GroupFailure,
    group::RaftGroup,
    state::{damage::Repairs, replica::Replica},
};

/// A segment is rewritten if less than one part in this many is needed. That writes at most as many bytes as it frees.
const NEEDED_PART: u64 = 2;

/// The same while the log grows fast. Publishers need the disk more than anyone needs the space, and messages that are
/// live now may soon be acked.
const NEEDED_PART_WHEN_BUSY: u64 = 4;

/// On a low disk, a segment is rewritten if at least one part in this many is no longer needed.
const DEAD_PART_WHEN_LOW: u64 = 16;

/// Segments that are this similar in their live bytes, in parts of a segment, are rewritten in the order of the log.
/// Usage is counted by a few ranges of entries, so neighbours should stay together.
const ORDER_PARTS: u64 = 8;

/// How many segments are rewritten in one pass. Limits how long checkpoints wait for it. If there are more, the next
/// pass follows at once.
const REWRITES_PER_PASS_MAX: usize = 4;

/// How fast segments are rewritten, in bytes read and written per second; at most a third of that is written. Slow
/// compared with what a disk and a core can do, so that publishers hardly notice while they wait for a confirm, and
/// still faster than most clusters fill segments.
const REWRITE_BYTES_PER_S: u64 = 96 << 20;

/// How much faster that goes on a low disk, where publishers wait for the space.
const LOW_DISK_SPEEDUP: u64 = 4;

/// What to do with a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Keep,
    Rewrite,
    Retire,
}

/// The resource that is under pressure during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pressure {
    None,
    /// The log grows fast. Segments that would take much work are left for later.
    Writes,
    /// The disk is low. Whatever gains space is rewritten, but no more at a time than there is room for.
    Disk {
        room_bytes: u64,
        /// If not, only a replica that does not fit asks for space.
        is_low: bool,
    },
}

impl Pressure {
    const fn is_disk(self) -> bool {
        matches!(self, Self::Disk { .. })
    }

    const fn has_room_for(self, bytes: u64) -> bool {
        !matches!(self, Self::Disk { room_bytes, .. } if room_bytes < bytes)
    }
}

/// Compacts the log, pass by pass.
pub(crate) struct Compactor {
    log: Log,
    repairs: Repairs,
    /// Segments that were found and rewritten, but not retired: some shard has not been checkpointed since.
    plan: Option<Plan>,
    /// Whether the last pass left segments that are worth rewriting, and could free some.
    has_more: bool,
    /// Segments that could not be rewritten. Others go first, since these may never be.
    failed: BTreeSet<SegmentId>,
    /// The segments before this one are compacted as on a low disk. They have been on one, and a disk that has only
    /// just passed its watermark would be low again at once.
    thorough_before: Option<SegmentId>,
    usage: Usage,
}

/// The findings of a pass, which it will act on.
#[derive(Debug, Default)]
struct Plan {
    retire: Vec<SegmentId>,
    /// The segments that are worth rewriting, each with the bytes that are needed of it.
    rewrite: Vec<(SegmentId, u64)>,
    /// The shards that have not been checkpointed since.
    unsaved: BTreeSet<ShardId>,
    /// How many snapshots each shard had begun to receive before the pass.
    snapshots_begun: BTreeMap<ShardId, u64>,
}

impl Compactor {
    pub(crate) fn new(log: Log, repairs: Repairs) -> Self {
        let (failed, usage) = Default::default();
        Self { log, repairs, plan: None, has_more: false, failed, thorough_before: None, usage }
    }

    /// Whether another pass has work to do now.
    pub(crate) const fn has_more(&self) -> bool {
        self.has_more && self.plan.is_none()
    }

    /// Finds the segments that can go, and rewrites those that are worth it. They go with [`finish`](Self::finish).
    pub(crate) async fn begin(&mut self, groups: &[Arc<RaftGroup>], pressure: Pressure) {
        if self.plan.is_some() {
            // Segments that were rewritten once must not be rewritten again and again.
            return;
        }
        let written_before = self.log.stats().bytes_written;
        let snapshots_begun =
            groups.iter().map(|group| (group.shard(), group.receiver.begun_count())).collect();
        let (log, groups_of_plan) = (self.log.clone(), groups.to_vec());
        let thorough_before = match pressure.is_disk() {
            true => Some(log.oldest_within(0)),
            false => self.thorough_before,
        };
        let mut usage = std::mem::take(&mut self.usage);
        // On a blocking thread, because this reads spilled pages of the states again.
        let planned = tasks::spawn_blocking(move || {
            (plan_pass(&log, &groups_of_plan, pressure, thorough_before, &mut usage), usage)
        });
        let (mut plan, usage) = planned.await.expect("judging segments does not panic");
        self.usage = usage;
        self.failed.retain(|failed| plan.rewrite.iter().any(|(segment, _)| segment == failed));
        if self.failed.len() == plan.rewrite.len() {
            // All have failed, and each gets another turn: some may have been repaired since.
            self.failed.clear();
        }
        let chosen = plan.choose_rewrites(pressure, self.log.segment_bytes(), &self.failed);
        let mut left_count = plan.rewrite.len();
        let bytes_per_s = REWRITE_BYTES_PER_S * if pressure.is_disk() { LOW_DISK_SPEEDUP } else { 1 };
        for (segment, live_bytes) in chosen {
            // Replicas append meanwhile, and the end of a segment may stay unused. Only one rewrite is sure to fit.
            let taken_bytes = match plan.retire.is_empty() {
                true => 0,
                false => self.log.stats().bytes_written - written_before + self.log.segment_bytes(),
            };
            if !pressure.has_room_for(taken_bytes + live_bytes) {
                break;
            }
            left_count -= 1;
            if self.rewrite(segment, groups, bytes_per_s).await {
                plan.retire.push(segment);
            } else {
                self.failed.insert(segment);
            }
        }
        self.has_more = left_count > 0 && !plan.retire.is_empty();
        // A pass on a low disk purges the log, and only the next one can judge the segments of those entries.
        self.thorough_before = thorough_before.filter(|_| self.has_more || pressure.is_disk());
        let unsaved = groups.iter().map(|group| group.shard()).collect();
        self.plan = Some(Plan { unsaved, snapshots_begun, ..plan });
    }

    /// Checkpoints every shard, except those whose checkpoint is being sent to another node. They have their turn in
    /// another pass; it does not matter if others are being sent by then.
    pub(crate) async fn checkpoint(&mut self, groups: &[Arc<RaftGroup>]) -> Result<(), GroupFailure> {
        for group in groups {
            if group.checkpoint().await?
                && let Some(plan) = &mut self.plan
            {
                plan.unsaved.remove(&group.shard());
            }
        }
        Ok(())
    }

    /// Retires the segments that were found, once every shard has been checkpointed. A snapshot that has begun since
    /// may refer to entries of an earlier snapshot that nothing needed until then. They are not written again, so their
    /// segments stay.
    pub(crate) async fn finish(&mut self, groups: &[Arc<RaftGroup>]) -> Result<(), LogFailure> {
        let Some(plan) = self.plan.take_if(|plan| plan.unsaved.is_empty()) else { return Ok(()) };
        let Plan { mut retire, snapshots_begun, .. } = plan;
        // Held until the segments are gone.
        let mut guards = Vec::new();
        for group in groups {
            let begun_count = snapshots_begun.get(&group.shard());
            match begun_count.and_then(|begun_count| group.receiver.hold_off(*begun_count)) {
                Some(turn) => guards.push(turn),
                None => {
                    let retained = self.log.segments_with_kept(group.shard());
                    retire.retain(|segment| !retained.contains(segment));
                }
            }
        }
        if retire.is_empty() {
            return Ok(());
        }
        let log = self.log.clone();
        let retired = tasks::spawn_blocking(move || log.retire(&retire)).await;
        retired.expect("retiring segments does not panic").map(drop)
    }

    /// Rewrites a segment. Returns whether its live parts now lie elsewhere.
    async fn rewrite(&self, segment: SegmentId, groups: &[Arc<RaftGroup>], bytes_per_s: u64) -> bool {
        let log = self.log.clone();
        let replicas: Vec<_> = groups.iter().map(|group| Arc::clone(group.replica())).collect();
        let rewritten = tasks::spawn_blocking(move || {
            let mut live = |shard: ShardId, entries| live_parts(&replicas, shard, entries);
            log.rewrite(segment, &mut live, &mut |bytes| pace(bytes, bytes_per_s))
        });
        match rewritten.await.expect("rewriting a segment does not panic") {
            Ok(rewritten) => {
                tracing::info!(%segment, bytes = rewritten.bytes, "a segment was rewritten by compaction");
                true
            }
            Err(RewriteError::Stopped) => false,
            Err(error) => {
                tracing::error!(%segment, %error, "a segment cannot be compacted; it stays for now");
                if let Some((shard, index)) = error.damaged_entry() {
                    self.repairs.report(shard, index);
                }
                false
            }
        }
    }
}

impl Plan {
    /// Returns the segments to rewrite in this pass, if there is room. Those that have `failed` before come last.
    fn choose_rewrites(
        &self,
        pressure: Pressure,
        segment_bytes: u64,
        failed: &BTreeSet<SegmentId>,
    ) -> Vec<(SegmentId, u64)> {
        let mut candidates = self.rewrite.clone();
        if pressure.is_disk() {
            // Rewriting takes space before it frees any, so what costs none goes first.
            candidates.retain(|_| self.retire.is_empty());
            candidates.sort_by_key(|(_, live_bytes)| live_bytes * ORDER_PARTS / segment_bytes);
        }
        candidates.sort_by_key(|(segment, _)| failed.contains(segment));
        candidates.truncate(REWRITES_PER_PASS_MAX);
        candidates
    }
}

fn plan_pass(
    log: &Log,
    groups: &[Arc<RaftGroup>],
    pressure: Pressure,
    thorough_before: Option<SegmentId>,
    usage: &mut Usage,
) -> Plan {
    let needed_part = if pressure == Pressure::Writes { NEEDED_PART_WHEN_BUSY } else { NEEDED_PART };
    let newest = log.oldest_within(0);
    // Before and after, since a state may be installed or discarded while it is counted.
    let mut pinned: BTreeSet<_> = groups.iter().flat_map(|group| pinned_by(log, group, pressure)).collect();
    let counted = usage.update(log, groups, thorough_before.is_some());
    pinned.extend(groups.iter().flat_map(|group| pinned_by(log, group, pressure)));
    tracing::debug!(counted, pinned = pinned.len(), "compaction has counted the live bytes of segments");
    let mut plan = Plan::default();
    // Segments that were sealed meanwhile may be missing from those pinned before.
    let unpinned = usage.segments.range(..newest).filter(|(id, _)| !pinned.contains(id));
    for (id, used) in unpinned.map(|(id, used)| (*id, *used)).collect::<Vec<_>>() {
        // The unused end of a file does not count here: rewriting would leave another, again and again.
        let mut gains_space = || {
            has_dead_part(used.file_bytes, used.live_bytes)
                && has_dead_part(usage.filled_bytes(log, id), used.live_bytes)
        };
        match verdict(used.file_bytes, used.live_bytes, needed_part) {
            Verdict::Keep if Some(id) >= thorough_before || !gains_space() => {}
            Verdict::Keep | Verdict::Rewrite => plan.rewrite.push((id, used.live_bytes)),
            Verdict::Retire => plan.retire.push(id),
        }
    }
    plan
}

/// Returns the segments that a group may need although its state does not refer to them.
fn pinned_by(log: &Log, group: &RaftGroup, pressure: Pressure) -> BTreeSet<SegmentId> {
    // Without its state a replica cannot tell which of its messages are needed, and they may be the last copies. They
    // give way only to the disk space that its snapshot needs.
    let needs_space = matches!(pressure, Pressure::Disk { is_low: true, .. }) || group.lacks_room();
    if group.is_rebuilding() && !needs_space {
        return log.segments_with(group.shard(), &(0..u64::MAX)).into_iter().collect();
    }
    if group.receiver.has_staged() { log.segments_with_kept(group.shard()) } else { BTreeSet::new() }
}

fn verdict(file_bytes: u64, live_bytes: u64, needed_part: u64) -> Verdict {
    if live_bytes == 0 {
        Verdict::Retire
    } else if live_bytes * needed_part < file_bytes {
        Verdict::Rewrite
    } else {
        Verdict::Keep
    }
}

const fn has_dead_part(bytes: u64, live_bytes: u64) -> bool {
    bytes.saturating_sub(live_bytes) * DEAD_PART_WHEN_LOW > bytes
}

fn live_parts(replicas: &[Arc<Replica>], shard: ShardId, entries: std::ops::Range<u64>) -> Vec<Part> {
    let replica = replicas.iter().find(|replica| replica.shard() == shard);
    let parts = replica.map(|replica| replica.live_parts(entries)).unwrap_or_default();
    parts.into_iter().map(|LivePart { index, position, length }| Part { index, position, length }).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use openraft::async_runtime::watch::WatchReceiver as _;
    use skein_node_core::broker::{Command, LiveSize, Settings};
    use skein_node_storage::log::{Entry, EntryId};
    use skein_proto::ids::{NodeId, QueueId};

    use super::*;
    use crate::{
        codec::ProposedCommand,
        testing::{BATCH_BYTES, IsolatedNode, SHARD, send, snapshot, snapshot_without_entries, stored},
    };

    /// Appends entries that nothing needs to a shard's log, until a segment is full.
    fn fill_segment(log: &Log, shard: ShardId) {
        let payload = Bytes::from(vec![0; BATCH_BYTES]);
        let written = log.survey().last().map(|segment| segment.id);
        while log.survey().last().map(|segment| segment.id) == written {
            let index = log.shard_state(shard).last.map_or(1, |last| last.index + 1);
            let (done, durable) = std::sync::mpsc::channel();
            let entry = Entry { index, term: 1, payload: payload.clone() };
            log.append(shard, vec![entry], Box::new(move |result| drop(done.send(result))));
            durable.recv().unwrap().unwrap();
            log.purge(shard, EntryId { term: 1, index });
        }
    }

    /// Lets a group apply an entry that its checkpoint does not have.
    async fn change(group: &RaftGroup) {
        group.progress.write_empty_entry(1).await.unwrap();
        let metrics = group.handle.raft.metrics();
        let is_saved = || {
            let metrics = metrics.borrow_watched();
            metrics.last_applied == metrics.snapshot || metrics.last_applied != metrics.local_committed
        };
        while is_saved() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn segments_go_though_in_every_pass_some_checkpoint_is_being_sent() {
        let node = IsolatedNode::start(None).await;
        let groups: Vec<_> = node.groups.iter().cloned().collect();
        fill_segment(&node.log, ShardId::new(99));
        let mut compactor = Compactor::new(node.log.clone(), Repairs::default());
        compactor.begin(&groups, Pressure::None).await;
        for group in &groups {
            group.initialize(&[NodeId::new(1)].into()).await.unwrap();
        }
        for (pass, sent) in (1..).zip(&groups) {
            for group in &groups {
                change(group).await;
            }
            let _held = sent.handle.store.checkpoint.hold().await;
            compactor.checkpoint(&groups).await.unwrap();
            compactor.finish(&groups).await.unwrap();
            assert_eq!(compactor.plan.is_none(), pass == groups.len(), "pass {pass}");
        }
    }

    #[tokio::test]
    async fn parts_that_a_snapshot_reuses_survive_a_pending_retirement() {
        let node = IsolatedNode::start(None).await;
        let groups: Vec<_> = node.groups.iter().cloned().collect();
        fill_segment(&node.log, SHARD);
        let mut broken_off = snapshot();
        broken_off.truncate(2);
        send(node.group(), broken_off).await.unwrap_err();
        fill_segment(&node.log, ShardId::CATALOG);
        let segments: Vec<_> = node.log.survey().iter().map(|segment| segment.id).collect();
        let mut compactor = Compactor::new(node.log.clone(), Repairs::default());
        compactor.begin(&groups, Pressure::None).await;
        let retire = compactor.plan.take().unwrap().retire;
        assert_eq!(retire, segments[..1], "the next stream may go on where this one ended");

        node.time.set(Duration::from_secs(600));
        compactor.begin(&groups, Pressure::None).await;
        assert_eq!(compactor.plan.as_ref().unwrap().retire, segments[..2]);
        send(node.group(), snapshot_without_entries()).await.unwrap();
        compactor.checkpoint(&groups).await.unwrap();
        compactor.finish(&groups).await.unwrap();
        assert_eq!(node.log.survey()[0].id, segments[1]);
        assert_eq!(node.log.read_kept(SHARD, 2, 0).unwrap(), [stored()]);
    }

    #[tokio::test]
    async fn a_pass_keeps_the_segments_of_a_shard_that_was_added_after_it_began() {
        let node = IsolatedNode::start(None).await;
        let groups: Vec<_> = node.groups.iter().cloned().collect();
        fill_segment(&node.log, SHARD);
        let mut compactor = Compactor::new(node.log.clone(), Repairs::default());
        for (known, retired_count) in [(&groups[..1], 0), (&groups[..], 1)] {
            compactor.begin(known, Pressure::None).await;
            assert_eq!(compactor.plan.take().unwrap().retire.len(), retired_count);
        }
    }

    /// What compaction by key leaves of a segment.
    #[tokio::test]
    async fn many_tiny_parts_take_no_more_space_than_is_counted_for_them() {
        const PART_BYTES: u32 = 20;
        let (node, shard) = (IsolatedNode::start(None).await, ShardId::new(99));
        fill_segment(&node.log, shard);
        let segment = node.log.survey().remove(0);
        let share = segment.shards.iter().find(|share| share.shard == shard).unwrap();
        let live = |entries: std::ops::Range<u64>| -> Vec<Part> {
            let positions = || (100..BATCH_BYTES as u32 - PART_BYTES).step_by(10 * PART_BYTES as usize);
            let parts_of =
                |index| positions().map(move |position| Part { index, position, length: PART_BYTES });
            entries.flat_map(parts_of).collect()
        };
        let parts = live(share.entries[0].clone());
        let counted = parts.len() as u64 * (u64::from(PART_BYTES) + LiveSize::PART_OVERHEAD_BYTES);
        assert_eq!(verdict(segment.file_bytes, counted, NEEDED_PART), Verdict::Rewrite);

        let before = node.log.stats().bytes_written;
        let mut asked = |asked: ShardId, entries| if asked == shard { live(entries) } else { Vec::new() };
        node.log.rewrite(segment.id, &mut asked, &mut |_| std::ops::ControlFlow::Continue(())).unwrap();
        assert!(node.log.stats().bytes_written - before <= counted);
        assert_eq!(node.log.retire(&[segment.id]).unwrap(), [segment.id]);
        for part in parts.into_iter().step_by(97) {
            assert_eq!(node.log.read_part(shard, part).unwrap().len(), PART_BYTES as usize);
        }
    }

    #[tokio::test]
    async fn on_a_low_disk_dead_segments_go_first_and_then_the_emptiest() {
        let node = IsolatedNode::start(None).await;
        (0..2).for_each(|_| fill_segment(&node.log, ShardId::new(99)));
        let [dead, fuller, emptier] = [0, 1, 2].map(|place| node.log.survey()[place].id);
        let (fuller, emptier) = ((fuller, 900), (emptier, 200));
        let mut plan = Plan { retire: vec![dead], rewrite: vec![fuller, emptier], ..Plan::default() };
        let (none, low) = (BTreeSet::new(), |room_bytes| Pressure::Disk { room_bytes, is_low: true });
        assert_eq!(plan.choose_rewrites(Pressure::None, 1_000, &none), [fuller, emptier]);
        assert_eq!(plan.choose_rewrites(low(9_000), 1_000, &none), []);
        plan.retire.clear();
        assert_eq!(plan.choose_rewrites(low(1_100), 1_000, &none), [emptier, fuller]);
        assert_eq!(plan.choose_rewrites(low(1_100), 1_000, &[emptier.0].into()), [fuller, emptier]);
    }

    /// Runs passes for as long as they have work, the first of them on a low disk or not.
    async fn compact(node: &IsolatedNode, pressure: Pressure) {
        compact_with(Compactor::new(node.log.clone(), Repairs::default()), node, pressure).await;
    }

    async fn compact_with(mut compactor: Compactor, node: &IsolatedNode, mut pressure: Pressure) {
        let groups: Vec<_> = node.groups.iter().cloned().collect();
        loop {
            for group in &groups {
                group.checkpoint().await.unwrap();
                node.log.purge(group.shard(), group.replica().applied().0.unwrap());
                group.handle.store.wait_durable().await.unwrap();
            }
            compactor.begin(&groups, std::mem::replace(&mut pressure, Pressure::None)).await;
            compactor.checkpoint(&groups).await.unwrap();
            compactor.finish(&groups).await.unwrap();
            if !compactor.has_more() {
                return;
            }
        }
    }

    /// Returns a node whose segments are three quarters live.
    async fn partly_purged() -> IsolatedNode {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let propose = async |command| node.group().proposals().propose(command).await.unwrap();
        let [purged, kept] = [1, 2].map(QueueId::new);
        for queue in [purged, kept] {
            let open = Command::OpenQueue {
                queue,
                name: queue.to_string(),
                settings: Settings::default(),
                revision: 1,
            };
            propose(ProposedCommand::for_shard(&open)).await;
        }
        for queue in [purged, kept, kept, kept].into_iter().cycle().take(240) {
            propose(ProposedCommand::publish(queue, None, 1, vec![7; BATCH_BYTES].into(), &[], 0)).await;
        }
        propose(ProposedCommand::for_shard(&Command::PurgeQueue { queue: purged })).await;
        node
    }

    #[tokio::test]
    async fn segments_whose_entries_are_purged_only_after_the_last_pass_on_a_low_disk_are_compacted_too() {
        let node = partly_purged().await;
        let (groups, before) =
            (node.groups.iter().cloned().collect::<Vec<_>>(), node.log.stats().segment_count);
        let mut compactor = Compactor::new(node.log.clone(), Repairs::default());
        compactor.begin(&groups, Pressure::Disk { room_bytes: 1 << 30, is_low: true }).await;
        assert!(compactor.plan.take().unwrap().rewrite.is_empty());
        compact_with(compactor, &node, Pressure::None).await;
        assert!(before - node.log.stats().segment_count >= before / 5);
    }

    #[tokio::test]
    async fn a_low_disk_gets_back_what_was_purged_from_segments_that_are_mostly_needed() {
        let node = partly_purged().await;
        compact(&node, Pressure::None).await;
        let (before, low) =
            (node.log.stats().segment_count, Pressure::Disk { room_bytes: 1 << 30, is_low: true });
        // Each segment has three quarters to rewrite. The second rewrite must leave a segment for appends.
        let (groups, segment_bytes) =
            (node.groups.iter().cloned().collect::<Vec<_>>(), node.log.segment_bytes());
        for (room_bytes, rewrite_count) in [(segment_bytes / 8, 0), (2 * segment_bytes, 1)] {
            let mut compactor = Compactor::new(node.log.clone(), Repairs::default());
            compactor.begin(&groups, Pressure::Disk { room_bytes, is_low: true }).await;
            assert_eq!(compactor.plan.unwrap().retire.len(), rewrite_count);
        }
        compact(&node, low).await;
        let after = node.log.stats();
        assert!(before - after.segment_count >= before / 5, "from {before} to {after:?}");
        compact(&node, low).await;
        let again_bytes = node.log.stats().bytes_rewritten - after.bytes_rewritten;
        assert!(again_bytes <= after.bytes_rewritten / 10, "{again_bytes} bytes were rewritten again");
    }
}
