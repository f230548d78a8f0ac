//! Stores one frame of the cluster's numbers for each step of the last hour.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use skein_node_peer::forward::{NodeReadingResponse, SeriesName, SeriesReading};
use skein_proto::schema::node::{HistoryPoint, TrafficRates};

use super::{SPAN_MS, STEP_MS};

/// The most series of a frame. At 56 bytes each, an hour takes at most 10 MiB.
const ROWS_MAX: usize = 512;

/// A rate weighs as much as the backlog that it would build in this many seconds.
const RATE_WEIGHT: f32 = 600.0;

#[derive(Default)]
pub(super) struct Frames {
    /// Oldest first.
    frames: VecDeque<Frame>,
    /// Rows have hashes for names, so that short-lived queues cost no more than others. The key is random: nobody can
    /// choose a name that shows another's numbers.
    hasher: RandomState,
}

struct Frame {
    at_ms: u64,
    has_all_shards: bool,
    /// Sorted by key. Equal frames in a row, as in an idle cluster, share them.
    rows: Arc<[Row]>,
}

#[derive(Default, PartialEq)]
struct Row {
    key: u64,
    numbers: Numbers,
    is_partial: bool,
}

/// The numbers of a [`SeriesReading`].
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Numbers {
    pub(super) rates: [f32; 4],
    pub(super) depths: [u64; 3],
}

impl Frames {
    /// Adds up the readings of all nodes that answered, and keeps the heaviest series.
    pub(super) fn record(&mut self, at_ms: u64, shard_count: u32, readings: &[NodeReadingResponse]) {
        // While a lead moves, two nodes may report the same shard or Kafka group.
        let shards: BTreeMap<_, _> =
            readings.iter().flat_map(|node| &node.shards).map(|shard| (shard.shard_id, shard)).collect();
        let kafka_groups: BTreeMap<_, _> = readings
            .iter()
            .flat_map(|node| &node.kafka_groups)
            .map(|group| (self.key(group.name.as_ref()), group))
            .collect();
        let has_all_shards = (1..=shard_count).all(|shard| shards.contains_key(&shard));
        let has_whole_sums = has_all_shards && shards.values().all(|shard| !shard.lacks_namespaces);
        let mut series: BTreeMap<u64, Vec<&SeriesReading>> = BTreeMap::new();
        for share in shards.values().flat_map(|shard| &shard.series).chain(kafka_groups.into_values()) {
            series.entry(self.key(share.name.as_ref())).or_default().push(share);
        }
        let mut rows: Vec<_> =
            series.iter().map(|(key, shares)| Row::sum(*key, shares, has_whole_sums)).collect();
        rows.sort_by_key(|row| Reverse(row.numbers.weight()));
        rows.truncate(ROWS_MAX);
        rows.sort_by_key(|row| row.key);
        // Later frames exist if the clock was set back.
        self.frames.retain(|frame| frame.at_ms < at_ms && at_ms - frame.at_ms < SPAN_MS);
        let same = self.frames.back().filter(|last| *last.rows == *rows);
        let rows = same.map_or_else(|| rows.into(), |last| Arc::clone(&last.rows));
        self.frames.push_back(Frame { at_ms, has_all_shards, rows });
    }

    pub(super) fn points(&self, series: &SeriesName, after_ms: u64) -> Vec<HistoryPoint> {
        let key = self.key(Some(series));
        let point = |Frame { at_ms, rows, .. }: &Frame| {
            Some(rows[rows.binary_search_by_key(&key, |row| row.key).ok()?].point(*at_ms))
        };
        self.frames.iter().filter(|frame| frame.at_ms > after_ms).filter_map(point).collect()
    }

    /// Whether another node may know more about the steps after `after_ms`.
    pub(super) fn has_gaps(&self, after_ms: u64, now_ms: u64) -> bool {
        let whole = self.frames.iter().filter(|frame| frame.at_ms > after_ms && frame.has_all_shards);
        (whole.count() as u64) < (now_ms / STEP_MS).saturating_sub(after_ms / STEP_MS)
    }

    fn key(&self, series: Option<&SeriesName>) -> u64 {
        self.hasher.hash_one(series)
    }
}

impl Row {
    fn sum(key: u64, shares: &[&SeriesReading], has_whole_sums: bool) -> Self {
        let mut row = Self { key, ..Self::default() };
        for share in shares {
            let is_namespace =
                share.name.as_ref().is_some_and(|name| name.queue.is_empty() && name.group.is_empty());
            row.numbers.add(&share.rates, &share.depths);
            row.is_partial |= shares.len() < share.partitions as usize || (is_namespace && !has_whole_sums);
        }
        row
    }

