//! Assigns ranges to the filter scan, and acks the messages that do not match a group's filter.

use std::sync::Arc;

use skein_node_core::{
    broker::{Group, Shard},
    dispatch::GroupRun,
    offsets::OffsetSet,
};
use skein_node_env::telemetry::TRACES;

use super::{
    super::{
        filter_scan::plan_scan, handle::FilterScan, pending_settlements::PendingSettlements,
        stored::StoredMessages,
    },
    Deliverer, SettleReply,
};

impl Deliverer {
    /// Gives the scanner something to do, if it waits for that.
    pub(super) fn offer_filter_scan(&mut self) {
        while self.scanner.is_some()
            && let Some((key, range)) = self.dispatcher.next_filter_scan()
        {
            let run = GroupRun { key, seek_count: self.dispatcher.seek_count(key) };
            let found = self.group.replica().with_messages(|shard| plan_scan(shard, run, range));
            if let Some(found) = found
                && let Some(scanner) = self.scanner.take()
            {
                // Fails if the scanner is gone; then this task ends soon as well.
                let _ = scanner.send(found);
            }
        }
    }

    pub(super) async fn on_scanned(
        &mut self,
        scanned: &FilterScan,
        unmatched: &OffsetSet,
        reply: SettleReply,
    ) {
        let key = scanned.run.key;
        let replica = Arc::clone(self.group.replica());
        let acks = replica.with_messages(|shard: &mut Shard| {
            let group = shard.queue(key.queue).and_then(|queue| queue.group(key.group));
            // The group may have been moved meanwhile, or may want other messages. They are then scanned again.
            let is_current = group.and_then(Group::filter) == Some(&scanned.filter)
                && self.dispatcher.seek_count(key) == scanned.run.seek_count;
            let stored = StoredMessages(shard);
            if is_current {
                self.dispatcher.finish_filter_scan(key, scanned.range, unmatched, &stored)
            } else {
                Vec::new()
            }
        });
        if acks.is_empty() {
            let _ = reply.send(Ok(Vec::new()));
            return;
        }
        for range in &acks {
            TRACES.ack(key.queue, range.first..range.end());
        }
        self.replicate(
            key,
            PendingSettlements { acks, ..PendingSettlements::default() },
            Vec::new(),
            Some(reply),
        )
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use futures::FutureExt as _;
    use skein_node_core::{
        broker::{Command, Position, Settings},
        dispatch::{Credit, GroupKey},
        offsets::OffsetRange,
    };
    use skein_node_env::{clock::Clock, random::Random};
    use skein_node_raft::{
        ProposedCommand,
        testing::{IsolatedNode, QUEUE},
    };
    use skein_proto::ids::{GroupId, Offset};
    use tokio::{
        sync::{mpsc, oneshot, watch},
        time,
    };

    use super::{
        super::{
            super::{
                filter_scan::RANGES_MAX,
                handle::{JoinMode, SettleItem, SettleKind},
            },
            DeliveryEnv, start,
            tests::Catalog,
        },
        *,
    };

    const GRACE: Duration = Duration::from_secs(2);
    const SOON: Duration = Duration::from_secs(30);
    const KEY: GroupKey = GroupKey { queue: QUEUE, group: GroupId::new(1) };

    /// Leads a queue with a filtered group that has acked as many separate ranges as it may.
    async fn at_its_limit() -> IsolatedNode {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let GroupKey { queue, group } = KEY;
        let (name, settings) = ("orders".to_owned(), Settings::default());
        let open = Command::OpenQueue { queue, name, settings, revision: 0 };
        let (name, start) = ("mail".to_owned(), Position::First);
        let create = Command::CreateGroup { queue, name, start, filter: vec![1] };
        let publish = ProposedCommand::publish(queue, None, 10_000, vec![7].into(), &[], 0);
        let every_second =
            (0..RANGES_MAX as u64).map(|place| OffsetRange::new(Offset::new(2 * place + 1), 1));
        let (acks, returns, expired) = (every_second.collect(), Vec::new(), Vec::new());
        let settle = Command::Settle { queue, group, acks, returns, expired, seek_count: 0 };
        let [open, create, settle] =
            [open, create, settle].map(|command| ProposedCommand::for_shard(&command));
        for proposed in [open, create, publish, settle] {
            node.group().proposals().propose(proposed).await.unwrap();
        }
        node
    }

    #[tokio::test]
    async fn a_group_at_its_limit_is_scanned_on_once_an_ack_has_joined_ranges() {
        let node = at_its_limit().await;
        let (dead_letters, _pending) = mpsc::unbounded_channel();
        let (_depose, deposed) = oneshot::channel();
        let (unused, clock) = (watch::channel(Vec::new()).0, Clock::from_source(node.time.clone()));
        let env = DeliveryEnv { clock, random: Random::seeded(1), grace: GRACE };
        let (delivery, _task) = start(
            Arc::clone(node.group()),
            env,
            1,
            Arc::new(Catalog::default()),
            dead_letters,
            unused,
            deposed,
        );
        // It has begun when it answers.
        delivery.counts(KEY).await;
        node.time.set(GRACE);
        let mut next = pin!(delivery.next_filter_scan());
        assert!(next.as_mut().now_or_never().is_none());

        let credit = Credit { messages: 1, bytes: 1 };
        let mut subscription = delivery.subscribe(KEY, credit, JoinMode::Once).await.unwrap();
        let consumer = subscription.consumer();
        assert_eq!(subscription.outbox().receive(&mut Vec::new(), 1).await, 1);
        drop(subscription.detach().await);
        let first = OffsetRange::new(Offset::ZERO, 1);
        let ack = SettleItem { consumer, range: first, kind: SettleKind::Ack };
        let settled = delivery.settle_later(KEY, vec![ack]).await;
        delivery.counts(KEY).await;
        // Acks wait for a while, and the clock stands still, until there is something that does not wait.
        let other = Command::Trim { queue: KEY.queue };
        node.group().proposals().propose(ProposedCommand::for_shard(&other)).await.unwrap();
        assert_eq!(settled.await, Ok(Vec::new()));
        let scan = time::timeout(SOON, next).await.expect("nobody looks at the group again").unwrap();
        assert_eq!(scan.run.key, KEY);
    }
}
