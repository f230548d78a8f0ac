//! Stores one frame of the cluster's numbers for each step of the last hour.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use skein_node_peer::forward::{
    CopyFramesRequest, HistoryFrame, HistoryRow, LastReadingRequest, NodeReadingResponse, SeriesName,
    SeriesReading,
};
use skein_proto::{
    limits::CLUSTER_NODES_MAX,
    schema::node::{HistoryPoint, TrafficRates},
};

use super::{SPAN_MS, STEP_MS, shard_step::ShardStep};

const FRAMES_MAX: usize = (SPAN_MS / STEP_MS) as usize;

/// The most frames of one answer to another node: about 400 KiB.
const COPIED_FRAMES_MAX: usize = 16;

/// The calls that it takes to copy an hour.
pub(super) const COPY_CALLS_MAX: usize = FRAMES_MAX.div_ceil(COPIED_FRAMES_MAX);

/// The most last readings that wait for their step: enough for each node to stop twice.
const LAST_READINGS_MAX: usize = 2 * CLUSTER_NODES_MAX;

/// The most series of a frame. At 56 bytes each, an hour takes at most 10 MiB.
const ROWS_MAX: usize = 512;

/// A rate weighs as much as the backlog that it would build in this many seconds.
const RATE_WEIGHT: f32 = 600.0;

/// Rows have hashes for names, so that short-lived queues cost no more than others. All nodes use the same hash, which
/// is so long that nobody can choose a name that shows another's numbers.
type Key = [u8; 15];

#[derive(Default)]
pub(super) struct Frames {
    /// Oldest first.
    frames: VecDeque<Frame>,
    last_readings: VecDeque<LastReadingRequest>,
}

struct Frame {
    at_ms: u64,
    /// Whether every leader of every shard has reported.
    is_whole: bool,
    /// Sorted by key. Equal frames in a row, as in an idle cluster, share them.
    rows: Arc<[Row]>,
}

#[derive(Default, PartialEq)]
struct Row {
    key: Key,
    numbers: Numbers,
    is_partial: bool,
}

/// What the nodes have reported of one series.
#[derive(Default)]
struct Shares<'a> {
    of_leaders: Vec<&'a SeriesReading>,
    of_others: Vec<&'a SeriesReading>,
    lacks_traffic: bool,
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
        let due = self.last_readings.iter().filter(|last| last.at_ms == at_ms);
        let of_stopped: Vec<_> = due.flat_map(|last| last.unled_shards.clone()).collect();
        self.last_readings.retain(|last| last.at_ms > at_ms);
        let shards = ShardStep::by_shard(readings, &of_stopped);
        let has_all_shards = (1..=shard_count).all(|shard| shards.contains_key(&shard));
        let has_whole_sums = has_all_shards && shards.values().all(|shard| !shard.leader.lacks_namespaces);
        let mut series = BTreeMap::new();
        for shard in shards.values() {
            add_shares(&mut series, shard);
        }
        // While a lead moves, two nodes may report the same Kafka group.
        for group in readings.iter().flat_map(|node| &node.kafka_groups) {
            series
                .insert(key_of(group.name.as_ref()), Shares { of_leaders: vec![group], ..Shares::default() });
        }
        // Without a leader's share, the depths are unknown.
        series.retain(|_, shares| !shares.of_leaders.is_empty());
        let mut rows: Vec<_> =
            series.iter().map(|(key, shares)| Row::sum(*key, shares, has_whole_sums)).collect();
        rows.sort_by_key(|row| Reverse(row.numbers.weight()));
        // Later frames exist if the clock was set back.
        self.frames.retain(|frame| frame.at_ms < at_ms && at_ms - frame.at_ms < SPAN_MS);
        self.insert(at_ms, has_all_shards && shards.values().all(ShardStep::has_all_terms), rows);
    }

    pub(super) fn keep_last_reading(&mut self, reading: LastReadingRequest) {
        self.last_readings.push_front(reading);
        self.last_readings.truncate(LAST_READINGS_MAX);
    }

    pub(super) fn points(&self, series: &SeriesName, after_ms: u64) -> Vec<HistoryPoint> {
        let key = key_of(Some(series));
        let point = |Frame { at_ms, rows, .. }: &Frame| {
            Some(rows[rows.binary_search_by_key(&key, |row| row.key).ok()?].point(*at_ms))
        };
        self.frames.iter().filter(|frame| frame.at_ms > after_ms).filter_map(point).collect()
    }

    /// Whether another node may know more about the steps after `after_ms`.
    pub(super) fn has_gaps(&self, after_ms: u64, now_ms: u64) -> bool {
        let whole = self.frames.iter().filter(|frame| frame.at_ms > after_ms && frame.is_whole);
        (whole.count() as u64) < (now_ms / STEP_MS).saturating_sub(after_ms / STEP_MS)
    }

    /// Returns the steps of the last hour of which another node may have a better frame.
    pub(super) fn gaps(&self, now_ms: u64) -> CopyFramesRequest {
        let mut gaps = CopyFramesRequest::default();
        for at_ms in (0..=now_ms / STEP_MS).rev().take(FRAMES_MAX).map(|step| step * STEP_MS) {
            match self.position(at_ms) {
                Ok(at) if self.frames[at].is_whole => {}
                Ok(_) => gaps.partial_at_ms.push(at_ms),
                Err(_) => gaps.missing_at_ms.push(at_ms),
            }
        }
        gaps
    }

    /// Returns the newest frames that fill another node's gaps.
    pub(super) fn export(&self, gaps: &CopyFramesRequest) -> Vec<HistoryFrame> {
        let useful = self.frames.iter().rev().filter(|frame| {
            gaps.missing_at_ms.contains(&frame.at_ms)
                || (frame.is_whole && gaps.partial_at_ms.contains(&frame.at_ms))
        });
        let export = |frame: &Frame| HistoryFrame {
            at_ms: frame.at_ms,
            is_whole: frame.is_whole,
            rows: frame.rows.iter().map(Row::export).collect(),
        };
        useful.take(COPIED_FRAMES_MAX).map(export).collect()
    }

    pub(super) fn import(&mut self, frames: &[HistoryFrame]) {
        for frame in frames {
            self.insert(frame.at_ms, frame.is_whole, frame.rows.iter().filter_map(Row::import).collect());
        }
    }

    /// Makes a frame of the first rows, unless the step has a whole one.
    fn insert(&mut self, at_ms: u64, is_whole: bool, mut rows: Vec<Row>) {
        rows.truncate(ROWS_MAX);
        rows.sort_by_key(|row| row.key);
        let position = self.position(at_ms);
        let (Ok(at) | Err(at)) = position;
        let same = self.frames.iter().skip(at.saturating_sub(1)).take(2).find(|near| *near.rows == *rows);
        let rows = same.map_or_else(|| rows.into(), |near| Arc::clone(&near.rows));
        let frame = Frame { at_ms, is_whole, rows };
        if position.is_err() {
            self.frames.insert(at, frame);
        } else if !self.frames[at].is_whole {
            self.frames[at] = frame;
        }
        if self.frames.len() > FRAMES_MAX {
            self.frames.pop_front();
        }
    }

    fn position(&self, at_ms: u64) -> Result<usize, usize> {
        self.frames.binary_search_by_key(&at_ms, |frame| frame.at_ms)
    }
}

