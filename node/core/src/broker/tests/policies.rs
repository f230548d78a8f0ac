//! Tests what a declared queue's arguments and policies do to the messages that it has.

use bytes::Bytes;
use prost::Message as _;
use skein_proto::{
    arguments::StreamLimits,
    broker::{Arguments, Value, value::Kind},
    features::FeatureLevel,
};

use super::*;
use crate::broker::{Queue, QueueDeclaration};

const QUEUE: QueueId = QueueId::new(1);

/// A shard with one queue, which is restored from its checkpoint before each entry.
#[derive(Default)]
struct Core {
    saved: CheckpointedShard,
    index: u64,
    time_ms: u64,
}

impl Core {
    fn new(level: FeatureLevel, settings: Settings) -> Self {
        let mut core = Self::default();
        core.apply(Command::RaiseFeatureLevel { level });
        core.open(settings);
        core
    }

    fn apply(&mut self, command: Command) {
        self.saved.restart();
        self.index += 1;
        apply_one(&mut self.saved.shard, self.index, self.time_ms, command);
    }

    fn open(&mut self, settings: Settings) {
        self.apply(Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: self.index });
    }

    /// Publishes a message of 100 bytes, a second after the last one.
    fn publish(&mut self) {
        self.time_ms += 1_000;
        let (block, runs) = (BlockSpan { position: 0, length: 100 }, Vec::new());
        self.apply(Command::Publish { queue: QUEUE, producer: None, count: 1, block, runs, partitions: 0 });
    }

    /// Lets the leader trim at a time, and returns the first offset.
    fn first_at(&mut self, time_ms: u64) -> u64 {
        self.time_ms = time_ms;
        if self.saved.shard.trims_due(time_ms).next().is_some() {
            self.apply(Command::Trim { queue: QUEUE });
        }
        assert_eq!(self.saved.shard.trims_due(time_ms).next(), None);
        self.queue().first_offset().get()
    }

    fn expiries(&self) -> Vec<Option<u64>> {
        self.queue().waiting(Offset::ZERO).map(|part| part.expires_at_ms).collect()
    }

    fn queue(&self) -> &Queue {
        self.saved.shard.queue(QUEUE).unwrap()
    }
}

fn encoded(values: impl IntoIterator<Item = (&'static str, Kind)>) -> Bytes {
    let values = values.into_iter().map(|(key, kind)| (key.to_owned(), Value { kind: Some(kind) }));
    Arguments { values: values.collect() }.encode_to_vec().into()
}

fn with_ttl_policy(ttl_ms: Option<u64>) -> Settings {
    let policy = encoded(ttl_ms.map(|ttl_ms| ("message-ttl", Kind::Integer(ttl_ms.cast_signed()))));
    let declaration = Some(QueueDeclaration { policy, ..QueueDeclaration::default() });
    Settings { message_ttl_ms: ttl_ms, declaration, ..Settings::default() }
}

fn stream(limit: (&'static str, Kind), segment_bytes: Option<i64>) -> Settings {
    let arguments = encoded([("x-queue-type", Kind::Text("stream".into())), limit]);
    let policy = encoded(segment_bytes.map(|bytes| ("stream-max-segment-size-bytes", Kind::Integer(bytes))));
    let StreamLimits { max_age_ms, max_bytes, .. } = StreamLimits::of(&arguments, &policy).unwrap();
    Settings {
        retention: Retention::Limits,
        overflow: Overflow::DropOldest,
        max_age_ms,
        max_bytes,
        declaration: Some(QueueDeclaration { arguments, policy, ..QueueDeclaration::default() }),
        ..Settings::default()
    }
}

/// Publishes a message under each of these policies.
fn under_policies(level: FeatureLevel, ttls_ms: &[Option<u64>]) -> Core {
    let mut core = Core::new(level, with_ttl_policy(None));
    for ttl_ms in ttls_ms {
        core.open(with_ttl_policy(*ttl_ms));
        core.publish();
    }
    core
}

#[test]
fn a_message_keeps_the_time_to_live_of_the_policy_that_it_was_published_under() {
    let policies = [None, Some(50), Some(9_000), None];
    let mut core = under_policies(FeatureLevel::EARLIER_TTLS, &policies);
    assert_eq!(core.expiries(), [None, Some(2_050), Some(12_000), None]);
    assert!(!core.queue().is_ordinary());

    core.open(Settings { lease_ms: 1, ..with_ttl_policy(None) });
    assert_eq!(core.expiries(), [None, Some(2_050), Some(12_000), None], "other settings change nothing");
    core.open(Settings { message_ttl_ms: Some(7), ..with_ttl_policy(None) });
    assert_eq!(core.expiries(), [1_007, 2_007, 3_007, 4_007].map(Some), "the setting applies to all");

    let older = under_policies(FeatureLevel::STREAMS, &policies[..2]);
    assert_eq!(older.expiries(), [1_050, 2_050].map(Some), "as older nodes apply it");
}

#[test]
fn a_queue_without_groups_expires_its_messages_after_their_policy_is_gone() {
    let mut core = under_policies(FeatureLevel::EARLIER_TTLS, &[Some(5_000), None]);
    core.apply(Command::DeleteGroup { queue: QUEUE, group: GroupId::new(1) });
    assert_eq!([5_999, 6_000, 99_000].map(|time_ms| core.first_at(time_ms)), [0, 1, 1]);
    assert!(core.queue().is_ordinary());
}

#[test]
fn many_changes_of_policy_take_bounded_space_and_expire_nothing_early() {
    let policies: Vec<_> = (0..100).map(|number| (number != 0).then_some(10 + number % 7)).collect();
    let core = under_policies(FeatureLevel::EARLIER_TTLS, &policies);
    let mut late_count = 0;
    for ((second, ttl_ms), at_ms) in (1..).zip(policies).zip(core.expiries()) {
        let due_ms = ttl_ms.map_or(u64::MAX, |ttl_ms| second * 1_000 + ttl_ms);
        assert!(at_ms.unwrap_or(u64::MAX) >= due_ms, "message {second}");
        late_count += usize::from(at_ms.unwrap_or(u64::MAX) > due_ms);
    }
    assert_eq!(late_count, 35, "the oldest 36 share one entry, of which the first had no time to live");
}

#[test]
fn the_declared_limits_of_a_stream_spare_its_active_segment() {
    let first = |level, settings| {
        let mut core = Core::new(level, settings);
        (0..10).for_each(|_| core.publish());
        [10_000, 99_000].map(|time_ms| core.first_at(time_ms))
    };
    let (bytes, age) =
        (|| ("x-max-length-bytes", Kind::Integer(250)), || ("x-max-age", Kind::Text("3s".into())));
    for (settings, expected) in [
        (stream(bytes(), None), [0, 0]),
        (stream(bytes(), Some(600)), [4, 4]),
        (stream(bytes(), Some(0)), [7, 7]),
        (Settings { max_bytes: Some(200), ..stream(bytes(), None) }, [8, 8]),
        (stream(age(), None), [0, 0]),
        (stream(age(), Some(200)), [7, 8]),
        (Settings { max_age_ms: Some(2_000), ..stream(age(), None) }, [8, 10]),
    ] {
        assert_eq!(first(FeatureLevel::STREAM_SEGMENTS, settings.clone()), expected, "{settings:?}");
    }
    assert_eq!(first(FeatureLevel::STREAMS, stream(bytes(), None)), [8, 8], "as older nodes apply it");
    assert_eq!(first(FeatureLevel::STREAMS, stream(age(), None)), [7, 10], "as older nodes apply it");
}
