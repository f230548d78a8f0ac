//! The lists of joining and leaving nodes, which the operator and the machines share.

use std::{cell::RefCell, collections::BTreeSet};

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
    /// The nodes whose torn write left a shard without a quorum until the operator discarded the write.
    pub(crate) stalled_by_torn_write: BTreeSet<Host>,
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
