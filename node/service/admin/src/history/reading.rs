//! Reads the numbers of the shards that this node leads, once in each step.

use std::{cmp::Reverse, collections::BTreeMap, mem, sync::Arc, time::Duration};

use skein_node_core::broker::{Shard, Traffic};
use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::forward::{NodeReadingResponse, SeriesName, SeriesReading, ShardReading};
use skein_node_service_base::{NodeHandles, shards::LocalShards, stats::message_end};
use skein_proto::{
    ids::{GroupId, QueueId, ShardId},
    names, partitions,
};
use tokio::task;

use super::{KafkaGroups, STEP_MS, frames::Numbers};
use crate::kafka_readers::{self, KafkaReaders, ReadersByQueue, ReadersByShard, unread};

/// The most queues and groups that all shards report together, and the most namespaces: twice what a frame keeps,
/// because shards are not equally busy.
const SERIES_MAX: usize = 1_024;

/// The most Kafka groups that a node reports: a quarter of a frame.
const KAFKA_GROUPS_MAX: usize = 128;

/// Rates over a shorter time would be noise.
const RATE_SPAN_MIN: Duration = Duration::from_secs(1);

/// How long Kafka's coordinators may take to answer: less than half of what other nodes wait for a reading.
const COMMITS_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) struct Reader {
    kafka: Arc<dyn KafkaReaders>,
    /// The last answer of each coordinator, which also stands during its failover.
    commits: ReadersByShard,
    kafka_groups: KafkaGroups,
    shards: Vec<ShardReader>,
    /// With the number of its step.
    latest: Option<(u64, NodeReadingResponse)>,
}

/// One shard's counters at the last reading.
#[derive(Default)]
struct ShardReader {
    series_max: usize,
    read_at: Duration,
    /// `None` if Kafka's commits, which are in other shards, have changed since.
    applied_index: Option<u64>,
    traffic: Traffic,
    /// The counters of the queues and groups that have had traffic.
    totals: BTreeMap<(QueueId, Option<GroupId>), [u64; 4]>,
    /// `None` unless this node led the shard.
    reading: Option<ShardReading>,
}

/// A series with borrowed names: only those that are reported are copied.
#[derive(Clone, Copy, Default)]
struct Candidate<'a> {
    namespace: &'a str,
    queue: &'a str,
    group: &'a str,
    partitions: u32,
    numbers: Numbers,
}

impl Reader {
    pub(super) fn new(
        handles: &NodeHandles,
        kafka: Arc<dyn KafkaReaders>,
        kafka_groups: KafkaGroups,
    ) -> Self {
        let mut reader =
            Self { kafka, commits: ReadersByShard::new(), kafka_groups, shards: Vec::new(), latest: None };
        reader.add_shards(handles);
        reader
    }

    pub(super) async fn current(&mut self, handles: &NodeHandles) -> NodeReadingResponse {
        let step = handles.clock.wall_ms() / STEP_MS;
        if let Some((_, reading)) = self.latest.as_ref().filter(|(read_in, _)| *read_in == step) {
            return reading.clone();
        }
        let (local, mut reading) = (LocalShards::new(handles), NodeReadingResponse::default());
        // First, because these wait: a caller that gives up meanwhile must not use up the shards' traffic.
        let groups = (self.kafka_groups)(KAFKA_GROUPS_MAX);
        let (groups, ()) = tokio::join!(groups, self.refresh_commits(handles.shard_count));
        self.add_shards(handles);
        let commits = kafka_readers::by_queue(&self.commits);
        for group in groups {
            let numbers = Numbers { depths: [0, group.lag, 0], ..Numbers::default() };
            let (namespace, group) = names::split(&group.name);
            reading.kafka_groups.push(Candidate { namespace, group, numbers, ..Candidate::default() }.into());
        }
        for (shard_id, reader) in (1..).zip(&mut self.shards) {
            let (id, now) = (ShardId::new(shard_id), handles.clock.monotonic());
            let Some(here) = local.replica_of(id) else {
                (reader.read_at, reader.reading) = (now, None);
                continue;
            };
            let (leads, applied_index) =
                (local.current_delivery(id).is_some(), *here.replica().applied_index().current());
            here.replica().with_messages(|shard| reader.update(shard, &commits, applied_index, leads, now));
            reading.shards.extend(reader.reading.clone().map(|shard| ShardReading { shard_id, ..shard }));
            if leads {
                task::yield_now().await;
            }
        }
        self.latest = Some((step, reading.clone()));
        reading
    }

