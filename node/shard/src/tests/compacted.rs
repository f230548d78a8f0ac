//! Tests delivery from a queue whose waiting or unacked messages are dropped by compaction.

use skein_node_core::{
    broker::{
        BlockSpan, Command, Compaction, EntryMeta, MessageMeta, Position, Properties, QueueChange, Retention,
        Return, ReturnKind, Settings, Shard,
    },
    dispatch::{ConsumerId, Credit, Dispatcher, GroupKey, Now},
    offsets::OffsetRange,
};
use skein_proto::ids::{GroupId, Offset, QueueId};

use super::super::{apply_events::apply_event, stored::StoredMessages};

const QUEUE: QueueId = QueueId::new(1);
const KEY: GroupKey = GroupKey { queue: QUEUE, group: GroupId::new(1) };
const CONSUMER: ConsumerId = ConsumerId::new(1);

struct Leader(Shard, Dispatcher);

impl Leader {
    /// Starts with five messages of one key, and a consumer with credit for this many.
    fn new(order_by_key: bool, messages: u32) -> Self {
        let compaction = Some(Compaction { tombstone_ms: 0, min_lag_ms: 0 });
        let settings =
            Settings { retention: Retention::Limits, compaction, order_by_key, ..Settings::default() };
        let mut leader = Self(Shard::new(), Dispatcher::new());
        leader.0.observe(true);
        leader.apply(Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 1 });
        let (name, filter) = ("a".into(), Vec::new());
        leader.apply(Command::CreateGroup { queue: QUEUE, name, start: Position::First, filter });
        leader.1.add_consumer(KEY, CONSUMER, Credit { messages, bytes: 1 << 20 }, 0).unwrap();
        let properties = Properties { key_slot: 1, ..Properties::default() };
        let message = |place| MessageMeta { place, length: 1, properties, delay_ms: 0, id: None };
        let (block, messages) = (BlockSpan { position: 1, length: 5 }, (0..5).map(message).collect());
        leader.apply(Command::PublishEach {
            queue: QUEUE,
            producer: None,
            block,
            messages,
            routed: None,
            partitions: 0,
        });
        leader
    }

    fn apply(&mut self, command: Command) {
        self.0.apply_entry(EntryMeta { index: 1, leader_time_ms: 1, replicated_index: 0 }, &[command]);
        for event in self.0.take_events() {
            apply_event(&mut self.1, &self.0, &event);
        }
    }

    fn compact(&mut self, dead: Vec<OffsetRange>) {
        let change = QueueChange::Compact { dead, cleaned_below: Offset::new(5) };
        self.apply(Command::Change { queue: QUEUE, change });
    }

    fn deliver(&mut self) -> Vec<u64> {
        let mut deliveries = Vec::new();
        self.1.poll(Now { wall_ms: 1, steady_ms: 1 }, &StoredMessages(&self.0), &mut deliveries);
        deliveries.iter().flat_map(|delivery| delivery.first.get()..delivery.end().get()).collect()
    }
}

const fn range(first: u64, count: u64) -> OffsetRange {
    OffsetRange::new(Offset::new(first), count)
}

#[test]
fn dropped_messages_are_skipped_and_their_leases_can_still_be_settled() {
    let mut leader = Leader::new(false, 2);
    assert_eq!(leader.deliver(), [0, 1]);
    leader.compact(vec![range(0, 2), range(3, 1)]);
    assert!(leader.1.ack_at(CONSUMER, range(0, 2), 1).iter().all(|(_, result)| result.is_ok()));
    assert_eq!(leader.deliver(), [2, 4]);
}

#[test]
fn a_message_waits_for_the_one_that_it_has_replaced_while_a_consumer_holds_that() {
    for is_acked in [true, false] {
        let mut leader = Leader::new(true, 9);
        assert_eq!(leader.deliver(), [0]);
        leader.compact(vec![range(0, 4)]);
        assert!(leader.deliver().is_empty());
        if is_acked {
            leader.1.ack_at(CONSUMER, range(0, 1), 1);
        } else {
            leader.1.nack_at(CONSUMER, range(0, 1), 1);
            let returns = vec![Return { range: range(0, 1), attempt: 1, kind: ReturnKind::AT_ONCE }];
            let (group, acks, expired) = (KEY.group, Vec::new(), Vec::new());
            leader.apply(Command::Settle { queue: QUEUE, group, acks, returns, expired, seek_count: 0 });
        }
        assert_eq!(leader.deliver(), [4]);
    }
}
