//! The kinds of fault, and their effects on links and nodes.

use std::{fmt, ops::Range, time::Duration};

use crate::{
    archive::bucket::BucketFault,
    disk::DiskFault,
    network::{CLIENTS, Host},
};

/// A time after the end of any lifetime.
const NEVER: Duration = Duration::from_hours(1);

/// How long a replica that had no room takes to notice that it has, and to get its snapshot.
const CATCH_UP: Duration = Duration::from_secs(3);

/// How long a migrating node runs before it freezes, so that it has calls in flight.
const MIGRATION_LEAD: Duration = Duration::from_millis(80);

/// The interval at which the peers' delayed responses arrive after a migration.
const MIGRATION_STAGGER: Duration = Duration::from_millis(12);

/// Long enough for a few commits elsewhere, and too short to make a node sick.
const DETOUR: Duration = Duration::from_millis(40);

#[derive(Debug, Clone)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    /// The affected nodes. A node that has not joined yet, or has left, is not affected.
    pub(crate) nodes: Vec<Host>,
    pub(crate) during: Range<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Crash,
    PowerLoss,
    Stop,
    Freeze,
    /// A freeze after which the node receives stale responses, from one peer after another.
    Migration,
    /// Cuts the nodes off from the other nodes, but not from clients.
    CutOff,
    CutInbound,
    CutOutbound,
    CutFrom(Host),
    SlowLinks(Duration),
    /// Packets from this other node to the nodes take [`DETOUR`] longer.
    DetourFrom(Host),
    ResetConnections,
    SlowDisk(Duration),
    StalledDisk,
    Disk(DiskFault),
    /// A founder restarts with another directory in the place of its own.
    WrongDirectory(Directory),
    /// Sets the wall clock ahead. The monotonic clock is not affected.
    ClockAhead(Duration),
    ClockBehind(Duration),
    /// Sets one node's wall clock off by years. The others outvote it, so it excuses no wrong time.
    LoneClock {
        is_ahead: bool,
    },
    /// Transfers the leadership of every shard to the node.
    Transfer,
    /// Adds a node. The fault names none, since the cluster chooses the id.
    Add,
    /// Removes a running node. Another one is added first if fewer than three would remain.
    Remove,
    /// Like `Remove`, but the node is down until the fault ends.
    RemoveDown,
    Replace,
    /// Replaces a node that loses power and never returns.
    ReplaceDead,
    /// A node loses power and never returns, and no operator replaces it.
    Death,
    /// These nodes lose power, and the operator recovers the cluster without them, halfway through the fault. They
    /// return once both are over.
    Disaster,
    /// A founder's directory is copied when the fault begins, and replaced by that copy when it ends.
    OldCopy,
    /// Adds message shards until there are this many.
    AddShards(u32),
    /// Adds nodes, or removes the newest, to reach this number. The replicas must be balanced when the fault ends.
    Resize(Host),
    /// The operator drains the node until the fault ends.
    Drain,
    PausePlanner,
    /// Sets the number of replicas of each message shard, until the fault ends.
    Replicas(u32),
    Bucket(BucketFault),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Directory {
    /// The disk is not mounted.
    Empty,
    OfOtherNode,
    OfOtherCluster,
}

impl Kind {
    pub(crate) fn wrong_directory(self) -> Option<Directory> {
        if let Self::WrongDirectory(directory) = self { Some(directory) } else { None }
    }

    pub(crate) fn removes(self) -> bool {
        matches!(self, Self::Remove | Self::RemoveDown | Self::Replace | Self::ReplaceDead)
    }

    pub(crate) fn changes_members(self) -> bool {
        matches!(self, Self::Add | Self::Resize(_)) || self.removes()
    }

    pub(crate) fn names_nodes(self) -> bool {
        !matches!(
            self,
            Self::Add
                | Self::AddShards(_)
                | Self::Resize(_)
                | Self::PausePlanner
                | Self::Replicas(_)
                | Self::Bucket(_)
        )
    }

    pub(crate) fn keeps_down(self) -> bool {
        matches!(self, Self::Crash | Self::PowerLoss | Self::Stop | Self::RemoveDown | Self::Disaster)
            || matches!(self, Self::Disk(disk) if disk.stops_node())
    }

    pub(crate) fn is_damage(self) -> bool {
        self == Self::OldCopy || matches!(self, Self::Disk(disk) if disk.is_damage())
    }
}

impl Fault {
    pub(crate) fn new(kind: Kind, nodes: &[Host], during_ms: Range<u64>) -> Self {
        let during = Duration::from_millis(during_ms.start)..Duration::from_millis(during_ms.end);
        Self { kind, nodes: nodes.to_vec(), during }
    }

    /// Returns the period in which the fault's nodes are unhealthy, excluding recovery. Damage may be noticed at any
    /// later time, so its period never ends.
    pub(crate) fn unhealthy(&self) -> Option<Range<Duration>> {
        match self.kind {
            Kind::ClockAhead(_) | Kind::ClockBehind(_) | Kind::Transfer | Kind::Drain => None,
            kind if !kind.names_nodes() => None,
            kind if kind == Kind::Death || kind.removes() || kind.is_damage() => {
                Some(self.during.start..NEVER)
            }
            Kind::Disk(DiskFault::Small(_)) => Some(self.during.start..self.during.end + CATCH_UP),
            _ => Some(self.during.clone()),
        }
    }

    /// Whether a change of members or a repair may outlast the fault.
    pub(crate) fn may_last(&self) -> bool {
        self.kind.changes_members() || self.unhealthy().is_some_and(|time| time != self.during)
    }

    /// Returns how far the wall clocks of the fault's nodes are off, in either direction.
    pub(crate) fn clock_error(&self) -> Duration {
        match self.kind {
            Kind::ClockAhead(error) | Kind::ClockBehind(error) => error,
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn freezes_at(&self, now: Duration) -> bool {
        self.kind == Kind::Freeze
            || (self.kind == Kind::Migration && now >= self.during.start + MIGRATION_LEAD)
    }

    /// Returns the fixed time that this fault adds to a link's latency.
    pub(crate) fn delay(&self, from: Host, to: Host) -> Option<Duration> {
        if self.kind == Kind::DetourFrom(from) && self.nodes.contains(&to) {
            return Some(DETOUR);
        }
        (self.kind == Kind::Migration && self.nodes.contains(&to) && ![to, CLIENTS].contains(&from))
            .then(|| self.during.end.saturating_sub(self.during.start) + MIGRATION_STAGGER * from.into())
    }

    /// Returns a link's latency under this fault; `None` if it is cut.
    pub(crate) fn on_link(&self, from: Host, to: Host, latency: Duration) -> Option<Duration> {
        let [is_outbound, is_inbound] = [from, to].map(|host| self.nodes.contains(&host));
        let is_between_sides = is_outbound != is_inbound && from != CLIENTS && to != CLIENTS;
        let is_cut = match self.kind {
            Kind::SlowLinks(delay) if is_outbound || is_inbound => return Some(latency.max(delay)),
            Kind::PowerLoss | Kind::ReplaceDead | Kind::Death | Kind::Disaster => is_outbound || is_inbound,
            Kind::CutOff => is_between_sides,
            Kind::CutInbound => is_between_sides && is_inbound,
            Kind::CutOutbound => is_between_sides && is_outbound,
            Kind::CutFrom(other) => {
                from != to && ((is_outbound && to == other) || (is_inbound && from == other))
            }
            _ => false,
        };
        (!is_cut).then_some(latency)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of nodes {:?}, {:?}", self.kind, self.nodes, self.during)
    }
}