    /// Adds a reader for each new shard, and divides the series among all.
    fn add_shards(&mut self, handles: &NodeHandles) {
        let count = handles.shards.iter().count();
        // Their traffic is at most as old as the last reading.
        let read_at = self.shards.last().map_or_else(|| handles.clock.monotonic(), |last| last.read_at);
        self.shards.resize_with(count, || ShardReader { read_at, ..ShardReader::default() });
        self.shards.iter_mut().for_each(|shard| shard.series_max = SERIES_MAX.div_ceil(count));
    }

    async fn refresh_commits(&mut self, shard_count: u32) {
        let answers = kafka_readers::ask_shards(&*self.kafka, shard_count, &[], COMMITS_WAIT_MAX).await;
        if answers.iter().any(|(shard, answer)| self.commits.get(shard) != Some(answer)) {
            self.commits.extend(answers);
            self.shards.iter_mut().for_each(|shard| shard.applied_index = None);
        }
    }
}

impl ShardReader {
    /// Looks at the queues only if something has changed.
    fn update(
        &mut self,
        shard: &Shard,
        commits: &ReadersByQueue<'_>,
        applied_index: u64,
        leads: bool,
        now: Duration,
    ) {
        let traffic = shard.traffic().total();
        let is_stale = self.reading.is_none() || Some(applied_index) != self.applied_index;
        // A deposed leader scans once more, or its last traffic would show up when it leads again.
        if traffic != self.traffic || (leads && is_stale) {
            let span = now.saturating_sub(self.read_at).max(RATE_SPAN_MIN);
            self.reading = Some(self.scan(shard, commits, span.as_secs_f32()));
        } else if let Some(unchanged) = &mut self.reading {
            unchanged.series.iter_mut().for_each(|series| series.rates.fill(0.0));
        }
        self.reading.take_if(|_| !leads);
        (self.read_at, self.applied_index, self.traffic) = (now, Some(applied_index), traffic);
    }

    fn scan(&mut self, shard: &Shard, commits: &ReadersByQueue<'_>, seconds: f32) -> ShardReading {
        let (before, mut totals) = (mem::take(&mut self.totals), Vec::new());
        let mut rates = |key, counters: [u64; 4]| {
            if counters == [0; 4] {
                return [0.0; 4];
            }
            totals.push((key, counters));
            let before = before.get(&key).copied().unwrap_or_default();
            [0, 1, 2, 3].map(|at| counters[at].saturating_sub(before[at]) as f32 / seconds)
        };
        let (mut series, mut sums) = (Vec::new(), BTreeMap::<&str, Numbers>::new());
        for queue in shard.queues().filter(|queue| !queue.is_retired()) {
            let ((namespace, name), partitions) = (names::split(queue.name()), queue.settings().partitions);
            let whole = partitions::parse(name).filter(|_| partitions > 0).map_or(name, |(whole, _)| whole);
            let Traffic { published, delivered, acked, dropped } = shard.traffic().of_queue(queue.id());
            let stored = queue.listed_count();
            let numbers = Numbers {
                rates: rates((queue.id(), None), [published, delivered, acked, dropped]),
                depths: [stored, 0, 0],
            };
            let mut of_queue = Candidate { namespace, queue: whole, group: "", partitions, numbers };
            for group in queue.groups() {
                let traffic = shard.traffic().of_group(queue.id(), group.id());
                let counters = [0, traffic.delivered, traffic.acked, group.dropped_total()];
                let [_, delivered, acked, dropped] = rates((queue.id(), Some(group.id())), counters);
                // That counter is replicated, so it has also grown under other leaders.
                let dropped = if self.reading.is_some() { dropped } else { 0.0 };
                let (unacked, parked) = (group.backlog_count(queue.next_offset()), group.parked_count());
                let numbers = Numbers {
                    rates: [numbers.rates[0], delivered, acked, dropped],
                    depths: [stored, unacked, parked],
                };
                of_queue.numbers.add(&[], &[0, unacked, parked]);
                series.push(Candidate { group: group.name(), numbers, ..of_queue });
            }
            for (_, commit) in commits.get(&queue.id().get()).into_iter().flatten() {
                of_queue.numbers.add(&[], &[0, unread(commit, message_end(queue), stored)]);
            }
            sums.entry(namespace).or_default().add(&of_queue.numbers.rates, &of_queue.numbers.depths);
            series.push(of_queue);
            if series.len() > 4 * self.series_max {
                keep_heaviest(&mut series, self.series_max);
            }
        }
        self.totals = totals.into_iter().collect();
        let lacks_namespaces =
            sums.values().filter(|sum| **sum != Numbers::default()).count() > self.series_max;
        let mut sums = sums
            .into_iter()
            .map(|(namespace, numbers)| Candidate { namespace, numbers, ..Candidate::default() })
            .collect();
        keep_heaviest(&mut sums, self.series_max);
        keep_heaviest(&mut series, self.series_max);
        ShardReading {
            shard_id: 0,
            series: sums.into_iter().chain(series).map(Into::into).collect(),
            lacks_namespaces,
        }
    }
}

