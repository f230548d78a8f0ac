//! Fast failover: elects new leaders for a dead node's shards without waiting for election timeouts. The surviving
//! replicas compare their logs, and the one with the longest campaigns at once.
//!
//! A node counts as dead if its process has ended, if a quorum has lost contact with it, or if its disk is stalled and
//! it has not transferred its shards.
//!
//! The replica campaigns as if the dead leader had transferred leadership to it: voters grant that although the dead
//! leader's lease has not ended. This is as safe as any election, since votes are written to disk, and a candidate
//! with a shorter log gets none. But it makes the lease worthless for reads, which is why every read asks a quorum.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future;
use skein_node_env::{tasks, watches::ReadWatch as _};
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, ShardId};
use tokio::{sync::mpsc, time};

use super::{group::RaftGroup, registry::RaftGroups, transport::Transport, wire::ReplicaStatus};

/// How long to wait for a replica's status, beyond the round trip.
const ASK_TIMEOUT: Duration = Duration::from_millis(25);

/// Every replica has its turn, this long after the previous one: plenty for an election, even on a machine that has
/// other things to do as well.
const TURN: Duration = Duration::from_millis(60);

/// The most times that the replicas ask each other. They stop when two rounds give the same answers. Entries that the
/// dead leader sent may still be coming in, and of two replicas that compare growing logs, each may think that its own
/// log is the longest, or that the other's is.
const ROUNDS_MAX: u32 = 6;

/// The pause between two rounds of questions.
const ROUND_PAUSE: Duration = Duration::from_millis(2);

/// How long a candidate that this replica voted for has to become leader.
const VOTED_PAUSE: Duration = Duration::from_millis(300);

/// How often a replica campaigns before it leaves the shard to the election timeout. The turns become longer each time.
const ATTEMPTS_MAX: u32 = 3;

/// Finds new leaders for the shards of dead nodes.
pub struct FastFailover {
    node: NodeId,
    groups: Arc<RaftGroups>,
    transport: Arc<dyn Transport>,
}

impl FastFailover {
    /// Makes a [`FastFailover`] for this node's replicas.
    pub fn new(node: NodeId, groups: Arc<RaftGroups>, transport: Arc<dyn Transport>) -> Self {
        Self { node, groups, transport }
    }

    /// Fails over the shards of each node that the failure detector reports dead, for as long as it is polled.
    pub async fn run(self, mut deaths: mpsc::Receiver<NodeId>) {
        let this = Arc::new(self);
        while let Some(dead) = deaths.recv().await {
            tasks::spawn(Arc::clone(&this).fail_over(dead));
        }
    }

    /// Fails over a dead node's shards, and once more those in which it turns out to have been elected just before it
    /// died.
    async fn fail_over(self: Arc<Self>, dead: NodeId) {
        let heard_at = self.transport.heard_at(dead);
        let orphans = self.orphans(dead).await;
        let known: BTreeSet<_> = orphans.iter().map(|orphan| (orphan.group.shard(), orphan.term)).collect();
        self.elect_leaders(dead, orphans).await;
        time::sleep(VOTED_PAUSE).await;
        if self.transport.heard_at(dead) == heard_at {
            let mut orphans = self.orphans(dead).await;
            orphans.retain(|orphan| !known.contains(&(orphan.group.shard(), orphan.term)));
            self.elect_leaders(dead, orphans).await;
        }
    }

    async fn elect_leaders(self: &Arc<Self>, dead: NodeId, mut orphans: Vec<LeaderlessShard>) {
        if orphans.is_empty() {
            return;
        }
        tracing::info!(%dead, shards = orphans.len(), "failing over a dead node's shards");
        let mut others = self.ask_others(dead, &orphans).await;
        for _ in 1..ROUNDS_MAX {
            time::sleep(ROUND_PAUSE).await;
            let has_grown = refresh_statuses(&mut orphans).await;
            let before = std::mem::replace(&mut others, self.ask_others(dead, &orphans).await);
            if !has_grown && others == before {
                break;
            }
        }
        for orphan in orphans {
            let LeaderlessShard { group, status, .. } = &orphan;
            let living = group.voters().into_iter().filter(|voter| ![self.node, dead].contains(voter));
            // A replica that did not answer is assumed to have the same log as this one.
            let status_of = |node: NodeId| others.get(&node)?.get(&group.shard());
            let last_of = |node| status_of(node).map_or(status.last, |status| status.last);
            let others: Vec<_> = living.map(|node| (node, last_of(node))).collect();
            let turn = ElectionOrder::new(group.shard(), (self.node, status.last), &others);
            tasks::spawn(campaign(Arc::clone(self), dead, orphan, turn));
        }
    }

