//! The live bytes of each segment, kept from pass to pass. Only what has lost blocks is counted again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_core::broker::{LiveTally, Precision, Shard};
use skein_node_env::blocking;
use skein_node_storage::log::{Log, SegmentId, SegmentSurvey};
use skein_proto::ids::ShardId;

use super::NEEDED_PART;
use crate::{group::RaftGroup, state::replica::Replica};

/// The pause between two steps of a count. The shard's lock is not fair, and applying and delivering wait for it.
const STEP_PAUSE: Duration = Duration::from_micros(200);

/// The use of the segments that compaction may touch.
#[derive(Default)]
pub(super) struct Usage {
    pub segments: BTreeMap<SegmentId, SegmentUse>,
    void_marks: BTreeMap<ShardId, u64>,
    filled_bytes: BTreeMap<SegmentId, u64>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentUse {
    pub file_bytes: u64,
    /// An estimate only if that says to keep the segment.
    pub live_bytes: u64,
    precision: Precision,
}

impl Usage {
    /// Brings the counts up to date, and returns how many segments were counted. Blocks.
    pub(super) fn update(&mut self, log: &Log, groups: &[Arc<RaftGroup>], is_exact: bool) -> usize {
        let ids = log.segment_ids();
        self.filled_bytes.retain(|id, _| ids.binary_search(id).is_ok());
        // Nothing is retired on an old count. A low disk is worth reading pages for.
        self.segments.retain(|id, used| {
            used.live_bytes > 0
                && (used.precision == Precision::Exact || !is_exact)
                && ids.binary_search(id).is_ok()
        });
        let replicas: Vec<_> = groups
            .iter()
            .map(|group| &**group.replica())
            .filter(|replica| replica.shard() != ShardId::CATALOG)
            .collect();
        replicas.iter().for_each(|replica| self.forget_freed(log, replica));
        let unknown = ids.into_iter().filter(|id| !self.segments.contains_key(id));
        let surveys = unknown.filter_map(|id| log.survey_segment(id));
        let mut surveys: Vec<_> =
            surveys.filter(|survey| survey.is_sealed && !survey.has_raft_entries).collect();
        // A shard that was added since the pass began cannot be asked.
        let last_shard = groups.iter().map(|group| group.shard()).max();
        surveys.retain(|survey| survey.shards.iter().all(|share| Some(share.shard) <= last_shard));
        let count = surveys.len();
        if !is_exact {
            self.count(&replicas, &surveys, Precision::Estimate);
            surveys.retain(|survey| self.segments[&survey.id].live_bytes * NEEDED_PART < survey.file_bytes);
        }
        self.count(&replicas, &surveys, Precision::Exact);
        count
    }

    /// Returns how much of a segment was ever used; 0 if that cannot be read. Blocks the first time.
    pub(super) fn filled_bytes(&mut self, log: &Log, id: SegmentId) -> u64 {
        *self.filled_bytes.entry(id).or_insert_with(|| log.filled_bytes(id).unwrap_or_default())
    }

    fn forget_freed(&mut self, log: &Log, replica: &Replica) {
        let (shard, void_mark) = (replica.shard(), log.void_mark(replica.shard()));
        if self.void_marks.insert(shard, void_mark).is_some_and(|before| before != void_mark) {
            self.segments.clear();
        }
        for entries in replica.with_messages(Shard::take_freed) {
            for id in log.segments_with(shard, &entries) {
                self.segments.remove(&id);
            }
        }
    }

    fn count(&mut self, replicas: &[&Replica], surveys: &[SegmentSurvey], precision: Precision) {
        let mut asked: BTreeMap<ShardId, (Vec<_>, Vec<_>)> = BTreeMap::new();
        for survey in surveys {
            self.segments
                .insert(survey.id, SegmentUse { file_bytes: survey.file_bytes, live_bytes: 0, precision });
            for share in &survey.shards {
                asked
                    .entry(share.shard)
                    .or_default()
                    .extend(share.entries.iter().map(|range| (survey.id, range.clone())));
            }
        }
        for replica in replicas {
            let Some((ids, ranges)) = asked.remove(&replica.shard()) else { continue };
            let mut tally = LiveTally::new(&ranges, precision);
            while replica.with_messages(|shard| shard.tally_step(&mut tally)) {
                blocking::sleep(STEP_PAUSE);
            }
            for (id, live) in ids.into_iter().zip(tally.answer(&ranges)) {
                self.segments.entry(id).and_modify(|used| used.live_bytes += live.disk_bytes());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{Command, Settings};
    use skein_proto::ids::QueueId;

    use super::*;
    use crate::{
        codec::ProposedCommand,
        testing::{BATCH_BYTES, IsolatedNode},
    };

    #[tokio::test]
    async fn a_pass_counts_only_the_segments_that_have_lost_blocks() {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let (group, groups): (_, Vec<_>) = (node.group(), node.groups.iter().cloned().collect());
        let queues = [1, 2, 3].map(QueueId::new);
        for (queue, batch_count) in queues.into_iter().zip([8, 8, 60]) {
            let open = Command::OpenQueue {
                queue,
                name: queue.to_string(),
                settings: Settings::default(),
                revision: 1,
            };
            group.proposals().propose(ProposedCommand::for_shard(&open)).await.unwrap();
            for _ in 0..batch_count {
                let batch = vec![7; BATCH_BYTES].into();
                group
                    .proposals()
                    .propose(ProposedCommand::publish(queue, None, 1, batch, &[], 0))
                    .await
                    .unwrap();
            }
        }
        for group in &groups {
            group.checkpoint().await.unwrap();
            node.log.purge(group.shard(), group.replica().applied().0.unwrap());
            group.handle.store.wait_durable().await.unwrap();
        }
        let mut usage = Usage::default();
        assert!(usage.update(&node.log, &groups, false) >= 15);
        assert_eq!(usage.update(&node.log, &groups, false), 0);
        for command in [Command::PurgeQueue { queue: queues[0] }, Command::CloseQueue { queue: queues[1] }] {
            group.proposals().propose(ProposedCommand::for_shard(&command)).await.unwrap();
            assert!(usage.update(&node.log, &groups, false) <= 3);
            let dead = usage.segments.iter().filter(|(_, used)| used.live_bytes == 0);
            assert!(!node.log.retire(&dead.map(|(id, _)| *id).collect::<Vec<_>>()).unwrap().is_empty());
        }
        assert!(usage.update(&node.log, &groups, true) >= 11, "estimates are replaced");
        assert_eq!(usage.update(&node.log, &groups, true), 0);
    }
}
