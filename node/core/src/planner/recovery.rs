//! Decides how a shard goes on after nodes are lost for good: a pure function of the surviving replicas.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::NodeId;

/// The term and the index of a log's last entry. The greater one is the newer log.
pub type LogEnd = Option<(u64, u64)>;

/// A surviving node's replica of a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the conditions are independent")]
pub struct Replica {
    /// The end of its log.
    pub last: LogEnd,
    /// The voters as of that entry: one set, or two while they change.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// False if the node has no replica, or has discarded its state. It may still vote.
    pub has_state: bool,
    /// An entry of its log waits for a repair. It neither votes nor leads.
    pub is_damaged: bool,
    /// It may have lost entries or a vote, and withholds its vote.
    pub has_lost_write: bool,
    /// It refuses entries for lack of disk space.
    pub lacks_room: bool,
}

/// The recovery step for a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The survivors can elect a leader.
    None,
    /// They can, once those that have lost a write stop waiting for entries after this one. No state has those.
    AcceptLostWrite(LogEnd),
    /// This node's replica becomes the only voter.
    Continue(NodeId),
    /// No state is left. This node becomes the only voter, with an empty one.
    RestartEmpty(NodeId),
    /// Nothing can be done safely.
    Blocked(Obstacle),
}

/// Why a shard cannot be recovered now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The newest replica is damaged. An older one would contradict entries that it has applied.
    Damaged(NodeId),
    /// The other survivors are a quorum by themselves, and could elect a second leader.
    OthersHaveQuorum,
    /// This node has not opened the shard yet, and may be one of its first voters.
    NotOpen(NodeId),
    /// The shard is the catalog, and no state is left. An empty one would know neither nodes nor queues.
    NoCatalog,
    /// The step is not the one that the operator has confirmed.
    Unconfirmed,
}

/// Returns the node with the newest state. Of equal ones, the one that is best fit to lead.
pub fn newest(replicas: &BTreeMap<NodeId, Replica>) -> Option<NodeId> {
    let candidates = replicas.iter().filter(|(_, replica)| replica.has_state);
    if is_planted(Bug::OldestReplicaRecovered) {
        return candidates.min_by_key(|(_, replica)| replica.last).map(|(node, _)| *node);
    }
    let rank = |(node, replica): &(&NodeId, &Replica)| {
        (replica.last, !replica.is_damaged, !replica.lacks_room, replica.is_voter(**node))
    };
    candidates.max_by_key(rank).map(|(node, _)| *node)
}

/// Decides a shard's step. `replicas` lacks the survivors that have not opened the shard. `turn` spreads the shards
/// that restart empty over the nodes.
pub fn decide(replicas: &BTreeMap<NodeId, Replica>, survivors: &BTreeSet<NodeId>, turn: usize) -> Step {
    if electable(replicas, |replica| !replica.lacks_room && !replica.has_lost_write).is_some() {
        return Step::None;
    }
    let Some(seed) = newest(replicas) else { return restart_empty(replicas, survivors, turn) };
    let (chosen, mut others) = (&replicas[&seed], replicas.clone());
    others.remove(&seed);
    if may_elect(chosen, &others, &(survivors - &[seed].into())) {
        // Full disks alone are no reason: a replica takes what its shard needs for a purge.
        if electable(replicas, |replica| !replica.has_lost_write).is_some() {
            return Step::None;
        }
        if let Some(last) = electable(replicas, |_| true).filter(|last| *last >= chosen.last) {
            return Step::AcceptLostWrite(last);
        }
        // A replica that has lost a write votes for no log that is shorter than the chosen one.
        let voting = survivors.iter().filter(|node| !replicas.get(node).is_some_and(|of| of.has_lost_write));
        others.retain(|_, replica| !replica.has_lost_write);
        if may_elect(chosen, &others, &voting.copied().filter(|node| *node != seed).collect()) {
            return Step::Blocked(Obstacle::OthersHaveQuorum);
        }
    }
    if chosen.is_damaged { Step::Blocked(Obstacle::Damaged(seed)) } else { Step::Continue(seed) }
}