fn add_shares<'a>(series: &mut BTreeMap<Key, Shares<'a>>, shard: &ShardStep<'a>) {
    // The series of each earlier leader that had too many to report.
    let mut truncated: Vec<BTreeSet<Key>> = Vec::new();
    for &other in &shard.others {
        let mut keys = BTreeSet::new();
        for share in &other.series {
            let key = key_of(share.name.as_ref());
            series.entry(key).or_default().of_others.push(share);
            keys.insert(key);
        }
        if other.lacks_traffic && (other.term_before > 0 || other.has_begun_term) {
            truncated.push(keys);
        }
    }
    let has_all_terms = shard.has_all_terms();
    for share in &shard.leader.series {
        let key = key_of(share.name.as_ref());
        let shares = series.entry(key).or_default();
        shares.of_leaders.push(share);
        shares.lacks_traffic |= !has_all_terms || truncated.iter().any(|keys| !keys.contains(&key));
    }
}

fn key_of(series: Option<&SeriesName>) -> Key {
    let hash = Sha256::digest(series.map(SeriesName::encode_to_vec).unwrap_or_default());
    std::array::from_fn(|at| hash[at])
}

impl Row {
    fn sum(key: Key, shares: &Shares<'_>, has_whole_sums: bool) -> Self {
        let mut row = Self { key, is_partial: shares.lacks_traffic, ..Self::default() };
        for share in &shares.of_others {
            row.numbers.add(&share.rates, &[]);
        }
        for share in &shares.of_leaders {
            let is_namespace =
                share.name.as_ref().is_some_and(|name| name.queue.is_empty() && name.group.is_empty());
            row.numbers.add(&share.rates, &share.depths);
            row.is_partial |=
                shares.of_leaders.len() < share.partitions as usize || (is_namespace && !has_whole_sums);
        }
        row
    }

    fn export(&self) -> HistoryRow {
        HistoryRow {
            key: self.key.to_vec().into(),
            rates: self.numbers.rates.into(),
            depths: self.numbers.depths.into(),
            is_partial: self.is_partial,
        }
    }

