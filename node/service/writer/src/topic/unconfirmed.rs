//! Remembers each queue's last share of a producer, so that the queue stores nothing after a share that got lost.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use skein_proto::ids::QueueId;

/// The batches of one stream. They are numbered from 1, because a client may repeat a sequence.
#[derive(Default)]
pub(super) struct UnconfirmedBatches {
    current: u64,
    confirmed: ConfirmedCount,
    /// The number and the sequence of the last batch of which a queue got anything.
    last: BTreeMap<QueueId, (u64, u64)>,
}

/// How many batches of a stream are confirmed, with all before them.
#[derive(Clone, Default)]
pub(super) struct ConfirmedCount(Arc<AtomicU64>);

impl UnconfirmedBatches {
    pub(super) fn confirmed_count(&self) -> ConfirmedCount {
        self.confirmed.clone()
    }

    pub(super) const fn begin_batch(&mut self) {
        self.current += 1;
    }

    /// Notes that a queue gets a share of the current batch. Returns the batch that the queue must have before: the
    /// last one sent to it, as long as that is not confirmed; otherwise 0. It may have forgotten a confirmed one.
    pub(super) fn follows(&mut self, queue: QueueId, sequence: u64) -> u64 {
        let last = self.last.insert(queue, (self.current, sequence));
        last.filter(|(number, _)| *number > self.confirmed.get()).map_or(0, |(_, sequence)| sequence)
    }

    pub(super) fn forget_confirmed(&mut self) {
        let confirmed = self.confirmed.get();
        self.last.retain(|_, (number, _)| *number > confirmed);
    }
}

impl ConfirmedCount {
    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_follows_the_last_one_of_its_own_queue_until_that_is_confirmed() {
        let mut unconfirmed = UnconfirmedBatches::default();
        let confirmed = unconfirmed.confirmed_count();
        let mut send = |sequence, queues: &[u64]| -> Vec<u64> {
            unconfirmed.forget_confirmed();
            unconfirmed.begin_batch();
            queues.iter().map(|&queue| unconfirmed.follows(QueueId::new(queue), sequence)).collect()
        };
        assert_eq!(send(11, &[1, 2]), [0, 0]);
        assert_eq!(send(12, &[2, 3]), [11, 0]);
        assert_eq!(send(13, &[1]), [11]);
        confirmed.add(2);
        assert_eq!(send(14, &[1, 2, 3]), [13, 0, 0]);
        confirmed.add(2);
        assert_eq!(send(12, &[4]), [0]);
        assert_eq!(send(15, &[1, 4]), [0, 12], "a sequence that is sent again is unconfirmed again");
        assert_eq!(unconfirmed.last.len(), 2);
    }
}
