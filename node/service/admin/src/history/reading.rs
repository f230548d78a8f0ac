//! Reads the numbers of the shards that this node leads or has just led, once in each step.

use std::{cmp::Reverse, collections::BTreeMap, mem, sync::Arc, time::Duration};

use skein_node_core::broker::{Shard, Traffic};
use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::forward::{
    LastReadingRequest, NodeReadingResponse, SeriesName, SeriesReading, ShardReading,
};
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

/// If the reading before is older, this node has missed one, and cannot tell which step its counts belong to.
const STEP_SPAN_MAX: Duration = Duration::from_millis(STEP_MS * 3 / 2);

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
    /// The term in which this node led the shard; 0 if it did not.
    term: u64,
    /// When it had last begun to lead.
    started_at_ms: u64,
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

/// Picks the series that a shard reports.
struct Selection<'a> {
    candidates: Vec<Candidate<'a>>,
    count_max: usize,
    /// Only a leader reports depths.
    leads: bool,
    /// How many of the offered series had traffic.
    busy_count: usize,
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
            let Some(shard) = reader.read(&local, shard_id, &commits, handles.clock.monotonic()) else {
                continue;
            };
            if shard.term > 0 {
                reading.shards.push(shard);
            } else {
                reading.unled_shards.push(shard);
            }
            task::yield_now().await;
        }
        self.latest = Some((step, reading.clone()));
        reading
    }

    /// Returns the traffic since the last reading, of the shards that this node does not lead.
    pub(super) fn last(&mut self, handles: &NodeHandles) -> LastReadingRequest {
        self.add_shards(handles);
        let (local, commits) = (LocalShards::new(handles), ReadersByQueue::new());
        let mut unled_shards = Vec::new();
        for (shard_id, reader) in (1..).zip(&mut self.shards) {
            if local.leader_of(ShardId::new(shard_id)) != Some(handles.node) {
                unled_shards.extend(reader.read(&local, shard_id, &commits, handles.clock.monotonic()));
            }
        }
        let step = self.latest.as_ref().map_or_else(|| handles.clock.wall_ms() / STEP_MS, |(step, _)| *step);
        LastReadingRequest { at_ms: (step + 1) * STEP_MS, unled_shards }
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
    fn read(
        &mut self,
        local: &LocalShards,
        shard_id: u32,
        commits: &ReadersByQueue<'_>,
        now: Duration,
    ) -> Option<ShardReading> {
        let id = ShardId::new(shard_id);
        let Some(here) = local.replica_of(id) else {
            (self.read_at, self.term, self.reading) = (now, 0, None);
            return None;
        };
        let term =
            local.current_delivery(id).filter(|_| here.is_leader()).map_or(0, |delivery| delivery.term());
        let applied_index = *here.replica().applied_index().current();
        let reading =
            here.replica().with_messages(|shard| self.update(shard, commits, applied_index, term, now))?;
        Some(ShardReading { shard_id, ..reading })
    }

    /// Returns what there is to report. Looks at the queues only if something has changed.
    fn update(
        &mut self,
        shard: &Shard,
        commits: &ReadersByQueue<'_>,
        applied_index: u64,
        term: u64,
        now: Duration,
    ) -> Option<ShardReading> {
        let (traffic, started_at_ms) = (shard.traffic().total(), shard.traffic().started_at_ms());
        let (leads, span) = (term > 0, now.saturating_sub(self.read_at));
        let (is_steady, has_begun_term) = (leads && term == self.term, started_at_ms != self.started_at_ms);
        // A snapshot resets the counters, and their start with them.
        let is_of_step = is_steady || (span <= STEP_SPAN_MAX && started_at_ms >= self.started_at_ms);
        let is_stale = term != self.term || (leads && Some(applied_index) != self.applied_index);
        if traffic != self.traffic || has_begun_term || is_stale {
            // The shares of several nodes add up only if each is spread over the whole step.
            let span = if is_steady { span.max(RATE_SPAN_MIN) } else { Duration::from_millis(STEP_MS) };
            self.reading = Some(self.scan(shard, commits, leads, span.as_secs_f32()));
        } else if let Some(unchanged) = &mut self.reading {
            unchanged.series.iter_mut().for_each(|series| series.rates.fill(0.0));
            unchanged.lacks_traffic = false;
        }
        let term_before = mem::replace(&mut self.term, term);
        (self.read_at, self.applied_index) = (now, Some(applied_index));
        (self.traffic, self.started_at_ms) = (traffic, started_at_ms);
        let reading = if leads { self.reading.clone()? } else { self.reading.take()? };
        if is_of_step {
            Some(ShardReading { term, term_before, has_begun_term, ..reading })
        } else {
            leads.then_some(ShardReading { term, ..reading })
        }
    }

    fn scan(
        &mut self,
        shard: &Shard,
        commits: &ReadersByQueue<'_>,
        leads: bool,
        seconds: f32,
    ) -> ShardReading {
        let (before, mut totals) = (mem::take(&mut self.totals), Vec::new());
        let mut rates = |key, counters: [u64; 4]| {
            if counters == [0; 4] {
                return [0.0; 4];
            }
            totals.push((key, counters));
            let before = before.get(&key).copied().unwrap_or_default();
            [0, 1, 2, 3].map(|at| counters[at].saturating_sub(before[at]) as f32 / seconds)
        };
        let (mut series, mut sums) =
            (Selection::new(self.series_max, leads), BTreeMap::<&str, Numbers>::new());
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
                // That counter is replicated, so the step's first leader reports it for all.
                let dropped = if self.term > 0 { dropped } else { 0.0 };
                let (unacked, parked) = (group.backlog_count(queue.next_offset()), group.parked_count());
                let numbers = Numbers {
                    rates: [numbers.rates[0], delivered, acked, dropped],
                    depths: [stored, unacked, parked],
                };
                of_queue.numbers.add(&[], &[0, unacked, parked]);
                series.offer(Candidate { group: group.name(), numbers, ..of_queue });
            }
            for (_, commit) in commits.get(&queue.id().get()).into_iter().flatten() {
                of_queue.numbers.add(&[], &[0, unread(commit, message_end(queue), stored)]);
            }
            sums.entry(namespace).or_default().add(&of_queue.numbers.rates, &of_queue.numbers.depths);
            series.offer(of_queue);
        }
        self.totals = totals.into_iter().collect();
        let lacks_namespaces =
            sums.values().filter(|sum| **sum != Numbers::default()).count() > self.series_max;
        let mut namespaces = Selection::new(self.series_max, leads);
        for (namespace, numbers) in sums {
            namespaces.offer(Candidate { namespace, numbers, ..Candidate::default() });
        }
        let mut reading = ShardReading { lacks_namespaces, ..ShardReading::default() };
        namespaces.add_to(&mut reading);
        series.add_to(&mut reading);
        reading
    }
}