    fn point(&self, at_ms: u64) -> HistoryPoint {
        let [published, delivered, acked, dropped] = self.numbers.rates.map(f64::from);
        let [messages, unacked_messages, parked_messages] = self.numbers.depths;
        let rates = Some(TrafficRates { published, delivered, acked, dropped });
        HistoryPoint { at_ms, rates, messages, unacked_messages, parked_messages, partial: self.is_partial }
    }
}

impl Numbers {
    pub(super) fn add(&mut self, rates: &[f32], depths: &[u64]) {
        self.rates.iter_mut().zip(rates).for_each(|(sum, rate)| *sum += rate);
        self.depths.iter_mut().zip(depths).for_each(|(sum, depth)| *sum = sum.saturating_add(*depth));
    }

    /// Decides which series are kept. Messages that are merely stored only break ties: retention keeps many.
    pub(super) fn weight(&self) -> (u64, u64) {
        let [stored, unacked, parked] = self.depths;
        let traffic = (self.rates.iter().sum::<f32>() * RATE_WEIGHT) as u64;
        (traffic.saturating_add(unacked).saturating_add(parked), stored)
    }
}

/// Adds another node's points where these have none, or only a partial one.
pub(super) fn fill_gaps(points: &mut Vec<HistoryPoint>, others: Vec<HistoryPoint>) {
    points.extend(others);
    points.sort_by_key(|point| (point.at_ms, point.partial));
    points.dedup_by_key(|point| point.at_ms);
}

#[cfg(test)]
mod tests {
    use skein_node_peer::forward::ShardReading;

    use super::*;

    fn name(queue: &str) -> SeriesName {
        SeriesName { namespace: "shop".to_owned(), queue: queue.to_owned(), group: String::new() }
    }

    fn share(queue: &str, unacked: u64, partitions: u32) -> SeriesReading {
        SeriesReading { name: Some(name(queue)), rates: Vec::new(), depths: vec![0, unacked], partitions }
    }

    fn node(shard_id: u32, series: Vec<SeriesReading>) -> NodeReadingResponse {
        let shards = vec![ShardReading { shard_id, series, lacks_namespaces: false }];
        NodeReadingResponse { shards, kafka_groups: Vec::new() }
    }

    #[test]
    fn shards_are_added_once_and_another_node_fills_what_a_restarted_one_lacks() {
        let shard = |id| node(id, vec![share("", 5, 0), share("parts", 5, 2)]);
        let (mut old, mut restarted) = (Frames::default(), Frames::default());
        (1..=2).for_each(|step| old.record(step * STEP_MS, 2, &[shard(1), shard(2), shard(2)]));
        (2..=3).for_each(|step| restarted.record(step * STEP_MS, 2, &[shard(1)]));
        assert!(restarted.has_gaps(STEP_MS, 2 * STEP_MS) && !old.has_gaps(0, 2 * STEP_MS));
        for series in [name(""), name("parts")] {
            let mut points = restarted.points(&series, 0);
            fill_gaps(&mut points, old.points(&series, 0));
            let seen: Vec<_> = points.iter().map(|point| (point.unacked_messages, point.partial)).collect();
            assert_eq!(seen, [(10, false), (10, false), (5, true)]);
        }
        assert_eq!(old.points(&SeriesName { namespace: "other".to_owned(), ..name("parts") }, 0), []);
    }

    #[test]
    fn only_an_hour_of_the_heaviest_series_is_kept_and_idle_frames_share_their_memory() {
        let mut frames = Frames::default();
        let busy = SeriesReading { rates: vec![2.0], ..share("busy", 0, 0) };
        let readings =
            [node(1, (0..600).map(|depth| share(&depth.to_string(), depth, 0)).chain([busy]).collect())];
        (1..=370).for_each(|step| frames.record(step * STEP_MS, 1, &readings));
        assert_eq!(["busy", "89", "88"].map(|queue| frames.points(&name(queue), 0).len()), [360, 360, 0]);
        assert_eq!(Arc::strong_count(&frames.frames[0].rows), 360);
        assert!(360 * ROWS_MAX * size_of::<Row>() <= 10 << 20);
        frames.record(12 * STEP_MS, 1, &readings);
        assert_eq!(frames.frames.len(), 2, "the clock was set back");
    }
}
