//! Gathers the messages of one publisher in one buffer, and notes which of them go where.

use std::{collections::BTreeMap, mem, ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use skein_node_core::batch;
use skein_node_service_base::meter::MeterCharge;

use super::{
    Target,
    backlog::BATCH_BYTES,
    pending_confirms::{MessageRun, PendingConfirms},
};

/// The most messages of a chunk: a quarter of a batch's limit, so that several runs share a batch.
const CHUNK_MESSAGES_MAX: u64 = 4_096;

/// The cost at which a chunk is full, however few bytes it has: a quarter of a publisher's window.
const CHUNK_COST_MAX: usize = 2 << 20;

/// The overhead charged per run, in addition to its bytes.
const RUN_COST: usize = 128;

/// Queues share the bytes of a message until it is sent. Each costs this part of them, which bounds the work that a
/// publisher has under way.
const COPY_COST_DIVISOR: usize = 8;

/// The messages since the last chunk.
#[derive(Default)]
pub(super) struct MessageStaging {
    /// The accepted messages, and behind them the one that is being routed. Empty without a buffer while idle.
    buffer: BytesMut,
    accepted_bytes: usize,
    /// How large the last chunk was, and so the next one probably is.
    expected_bytes: usize,
    spans: BTreeMap<Target, Vec<Span>>,
    count: u64,
    cost: usize,
    last_number: u64,
}

/// Messages that are handed over together.
pub(super) struct Chunk {
    bytes: Bytes,
    spans: BTreeMap<Target, Vec<Span>>,
    /// The number of its last message.
    pub(super) last_number: u64,
    /// About the bytes that it takes until it is confirmed.
    pub(super) cost: usize,
}

/// Where a run lies in the buffer.
struct Span {
    bytes: Range<usize>,
    first: u64,
    count: usize,
}

impl MessageStaging {
    /// Returns the buffer to which the next message is appended. Discards one that was not accepted.
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        self.discard_entry();
        if self.buffer.capacity() == 0 {
            self.buffer = BytesMut::with_capacity(self.expected_bytes);
        }
        &mut self.buffer
    }

    /// Returns the message that was appended, as a batch of one.
    pub(super) fn entry(&self) -> &[u8] {
        &self.buffer[self.accepted_bytes..]
    }

    pub(super) fn discard_entry(&mut self) {
        self.buffer.truncate(self.accepted_bytes);
    }

    /// Gives the appended message the next number, and notes its targets, which are all different.
    pub(super) fn accept(&mut self, targets: &[Target]) {
        self.last_number += 1;
        self.count += 1;
        if targets.is_empty() {
            self.discard_entry();
            return;
        }
        let (bytes, number) = (self.accepted_bytes..self.buffer.len(), self.last_number);
        self.accepted_bytes = bytes.end;
        self.cost += bytes.len() + targets.len() * copy_cost(&bytes);
        for target in targets {
            let spans = self.spans.entry(target.clone()).or_default();
            if !spans.last_mut().is_some_and(|last| last.extend(number, &bytes)) {
                self.cost += RUN_COST;
                spans.push(Span { bytes: bytes.clone(), first: number, count: 1 });
            }
        }
    }

    pub(super) const fn last_number(&self) -> u64 {
        self.last_number
    }

    pub(super) const fn cost(&self) -> usize {
        self.cost
    }

    pub(super) const fn is_full(&self) -> bool {
        self.accepted_bytes >= BATCH_BYTES || self.count >= CHUNK_MESSAGES_MAX || self.cost >= CHUNK_COST_MAX
    }

    /// Takes the accepted messages, if there are any. One that is being routed stays.
    pub(super) fn take(&mut self) -> Option<Chunk> {
        if self.count == 0 {
            return None;
        }
        let unaccepted = BytesMut::from(self.entry());
        let mut buffer = mem::replace(&mut self.buffer, unaccepted);
        buffer.truncate(mem::take(&mut self.accepted_bytes));
        // Growing a large buffer by doubling would copy it for the message that fills it.
        self.expected_bytes = (buffer.len() + buffer.len() / 8).min(2 * BATCH_BYTES);
        // The runs keep the whole buffer alive, and only its messages are charged.
        let is_wasteful = buffer.capacity() > 2 * buffer.len() + RUN_COST;
        let bytes = if is_wasteful { Bytes::copy_from_slice(&buffer) } else { buffer.freeze() };
        self.count = 0;
        let cost = mem::take(&mut self.cost) + RUN_COST;
        Some(Chunk { bytes, spans: mem::take(&mut self.spans), last_number: self.last_number, cost })
    }
}

