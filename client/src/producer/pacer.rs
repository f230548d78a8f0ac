//! Decides how long messages may accumulate behind batches in flight. Pure: time is an argument.

use std::time::Duration;

use skein_proto::ids::Sequence;
use tokio::time::Instant;

/// If the fastest confirm takes less than this, as on a LAN, messages accumulate until a confirm arrives.
const CONFIRM_TIME_MIN: Duration = Duration::from_millis(10);

/// Otherwise this many batches may be sent per confirm round trip: as many as a leader has entries in flight.
pub(super) const PACED_BATCHES: u32 = 16;

/// The fastest confirm is remembered for one to two such periods, so that a burst of load is not mistaken for network
/// latency.
const PERIOD: Duration = Duration::from_secs(10);

/// Times the confirms of one stream, one batch at a time.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    timed: Option<(Sequence, Instant)>,
    latest: Duration,
    /// The shortest confirm times of the previous period and of the current one.
    fastest: [Option<Duration>; 2],
    period_end: Option<Instant>,
}

impl Pacer {
    pub(super) fn note_sent(&mut self, sequence: Sequence, now: impl FnOnce() -> Instant) {
        self.timed.get_or_insert_with(|| (sequence, now()));
    }

    /// Notes that all batches up to `sequence` are confirmed.
    pub(super) fn note_confirmed(&mut self, sequence: Sequence, now: Instant) {
        let Some((_, sent_at)) = self.timed.take_if(|(timed, _)| *timed <= sequence) else { return };
        self.latest = now - sent_at;
        if self.period_end.is_none_or(|end| end <= now) {
            (self.fastest, self.period_end) = ([self.fastest[1], None], Some(now + PERIOD));
        }
        self.fastest[1] = Some(self.fastest[1].map_or(self.latest, |fastest| fastest.min(self.latest)));
    }

    /// Returns how long after one batch the next may be sent; `None` if it waits for a confirm.
    pub(super) fn interval(&self) -> Option<Duration> {
        let fastest = self.fastest.into_iter().flatten().min()?;
        // Slower confirms mean queueing, which more batches would make worse.
        (fastest >= CONFIRM_TIME_MIN && self.latest <= fastest * 2).then(|| fastest / PACED_BATCHES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_shortens_the_wait_and_load_does_not() {
        let cases: [(&[u64], Option<u64>); 6] = [
            (&[], None),
            (&[1, 1], None),
            (&[1, 48, 48], None),
            (&[60, 48, 50], Some(3)),
            (&[48, 200], None),
            (&[1, 48, 48, 48, 48, 48], Some(3)),
        ];
        for (confirms_ms, interval_ms) in cases {
            let (mut pacer, mut now) = (Pacer::default(), Instant::now());
            for (sequence, confirm_ms) in (1..).map(Sequence::new).zip(confirms_ms) {
                pacer.note_sent(sequence, || now);
                pacer.note_confirmed(sequence, now + Duration::from_millis(*confirm_ms));
                now += PERIOD / 2;
            }
            assert_eq!(pacer.interval(), interval_ms.map(Duration::from_millis), "{confirms_ms:?}");
        }
    }
}
