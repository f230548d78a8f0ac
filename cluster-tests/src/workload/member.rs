//! Runs one consumer of a group: receives messages, acks most of them, and records deliveries and settlements.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::{RngExt as _, rngs::SmallRng};
use skein_client::{Client, Consumer, Delivery, SettleError, Settled};
use tokio::{
    sync::{mpsc, watch},
    time,
};

use super::CALLS_WAITING_MAX;
use crate::{
    history::{Moment, Outcome, Reader, SettlementKind},
    recorder::{Call, Recorder},
    rules::{Pause, Rule},
    stamp,
};

/// How long a nacked message waits before it comes again.
const NACK_DELAY_MS: std::ops::Range<u64> = 0..200;

/// A consumer sees its stream end within this time after a seek was answered.
const SEEK_ENDS_STREAMS_WITHIN: Duration = Duration::from_millis(500);

/// With few messages, a larger share of them must be followed by a pause.
const SCHEDULED_BREAK_ONE_IN: u64 = 30;

/// One consumer of one group.
pub(super) struct Member {
    pub client: Client,
    pub reader: Reader,
    pub number: u64,
    pub random: SmallRng,
    pub nack_percent: u32,
    pub rule: Option<Rule>,
    /// Whether messages come in a few scheduled bursts.
    pub is_scheduled: bool,
    /// Whether publishing has ended: the backlog should then be drained without pauses.
    pub is_over: watch::Receiver<bool>,
    pub recorder: Recorder,
}

/// The state of a consumer's stream at the last check.
struct StreamWatch {
    interruptions: u64,
    looked_at: Moment,
}

type PendingSettlements = mpsc::Sender<(Call, Settled)>;

impl Member {
    /// Begins to consume.
    pub(super) async fn open(&self) -> Result<Consumer> {
        let mut builder = self.client.consumer(&self.reader.queue, &self.reader.group);
        builder = builder.name(format!("member-{}", self.number));
        if let Some(credit) = self.rule.and_then(Rule::credit_messages) {
            builder = builder.credit_messages(credit);
        }
        Ok(builder.build().await?)
    }

    /// Consumes until told to stop.
    pub(super) async fn run(mut self, mut consumer: Consumer, mut stop: watch::Receiver<bool>) -> Result<()> {
        let (waiting, settled) = mpsc::channel(CALLS_WAITING_MAX);
        let settled = tokio::spawn(record_settled(self.recorder.clone(), settled));
        let mut stream = StreamWatch { interruptions: 0, looked_at: self.recorder.now() };
        while !*stop.borrow() {
            let pause = tokio::select! {
                changed = stop.changed() => {
                    changed.context("the workload is gone")?;
                    None
                }
                delivery = consumer.next() => {
                    let delivery = delivery.context("the consumer ended")??;
                    self.handle(&delivery, &waiting).await?
                }
            };
            self.watch_stream(&consumer, &mut stream);
            if let Some(pause) = pause.filter(|_| !*self.is_over.borrow()) {
                consumer = self.pause(consumer, pause, &mut stop).await?;
                if pause.leaves {
                    stream = StreamWatch { interruptions: 0, looked_at: self.recorder.now() };
                }
            }
        }
        drop(waiting);
        consumer.close().await;
        settled.await.context("the task that waits for acks panicked")
    }

    /// Records whether the stream has broken since the last check. Each seek ends it once, which does not count.
    fn watch_stream(&self, consumer: &Consumer, last: &mut StreamWatch) {
        let now = StreamWatch { interruptions: consumer.interruptions(), looked_at: self.recorder.now() };
        if now.interruptions > last.interruptions {
            let seeks = self.recorder.with(|history| {
                let seeks = history.seeks.iter().filter(|seek| seek.reader == self.reader);
                seeks
                    .filter(|seek| {
                        seek.returned.is_none_or(|at| at + SEEK_ENDS_STREAMS_WITHIN >= last.looked_at)
                    })
                    .count()
            });
            if now.interruptions - last.interruptions > seeks as u64 {
                self.recorder.stream_broke(&self.reader, last.looked_at);
            }
        }
        *last = now;
    }

    /// Pauses the consumer. The pause ends early if the workload stops.
    async fn pause(
        &self,
        consumer: Consumer,
        Pause { lasts, leaves }: Pause,
        stop: &mut watch::Receiver<bool>,
    ) -> Result<Consumer> {
        if !leaves {
            // The caller checks afterwards whether it should stop, here and below.
            let _ = time::timeout(lasts, stop.changed()).await;
            return Ok(consumer);
        }
        consumer.close().await;
        let _ = time::timeout(lasts, stop.changed()).await;
        self.open().await
    }

    async fn handle(&mut self, delivery: &Delivery, waiting: &PendingSettlements) -> Result<Option<Pause>> {
        let who = (&self.reader, self.number);
        let offset = delivery.offset.get();
        let identity = stamp::open(&delivery.message.body);
        let handling = self.rule.zip(identity.as_ref().ok()).map(|(rule, identity)| {
            if self.is_scheduled {
                rule.handling_with_breaks(identity, SCHEDULED_BREAK_ONE_IN)
            } else {
                rule.handling(identity)
            }
        });
        self.recorder.delivered(who, offset, delivery.attempt, identity);
        // Only first deliveries are nacked at random, so that only messages that always fail are dead-lettered.
        let returns = delivery.attempt == 1 && self.random.random_range(0..100) < self.nack_percent;
        let fails = handling.and_then(|handling| handling.fails);
        let otherwise = if returns { SettlementKind::Nack } else { SettlementKind::Ack };
        let kind = fails.unwrap_or(otherwise);
        let call = self.recorder.settle_invoked(who, offset, kind);
        let settled = match kind {
            SettlementKind::Ack => delivery.ack(),
            SettlementKind::Reject => delivery.reject(),
            SettlementKind::Nack => {
                delivery.nack_after(Duration::from_millis(self.random.random_range(NACK_DELAY_MS)))
            }
        };
        waiting.send((call, settled)).await.context("nobody waits for acks")?;
        Ok(handling.and_then(|handling| handling.pause))
    }
}

async fn record_settled(recorder: Recorder, mut settled: mpsc::Receiver<(Call, Settled)>) {
    while let Some((call, settled)) = settled.recv().await {
        let outcome = match settled.await {
            Ok(()) => Outcome::Ok(()),
            Err(SettleError::LeaseLost(cause) | SettleError::NotAccepted(cause)) => {
                Outcome::Failed(cause.to_string())
            }
            Err(SettleError::OutcomeUnknown(cause)) => Outcome::Unknown(cause.to_string()),
        };
        recorder.settle_returned(call, outcome);
    }
}
