//! Runs the producers and consumers of a measurement. They share the machine with the brokers, so each message costs as
//! little as possible here.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use skein_client::{Confirm, ConfirmError, Consumer, DeliveryBatch, Producer};
use skein_proto::runtime::WhenWoken;
use tokio::sync::watch;

use super::{
    body::{BodyMaker, Stamp},
    latency::SharedLatency,
    shape::Shape,
    tally::SequenceSet,
    timer::Timer,
};

/// Counts over all producers and consumers so far.
#[derive(Debug)]
pub(super) struct Counters {
    began: Instant,
    /// Whether the warm-up is over. Latencies and gaps that end before that are not recorded.
    is_measuring: AtomicBool,
    pub(super) confirm: SharedLatency,
    pub(super) end_to_end: SharedLatency,
    sent_count: AtomicU64,
    confirmed_count: AtomicU64,
    received_count: AtomicU64,
    last_confirm_ns: AtomicU64,
    gap_ns_max: AtomicU64,
}

/// [`Counters`] at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) sent_count: u64,
    pub(super) confirmed_count: u64,
    pub(super) received_count: u64,
}

/// The results of one producer.
#[derive(Debug, Default)]
pub(super) struct ProducerStats {
    pub(super) producer: u32,
    pub(super) shape: Shape,
    /// The confirmed messages that match the groups' filter.
    pub(super) confirmed: SequenceSet,
    /// How many messages were not confirmed. `failure` is the error of the first.
    pub(super) failed_count: u64,
    pub(super) failure: Option<ConfirmError>,
}

/// The messages that one consumer received, by producer.
#[derive(Debug, Default)]
pub(super) struct ConsumerStats {
    pub(super) received: BTreeMap<u32, SequenceSet>,
    pub(super) duplicated_count: u64,
}

impl Counts {
    pub(super) const fn since(self, earlier: Self) -> Self {
        Self {
            sent_count: self.sent_count - earlier.sent_count,
            confirmed_count: self.confirmed_count - earlier.confirmed_count,
            received_count: self.received_count - earlier.received_count,
        }
    }
}

impl Counters {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            is_measuring: AtomicBool::new(false),
            confirm: SharedLatency::new(),
            end_to_end: SharedLatency::new(),
            sent_count: AtomicU64::new(0),
            confirmed_count: AtomicU64::new(0),
            received_count: AtomicU64::new(0),
            last_confirm_ns: AtomicU64::new(0),
            gap_ns_max: AtomicU64::new(0),
        }
    }

    /// Ends the warm-up, and returns its counts.
    pub(super) fn begin_measuring(&self) -> Counts {
        self.is_measuring.store(true, Ordering::Relaxed);
        self.snapshot()
    }

    pub(super) fn snapshot(&self) -> Counts {
        Counts {
            sent_count: self.sent_count.load(Ordering::Relaxed),
            confirmed_count: self.confirmed_count.load(Ordering::Relaxed),
            received_count: self.received_count.load(Ordering::Relaxed),
        }
    }

    /// Returns the longest time between two confirms, across all producers.
    pub(super) fn gap_max(&self) -> Duration {
        Duration::from_nanos(self.gap_ns_max.load(Ordering::Relaxed))
    }

    fn is_measuring(&self) -> bool {
        self.is_measuring.load(Ordering::Relaxed)
    }

    fn ns_at(&self, time: Instant) -> u64 {
        u64::try_from(time.duration_since(self.began).as_nanos())
            .expect("a measurement ends within 500 years")
    }

    fn on_confirmed(&self, count: u64, now_ns: u64) {
        self.confirmed_count.fetch_add(count, Ordering::Relaxed);
        let last_ns = self.last_confirm_ns.fetch_max(now_ns, Ordering::Relaxed);
        // The time before the first confirm is not a gap: connecting is not measured.
        if last_ns > 0 && self.is_measuring() {
            self.gap_ns_max.fetch_max(now_ns.saturating_sub(last_ns), Ordering::Relaxed);
        }
    }
}

/// The settings of one producer.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProducerConfig {
    pub(super) index: u32,
    pub(super) body_bytes: usize,
    pub(super) window: usize,
    pub(super) first_due: Instant,
    /// The time from one message to the next; `None` if each is due at once.
    pub(super) interval: Option<Duration>,
    pub(super) shape: Shape,
}

