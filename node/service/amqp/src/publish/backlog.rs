//! The unconfirmed messages of one shared producer: forms their batches, numbers them, and decides when to send.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use skein_node_core::batch::{self, Fields};
use skein_node_service_base::Error;
use skein_proto::{
    limits::{BATCH_MESSAGES_MAX, PRODUCER_BATCHES_IN_FLIGHT_MAX},
    schema::node::PublishBatch,
};
use tokio::sync::OwnedSemaphorePermit;

use super::pending_confirms::{MessageRun, PendingConfirms};

/// So many bytes are sent without waiting for a confirm, as a shard's proposer does it.
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// No run is added to a batch that would then be larger. A large message travels alone.
pub(super) const BATCH_BYTES_MAX: usize = 2 * BATCH_BYTES;

/// With so many bytes in flight, nothing more is sent: one queue must not take the node's whole budget.
const SENT_BYTES_MAX: usize = 8 << 20;

/// Messages in the order in which the queue stores them.
#[derive(Default)]
pub(super) struct ProducerBacklog {
    /// These have a sequence, which never stands for other messages under the same producer id.
    batches: VecDeque<Batch>,
    last_sequence: u64,
    /// How many of `batches` the current stream has taken, and their bytes.
    sent: usize,
    sent_bytes: usize,
    /// These are in no batch yet.
    waiting: VecDeque<MessageRun>,
    waiting_bytes: usize,
    /// Whether a confirm has come since they began to wait.
    is_due: bool,
    /// Whether the last batch was sent so long ago that the next one does not wait for a confirm.
    pub(super) is_overdue: bool,
    /// So many messages are sent one by one, to find the one for which their batch was refused.
    suspects: usize,
    /// Whether the queue refuses by size. A smaller message may then fit after one that does not, and is sent again.
    /// To keep the order, only one batch is in flight.
    pub(super) has_byte_limit: bool,
}

struct Batch {
    sequence: u64,
    runs: Vec<MessageRun>,
    bytes: usize,
    count: usize,
    /// Whether it was in flight when a stream broke.
    may_be_stored: bool,
    /// Pays for the copies that are made to send it.
    permit: Option<OwnedSemaphorePermit>,
}

impl ProducerBacklog {
    pub(super) fn push(&mut self, run: MessageRun) {
        self.waiting_bytes += run.bytes.len();
        self.waiting.push_back(run);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.waiting.is_empty()
    }

    /// Returns the pending confirms of the newest message.
    pub(super) fn last_pending_confirms(&self) -> Option<Arc<PendingConfirms>> {
        let last = self.waiting.back().or_else(|| self.batches.back()?.runs.last())?;
        Some(Arc::clone(&last.confirms))
    }

    pub(super) const fn has_sent(&self) -> bool {
        self.sent > 0
    }

    pub(super) fn has_unknown_outcome(&self) -> bool {
        self.batches.iter().any(|batch| batch.may_be_stored)
    }

    /// Whether a batch should be sent now.
    pub(super) fn is_ready(&self) -> bool {
        if self.sent == 0 {
            return !self.is_empty();
        }
        let is_serial = self.has_byte_limit || self.suspects > 0;
        let has_credit = self.sent < PRODUCER_BATCHES_IN_FLIGHT_MAX && self.sent_bytes < SENT_BYTES_MAX;
        let is_due = self.is_due || (self.is_overdue && !self.waiting.is_empty());
        let has_batch = self.sent < self.batches.len() || is_due || self.waiting_bytes >= BATCH_BYTES;
        !is_serial && has_credit && has_batch
    }

    /// Returns the size of the batch to send now, if there is one.
    pub(super) fn prepare(&mut self) -> Option<usize> {
        if !self.is_ready() {
            return None;
        }
        if self.sent == self.batches.len() {
            self.seal();
        }
        self.batches.get(self.sent).map(|batch| batch.bytes)
    }