    /// Returns the shards that a dead node led, as far as this node knows, with the status of its own replicas.
    async fn orphans(&self, dead: NodeId) -> Vec<LeaderlessShard> {
        let mut orphans = Vec::new();
        for group in self.groups.iter() {
            let current = *group.leadership().current();
            // A learner has no vote yet, and a replica that is being removed cannot win.
            if current.leader != Some(dead) || !group.replica_set().voters.contains(&self.node) {
                continue;
            }
            if let Some(status) = group.replica_status().await {
                orphans.push(LeaderlessShard { group: Arc::clone(group), term: current.term, status });
            }
        }
        orphans
    }

    /// Whether so many replicas answer with a longer log than `last` that this one cannot get a quorum.
    async fn cannot_win(&self, dead: NodeId, orphan: &LeaderlessShard, last: Option<EntryId>) -> bool {
        let answers = self.ask_others(dead, std::slice::from_ref(orphan)).await;
        let longer = answers.values().flat_map(BTreeMap::values).filter(|other| other.last > last).count();
        let voters = orphan.group.voters();
        let living = voters.iter().filter(|voter| **voter != dead).count();
        longer > 0 && living.saturating_sub(longer) <= voters.len() / 2
    }

    /// Asks the other surviving nodes for the status of their replicas.
    async fn ask_others(
        &self,
        dead: NodeId,
        orphans: &[LeaderlessShard],
    ) -> BTreeMap<NodeId, BTreeMap<ShardId, ReplicaStatus>> {
        let mut questions: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for LeaderlessShard { group, .. } in orphans {
            for voter in group.voters().into_iter().filter(|voter| ![self.node, dead].contains(voter)) {
                questions.entry(voter).or_default().push(group.shard());
            }
        }
        let answers = questions.into_iter().map(|(node, shards)| async move {
            let answer = time::timeout(
                ASK_TIMEOUT + self.transport.condition(node).round_trip,
                self.transport.standings(node, shards),
            )
            .await;
            Some((node, answer.ok()?.ok()?.into_iter().collect()))
        });
        future::join_all(answers).await.into_iter().flatten().collect()
    }
}

/// A shard whose leader is dead.
struct LeaderlessShard {
    group: Arc<RaftGroup>,
    /// The term in which the dead node led.
    term: u64,
    /// The status of this node's replica.
    status: ReplicaStatus,
}

/// Reads the status of this node's replicas again. Returns whether any has changed.
async fn refresh_statuses(orphans: &mut [LeaderlessShard]) -> bool {
    let mut has_grown = false;
    for LeaderlessShard { group, status, .. } in orphans {
        // A replica that may no longer lead finds that out when its turn comes.
        if let Some(now) = group.replica_status().await {
            has_grown |= std::mem::replace(status, now) != now;
        }
    }
    has_grown
}

/// When a replica stands for election, among those that might.
#[derive(Debug, Clone, Copy)]
struct ElectionOrder {
    /// How many of the others should rather lead than this replica: the longest log first, then the lowest seat.
    rank: u32,
    /// The replica's place in the order of node ids. That order begins elsewhere in each shard, so that the dead node's
    /// shards do not all go to one other. Two replicas may each think that they have the longest log, since logs grow
    /// while they ask, but no two have the same seat.
    seat: u32,
    of: u32,
}

impl ElectionOrder {
    fn new(shard: ShardId, own: (NodeId, Option<EntryId>), others: &[(NodeId, Option<EntryId>)]) -> Self {
        let all = || others.iter().copied().chain([own]);
        let of = all().map(|_| 1).sum();
        let seat = |node| (all().map(|(other, _)| u32::from(other < node)).sum::<u32>() + shard.get()) % of;
        let order = |(node, last): (NodeId, Option<EntryId>)| {
            (last.map(|id| (id.term, id.index)), Reverse(seat(node)))
        };
        let rank = all().map(|other| u32::from(order(other) > order(own))).sum();
        Self { rank, seat: seat(own.0), of }
    }

    /// When the replica makes an attempt, counted from the beginning: first by rank, then by seat. Each round of
    /// attempts takes twice as long as the one before.
    fn at(self, attempt: u32) -> Duration {
        match attempt {
            0 => TURN * self.rank,
            _ => TURN * (self.of * ((1 << attempt) - 1) + self.seat),
        }
    }

