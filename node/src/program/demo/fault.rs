//! The ways in which the demonstration makes a leader fail.

use rustix::process::Signal;
use serde::Serialize;

use crate::program::cluster::LocalCluster;

/// What happens to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// Its process is killed, and the kernel closes its connections.
    Kill,
    /// Its process is stopped, and its connections fall silent.
    Freeze,
    /// Its connections to and from all other nodes fall silent. Clients still reach it.
    CutOff,
}

impl Fault {
    /// Does the part that concerns the node's process. The links watch for the victim themselves.
    pub(super) fn begin(self, cluster: &mut LocalCluster, id: u64) -> anyhow::Result<()> {
        match self {
            Self::Kill => cluster.kill(id),
            Self::Freeze => cluster.signal(id, Signal::STOP),
            Self::CutOff => Ok(()),
        }
    }

    pub(super) fn end(self, cluster: &mut LocalCluster, id: u64) -> anyhow::Result<()> {
        match self {
            Self::Kill => cluster.restart(id),
            Self::Freeze => cluster.signal(id, Signal::CONT),
            Self::CutOff => Ok(()),
        }
    }

    pub(super) const fn words(self) -> Words {
        match self {
            Self::Kill => Words { noun: "kill", began: "killed", state: "killed", ended: "started" },
            Self::Freeze => Words { noun: "freeze", began: "froze", state: "frozen", ended: "thawed" },
            Self::CutOff => Words { noun: "cut", began: "cut off", state: "cut off", ended: "connected" },
        }
    }
}

/// How the screen speaks of a fault.
pub(super) struct Words {
    pub noun: &'static str,
    pub began: &'static str,
    pub state: &'static str,
    pub ended: &'static str,
}