    /// Returns the batch that was prepared, which is in flight from now on.
    pub(super) fn send(&mut self, permit: Option<OwnedSemaphorePermit>) -> Option<PublishBatch> {
        let batch = self.batches.get_mut(self.sent)?;
        batch.permit = permit;
        self.is_overdue = false;
        self.sent += 1;
        self.sent_bytes += batch.bytes;
        Some(PublishBatch { sequence: batch.sequence, batch: batch.encode(), routed: None })
    }

    /// Answers for the oldest batch, of which the queue has stored the first `stored` messages. Returns those that
    /// it is too full for, which the caller answers for.
    pub(super) fn confirm(&mut self, stored: usize) -> Vec<MessageRun> {
        let Some(batch) = self.batches.pop_front_if(|_| self.sent > 0) else { return Vec::new() };
        self.sent -= 1;
        self.sent_bytes -= batch.bytes;
        let mut rest = VecDeque::from(batch.runs);
        let mut stored = stored.min(batch.count);
        while let Some(run) = take(&mut rest, stored) {
            stored -= run.count;
            run.finish(None);
        }
        let refused = self.overflow(rest);
        self.is_due = !self.waiting.is_empty();
        refused
    }

    /// Notes that the stream has ended, so all batches are sent again.
    pub(super) fn disconnect(&mut self, may_be_stored: bool) {
        for batch in self.batches.iter_mut().take(self.sent) {
            batch.may_be_stored |= may_be_stored;
            batch.permit = None;
        }
        (self.sent, self.sent_bytes) = (0, 0);
    }

    /// Refuses the oldest messages, between two streams. If they were in a batch, its sequence is left out.
    pub(super) fn refuse_first(&mut self, error: Error) {
        if self.batches.is_empty() && !self.waiting.is_empty() {
            self.seal();
        }
        let error = Arc::new(error);
        let runs = self.batches.pop_front().into_iter().flat_map(|batch| batch.runs);
        runs.for_each(|run| run.finish(Some(&error)));
    }

    /// Has the messages of the oldest batch sent one by one after the next [`Self::restart`]. Returns false if it has
    /// only one.
    pub(super) fn suspect_first(&mut self) -> bool {
        let count = self.batches.front().map_or(0, |batch| batch.count);
        if count > 1 {
            self.suspects = count;
        }
        count > 1
    }

    /// Begins again at the first sequence, for a new producer id.
    pub(super) fn restart(&mut self) {
        while let Some(batch) = self.batches.pop_back() {
            self.put_back(batch.runs);
        }
        self.last_sequence = 0;
    }

    /// Answers for all messages, between two streams, and begins again as [`Self::restart`] does.
    pub(super) fn finish_all(&mut self, refusal: Option<Error>) {
        self.restart();
        let refusal = refusal.map(Arc::new);
        self.waiting.drain(..).for_each(|run| run.finish(refusal.as_ref()));
        *self = Self::default();
    }

    /// Frees the memory of an empty backlog.
    pub(super) fn shrink(&mut self) {
        self.batches.shrink_to_fit();
        self.waiting.shrink_to_fit();
    }

    fn seal(&mut self) {
        let mut runs = Vec::new();
        let (mut bytes, mut count) = (0, 0);
        if self.suspects > 0 {
            self.suspects -= 1;
            runs.extend(take(&mut self.waiting, 1));
            (bytes, count) = runs.first().map_or((0, 0), |run| (run.bytes.len(), 1));
        } else {
            while let Some(run) = self.waiting.pop_front_if(|run| {
                count == 0
                    || (bytes + run.bytes.len() <= BATCH_BYTES_MAX && count + run.count <= BATCH_MESSAGES_MAX)
            }) {
                bytes += run.bytes.len();
                count += run.count;
                runs.push(run);
            }
        }
        self.waiting_bytes -= bytes;
        self.is_due = false;
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.batches.push_back(Batch { sequence, runs, bytes, count, may_be_stored: false, permit: None });
    }

