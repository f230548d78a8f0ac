//! Facts that only a simulation knows exactly: when leaders sent each message, and when each stream broke.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use crate::history::{Delivery, History, Moment, Reader, SettlementKind};

/// A node that fails a settlement because it is ending the stream ends it within this time.
const ENDS_WITHIN: Duration = Duration::from_secs(1);

/// The leases of a run. A change of leader needs no record, since it breaks the streams of its shard.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    sends: BTreeMap<Reader, Vec<(Moment, Range<u64>)>>,
    /// By consumer.
    breaks: BTreeMap<u64, Vec<Break>>,
}

#[derive(Debug, Clone)]
struct Break {
    at: Moment,
    /// The offsets whose leases the next stream took over.
    resumed: Vec<Range<u64>>,
}

impl Leases {
    /// Records that a leader sent these offsets to a consumer of a group.
    pub fn sent(&mut self, at: Moment, reader: Reader, offsets: Range<u64>) {
        self.sends.entry(reader).or_default().push((at, offsets));
    }

    /// Records that a consumer's stream ended, or could not be opened.
    pub fn broke(&mut self, at: Moment, consumer: u64) {
        self.breaks.entry(consumer).or_default().push(Break { at, resumed: Vec::new() });
    }

    /// Records that a consumer has resumed its leases on these offsets, after its stream last broke.
    pub fn resumed(&mut self, consumer: u64, offsets: Range<u64>) {
        if let Some(last) = self.breaks.entry(consumer).or_default().last_mut() {
            last.resumed.push(offsets);
        }
    }

    /// Returns when a message was sent, up to a moment.
    pub(crate) fn sends(&self, reader: &Reader, offset: u64, until: Moment) -> impl Iterator<Item = Moment> {
        let sends = self.sends.get(reader).into_iter().flatten();
        sends.filter(move |(at, offsets)| *at <= until && offsets.contains(&offset)).map(|(at, _)| *at)
    }

    /// Whether a message was sent more often than it has arrived, by a moment.
    pub(crate) fn is_missing(&self, history: &History, reader: &Reader, offset: u64, at: Moment) -> bool {
        let arrivals =
            history.deliveries.iter().filter(|each| each.offset == offset && each.reader == *reader);
        self.sends(reader, offset, at).count() > arrivals.filter(|each| each.received <= at).count()
    }

    /// Whether a consumer's stream broke between these moments.
    pub(crate) fn broke_between(&self, consumer: u64, from: Moment, to: Moment) -> bool {
        self.last_break(consumer, from, to).is_some()
    }

    /// Whether a delivery's stream broke before it was settled, and its lease did not survive that.
    pub(crate) fn is_lost(&self, history: &History, delivery: &Delivery) -> bool {
        let &Delivery { ref reader, consumer, offset, received, .. } = delivery;
        let mut settlements =
            history.settlements.iter().filter(|each| each.offset == offset && each.reader == *reader);
        let own = settlements.clone().find(|each| each.consumer == consumer && each.invoked >= received);
        let answered = own.and_then(|own| own.returned).unwrap_or(Moment::MAX);
        if !own.is_some_and(|own| own.outcome.is_ok()) {
            // The delivery may have been in the consumer's buffer when the stream broke.
            let sent = self.sends(reader, offset, received).next().unwrap_or(received);
            return self.broke_between(consumer, sent, answered.saturating_add(ENDS_WITHIN));
        }
        self.last_break(consumer, received, answered).is_some_and(|last| {
            // A consumer also gets its lease back if another has had the message meanwhile, and nacked it.
            !last.resumed.iter().any(|offsets| offsets.contains(&offset))
                || settlements.any(|each| {
                    each.kind == SettlementKind::Nack && each.consumer != consumer && each.invoked <= answered
                })
        })
    }

    fn last_break(&self, consumer: u64, from: Moment, to: Moment) -> Option<&Break> {
        self.breaks.get(&consumer)?.iter().rfind(|each| (from..=to).contains(&each.at))
    }
}
