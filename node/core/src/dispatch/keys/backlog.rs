//! Brings messages that were left in the queue's backlog into their key queues, when it is their turn.

use std::collections::BTreeMap;

use skein_proto::ids::{Offset, QueueId};

use super::KeyQueues;
use crate::{
    dispatch::{Stored, Waiting, group::waiting_parts},
    offsets::{OffsetRange, OffsetSet},
};

/// How many messages of the backlog are read at a time.
const READ_MESSAGES: u64 = 256;

impl KeyQueues {
    /// Whether a key queue could go on with a message that is in the backlog.
    pub(in crate::dispatch) fn needs_refill(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Refills the key queues that need it. Stops when it has looked at `budget` messages, and subtracts those.
    pub(in crate::dispatch) fn refill(&mut self, queue: QueueId, stored: &dyn Stored, budget: &mut u64) {
        while *budget > 0
            && let Some(&(_, slot)) = self.starved.first()
        {
            self.refill_queue(slot, queue, stored, budget);
        }
    }

    /// Reads the backlog from where a key queue has got to, until that key queue is full. Other key queues take their
    /// messages on the way, so that keys which advance together share one reading.
    fn refill_queue(&mut self, slot: u16, queue: QueueId, stored: &dyn Stored, budget: &mut u64) {
        let span = self.span(slot).expect("a key queue starves only for messages in the backlog");
        // Where each key queue that takes part stopped because it was full.
        let mut stops: BTreeMap<u16, Option<Offset>> = BTreeMap::from([(slot, None)]);
        let mut reached = span.first;
        while *budget > 0 && stops[&slot].is_none() {
            let Some(run) = self.backlog.overlapping(OffsetRange::between(reached, span.end())).next() else {
                reached = span.end();
                break;
            };
            let read = OffsetRange::new(run.first, run.count.min(READ_MESSAGES));
            *budget = budget.saturating_sub(read.count);
            reached = read.end();
            for Waiting { range, key_slot, .. } in self.read(read, queue, stored) {
                // A key queue that is further behind must not miss the messages before the range read here.
                if self.span(key_slot).is_some_and(|other| other.first >= span.first)
                    && let stop @ None = stops.entry(key_slot).or_default()
                {
                    let rest = self.take_in(key_slot, range);
                    *stop = (!rest.is_empty()).then_some(rest.first);
                }
            }
        }
        for (slot, stop) in stops {
            self.change_queue(slot, |key_queue| {
                let rest = key_queue.backlog.map(|span| span.split_at(stop.unwrap_or(reached)).1);
                key_queue.backlog = rest.filter(|rest| !rest.is_empty());
            });
        }
    }

    /// Returns the messages of a range of the backlog, and forgets those that are not kept any more.
    fn read(&mut self, range: OffsetRange, queue: QueueId, stored: &dyn Stored) -> Vec<Waiting> {
        let parts = waiting_parts(queue, range, true, stored);
        if parts.iter().map(|part| part.range.count).sum::<u64>() < range.count {
            let retained: OffsetSet = parts.iter().map(|part| part.range).collect();
            retained.gaps(range).for_each(|gone| self.backlog.remove(gone));
        }
        parts
    }

    fn span(&self, slot: u16) -> Option<OffsetRange> {
        self.key_queues.get(&slot)?.backlog
    }
}
