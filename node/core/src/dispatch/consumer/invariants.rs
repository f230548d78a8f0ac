//! The invariants of a consumer: its counters match its leases, and each lease has a deadline.

use std::collections::BTreeMap;

use super::{Consumer, ConsumerId};
use crate::{
    dispatch::deadlines::Deadlines,
    invariants::{Verdict, require},
};

impl Consumer {
    pub(in crate::dispatch) fn verify(&self, id: ConsumerId, deadlines: &Deadlines) -> Verdict {
        let (mut messages, mut bytes, mut isolated) = (0, 0, BTreeMap::new());
        for (&first, lease) in &self.leases {
            require(first == lease.range.first && !lease.range.is_empty(), "a lease is misplaced or empty")?;
            require(deadlines.leases.contains(&(lease.until_ms, id, first)), "a lease has no deadline")?;
            messages += lease.range.count;
            bytes += lease.bytes;
            if let Some(suspicion) = lease.suspicion {
                *isolated.entry(suspicion).or_default() += lease.range.count;
            }
        }
        require(
            (messages, bytes) == self.unacked() && isolated == self.isolated,
            "a consumer miscounts its leases",
        )?;
        require(self.options.polls || messages <= self.unacked_max, "a consumer has exceeded its credit")?;
        require(!self.detached || messages > 0, "a detached consumer outlives its leases")?;
        let idling_ends =
            self.idle_until_ms.is_none_or(|until_ms| deadlines.idling.contains(&(until_ms, id)));
        require(idling_ends, "an idle consumer has no deadline")
    }
}
