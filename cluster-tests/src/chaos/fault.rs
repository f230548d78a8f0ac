//! Lists the faults that can happen to a cluster, and what each of them needs.

use std::{fmt, str::FromStr};

use skein_proto::limits::SHARD_REPLICAS_DEFAULT;

/// A fault that can be injected into a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The leader of a queue dies.
    KillLeader,
    /// Another node dies.
    KillFollower,
    /// A majority of the nodes dies.
    KillMajority,
    /// All nodes die.
    KillAll,
    /// A node is killed and restarted several times in quick succession.
    RestartStorm,
    /// The leader of a queue is paused.
    PauseLeader,
    /// Another node is paused.
    PauseFollower,
    /// The leader of a queue is cut off from all others.
    CutOffLeader,
    /// Another node is cut off from all others.
    CutOffFollower,
    /// No other node receives a node's traffic.
    NotHeard,
    /// A node receives no traffic from the others.
    HearsNobody,
    /// Two nodes cannot reach each other, while a third one reaches both.
    CutPair,
    /// Traffic to and from a node is delayed.
    Slow,
    /// A clock is set, forward or back.
    SetClock,
    /// A node's writes are slow.
    SlowDisk,
    /// A node is shut down gracefully, and restarted.
    Leave,
    /// All nodes are shut down gracefully and restarted, one after the other.
    RollingRestart,
    /// The leader of a queue transfers its leadership.
    Transfer,
    /// A node is drained: it should lead nothing for a while.
    Drain,
    /// A node dies for good, and is replaced.
    Replace,
    /// A queue gets more partitions.
    Grow,
    /// Shards get more replicas, or fewer. For clusters of more nodes than a shard has replicas.
    Replicas,
    /// Some of the packets between all nodes are lost.
    LosePackets,
    /// The cable of a queue's leader is pulled out: packets are dropped silently in both directions.
    PullCable,
}

/// The fewest nodes among which replicas can move: one more than the default number of replicas.
const NODES_TO_MOVE_AMONG: u64 = SHARD_REPLICAS_DEFAULT as u64 + 1;

impl Fault {
    /// All faults.
    pub const ALL: [Self; 24] = [
        Self::KillLeader,
        Self::KillFollower,
        Self::KillMajority,
        Self::KillAll,
        Self::RestartStorm,
        Self::PauseLeader,
        Self::PauseFollower,
        Self::CutOffLeader,
        Self::CutOffFollower,
        Self::NotHeard,
        Self::HearsNobody,
        Self::CutPair,
        Self::Slow,
        Self::SetClock,
        Self::SlowDisk,
        Self::Leave,
        Self::RollingRestart,
        Self::Transfer,
        Self::Drain,
        Self::Replace,
        Self::Grow,
        Self::Replicas,
        Self::LosePackets,
        Self::PullCable,
    ];

    /// Returns the faults that can happen to a cluster of this many nodes, wherever it runs.
    pub fn among(nodes: u64) -> Vec<Self> {
        let can_happen = |fault: &Self| nodes >= fault.nodes_min() && !fault.needs_network();
        Self::ALL.into_iter().filter(can_happen).collect()
    }

    /// Returns how many nodes a cluster must have at least for this fault.
    #[must_use]
    pub const fn nodes_min(self) -> u64 {
        if matches!(self, Self::Replicas) { NODES_TO_MOVE_AMONG } else { 1 }
    }

    /// The faults that show how long publishers wait when a node shuts down, dies or is unreachable.
    pub const MEASURED: [Self; 8] = [
        Self::KillLeader,
        Self::PauseLeader,
        Self::CutOffLeader,
        Self::Transfer,
        Self::Leave,
        Self::KillFollower,
        Self::PauseFollower,
        Self::CutOffFollower,
    ];

    /// Returns the fault's name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::KillLeader => "kill-leader",
            Self::KillFollower => "kill-follower",
            Self::KillMajority => "kill-majority",
            Self::KillAll => "kill-all",
            Self::RestartStorm => "restart-storm",
            Self::PauseLeader => "pause-leader",
            Self::PauseFollower => "pause-follower",
            Self::CutOffLeader => "cut-off-leader",
            Self::CutOffFollower => "cut-off-follower",
            Self::NotHeard => "not-heard",
            Self::HearsNobody => "hears-nobody",
            Self::CutPair => "cut-pair",
            Self::Slow => "slow",
            Self::SetClock => "set-clock",
            Self::SlowDisk => "slow-disk",
            Self::Leave => "leave",
            Self::RollingRestart => "rolling-restart",
            Self::Transfer => "transfer",
            Self::Drain => "drain",
            Self::Replace => "replace",
            Self::Grow => "grow",
            Self::Replicas => "replicas",
            Self::LosePackets => "lose-packets",
            Self::PullCable => "pull-cable",
        }
    }

    /// Whether nodes need hosts of their own for this fault, which needs root, and cannot be combined with links.
    #[must_use]
    pub const fn needs_network(self) -> bool {
        matches!(self, Self::LosePackets | Self::PullCable)
    }

    /// Whether this fault hits the links between nodes.
    #[must_use]
    pub const fn needs_links(self) -> bool {
        matches!(
            self,
            Self::CutOffLeader
                | Self::CutOffFollower
                | Self::NotHeard
                | Self::HearsNobody
                | Self::CutPair
                | Self::Slow
        )
    }

    /// Whether this fault hits a node's machine.
    pub(super) const fn needs_machines(self) -> bool {
        matches!(self, Self::SetClock | Self::SlowDisk)
    }

    /// Whether a majority keeps working during this fault, as long as there is no other.
    pub(super) const fn leaves_majority(self) -> bool {
        !matches!(self, Self::KillMajority | Self::KillAll)
    }

    /// Whether this fault is a change of the catalog, and so may have to wait until another fault is over.
    pub(super) const fn may_have_to_wait(self) -> bool {
        matches!(self, Self::Grow | Self::Replicas)
    }

    /// Whether this fault may happen together with another such fault: each takes away at most one node, and neither
    /// ends by itself within the call.
    pub(super) const fn may_overlap(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::KillFollower
                | Self::PauseLeader
                | Self::PauseFollower
                | Self::CutOffLeader
                | Self::CutOffFollower
                | Self::NotHeard
                | Self::HearsNobody
                | Self::CutPair
                | Self::Slow
                | Self::SetClock
                | Self::SlowDisk
                | Self::Grow
                | Self::Replicas
                | Self::LosePackets
                | Self::PullCable
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let names = || Self::ALL.map(Self::name).join(", ");
        let fault = Self::ALL.into_iter().find(|fault| fault.name() == name);
        fault.ok_or_else(|| format!("there is no fault {name:?}; there are {}", names()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_fault_is_known_by_its_name() {
        for fault in Fault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
        }
        assert!("thunder".parse::<Fault>().unwrap_err().contains("kill-leader, kill-follower"));
        assert_eq!(Fault::ALL.iter().collect::<BTreeSet<_>>().len(), Fault::ALL.len());
        assert_eq!(
            (Fault::among(3).len(), Fault::among(5).len()),
            (Fault::ALL.len() - 3, Fault::ALL.len() - 2)
        );
    }
}
