//! The delivery task on a real shard, with a clock that the test sets.

use std::sync::Mutex;

use skein_node_core::{
    broker::{
        CatalogCommand, MessageMeta, NodeAddresses, NodeCommand, Outcome, Overflow, Properties,
        QueueDeclaration, Settings,
    },
    offsets::OffsetRuns,
};
use skein_node_env::clock::TimeSource as _;
use skein_node_raft::{
    CommandOutcome, ProposedCommand,
    testing::{IsolatedNode, QUEUE, SetTime},
};
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NodeId},
};
use tokio::{task::JoinHandle, time};

use super::*;
use crate::{
    Annotate, DeadLetterBatch, FilterPredicate, InternalClientError, LeaderSubscription, ReadyError,
    ReportedErrors, RetireIf, SettleItem, SettleKind,
};

const KEY: GroupKey = GroupKey { queue: QUEUE, group: GroupId::new(1) };
const GRACE: Duration = Duration::from_secs(2);
const SOON: Duration = Duration::from_secs(30);

const PREFETCHING: ConsumerOptions =
    ConsumerOptions { exclusive: false, polls: false, counts_prefetched: true };
const EXCLUSIVE: ConsumerOptions = ConsumerOptions { exclusive: true, ..PREFETCHING };
const POLLING: ConsumerOptions = ConsumerOptions { polls: true, ..PREFETCHING };
const REQUEUE: SettleKind = SettleKind::Nack { delay_ms: Some(0) };

/// Notes which queues the shard asks the catalog to delete.
#[derive(Default)]
pub(super) struct Catalog {
    deleted: Mutex<Vec<QueueId>>,
}

impl InternalClient for Catalog {
    fn publish(&self, _: String, _: DeadLetterBatch) -> BoxFuture<'static, Result<(), InternalClientError>> {
        unreachable!("the delivery task publishes nothing")
    }

    fn filter(&self, _: &[u8]) -> FilterPredicate {
        unreachable!("the delivery task reads no messages")
    }

    fn is_needed(&self, _: &str) -> bool {
        false
    }

    fn delete(&self, _: String, queue: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>> {
        self.deleted.lock().unwrap().push(queue);
        future::ok(()).boxed()
    }
}

#[test]
fn large_groups_have_longer_to_come_back_up_to_the_whole_grace() {
    let wait_ms = |consumers| millis(rejoin_wait(Duration::from_secs(2), consumers));
    assert_eq!([0, 1_024, 1_025, 20_000, u32::MAX].map(wait_ms), [250, 250, 500, 2_000, 2_000]);
}

/// A node that leads one declared queue.
struct Leader {
    node: IsolatedNode,
    /// The clock of the delivery task. It is far ahead of that of the log, so each time to live is over on arrival.
    time: Arc<SetTime>,
    catalog: Arc<Catalog>,
    delivery: DeliveryHandle,
    task: (oneshot::Sender<()>, JoinHandle<()>),
}

impl Leader {
    async fn of(settings: Settings) -> Self {
        Self::at_level(settings, FeatureLevel::AMQP).await
    }

    async fn at_level(settings: Settings, level: FeatureLevel) -> Self {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        // Acks wait for a moment by the clock of the log.
        let log_time = Arc::clone(&node.time);
        tasks::spawn(async move {
            for ms in 1..u64::MAX {
                log_time.set(Duration::from_millis(ms));
                time::sleep(Duration::from_millis(1)).await;
            }
        });
        let found = NodeCommand::Found { nodes: vec![(NodeId::new(1), NodeAddresses::default())] };
        let raise = NodeCommand::RaiseFeatureLevel { level, nodes: [NodeId::new(1)].into() };
        for command in [found, raise] {
            node.groups
                .catalog()
                .proposals()
                .propose(ProposedCommand::for_catalog(&CatalogCommand::Node(command)))
                .await
                .unwrap();
        }
        let declaration = settings.declaration.clone().or_else(|| Some(QueueDeclaration::default()));
        let settings = Settings { declaration, limits_spare_leased: true, lease_ms: u32::MAX, ..settings };
        let open = Command::OpenQueue { queue: QUEUE, name: "orders".to_owned(), settings, revision: 1 };
        node.group().proposals().propose(ProposedCommand::for_shard(&open)).await.unwrap();
        let time = Arc::new(SetTime::default());
        time.set(Duration::from_secs(3_600));
        Self::start(node, time, Arc::default()).await
    }