impl<'a> Selection<'a> {
    const fn new(count_max: usize, leads: bool) -> Self {
        Self { candidates: Vec::new(), count_max, leads, busy_count: 0 }
    }

    fn offer(&mut self, candidate: Candidate<'a>) {
        let is_busy = candidate.numbers.has_traffic();
        self.busy_count += usize::from(is_busy);
        if self.leads {
            self.candidates.push(candidate);
        } else if is_busy {
            let numbers = Numbers { depths: [0; 3], ..candidate.numbers };
            self.candidates.push(Candidate { numbers, ..candidate });
        }
        if self.candidates.len() > 4 * self.count_max {
            keep_heaviest(&mut self.candidates, self.count_max);
        }
    }

    fn add_to(mut self, reading: &mut ShardReading) {
        keep_heaviest(&mut self.candidates, self.count_max);
        let busy_count = self.candidates.iter().filter(|each| each.numbers.has_traffic()).count();
        reading.lacks_traffic |= busy_count < self.busy_count;
        reading.series.extend(self.candidates.into_iter().map(SeriesReading::from));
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
        shard.traffic_mut().start_counting(1);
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
        let mut read = |term, at_s| {
            let reading = reader.update(&shard, &commits, 20, term, Duration::from_secs(at_s));
            let lines = reading.iter().flat_map(|reading| &reading.series).map(|series| {
                let SeriesName { namespace, queue, group } = series.name.as_ref().unwrap();
                format!("{namespace}/{queue}/{group} {} {}", series.rates[0], series.depths[1])
            });
            let mut lines: Vec<_> = lines.collect();
            lines.sort();
            lines
        };
        assert_eq!(read(1, 10), ["shop// 210 2107", "shop/20/ 20 207", "shop/20/g 20 200"]);
        let idle = ["shop// 0 2107", "shop/20/ 0 207", "shop/20/g 0 200"];
        assert_eq!(read(1, 20), idle);
        assert!(read(0, 30).is_empty());
        assert_eq!(read(3, 40), idle);
    }

    #[test]
    fn a_deposed_leader_reports_its_share_of_the_step_once() {
        let (shard, commits) = (shard(), ReadersByQueue::new());
        let leader = || ShardReader { series_max: 2, term: 3, started_at_ms: 1, ..ShardReader::default() };
        let mut reader = leader();
        let reading = reader.update(&shard, &commits, 20, 0, Duration::from_secs(4)).unwrap();
        assert_eq!((reading.term_before, reading.term, reading.has_begun_term), (3, 0, false));
        assert_eq!(reading.series[0].rates, [210.0, 0.0, 0.0, 0.0]);
        assert!(reading.lacks_traffic && reading.series.len() == 3);
        assert_eq!(reader.update(&shard, &commits, 21, 0, Duration::from_secs(10)), None);
        assert_eq!(leader().update(&shard, &commits, 20, 0, Duration::from_secs(30)), None, "it was frozen");
        assert_eq!(
            leader().update(&Shard::new(), &commits, 20, 0, Duration::from_secs(10)),
            None,
            "a snapshot"
        );
    }
}