/// Whether no leader can have replaced entries of a node's log and then served: its first entry would be on a quorum.
pub fn is_prefix(replicas: &BTreeMap<NodeId, Replica>, node: NodeId) -> bool {
    replicas.get(&node).filter(|chosen| chosen.has_state).is_some_and(|chosen| {
        let witnesses =
            replicas.iter().filter(|(_, other)| other.last.is_some() && other.last <= chosen.last);
        is_quorum(chosen, &witnesses.map(|(node, _)| *node).collect())
    })
}

fn restart_empty(replicas: &BTreeMap<NodeId, Replica>, survivors: &BTreeSet<NodeId>, turn: usize) -> Step {
    if let Some(node) = survivors.iter().find(|node| !replicas.contains_key(node)) {
        return Step::Blocked(Obstacle::NotOpen(*node));
    }
    let in_turn = survivors.iter().cycle().skip(turn).take(survivors.len());
    in_turn.min_by_key(|node| replicas[node].lacks_room).map_or(Step::None, |node| Step::RestartEmpty(*node))
}

/// Whether these nodes could elect a leader beside the chosen replica, by its voters or by their own.
fn may_elect(chosen: &Replica, replicas: &BTreeMap<NodeId, Replica>, nodes: &BTreeSet<NodeId>) -> bool {
    is_quorum(chosen, nodes) || electable(replicas, |_| true).is_some()
}

impl Replica {
    fn is_voter(&self, node: NodeId) -> bool {
        self.voter_sets.iter().any(|voters| voters.contains(&node))
    }
}

/// Returns the newest log that could win an election among the replicas that take part.
fn electable(replicas: &BTreeMap<NodeId, Replica>, takes_part: impl Fn(&Replica) -> bool) -> Option<LogEnd> {
    let taking_part = || replicas.iter().filter(|(_, replica)| takes_part(replica) && !replica.is_damaged);
    let wins = |(node, candidate): &(&NodeId, &Replica)| {
        let votes = taking_part().filter(|(_, voter)| voter.last <= candidate.last).map(|(node, _)| *node);
        candidate.has_state && candidate.is_voter(**node) && is_quorum(candidate, &votes.collect())
    };
    taking_part().filter(wins).map(|(_, candidate)| candidate.last).max()
}

