//! Throttles the copying of shards. Each leader computes the whole cluster's schedule from the catalog and the leaders'
//! announcements, and starts only its own part. Announcements lag a little, so a receiver's limit is approximate.

use std::collections::BTreeSet;

use skein_node_core::broker::MoveReason;
use skein_proto::ids::{NodeId, ShardId};

/// The most copies that a node receives at a time. Each may come at the full rate of snapshots.
const INCOMING_MAX: usize = 2;

/// A shard's running or next copy. Those that sort first have priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardCopy {
    pub is_waiting: bool,
    pub reason: MoveReason,
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

/// Returns the waiting copies that must go on waiting. A node sends one at a time. A repair waits only for other
/// repairs, since a running copy may take hours.
pub(super) fn deferred(copies: BTreeSet<ShardCopy>) -> BTreeSet<ShardId> {
    let (mut active, mut deferred) = (Vec::<ShardCopy>::new(), BTreeSet::new());
    for copy in copies {
        let rivals =
            || active.iter().filter(|other| copy.reason != MoveReason::Repair || other.reason == copy.reason);
        let is_busy = rivals().any(|other| other.from == copy.from)
            || rivals().filter(|other| other.to == copy.to).count() >= INCOMING_MAX;
        if copy.is_waiting && is_busy {
            deferred.insert(copy.shard);
        } else {
            active.push(copy);
        }
    }
    deferred
}

#[cfg(test)]
mod tests {
    use MoveReason::{Balance, Repair};

    use super::*;

    /// Takes the copies of shards 1, 2, and so on. The first `running` have begun.
    fn deferred_of(running: u32, copies: &[(MoveReason, u64, u64)]) -> Vec<u32> {
        let copies = (1..).zip(copies).map(|(shard, &(reason, from, to))| {
            let [from, to] = [from, to].map(NodeId::new);
            ShardCopy { is_waiting: shard > running, reason, shard: ShardId::new(shard), from, to }
        });
        deferred(copies.collect()).into_iter().map(ShardId::get).collect()
    }

    #[test]
    fn a_node_sends_one_copy_and_receives_two_with_repairs_first() {
        assert_eq!(deferred_of(0, &[(Balance, 1, 8), (Repair, 1, 9)]), [1]);
        assert_eq!(deferred_of(1, &[(Balance, 1, 8), (Repair, 1, 9), (Repair, 1, 7)]), [3]);
        assert_eq!(deferred_of(1, &[(Balance, 1, 9), (Balance, 2, 9), (Repair, 3, 9)]), [2]);
        // A sender does not idle because the receiver of its first copy is busy.
        assert_eq!(deferred_of(0, &[(Repair, 1, 9), (Repair, 2, 9), (Repair, 3, 9), (Balance, 3, 8)]), [3]);
    }
}