    async fn start(node: IsolatedNode, time: Arc<SetTime>, catalog: Arc<Catalog>) -> Self {
        let (depose, deposed) = oneshot::channel();
        let random = Random::seeded(node.group().last_log_index());
        let env = DeliveryEnv { clock: Clock::from_source(time.clone()), random, grace: GRACE };
        let (dead_letters, unused) = (mpsc::unbounded_channel().0, watch::channel(Vec::new()).0);
        let (delivery, task) =
            start(Arc::clone(node.group()), env, 1, catalog.clone(), dead_letters, unused, deposed);
        let leader = Self { node, time, catalog, delivery, task: (depose, task) };
        leader.pass(Duration::ZERO).await;
        leader
    }

    /// Ends the delivery task, and starts another from the replicated state.
    async fn fail_over(self) -> Self {
        self.pass(Duration::ZERO).await;
        let Self { node, time, catalog, task: (depose, task), .. } = self;
        drop(depose);
        task.await.unwrap();
        Self::start(node, time, catalog).await
    }

    /// Lets time pass, and waits for a whole turn after that.
    async fn pass(&self, time: Duration) {
        self.time.set(self.time.monotonic() + time);
        self.delivery.counts(KEY).await;
        self.delivery.counts(KEY).await;
    }

    /// Publishes those of `count` messages with bodies of 4 bytes that fit, and returns how many they are.
    async fn publish(&self, count: u32) -> u32 {
        let message = |place| MessageMeta {
            place,
            length: 10,
            properties: Properties::default(),
            delay_ms: 0,
            id: None,
        };
        let messages: Vec<_> = (0..count).map(message).collect();
        let publish = ProposedCommand::publish_each(
            QUEUE,
            None,
            vec![7; 10 * messages.len()].into(),
            &messages,
            None,
            0,
        );
        match self
            .node
            .group()
            .proposals()
            .propose(publish.fitted(true, vec![4; messages.len()]))
            .await
            .unwrap()
        {
            CommandOutcome::Shard(Outcome::Published { count, .. }) => count,
            refused => panic!("{refused:?}"),
        }
    }

    async fn try_join(
        &self,
        messages: u32,
        options: ConsumerOptions,
        resume: Option<Claim>,
    ) -> Result<LeaderSubscription, JoinError> {
        let mode = JoinMode::ToStay { priority: 0, resume, name: String::new() };
        self.delivery.subscribe_with(KEY, Credit { messages, bytes: u64::MAX }, mode, options).await
    }

    async fn join(&self, messages: u32, options: ConsumerOptions) -> LeaderSubscription {
        self.try_join(messages, options, None).await.unwrap()
    }

    /// Brings back a consumer that holds the messages of a range.
    async fn resume(
        &self,
        before: &LeaderSubscription,
        messages: u32,
        options: ConsumerOptions,
        held: OffsetRange,
    ) -> LeaderSubscription {
        let (before, run) = (before.consumer(), Some(before.run()));
        let claim = Claim { held: vec![held], returned: OffsetRuns::new(), group_consumers: 0, before, run };
        self.try_join(messages, options, Some(claim)).await.unwrap()
    }

    async fn settle(&self, subscription: &LeaderSubscription, range: OffsetRange, kind: SettleKind) {
        let item = SettleItem { consumer: subscription.consumer(), range, kind };
        assert_eq!(self.delivery.settle(KEY, vec![item]).await, Ok(Vec::new()));
    }

    async fn release(&self, subscription: &LeaderSubscription, range: OffsetRange) {
        let releases = vec![(subscription.consumer(), range)];
        let outcome =
            self.delivery.settle_with(KEY, Vec::new(), ReportedErrors::default(), releases, false).await;
        assert_eq!(outcome.await, Ok(Vec::new()));
    }

    async fn drain(&self, subscription: &mut LeaderSubscription) -> Vec<(u64, bool)> {
        time::timeout(SOON, self.delivery.drain(KEY)).await.expect("the group waits on").unwrap();
        taken(subscription)
    }

