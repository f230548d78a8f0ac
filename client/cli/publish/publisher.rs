//! Passes messages to a producer at the requested rate, until the input ends or a message has failed.

use std::time::Duration;

use anyhow::Context as _;
use indicatif::ProgressBar;
use skein_client::{Message, Producer, Provenance};
use tokio::time;

use super::{PublishArgs, input::Input, tally::Tally};
use crate::output::{Output, progress_bar};

/// How far ahead of its pace a publisher must be to pause. Coarser than a timer's resolution, finer than a user
/// notices.
const PACE_INTERVAL: Duration = Duration::from_millis(10);

/// Its futures are cancel safe: every message that the producer has accepted is in the tally.
pub(super) struct Publisher<'a> {
    producer: &'a Producer,
    template: Message,
    rate: Option<u32>,
    started: time::Instant,
    progress: ProgressBar,
    tally: Tally,
}

impl<'a> Publisher<'a> {
    pub(super) fn new(producer: &'a Producer, template: Message, args: &PublishArgs) -> Self {
        let takes_long = args.file.is_some() || args.count.is_some();
        let progress = if takes_long { progress_bar(args.count) } else { ProgressBar::hidden() };
        let started = time::Instant::now();
        Self { producer, template, rate: args.rate, started, progress, tally: Tally::default() }
    }

    pub(super) async fn repeat(&mut self, body: &str, is_tombstone: bool, count: u64) -> anyhow::Result<()> {
        let provenance = if is_tombstone { Provenance::tombstone() } else { Provenance::default() };
        for number in 1..=count {
            if self.tally.has_failed() {
                break;
            }
            let message = Message { body: body.to_owned().into(), ..self.template.clone() };
            self.send(message, &provenance, number).await?;
        }
        Ok(())
    }

    pub(super) async fn read(
        &mut self,
        mut input: Input,
        count: Option<u64>,
        output: &Output,
    ) -> anyhow::Result<()> {
        while count.is_none_or(|count| self.tally.sent < count) && !self.tally.has_failed() {
            // The next line may be hours away, and a failure must not wait for it.
            let next = tokio::select! {
                biased;
                next = input.next(&self.template) => next,
                () = self.tally.failed() => break,
            };
            let line = input.line();
            if let Some(note) = input.take_note() {
                self.progress.suspend(|| output.note(&note));
            }
            let taken = match next {
                Ok(Some((message, provenance))) => self.send(message, &provenance, line).await,
                Ok(None) => break,
                Err(error) => Err(error),
            };
            taken.with_context(|| format!("line {line} cannot be published"))?;
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Tally {
        self.progress.finish_and_clear();
        self.tally
    }

    async fn send(&mut self, message: Message, provenance: &Provenance, line: u64) -> anyhow::Result<()> {
        self.keep_pace().await;
        let confirm = self.producer.republish(message, provenance).await?;
        self.tally.add(confirm, line);
        self.progress.inc(1);
        Ok(())
    }

    async fn keep_pace(&self) {
        let Some(rate) = self.rate else { return };
        let due = self.started + Duration::from_secs(1).mul_f64(self.tally.sent as f64 / f64::from(rate));
        if due > time::Instant::now() + PACE_INTERVAL {
            time::sleep_until(due).await;
        }
    }
}