    fn import(row: &HistoryRow) -> Option<Self> {
        let mut numbers = Numbers::default();
        numbers.add(&row.rates, &row.depths);
        Some(Self { key: Key::try_from(&row.key[..]).ok()?, numbers, is_partial: row.is_partial })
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

    pub(super) fn has_traffic(&self) -> bool {
        self.rates.iter().any(|rate| *rate > 0.0)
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
        let shards = vec![ShardReading { shard_id, series, ..ShardReading::default() }];
        NodeReadingResponse { shards, ..NodeReadingResponse::default() }
    }

    /// A reading of shard 1, where `orders` has as many unacked messages as the term says.
    fn led(term_before: u64, term: u64, published: f32) -> ShardReading {
        let series = vec![SeriesReading { rates: vec![published], ..share("orders", term, 0) }];
        let has_begun_term = term > term_before;
        ShardReading { shard_id: 1, series, term, term_before, has_begun_term, ..ShardReading::default() }
    }

    /// Records a step, and returns the rate and depth of `orders` unless they are partial.
    fn record(frames: &mut Frames, step: u64, readings: Vec<ShardReading>) -> Option<(f64, u64)> {
        let (shards, unled_shards) = readings.into_iter().partition(|reading| reading.term > 0);
        frames.record(
            step * STEP_MS,
            1,
            &[NodeReadingResponse { shards, unled_shards, kafka_groups: Vec::new() }],
        );
        let point =
            frames.points(&name("orders"), step * STEP_MS - 1).pop().filter(|point| !point.partial)?;
        Some((point.rates?.published, point.unacked_messages))
    }

    /// Returns the number of answers that had frames.
    fn copy(from: &Frames, to: &mut Frames, step: u64) -> usize {
        for count in 0..FRAMES_MAX {
            let frames = from.export(&to.gaps(step * STEP_MS));
            if frames.is_empty() {
                return count;
            }
            to.import(&frames);
        }
        panic!("the copying does not end");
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

    #[test]
    fn a_step_has_the_traffic_of_all_its_leaders_or_is_partial() {
        let between = ShardReading { has_begun_term: true, ..led(0, 0, 15.0) };
        let truncated = ShardReading { lacks_traffic: true, ..led(3, 0, 40.0) };
        let left_out = ShardReading { series: Vec::new(), ..truncated.clone() };
        for (case, readings, expected) in [
            ("one leader", vec![led(3, 3, 50.0)], Some((50.0, 3))),
            ("a handover", vec![led(3, 0, 40.0), led(0, 4, 10.0)], Some((50.0, 4))),
            ("both say that they lead", vec![led(0, 4, 1.0), led(3, 3, 49.0)], Some((50.0, 4))),
            ("there and back", vec![led(3, 5, 35.0), between], Some((50.0, 5))),
            ("among the busiest", vec![truncated, led(0, 4, 10.0)], Some((50.0, 4))),
            ("not among the busiest", vec![left_out, led(0, 4, 10.0)], None),
            ("the first leader died", vec![led(0, 4, 10.0)], None),
            ("the second leader died", vec![led(3, 0, 25.0), led(0, 5, 10.0)], None),
            ("no leader yet", vec![led(3, 0, 40.0)], None),
        ] {
            assert_eq!(record(&mut Frames::default(), 1, readings), expected, "{case}");
        }
    }

    #[test]
    fn the_last_reading_of_a_stopped_node_counts_in_its_step_only() {
        let mut frames = Frames::default();
        frames.keep_last_reading(LastReadingRequest {
            at_ms: 2 * STEP_MS,
            unled_shards: vec![led(3, 0, 40.0)],
        });
        assert_eq!(record(&mut frames, 1, vec![led(3, 3, 50.0)]), Some((50.0, 3)));
        assert_eq!(record(&mut frames, 2, vec![led(0, 4, 10.0)]), Some((50.0, 4)));
        assert_eq!(record(&mut frames, 3, vec![led(4, 4, 50.0)]), Some((50.0, 4)));
        assert!(frames.last_readings.is_empty());
    }

    #[test]
    fn a_restarted_node_copies_the_hour_once_and_whole_frames_replace_partial_ones() {
        let (mut old, mut restarted) = (Frames::default(), Frames::default());
        for step in 1..=400 {
            record(&mut old, step, vec![led(if step == 100 { 0 } else { 3 }, 3, 50.0)]);
        }
        record(&mut restarted, 400, vec![led(0, 3, 10.0)]);
        assert_eq!(copy(&restarted, &mut old, 400), 0);
        assert_eq!(copy(&old, &mut restarted, 400), COPY_CALLS_MAX);
        assert_eq!(restarted.points(&name("orders"), 0), old.points(&name("orders"), 0));
        assert_eq!(restarted.gaps(400 * STEP_MS).partial_at_ms, [100 * STEP_MS]);
        assert_eq!(Arc::strong_count(&restarted.frames[359].rows), 359, "all but the partial one");
    }
}
