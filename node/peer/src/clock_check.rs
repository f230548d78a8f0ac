//! Compares this node's clock with the others, and gives it the cluster's time.
//!
//! Between two comparisons, the node's time follows its monotonic clock. So a jump of its system clock has no effect
//! unless the other nodes confirm it. [`vote`] has the rules.

mod vote;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use skein_node_env::{
    clock::{Clock, TOLERANCE_MS, Trust, millis},
    ticks,
    watches::ReadWatch as _,
};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::RaftGroups;
use skein_proto::{ids::NodeId, schema::peer::HelloRequest};
use tokio::time;

use self::vote::{Ballot, Choice, Reading, Time};
use crate::Connections;

/// How often the clocks are compared while nothing changes. They drift apart by a millisecond in that time.
const COMPARE_EVERY: Duration = Duration::from_secs(10);

/// How often the node looks for a jump of its system clock, or a change of the members.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// How often the others are asked until one has answered. The node cannot lead before that.
const FIRST_RETRY_EVERY: Duration = Duration::from_millis(100);

/// How often a node without peers looks whether its catalog is open. Its shards wait for that.
const OPENING_RETRY_EVERY: Duration = Duration::from_millis(10);

/// How long an answer is waited for. A reading is wrong by up to half of the time that it took.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(4);

/// Keeps the node's [`Clock`] at the cluster's time.
pub struct ClockCheck {
    /// This node.
    pub node: NodeId,
    /// Connections to the other nodes.
    pub connections: Arc<Connections>,
    /// This node's replicas, once they are open.
    pub groups: Arc<OnceLock<Arc<RaftGroups>>>,
}

impl ClockCheck {
    /// Runs for as long as the future is polled.
    pub async fn run(self) {
        let clock = self.clock();
        if is_planted(Bug::OwnClockTrusted) {
            return clock.raise_trust(Trust::Confirmed);
        }
        let (mut known, mut was_off) = (None, false);
        loop {
            let (peers, own_ms) = (self.peers(), own_epoch_ms(clock));
            // Until the catalog is open, the configuration may list too few members.
            if peers.is_empty() && self.groups.get().is_none() {
                time::sleep(OPENING_RETRY_EVERY).await;
                continue;
            }
            // The last node of a cluster is a majority by itself, but that does not make its outvoted clock right.
            let is_outvoted = peers.is_empty() && clock.offset_ms() != 0;
            match if is_outvoted { Choice::Undecided } else { self.compare(&peers, known).await } {
                Choice::Time(chosen) => {
                    // Without peers, nobody could confirm a jump.
                    clock.follow((!peers.is_empty()).then_some(chosen.epoch_ms));
                    clock.raise_trust(if chosen.is_confirmed { Trust::Confirmed } else { Trust::Guessed });
                    known = Some(chosen);
                }
                Choice::SystemClock => clock.raise_trust(Trust::Guessed),
                Choice::Alone => clock.raise_trust(Trust::Alone),
                Choice::Undecided => {}
            }
            let offset_ms = clock.offset_ms();
            if !std::mem::replace(&mut was_off, offset_ms != 0) && offset_ms != 0 {
                tracing::warn!(
                    ahead_ms = offset_ms,
                    "the system clock differs from the other nodes' clocks; this node uses their time until it is set"
                );
            }
            if clock.trust() < Trust::Guessed {
                time::sleep(FIRST_RETRY_EVERY).await;
                continue;
            }
            // While the clocks differ, the others may be about to follow a jump, or a third node may return.
            let due_at = clock.monotonic() + if was_off { LOOK_EVERY * 2 } else { COMPARE_EVERY };
            let is_unchanged =
                || own_epoch_ms(clock).abs_diff(own_ms) <= TOLERANCE_MS && self.peers() == peers;
            while clock.monotonic() < due_at && is_unchanged() {
                ticks::next(LOOK_EVERY).await;
            }
        }
    }

    /// Asks the peers, until a majority agrees or no more answer.
    async fn compare(&self, peers: &BTreeSet<NodeId>, known: Option<Time>) -> Choice {
        let own_ms = own_epoch_ms(self.clock());
        let mut ballot = Ballot::new(own_ms, peers.len() + 1);
        let mut readings: FuturesUnordered<_> = peers.iter().map(|peer| self.read(*peer, own_ms)).collect();
        while ballot.majority().is_none()
            && let Some(reading) = readings.next().await
        {
            reading.into_iter().for_each(|reading| ballot.add(reading));
        }
        ballot.choose(known, || self.log_epochs_ms())
    }

    async fn read(&self, peer: NodeId, own_ms: i64) -> Option<Reading> {
        let (clock, mut client) = (self.clock(), self.connections.peer(peer)?);
        let asked_at = clock.monotonic();
        let grpc_address = self.connections.address(self.node).unwrap_or_default();
        let hello =
            client.hello(HelloRequest { node_id: self.node.get(), grpc_address, ..HelloRequest::default() });
        let answer = time::timeout(ANSWER_WAIT_MAX, hello).await.ok()?.ok()?.into_inner();
        let answered_at = clock.monotonic();
        // An answer that came during a pause of this node does not time out.
        (answered_at <= asked_at + ANSWER_WAIT_MAX).then_some(())?;
        let epoch = |time_ms| {
            let [earliest_ms, latest_ms] = [answered_at, asked_at].map(|at| epoch_ms(time_ms, at));
            if (earliest_ms..=latest_ms).contains(&own_ms) { own_ms } else { earliest_ms.midpoint(latest_ms) }
        };
        Some(Reading {
            system_ms: answer.system_time_ms.map(epoch),
            confirmed_ms: answer.confirmed_time_ms.map(epoch),
        })
    }

    /// Returns, for each of this node's replicas, the epoch at which its newest entry would have been written just now.
    fn log_epochs_ms(&self) -> Option<Vec<i64>> {
        let shards = self.groups.get()?.iter().skip(1);
        let times_ms = shards.map(|group| group.replica().with_messages(|shard| shard.time_ms()));
        Some(times_ms.filter(|ms| *ms > 0).map(|ms| epoch_ms(ms, self.clock().monotonic())).collect())
    }

    fn peers(&self) -> BTreeSet<NodeId> {
        self.connections.members().current().keys().copied().filter(|node| *node != self.node).collect()
    }

    fn clock(&self) -> &Clock {
        self.connections.env().clock()
    }
}

fn own_epoch_ms(clock: &Clock) -> i64 {
    epoch_ms(clock.system_ms(), clock.monotonic())
}

/// Returns what a clock showed at the monotonic time zero, if it shows `time_ms` at `at`.
fn epoch_ms(time_ms: u64, at: Duration) -> i64 {
    time_ms.cast_signed().saturating_sub_unsigned(millis(at))
}