/// Names break ties, so that the same series are kept at each step.
fn keep_heaviest(series: &mut Vec<Candidate<'_>>, count_max: usize) {
    if series.len() > count_max {
        series.select_nth_unstable_by_key(count_max, |each| {
            (Reverse(each.numbers.weight()), each.queue, each.group, each.namespace)
        });
        series.truncate(count_max);
    }
}

impl From<Candidate<'_>> for SeriesReading {
    fn from(Candidate { namespace, queue, group, partitions, numbers }: Candidate<'_>) -> Self {
        let [namespace, queue, group] = [namespace, queue, group].map(str::to_owned);
        let name = Some(SeriesName { namespace, queue, group });
        Self { name, rates: numbers.rates.into(), depths: numbers.depths.into(), partitions }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{BlockSpan, Command, EntryMeta, Position, Settings};
    use skein_node_peer::forward::{KafkaCommit, KafkaReader};

    use super::*;

    /// Queues 1 to 20 with one group each. Queue `n` has `10 * n` messages.
    fn shard() -> Shard {
        let mut shard = Shard::new();
        shard.traffic_mut().start_counting(0);
        for number in 1..=20_u32 {
            let (queue, name) = (QueueId::new(number.into()), names::qualify("shop", &number.to_string()));
            let (block, count) = (BlockSpan { position: 0, length: 1_000 }, 10 * number);
            let commands = [
                Command::OpenQueue { queue, name, settings: Settings::default(), revision: 0 },
                Command::CreateGroup { queue, name: "g".into(), start: Position::First, filter: vec![] },
                Command::Publish { queue, producer: None, count, block, runs: vec![], partitions: 0 },
            ];
            shard.apply_entry(
                EntryMeta { index: number.into(), leader_time_ms: 1, replicated_index: 0 },
                &commands,
            );
        }
        shard
    }

    #[test]
    fn a_namespace_sums_all_queues_though_few_are_reported_and_traffic_is_reported_once() {
        let (shard, mut reader) = (shard(), ShardReader { series_max: 2, ..ShardReader::default() });
        let (kafka, commit) = (KafkaReader::default(), KafkaCommit { offset: 193, ..KafkaCommit::default() });
        let commits = [(20, vec![(&kafka, &commit)])].into();
        let mut read = |leads, at_s| {
            reader.update(&shard, &commits, 20, leads, Duration::from_secs(at_s));
            let lines = reader.reading.iter().flat_map(|reading| &reading.series).map(|series| {
                let SeriesName { namespace, queue, group } = series.name.as_ref().unwrap();
                format!("{namespace}/{queue}/{group} {} {}", series.rates[0], series.depths[1])
            });
            let mut lines: Vec<_> = lines.collect();
            lines.sort();
            lines
        };
        assert_eq!(read(true, 10), ["shop// 210 2107", "shop/20/ 20 207", "shop/20/g 20 200"]);
        let idle = ["shop// 0 2107", "shop/20/ 0 207", "shop/20/g 0 200"];
        assert_eq!(read(true, 20), idle);
        assert!(read(false, 30).is_empty());
        assert_eq!(read(true, 40), idle);
    }
}
