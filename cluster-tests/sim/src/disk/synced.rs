//! Records when each message became durable on each disk.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use crate::{network::Host, system};

thread_local! {
    /// When each message, by its UUID, was first synced on each host.
    static SYNCED: RefCell<BTreeMap<u64, BTreeMap<Host, Duration>>> = RefCell::default();
}

pub(super) fn note(host: Host, uuids: Vec<u64>) {
    SYNCED.with_borrow_mut(|synced| {
        for uuid in uuids {
            synced.entry(uuid).or_default().entry(host).or_insert_with(system::now);
        }
    });
}

pub(crate) fn times(uuid: u64) -> BTreeMap<Host, Duration> {
    SYNCED.with_borrow(|synced| synced.get(&uuid).cloned().unwrap_or_default())
}