    /// Takes the messages of a batch from the first one that did not fit, and returns those that are not sent again.
    fn overflow(&mut self, mut rest: VecDeque<MessageRun>) -> Vec<MessageRun> {
        if !self.has_byte_limit || !self.batches.is_empty() {
            return rest.into();
        }
        let mut too_large = None;
        let (mut smaller, mut refused) = (Vec::new(), Vec::new());
        while let Some(message) = take(&mut rest, 1) {
            // Some queues count whole messages, and others only their bodies.
            let body =
                batch::encoded_messages(&message.bytes).map(|(_, whole)| Fields::of(whole).body().len());
            let (bytes, body_bytes) = (message.bytes.len(), body.sum::<usize>());
            let (too_many, too_many_in_body) = *too_large.get_or_insert((bytes, body_bytes));
            if bytes < too_many || body_bytes < too_many_in_body {
                smaller.push(message);
            } else {
                refused.push(message);
            }
        }
        self.put_back(smaller);
        refused
    }

    fn put_back(&mut self, runs: Vec<MessageRun>) {
        for run in runs.into_iter().rev() {
            self.waiting_bytes += run.bytes.len();
            self.waiting.push_front(run);
        }
    }
}

impl Batch {
    fn encode(&self) -> Bytes {
        if let [only] = self.runs.as_slice() {
            return only.bytes.clone();
        }
        let mut bytes = Vec::with_capacity(self.bytes);
        self.runs.iter().for_each(|run| bytes.extend_from_slice(&run.bytes));
        bytes.into()
    }
}