/// Publishes as fast as the window and the interval allow until told to stop, then waits for the confirms.
pub(super) async fn publish(
    producer: Producer,
    config: ProducerConfig,
    counters: Arc<Counters>,
    mut publishing: watch::Receiver<bool>,
) -> anyhow::Result<ProducerStats> {
    let ProducerConfig { index, body_bytes, window, first_due: mut due, interval, shape } = config;
    let mut bodies = BodyMaker::new(body_bytes);
    let mut published = ProducerStats { producer: index, shape, ..ProducerStats::default() };
    let mut waiting: VecDeque<(Confirm, Stamp)> = VecDeque::new();
    let mut sequence = 0;
    let mut timer = interval.map(|_| Timer::for_producer(index));
    'publishing: while *publishing.borrow() {
        while waiting.len() >= window {
            wait_for_first(&mut waiting, &mut published, &counters).await;
        }
        if let Some(timer) = &mut timer {
            let mut sleep = pin!(timer.sleep_until(due));
            while due > Instant::now() {
                tokio::select! {
                    () = &mut sleep => break,
                    () = wait_for_first(&mut waiting, &mut published, &counters), if !waiting.is_empty() => {}
                    _ = publishing.changed() => break 'publishing,
                }
            }
        }
        // At a fixed rate, latency counts from the due time, even if a full window delays the message. Otherwise it
        // counts from now.
        let sent_at = interval.map_or_else(Instant::now, |_| due);
        due += interval.unwrap_or_default();
        let stamp = Stamp { producer: index, sequence, sent_ns: counters.ns_at(sent_at) };
        let confirm = producer.send(shape.message(index, sequence, bodies.make(stamp))).await?;
        waiting.push_back((confirm, stamp));
        counters.sent_count.fetch_add(1, Ordering::Relaxed);
        sequence += 1;
        take_confirmed(&mut waiting, &mut published, &counters);
    }
    while !waiting.is_empty() {
        wait_for_first(&mut waiting, &mut published, &counters).await;
    }
    // Failures are already counted, so the result of closing adds nothing.
    let _ = producer.close().await;
    Ok(published)
}

/// Waits for the oldest confirm, and records all that have arrived. Cancel safe.
async fn wait_for_first(
    waiting: &mut VecDeque<(Confirm, Stamp)>,
    published: &mut ProducerStats,
    counters: &Counters,
) {
    let Some((confirm, _)) = waiting.front_mut() else { return };
    // `take_confirmed` reads the outcome again.
    let _ = confirm.await;
    take_confirmed(waiting, published, counters);
}

/// Records the confirms that have arrived, all with the same timestamp.
fn take_confirmed(
    waiting: &mut VecDeque<(Confirm, Stamp)>,
    published: &mut ProducerStats,
    counters: &Counters,
) {
    if waiting.front().and_then(|(confirm, _)| confirm.try_get()).is_none() {
        return;
    }
    let now_ns = counters.ns_at(Instant::now());
    let mut latency = counters.is_measuring().then(|| counters.confirm.of(published.producer));
    let mut confirmed_count = 0;
    while let Some((outcome, stamp)) =
        waiting.front().and_then(|(confirm, stamp)| Some((confirm.try_get()?, *stamp)))
    {
        waiting.pop_front();
        if let Err(error) = outcome {
            published.failed_count += 1;
            published.failure.get_or_insert(error);
            continue;
        }
        confirmed_count += 1;
        if published.shape.wants(stamp.sequence) {
            published.confirmed.insert(stamp.sequence);
        }
        if let Some(latency) = &mut latency {
            latency.record_ns(now_ns.saturating_sub(stamp.sent_ns));
        }
    }
    if confirmed_count > 0 {
        counters.on_confirmed(confirmed_count, now_ns);
    }
}

/// Receives and acks until told to stop.
pub(super) async fn consume(
    mut consumer: Consumer,
    index: u32,
    producer_count: u32,
    counters: Arc<Counters>,
    mut consuming: watch::Receiver<bool>,
) -> anyhow::Result<ConsumerStats> {
    let mut consumed = ConsumerStats::default();
    let mut stopped = WhenWoken::new(async move { drop(consuming.wait_for(|consuming| !consuming).await) });
    loop {
        tokio::select! {
            batch = consumer.next_batch() => {
                let Some(batch) = batch.transpose()? else { break };
                let count = u64::from(batch.message_count());
                consumed.on_batch(&batch, index, producer_count, &counters)?;
                counters.received_count.fetch_add(count, Ordering::Relaxed);
                // Like a worker, do not keep the answer: the ack may then share an entry with the next publish.
                drop(batch.ack());
            }
            () = &mut stopped => break,
        }
    }
    consumer.close().await;
    Ok(consumed)
}

impl ConsumerStats {
    fn on_batch(
        &mut self,
        batch: &DeliveryBatch,
        index: u32,
        producer_count: u32,
        counters: &Counters,
    ) -> anyhow::Result<()> {
        let now_ns = counters.ns_at(Instant::now());
        let mut latency = counters.is_measuring().then(|| counters.end_to_end.of(index));
        for message in batch.messages() {
            let stamp = Stamp::read(&message?.body).filter(|stamp| stamp.producer < producer_count);
            let stamp = stamp
                .ok_or_else(|| anyhow::anyhow!("a message arrived that this measurement did not send"))?;
            if !self.received.entry(stamp.producer).or_default().insert(stamp.sequence) {
                self.duplicated_count += 1;
            }
            if let Some(latency) = &mut latency {
                latency.record_ns(now_ns.saturating_sub(stamp.sent_ns));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warm_up_counts_for_nothing() {
        let counters = Counters::new();
        counters.on_confirmed(5, 1);
        counters.on_confirmed(5, 900);
        let warmed_up = counters.begin_measuring();
        counters.on_confirmed(3, 1_000);
        assert_eq!(counters.snapshot().since(warmed_up).confirmed_count, 3);
        assert_eq!(counters.gap_max(), Duration::from_nanos(100));
    }
}
