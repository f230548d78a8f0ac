//! The lists of joining and leaving nodes, which the operator and the machines share.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use crate::network::Host;

thread_local! {
    static ROSTER: RefCell<Roster> = RefCell::default();
}

#[derive(Default)]
pub(crate) struct Roster {
    /// The machines to set up, with their join tokens.
    pub(crate) to_start: Vec<(Host, String)>,
    pub(crate) added: BTreeSet<Host>,
    /// The nodes that the operator has begun to remove or replace.
    pub(crate) removed: BTreeSet<Host>,
    /// The nodes that will not run again.
    pub(crate) ended: BTreeSet<Host>,
    /// Whether a node has lost its checkpoints or its whole disk.
    pub(crate) has_lost_state: bool,
    /// When the operator gave up a torn write that had left a shard without a quorum.
    pub(crate) torn_write_given_up_at: Option<Duration>,
    /// The lost nodes, which stay off until the operator has recovered the cluster.
    pub(crate) kept_off: BTreeSet<Host>,
}

pub(crate) fn with<T>(access: impl FnOnce(&mut Roster) -> T) -> T {
    ROSTER.with_borrow_mut(access)
}

/// Returns the nodes that the operator wants in the cluster, in order.
pub(crate) fn members(founders: Host) -> Vec<Host> {
    with(|roster| {
        (1..=founders)
            .chain(roster.added.iter().copied())
            .filter(|node| !roster.removed.contains(node))
            .collect()
    })
}

/// Returns the members that have not died permanently.
pub(crate) fn live(founders: Host) -> BTreeSet<Host> {
    members(founders).into_iter().filter(|node| !with(|roster| roster.ended.contains(node))).collect()
}