impl Chunk {
    /// Returns each target's runs, in order, with their message counts.
    pub(super) fn runs(&self) -> impl Iterator<Item = (&Target, Bytes, usize)> {
        self.spans.iter().flat_map(move |(target, spans)| {
            spans.iter().map(move |span| (target, self.bytes.slice(span.bytes.clone()), span.count))
        })
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = &Target> {
        self.spans.keys()
    }

    /// Returns the number of each message, once for each of its targets.
    pub(super) fn routed_numbers(&self) -> impl Iterator<Item = u64> {
        self.spans.values().flatten().flat_map(Span::numbers)
    }

    /// Returns the message at a place in the buffer, as a batch of one.
    pub(super) fn entry(&self, place: Range<usize>) -> Bytes {
        self.bytes.slice(place)
    }

    /// Removes targets, and returns the numbers and places of their messages.
    pub(super) fn remove_targets(
        &mut self,
        is_removed: impl Fn(&Target) -> bool,
    ) -> BTreeMap<u64, Range<usize>> {
        let mut places = BTreeMap::new();
        for span in self.spans.extract_if(.., |target, _| is_removed(target)).flat_map(|(_, spans)| spans) {
            let mut start = span.bytes.start;
            for (number, (entry, _)) in span.numbers().zip(batch::encoded_messages(&self.bytes[span.bytes])) {
                let place = start..start + entry.len();
                start = place.end;
                self.cost -= copy_cost(&place);
                places.insert(number, place);
            }
            self.cost -= RUN_COST;
        }
        places
    }

    /// Gives a message those of these targets that it lacks. Each target keeps its messages in order.
    pub(super) fn add_targets(&mut self, number: u64, place: &Range<usize>, targets: Vec<Target>) {
        for target in targets {
            let spans = self.spans.entry(target).or_default();
            let position = spans.partition_point(|span| span.first <= number);
            let before = spans[..position].last_mut();
            if before.as_ref().is_some_and(|span| span.numbers().contains(&number)) {
                continue;
            }
            self.cost += copy_cost(place);
            if !before.is_some_and(|span| span.extend(number, place)) {
                self.cost += RUN_COST;
                spans.insert(position, Span { bytes: place.clone(), first: number, count: 1 });
            }
        }
    }

    /// Removes the runs for queues. Returns whether direct replies are left.
    pub(super) fn retain_replies(&mut self) -> bool {
        self.spans.retain(|target, _| matches!(target, Target::Reply(_)));
        !self.spans.is_empty()
    }

    /// Gives each target its runs, in order, and returns their pending confirms.
    pub(super) fn launch(
        self,
        charge: Option<MeterCharge>,
        mut send: impl FnMut(Target, &mut dyn Iterator<Item = MessageRun>),
    ) -> Arc<PendingConfirms> {
        let confirms =
            PendingConfirms::new(self.spans.values().flatten().map(|span| span.count).sum(), charge);
        for (target, spans) in self.spans {
            let run = |Span { bytes, first, count }| MessageRun {
                bytes: self.bytes.slice(bytes),
                first,
                count,
                confirms: Arc::clone(&confirms),
                is_dead_letter: false,
            };
            send(target, &mut spans.into_iter().map(run));
        }
        confirms
    }
}

impl Span {
    const fn numbers(&self) -> Range<u64> {
        self.first..self.first + self.count as u64
    }

    /// Appends a message if it is the next one, and needs no run of its own. Returns whether it did.
    fn extend(&mut self, number: u64, place: &Range<usize>) -> bool {
        let fits = self.numbers().end == number && place.len() <= BATCH_BYTES;
        if fits {
            self.bytes.end = place.end;
            self.count += 1;
        }
        fits
    }
}

fn copy_cost(place: &Range<usize>) -> usize {
    place.len() / COPY_COST_DIVISOR + 1
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::QueueId;

    use super::*;
    use skein_node_service_base::meter::Meter;

    fn stage(staging: &mut MessageStaging, message: &[u8], queues: &[u64]) {
        staging.buffer().extend_from_slice(&batch::single(message, &[]));
        staging.accept(&queues.iter().map(|id| Target::Queue(QueueId::new(*id))).collect::<Vec<_>>());
    }

    fn launch(
        staging: &mut MessageStaging,
        charge: Option<MeterCharge>,
    ) -> (Arc<PendingConfirms>, Vec<MessageRun>) {
        let mut all = Vec::new();
        let confirms = staging.take().unwrap().launch(charge, |_, runs| all.extend(runs));
        (confirms, all)
    }

    #[test]
    fn each_queue_gets_its_messages_in_runs_and_the_last_answer_finishes_the_pending_confirms() {
        let (mut staging, budget) = (MessageStaging::default(), Meter::new(1));
        for (message, queues) in [(b"a", &[1, 2][..]), (b"b", &[1]), (b"c", &[]), (b"d", &[1, 2])] {
            stage(&mut staging, message, queues);
        }
        let (confirms, runs) = launch(&mut staging, Some(budget.charge(1)));
        let text =
            |run: &MessageRun| batch::messages(&run.bytes).flatten().map(char::from).collect::<String>();
        let described: Vec<_> = runs.iter().map(|run| format!("{}:{}", run.first, text(run))).collect();
        assert_eq!(described, ["1:ab", "4:d", "1:a", "4:d"]);
        for run in runs {
            assert!(!confirms.is_finished() && budget.is_used_up());
            run.finish(None);
        }
        assert!(confirms.is_finished() && !budget.is_used_up());
        assert!(staging.take().is_none() && staging.buffer.capacity() == 0);
    }

    #[test]
    fn a_message_that_is_being_routed_stays_and_a_large_one_has_its_own_run() {
        let mut staging = MessageStaging::default();
        stage(&mut staging, b"a", &[1]);
        staging.buffer().extend_from_slice(b"refused");
        stage(&mut staging, &vec![0; BATCH_BYTES], &[1]);
        assert!(staging.is_full());
        staging.buffer().extend_from_slice(b"next");
        let counts = |run: &MessageRun| (run.count, batch::messages(&run.bytes).count());
        assert_eq!(launch(&mut staging, None).1.iter().map(counts).collect::<Vec<_>>(), [(1, 1), (1, 1)]);
        assert_eq!((staging.entry(), staging.last_number()), (&b"next"[..], 2));
    }

    #[test]
    fn a_wide_fan_out_fills_a_chunk_with_few_bytes() {
        let (mut staging, queues) = (MessageStaging::default(), (0..10_000).collect::<Vec<_>>());
        stage(&mut staging, &[0; 1_024], &queues);
        assert!(staging.is_full());
    }
}
