//! The invariants of key queues: their indexes agree, and no key is held up for ever.

use std::collections::BTreeMap;

use skein_proto::ids::Offset;

use super::{KeyQueues, Member, MessageState};
use crate::invariants::{Verdict, require};

impl KeyQueues {
    /// `is_out` tells whether a message is leased, on its way back, or delayed.
    pub(in crate::dispatch) fn verify(&self, is_out: impl Fn(Offset) -> bool) -> Verdict {
        let mut counts: BTreeMap<u16, (usize, u64)> = BTreeMap::new();
        for (&offset, &Member { slot, place }) in &self.messages {
            let key_queue = self.key_queues.get(&slot).ok_or("a message has no key queue")?;
            let (waiting, out) = counts.entry(slot).or_default();
            if let MessageState::Waits { attempts } = place {
                require(key_queue.waiting.contains(&offset), "a message is missing from its key queue")?;
                let open = (key_queue.open() == Some(offset)).then_some(&attempts);
                require(self.open.get(&offset) == open, "the wrong message of a key is deliverable")?;
                *waiting += 1;
            } else {
                require(is_out(offset), "a message that is done holds up its key")?;
                *out += 1;
            }
        }
        let (mut waiting, mut open, mut starved) = (0, 0, 0);
        for (&slot, key_queue) in &self.key_queues {
            require(!key_queue.is_empty(), "a key queue is empty")?;
            let counted = counts.get(&slot).copied().unwrap_or_default();
            require(
                counted == (key_queue.waiting.len(), key_queue.out_count),
                "a key queue miscounts its messages",
            )?;
            waiting += key_queue.waiting.len() as u64;
            open += usize::from(key_queue.open().is_some());
            if let Some(from) = key_queue.starves_from() {
                require(self.starved.contains(&(from, slot)), "a key queue is never refilled")?;
                starved += 1;
            }
        }
        let totals = (self.waiting_count, self.open.len(), self.starved.len());
        require((waiting, open, starved) == totals, "the key queues do not add up")
    }
}