    async fn cancel(&self, subscription: &LeaderSubscription) {
        self.delivery.cancel_later(subscription.consumer()).await.await.unwrap();
    }

    /// Returns the offset of the message that a poll gets, and how many are left.
    async fn poll(&self, subscription: &mut LeaderSubscription) -> (Option<u64>, u64) {
        let ready = self.delivery.poll_later(subscription.consumer()).await.await.unwrap();
        (taken(subscription).pop().map(|(offset, _)| offset), ready)
    }

    /// Returns the ready messages and the consumers; `None` if the queue is gone.
    async fn counts(&self) -> Option<(u64, u32)> {
        match time::timeout(SOON, self.delivery.ready_counts(QUEUE, false)).await.expect("the queue waits on")
        {
            Ok(counts) => Some((counts.ready_messages, counts.consumers)),
            Err(ReadyError::QueueNotFound) => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Returns the offsets that a consumer is handed by the time that the queue can be counted.
    async fn offsets(&self, subscription: &mut LeaderSubscription) -> Vec<u64> {
        self.counts().await;
        taken(subscription).into_iter().map(|(offset, _)| offset).collect()
    }

    fn is_deleted(&self) -> bool {
        self.catalog.deleted.lock().unwrap().contains(&QUEUE)
    }
}

/// Empties an outbox. Returns each offset, and whether it may have been delivered before.
fn taken(subscription: &mut LeaderSubscription) -> Vec<(u64, bool)> {
    let mut items = Vec::new();
    while subscription.outbox().take_waiting(&mut items) {}
    let each = |item: &OutboxItem| {
        let maybe_redelivered = subscription.maybe_redelivered(item);
        (item.delivery.first.get()..item.delivery.end().get()).map(move |offset| (offset, maybe_redelivered))
    };
    items.iter().flat_map(each).collect()
}

const fn range(first: u64, count: u64) -> OffsetRange {
    OffsetRange::new(Offset::new(first), count)
}

fn auto_delete() -> Settings {
    let declaration = Some(QueueDeclaration { auto_delete: true, ..QueueDeclaration::default() });
    Settings { declaration, ..Settings::default() }
}

#[tokio::test]
async fn counts_polls_and_discards_follow_what_is_confirmed_and_settled() {
    let leader = Leader::of(Settings::default()).await;
    let mut poller = leader.join(0, POLLING).await;
    assert_eq!((leader.poll(&mut poller).await, leader.counts().await), ((None, 0), Some((0, 0))));
    leader.publish(6).await;
    assert_eq!(leader.poll(&mut poller).await, (Some(0), 5));
    let mut consumer = leader.join(1, PREFETCHING).await;
    assert_eq!((leader.offsets(&mut consumer).await, leader.counts().await), (vec![1], Some((4, 1))));

    leader.settle(&consumer, range(1, 1), REQUEUE).await;
    assert_eq!(leader.offsets(&mut consumer).await, [1], "a requeued message keeps its place");
    leader.cancel(&consumer).await;
    assert_eq!(leader.delivery.discard_ready(QUEUE, Offset::new(5)).await, Ok(3));
    leader.settle(&consumer, range(1, 1), REQUEUE).await;
    assert_eq!(leader.counts().await, Some((2, 0)));
    assert_eq!(
        [leader.poll(&mut poller).await, leader.poll(&mut poller).await],
        [(Some(1), 1), (Some(5), 0)]
    );
    assert_eq!(leader.delivery.delivered_total(KEY).await, 5);
    leader.settle(&poller, range(0, 2), SettleKind::Ack).await;
}

#[tokio::test]
async fn the_oldest_ready_messages_are_dropped_and_unacked_ones_are_not() {
    for (max_messages, max_bytes) in [(Some(2), None), (None, Some(11))] {
        let leader = Leader::of(Settings {
            max_messages,
            max_bytes,
            overflow: Overflow::DropOldest,
            ..Settings::default()
        })
        .await;
        let mut poller = leader.join(0, POLLING).await;
        leader.publish(3).await;
        assert_eq!(leader.poll(&mut poller).await, (Some(1), 1));
        leader.publish(2).await;
        assert_eq!(leader.counts().await, Some((2, 0)));
        leader.settle(&poller, range(1, 1), REQUEUE).await;
        assert_eq!(leader.poll(&mut poller).await, (Some(3), 1), "the requeued one was the oldest");
        let leader = leader.fail_over().await;
        let mut poller = leader.resume(&poller, 0, POLLING, range(3, 1)).await;
        assert_eq!(leader.poll(&mut poller).await, (Some(4), 0));
    }
}

#[tokio::test]
async fn what_may_not_wait_reaches_only_a_consumer_that_can_take_it_on_arrival() {
    let no_room = Settings { max_messages: Some(0), overflow: Overflow::DropOldest, ..Settings::default() };
    for settings in [no_room, Settings { message_ttl_ms: Some(1), ..Settings::default() }] {
        let leader = Leader::of(settings).await;
        leader.publish(1).await;
        assert_eq!(leader.counts().await, Some((0, 0)));
        let mut consumer = leader.join(2, PREFETCHING).await;
        leader.publish(3).await;
        assert_eq!((leader.offsets(&mut consumer).await, leader.counts().await), (vec![1, 2], Some((0, 1))));
    }
}

#[tokio::test]
async fn a_queue_that_rejects_publishes_counts_only_what_stays_ready() {
    let leader = Leader::of(Settings { max_messages: Some(2), ..Settings::default() }).await;
    assert_eq!(leader.publish(9).await, 2);
    let mut poller = leader.join(0, POLLING).await;
    leader.poll(&mut poller).await;
    leader.counts().await;
    assert_eq!(leader.publish(9).await, 1);
    let _consumer = leader.join(5, PREFETCHING).await;
    leader.counts().await;
    assert_eq!(leader.publish(9).await, 3 + 2);
    assert_eq!((leader.counts().await, leader.publish(1).await), (Some((2, 1)), 0));
}

#[tokio::test]
async fn only_what_a_consumer_that_stays_away_may_have_had_is_flagged() {
    let leader = Leader::of(Settings::default()).await;
    leader.publish(100).await;
    let mut consumer = leader.join(5, PREFETCHING).await;
    assert_eq!(leader.offsets(&mut consumer).await, [0, 1, 2, 3, 4]);

    let leader = leader.fail_over().await;
    let mut consumer = leader.resume(&consumer, 6, PREFETCHING, range(0, 5)).await;
    leader.counts().await;
    assert_eq!(taken(&mut consumer), [(5, false)], "it has come back");

    let leader = leader.fail_over().await;
    leader.pass(GRACE).await;
    // The next leader must not forget the doubt.
    let leader = leader.fail_over().await;
    let mut next = leader.join(100, PREFETCHING).await;
    leader.counts().await;
    let expected: Vec<_> = (0..100).map(|offset| (offset, offset < 10)).collect();
    assert_eq!(taken(&mut next), expected, "the window was twice the first credit");
}

#[tokio::test]
async fn a_consumer_that_cannot_resume_waits_for_only_a_part_of_the_grace_period() {
    let leader = Leader::of(Settings::default()).await;
    leader.publish(2).await;
    let mut lost = leader.join(5, ConsumerOptions::default()).await;
    assert_eq!(leader.offsets(&mut lost).await, [0, 1]);

    let leader = leader.fail_over().await;
    let mut next = leader.join(5, ConsumerOptions::default()).await;
    assert_eq!(taken(&mut next), []);
    leader.pass(GRACE / 8).await;
    assert_eq!(leader.offsets(&mut next).await, [0, 1]);
}

#[tokio::test]
async fn a_message_that_was_given_up_and_is_gone_is_not_reported_as_acked() {
    let leader = Leader::of(Settings::default()).await;
    leader.publish(2).await;
    let consumer = leader.join(2, PREFETCHING).await;
    leader.settle(&consumer, range(0, 1), SettleKind::Ack).await;
    leader.settle(&consumer, range(1, 1), SettleKind::Reject).await;
    let back = leader.resume(&consumer, 2, PREFETCHING, range(0, 2)).await;
    let ResumedMessages { settled, given_up, .. } = back.resumed();
    assert_eq!([settled, given_up].map(|set| Vec::from_iter(set.iter())), [[range(0, 1)], [range(1, 1)]]);
}

#[tokio::test]
async fn a_consumer_is_replicated_and_has_its_first_messages_when_it_is_answered() {
    let leader = Leader::of(Settings::default()).await;
    leader.publish(3).await;
    let mut consumer = leader.join(2, EXCLUSIVE).await;
    let stored =
        leader.node.group().replica().with_messages(|shard| shard.queue(QUEUE)?.consumer_summary(KEY.group));
    assert!(stored.is_some_and(|stored| stored.is_exclusive && stored.window >= 2), "{stored:?}");
    leader.cancel(&consumer).await;
    assert_eq!(taken(&mut consumer), [(0, false), (1, false)]);
}

#[tokio::test]
async fn an_exclusive_consumer_keeps_its_queue_through_a_failover() {
    let leader = Leader::of(Settings::default()).await;
    let owner = leader.join(1, EXCLUSIVE).await;
    let leader = leader.fail_over().await;
    let (other, _owner) =
        future::join(leader.try_join(1, PREFETCHING, None), leader.resume(&owner, 1, EXCLUSIVE, range(0, 0)))
            .await;
    assert_eq!(other.err(), Some(JoinError::Exclusive));
}

#[tokio::test]
async fn the_active_consumer_stays_active_although_it_comes_back_last() {
    let leader = Leader::of(Settings { single_active_consumer: true, ..Settings::default() }).await;
    let (active, standby) = (leader.join(9, PREFETCHING).await, leader.join(9, PREFETCHING).await);
    let leader = leader.fail_over().await;
    leader.publish(2).await;
    let _standby = leader.resume(&standby, 9, PREFETCHING, range(0, 0)).await;
    let mut active = leader.resume(&active, 9, PREFETCHING, range(0, 0)).await;
    assert_eq!(leader.offsets(&mut active).await, [0, 1]);
}

#[tokio::test]
async fn an_auto_delete_queue_is_gone_when_its_last_consumer_is_told_that_it_is_cancelled() {
    let leader = Leader::of(auto_delete()).await;
    leader.cancel(&leader.join(0, POLLING).await).await;
    let (first, mut second) = (leader.join(1, PREFETCHING).await, leader.join(1, PREFETCHING).await);
    leader.delivery.leave(first.consumer(), Vec::new()).await;
    assert_eq!(leader.counts().await, Some((0, 1)));
    leader.cancel(&second).await;
    assert!(leader.is_deleted());
    assert_eq!(leader.counts().await, None);
    assert_eq!(second.outbox().receive(&mut Vec::new(), 1).now_or_never(), None, "its stream goes on");
}

#[tokio::test]
async fn an_auto_delete_queue_waits_for_a_consumer_that_was_lost() {
    for with_leader in [false, true] {
        let mut leader = Leader::of(auto_delete()).await;
        let consumer = leader.join(1, PREFETCHING).await;
        if with_leader {
            leader = leader.fail_over().await;
        }
        drop(consumer);
        leader.pass(Duration::ZERO).await;
        leader.pass(Duration::from_millis(29_999)).await;
        assert_eq!(leader.counts().await, Some((0, 0)));
        leader.pass(Duration::from_millis(1)).await;
        assert_eq!(leader.counts().await, None);
    }
}

#[tokio::test]
async fn consumers_polls_and_declarations_keep_a_queue_from_expiring_and_publishes_do_not() {
    let almost = Duration::from_millis(99);
    let leader = Leader::of(Settings { expires_ms: Some(100), ..Settings::default() }).await;
    leader.pass(almost).await;
    leader.delivery.ready_counts(QUEUE, true).await.unwrap();
    leader.pass(Duration::ZERO).await;
    leader.pass(almost).await;
    let mut consumer = leader.join(1, PREFETCHING).await;
    leader.pass(100 * almost).await;
    leader.cancel(&consumer).await;
    leader.pass(almost).await;
    leader.poll(&mut consumer).await;
    leader.pass(Duration::ZERO).await;
    leader.pass(almost).await;
    assert_eq!(leader.publish(1).await, 1);
    leader.pass(Duration::from_millis(1)).await;
    assert_eq!(leader.counts().await, None);
}

#[tokio::test]
async fn a_queue_is_retired_on_its_conditions_and_the_next_leader_deletes_it() {
    let leader = Leader::of(Settings::default()).await;
    let (empty, unused) = (RetireIf { empty: true, unused: false }, RetireIf { empty: false, unused: true });
    leader.publish(2).await;
    let consumer = leader.join(1, PREFETCHING).await;
    assert_eq!(leader.delivery.retire(QUEUE, empty).await, Err(ReadyError::NotEmpty));
    assert_eq!(leader.delivery.retire(QUEUE, unused).await, Err(ReadyError::InUse));
    leader.cancel(&consumer).await;
    assert_eq!(leader.delivery.retire(QUEUE, unused).await, Ok(1));
    assert!(!leader.is_deleted(), "that is left to the caller");
    let leader = leader.fail_over().await;
    let deleted = async {
        while !leader.is_deleted() {
            tokio::task::yield_now().await;
        }
    };
    time::timeout(SOON, deleted).await.unwrap();
}

#[tokio::test]
async fn annotations_come_with_their_message_and_a_full_group_keeps_the_small_ones() {
    let leader = Leader::at_level(Settings::default(), FeatureLevel::AMQP1).await;
    let mut consumer = leader.join(240, PREFETCHING).await;
    leader.publish(240).await;
    assert_eq!(leader.drain(&mut consumer).await.len(), 240);
    // In steps, since this log takes only small entries.
    for first in (0..240).step_by(10) {
        let values =
            [("a", 4_000), ("b", 1)].map(|(name, size)| (name.to_owned(), vec![0_u8; size].into())).into();
        let (mut reported, releases) =
            (ReportedErrors::default(), vec![(consumer.consumer(), range(first, 10))]);
        let range = range(first + 1, 20);
        reported.annotations.push(Annotate {
            range,
            values,
            is_cut: false,
            is_excused: false,
            is_rejected: false,
        });
        let outcome = leader.delivery.settle_with(KEY, Vec::new(), reported, releases, false).await;
        assert_eq!(outcome.await, Ok(Vec::new()));
    }
    leader.counts().await;
    let mut items = Vec::new();
    while consumer.outbox().take_waiting(&mut items) {}
    let decode = |kept| <skein_proto::schema::broker::Annotations as prost::Message>::decode(kept).unwrap();
    let counts =
        [0, 1, 230, 239].map(|index| items[index].annotations().map(|kept| decode(kept).values.len()));
    assert_eq!(counts, [None, Some(2), None, Some(1)]);
}

#[tokio::test]
async fn a_released_message_keeps_its_place_and_its_attempts() {
    let leader = Leader::of(Settings { max_deliveries: 1, ..Settings::default() }).await;
    let mut consumer = leader.join(2, PREFETCHING).await;
    leader.publish(4).await;
    assert_eq!(leader.drain(&mut consumer).await, [(0, false), (1, false)]);
    for _ in 0..3 {
        leader.release(&consumer, range(1, 1)).await;
        assert_eq!(leader.drain(&mut consumer).await, [(1, true)]);
    }
}

#[tokio::test]
async fn the_next_leader_flags_released_messages_and_resumes_only_lost_releases() {
    let leader = Leader::of(Settings::default()).await;
    let mut consumer = leader.join(3, PREFETCHING).await;
    leader.publish(4).await;
    leader.drain(&mut consumer).await;
    leader.delivery.set_credit(consumer.consumer(), Credit { messages: 0, bytes: 0 }).await;
    leader.release(&consumer, range(1, 1)).await;

    let leader = leader.fail_over().await;
    let (before, run) = (consumer.consumer(), Some(consumer.run()));
    let returned = std::iter::once((range(1, 2), 1)).collect();
    let claim = Claim { held: Vec::new(), returned, group_consumers: 1, before, run };
    let mut consumer = leader.try_join(4, PREFETCHING, Some(claim)).await.unwrap();
    assert_eq!(Vec::from_iter(consumer.resumed().held.iter()), [range(2, 1)]);
    assert_eq!(leader.drain(&mut consumer).await, [(0, false), (1, true), (3, false)]);
}