    /// How long the replica waits before an attempt.
    fn pause(self, attempt: u32) -> Duration {
        let before = attempt.checked_sub(1).map_or(Duration::ZERO, |before| self.at(before));
        self.at(attempt).saturating_sub(before)
    }
}

/// Stands for election whenever it is this replica's turn, until the shard has a leader or the last attempt has failed.
async fn campaign(failover: Arc<FastFailover>, dead: NodeId, orphan: LeaderlessShard, turn: ElectionOrder) {
    let LeaderlessShard { ref group, term: dead_term, .. } = orphan;
    let mut leadership = group.leadership();
    let mut voted_in = dead_term;
    let mut attempt = 0;
    let mut pause = turn.pause(attempt);
    while attempt <= ATTEMPTS_MAX {
        let current = leadership.wait_for(|now| now.term > dead_term && now.leader.is_some());
        if time::timeout(pause, current).await.is_ok() {
            return;
        }
        let Some(ReplicaStatus { vote, last }) = group.replica_status().await else { return };
        if vote.node != group.node() && vote.term > voted_in {
            // Another node has this replica's vote, and is about to lead. To stand now would only depose it.
            voted_in = vote.term;
            pause = VOTED_PAUSE;
            continue;
        }
        // The rank may rest on a missing answer. A replica with a shorter log that went on standing would spend its
        // vote in each term just before the better one asks for it.
        if attempt == 0 || attempt < ATTEMPTS_MAX && !failover.cannot_win(dead, &orphan, last).await {
            group.eligibility.campaign(vote).await;
        }
        attempt += 1;
        pause = turn.pause(attempt);
    }
    tracing::info!(shard = %group.shard(), "fast failover elected no leader; waiting for the election timeout");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, term: u64, index: u64) -> (NodeId, Option<EntryId>) {
        (NodeId::new(node), Some(EntryId { term, index }))
    }

    fn rank(own: (NodeId, Option<EntryId>), others: &[(NodeId, Option<EntryId>)]) -> u32 {
        ElectionOrder::new(ShardId::CATALOG, own, others).rank
    }

    #[test]
    fn no_two_candidates_campaign_at_the_same_time() {
        // This holds whatever the logs are, and from the second round on even if each replica thinks that it has the
        // longest.
        for ranks in [[0, 1, 2], [2, 0, 1], [1, 2, 0], [0, 0, 0]] {
            let mut status_of = BTreeSet::new();
            for (seat, rank) in (0..).zip(ranks) {
                let turn = ElectionOrder { rank, seat, of: 3 };
                let first = if ranks == [0, 0, 0] { 1 } else { 0 };
                for attempt in first..ATTEMPTS_MAX {
                    let pauses: Duration = (0..=attempt).map(|attempt| turn.pause(attempt)).sum();
                    assert!(status_of.insert(pauses), "{ranks:?}, seat {seat}, attempt {attempt}");
                }
            }
            let status_of: Vec<_> = status_of.into_iter().collect();
            assert!(status_of.windows(2).all(|pair| pair[1] - pair[0] >= TURN), "{ranks:?}: {status_of:?}");
        }
        assert_eq!(
            ElectionOrder { rank: 0, seat: 2, of: 3 }.at(0),
            Duration::ZERO,
            "the first one does not wait"
        );
    }

    #[test]
    fn the_longest_log_leads_then_the_lowest_node() {
        assert_eq!(rank(replica(3, 2, 10), &[replica(1, 2, 9), replica(2, 1, 99)]), 0);
        assert_eq!(rank(replica(3, 2, 10), &[replica(1, 2, 10), replica(2, 2, 11)]), 2);
        assert_eq!(rank(replica(1, 2, 10), &[replica(3, 2, 10)]), 0);
        assert_eq!(rank((NodeId::new(1), None), &[replica(3, 0, 0), (NodeId::new(2), None)]), 1);
        assert_eq!(rank(replica(1, 2, 10), &[]), 0);
    }

    #[test]
    fn replicas_with_equal_logs_share_the_shards() {
        let (one, other) = (replica(1, 2, 10), replica(3, 2, 10));
        let ranks = |own, other| {
            [2, 5, 8, 11].map(|shard| ElectionOrder::new(ShardId::new(shard), own, &[other]).rank)
        };
        assert_eq!(ranks(one, other), [0, 1, 0, 1]);
        assert_eq!(ranks(other, one), [1, 0, 1, 0]);
    }
}