/// Takes the first run, or its first `count_max` messages. `None` if that is nothing.
fn take(runs: &mut VecDeque<MessageRun>, count_max: usize) -> Option<MessageRun> {
    let first = runs.front_mut().filter(|_| count_max > 0)?;
    if first.count > count_max { Some(first.split_to(count_max)) } else { runs.pop_front() }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_node_service_base::errors;

    use super::*;

    /// Adds one run of messages of these sizes, numbered from 1.
    fn push(backlog: &mut ProducerBacklog, sizes: &[usize]) -> Arc<PendingConfirms> {
        let bytes: Vec<u8> = sizes.iter().flat_map(|size| batch::single(&vec![0; *size], &[])).collect();
        let confirms = PendingConfirms::new(sizes.len(), None);
        backlog.push(MessageRun {
            bytes: bytes.into(),
            first: 1,
            count: sizes.len(),
            confirms: Arc::clone(&confirms),
            is_dead_letter: false,
        });
        confirms
    }

    /// Returns the sequence of the next batch, and the sizes of its messages.
    fn send(backlog: &mut ProducerBacklog) -> Option<(u64, Vec<usize>)> {
        backlog.prepare()?;
        let PublishBatch { sequence, batch, .. } = backlog.send(None)?;
        Some((sequence, batch::messages(&batch).map(|message| message.len()).collect()))
    }

    fn refused(confirms: &PendingConfirms) -> Vec<u64> {
        assert!(confirms.is_finished());
        confirms.take_refusals().into_iter().flat_map(|refusal| refusal.numbers).collect()
    }

    fn confirm(backlog: &mut ProducerBacklog, stored: usize) {
        backlog.confirm(stored).into_iter().for_each(|run| run.finish(Some(&Arc::new(errors::stalled()))));
    }

    #[test]
    fn messages_gather_while_a_batch_is_in_flight_until_its_confirm_or_a_full_batch() {
        let mut backlog = ProducerBacklog::default();
        let first = push(&mut backlog, &[1]);
        assert_eq!(send(&mut backlog), Some((1, vec![1])));
        let second = push(&mut backlog, &[2, 3]);
        push(&mut backlog, &[4]);
        assert_eq!(send(&mut backlog), None);
        confirm(&mut backlog, 1);
        assert!(refused(&first).is_empty() && !second.is_finished());
        assert_eq!(send(&mut backlog), Some((2, vec![2, 3, 4])));
        push(&mut backlog, &[BATCH_BYTES]);
        push(&mut backlog, &[16 << 20]);
        push(&mut backlog, &[BATCH_BYTES]);
        assert_eq!(send(&mut backlog), Some((3, vec![BATCH_BYTES])));
        assert_eq!(send(&mut backlog), Some((4, vec![16 << 20])), "a large message travels alone");
        assert_eq!(send(&mut backlog), None, "too much is in flight");
    }

    #[test]
    fn a_reader_waits_for_the_messages_before_it_and_not_for_later_ones() {
        let mut backlog = ProducerBacklog::default();
        assert!(backlog.last_pending_confirms().is_none());
        push(&mut backlog, &[1]);
        send(&mut backlog);
        let confirms = backlog.last_pending_confirms().unwrap();
        let mut finished = Box::pin(confirms.finished());
        push(&mut backlog, &[2]);
        assert!((&mut finished).now_or_never().is_none());
        confirm(&mut backlog, 1);
        assert!(finished.now_or_never().is_some() && confirms.finished().now_or_never().is_some());
        assert!(!backlog.last_pending_confirms().unwrap().is_finished());
    }

    #[test]
    fn a_batch_is_sent_again_as_it_was() {
        let mut backlog = ProducerBacklog::default();
        push(&mut backlog, &[1, 2]);
        let sent = send(&mut backlog);
        push(&mut backlog, &[3]);
        backlog.disconnect(false);
        assert!(!backlog.has_unknown_outcome());
        assert_eq!(send(&mut backlog), sent);
        backlog.disconnect(true);
        assert!(backlog.has_unknown_outcome());
        assert_eq!(send(&mut backlog), sent);
        confirm(&mut backlog, 2);
        assert!(!backlog.has_unknown_outcome());
        assert_eq!(send(&mut backlog), Some((2, vec![3])));
    }

    #[test]
    fn only_what_does_not_fit_is_refused() {
        let mut backlog = ProducerBacklog::default();
        let pending = [push(&mut backlog, &[1]), push(&mut backlog, &[9, 9, 1]), push(&mut backlog, &[1])];
        send(&mut backlog);
        confirm(&mut backlog, 2);
        assert_eq!(pending.map(|confirms| refused(&confirms)), [vec![], vec![2, 3], vec![1]]);

        backlog.has_byte_limit = true;
        let confirms = push(&mut backlog, &[1, 9, 2, 9, 3]);
        send(&mut backlog);
        push(&mut backlog, &[BATCH_BYTES]);
        assert_eq!(send(&mut backlog), None, "it would overtake what is sent again");
        confirm(&mut backlog, 1);
        assert_eq!(send(&mut backlog), Some((3, vec![2, 3, BATCH_BYTES])));
        confirm(&mut backlog, 3);
        assert_eq!(refused(&confirms), [2, 4]);
    }

    #[test]
    fn a_bad_message_is_singled_out_of_its_batch() {
        let mut backlog = ProducerBacklog::default();
        let (good, mixed) = (push(&mut backlog, &[1]), push(&mut backlog, &[66, 2]));
        send(&mut backlog);
        backlog.disconnect(false);
        assert!(backlog.suspect_first());
        backlog.restart();
        assert_eq!((send(&mut backlog), send(&mut backlog)), (Some((1, vec![1])), None));
        confirm(&mut backlog, 1);
        assert_eq!(send(&mut backlog), Some((2, vec![66])));
        backlog.disconnect(false);
        assert!(!backlog.suspect_first());
        backlog.refuse_first(errors::stalled());
        backlog.restart();
        assert_eq!(send(&mut backlog), Some((1, vec![2])));
        confirm(&mut backlog, 1);
        assert_eq!((refused(&good), refused(&mixed)), (vec![], vec![1]));
        assert!(backlog.is_empty());
    }

    #[test]
    fn an_overdue_confirm_lets_one_more_batch_go() {
        let mut backlog = ProducerBacklog::default();
        push(&mut backlog, &[1]);
        send(&mut backlog);
        backlog.is_overdue = true;
        assert_eq!(send(&mut backlog), None);
        push(&mut backlog, &[2]);
        assert_eq!(send(&mut backlog), Some((2, vec![2])));
        push(&mut backlog, &[3]);
        assert_eq!(send(&mut backlog), None);
        (backlog.is_overdue, backlog.has_byte_limit) = (true, true);
        assert_eq!(send(&mut backlog), None, "it could overtake what is sent again");
    }
}