fn is_quorum(replica: &Replica, nodes: &BTreeSet<NodeId>) -> bool {
    let is_majority = |voters: &BTreeSet<NodeId>| voters.intersection(nodes).count() > voters.len() / 2;
    !replica.voter_sets.is_empty() && replica.voter_sets.iter().all(is_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    #[test]
    fn a_log_is_a_prefix_only_if_a_quorum_has_nothing_newer() {
        let at =
            |last| Replica { last, voter_sets: vec![set(&[1, 2, 3])], has_state: true, ..Replica::default() };
        let beside = |node, last| {
            let replicas = [(NodeId::new(1), at(Some((2, 9)))), (NodeId::new(node), at(last))];
            is_prefix(&replicas.into(), NodeId::new(1))
        };
        assert!(beside(2, Some((2, 5))));
        assert!(!beside(2, Some((3, 6))) && !beside(2, None) && !beside(4, Some((2, 5))));
    }

    /// Returns an intact replica of a shard with the voters 1, 2 and 3.
    fn at(index: u64) -> Replica {
        Replica {
            last: Some((1, index)),
            voter_sets: vec![set(&[1, 2, 3])],
            has_state: true,
            ..Replica::default()
        }
    }

    fn step<const N: usize>(replicas: [(u64, Replica); N]) -> Step {
        let replicas: BTreeMap<_, _> = replicas.map(|(node, replica)| (NodeId::new(node), replica)).into();
        decide(&replicas, &replicas.keys().copied().collect(), 1)
    }

    fn from(node: u64) -> Step {
        Step::Continue(NodeId::new(node))
    }

    #[test]
    fn a_shard_with_a_quorum_is_left_alone() {
        assert_eq!(step([(1, at(5)), (2, at(9)), (4, Replica::default())]), Step::None);
        let full = || Replica { lacks_room: true, ..at(5) };
        assert_eq!(step([(1, at(9)), (2, full()), (3, full())]), Step::None);
        let joint = Replica { voter_sets: vec![set(&[1, 2, 3]), set(&[4, 5, 6])], ..at(9) };
        assert_eq!(step([(1, at(5)), (2, at(5)), (4, joint)]), Step::None, "the change was never committed");
    }

    #[test]
    fn the_newest_state_goes_on_even_if_it_is_a_learners() {
        assert_eq!(step([(1, at(5)), (4, at(9)), (5, Replica { has_state: false, ..at(20) })]), from(4));
        assert_eq!(step([(1, Replica { last: Some((2, 3)), ..at(0) }), (4, at(9))]), from(1));
    }

    #[test]
    fn both_sets_of_a_change_need_a_quorum() {
        let joint = || Replica { voter_sets: vec![set(&[1, 2, 3]), set(&[1, 4, 5])], ..at(9) };
        assert_eq!(step([(1, joint()), (2, joint())]), from(2));
    }

    #[test]
    fn a_full_replica_makes_no_quorum() {
        assert_eq!(step([(1, at(9)), (2, Replica { lacks_room: true, ..at(9) })]), from(1));
        let full = Replica { lacks_room: true, ..Replica::default() };
        assert_eq!(step([(4, Replica::default()), (5, full)]), Step::RestartEmpty(NodeId::new(4)));
    }

    #[test]
    fn a_lost_write_is_given_up_only_as_far_as_no_survivor_has_it() {
        let torn = |index| Replica { has_lost_write: true, ..at(index) };
        assert_eq!(step([(1, torn(5)), (2, at(7)), (3, at(7))]), Step::None);
        assert_eq!(step([(1, torn(5)), (2, at(7)), (4, at(7))]), from(2));
        assert_eq!(step([(1, torn(5)), (2, at(5)), (4, at(9))]), from(4));
        assert_eq!(step([(1, Replica { voter_sets: vec![set(&[1])], ..torn(5) })]), from(1));
        let stateless = Replica { has_state: false, ..at(9) };
        assert_eq!(step([(1, torn(5)), (2, at(7)), (3, stateless)]), Step::AcceptLostWrite(Some((1, 7))));
    }

    #[test]
    fn no_second_leader_is_forced_beside_one_that_was_forced_a_moment_ago() {
        let follower = Replica { last: Some((1_001, 6)), voter_sets: vec![set(&[1])], ..at(0) };
        assert_eq!(step([(1, at(5)), (4, follower)]), Step::Blocked(Obstacle::OthersHaveQuorum));
    }

    #[test]
    fn a_damaged_replica_blocks_only_if_it_is_the_newest() {
        let damaged = |index| Replica { is_damaged: true, ..at(index) };
        assert_eq!(step([(1, at(9)), (2, damaged(9))]), from(1));
        assert_eq!(step([(1, at(8)), (2, damaged(9))]), Step::Blocked(Obstacle::Damaged(NodeId::new(2))));
    }

    #[test]
    fn a_shard_without_any_state_restarts_once_every_survivor_has_opened_it() {
        assert_eq!(
            step([(4, Replica::default()), (5, Replica::default())]),
            Step::RestartEmpty(NodeId::new(5))
        );
        let replicas = [(NodeId::new(4), Replica::default())].into();
        assert_eq!(decide(&replicas, &set(&[4, 5]), 0), Step::Blocked(Obstacle::NotOpen(NodeId::new(5))));
    }
}
