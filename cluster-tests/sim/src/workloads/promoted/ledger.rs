//! The confirms that the clients got from all sites, and the checks of one site against them.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use skein_client::Offset;
use tonic::Code;

use crate::{clients::Clients, system, trace};

pub(super) const INPUTS: &str = "inputs";
pub(super) const OUTPUTS: &str = "outputs";
pub(super) const COLD: &str = "cold";
pub(super) const ADDED: &str = "added";
pub(super) const GROUP: &str = "workers";

/// Each transaction publishes one body to both of these queues.
pub(super) const HALVES: [&str; 2] = ["left", "right"];

#[derive(Clone)]
pub(super) enum Confirm {
    Message {
        queue: &'static str,
        offset: u64,
        body: Bytes,
    },
    /// The offset of an input.
    Ack(u64),
    Transaction(Bytes),
}

/// Each confirm has the time at which it arrived.
#[derive(Clone, Default)]
pub(super) struct Ledger(Vec<(Duration, Confirm)>);

impl Ledger {
    pub(super) fn note(&mut self, confirm: Confirm) {
        self.0.push((system::now(), confirm));
    }

    pub(super) fn before(&self, end: Duration) -> Self {
        Self(self.0.iter().filter(|(at, _)| *at < end).cloned().collect())
    }

    pub(super) fn check_progress(&self, since: Duration) -> Result<()> {
        let has =
            |is_wanted: fn(&Confirm) -> bool| self.0.iter().any(|(at, it)| *at > since && is_wanted(it));
        ensure!(has(|it| matches!(it, Confirm::Message { queue: OUTPUTS, .. })), "no output");
        ensure!(has(|it| matches!(it, Confirm::Ack(_))), "no ack");
        ensure!(has(|it| matches!(it, Confirm::Transaction(_))), "no transaction");
        Ok(())
    }

    pub(super) async fn check(&self, cx: &Clients) -> Result<()> {
        self.check_pipeline(cx).await?;
        self.check_transactions(cx).await?;
        for name in [COLD, ADDED] {
            if self.0.iter().any(|(_, it)| matches!(it, Confirm::Message { queue, .. } if *queue == name)) {
                self.read(cx, name).await?;
            }
        }
        trace::count("confirms judged after a promotion", self.0.len());
        Ok(())
    }

    /// Returns the bodies of a queue. Fails unless each confirmed one is at its offset.
    pub(super) async fn read(&self, cx: &Clients, name: &str) -> Result<Vec<Bytes>> {
        let stored = browse(cx, name).await?;
        for (at, confirm) in &self.0 {
            if let Confirm::Message { queue, offset, body } = confirm {
                let is_kept = *queue != name || stored.get(*offset as usize) == Some(body);
                ensure!(is_kept, "a confirm is lost: message {offset} of the queue {name}, at {at:?}");
            }
        }
        Ok(stored)
    }

    /// Counts are enough for the acks, since the only worker handles one input at a time.
    async fn check_pipeline(&self, cx: &Clients) -> Result<()> {
        let inputs = self.read(cx, INPUTS).await?;
        let outputs: BTreeSet<_> = self.read(cx, OUTPUTS).await?.into_iter().collect();
        let queue = cx.client.get_queue(INPUTS).await?;
        ensure!(queue.has_counts, "no leader describes the inputs");
        let group = queue.groups.iter().find(|group| group.name == GROUP).context("the group is lost")?;
        let acked_count = (queue.next_offset.get() - group.unacked_count) as usize;
        let acks =
            self.0.iter().filter_map(|(_, it)| if let Confirm::Ack(at) = it { Some(*at) } else { None });
        let confirmed_count = acks.collect::<BTreeSet<_>>().len();
        ensure!(
            acked_count >= confirmed_count,
            "a confirm is lost: {acked_count} of {confirmed_count} acks are left"
        );
        ensure!(
            acked_count <= outputs.len(),
            "{acked_count} inputs are acked, with {} outputs",
            outputs.len()
        );
        let possible: BTreeSet<_> =
            (0..).zip(&inputs).map(|(offset, body)| output_of(offset, body)).collect();
        ensure!(outputs.is_subset(&possible), "outputs lack their inputs: {:?}", &outputs - &possible);
        Ok(())
    }

    async fn check_transactions(&self, cx: &Clients) -> Result<()> {
        let mut halves = [browse(cx, HALVES[0]).await?, browse(cx, HALVES[1]).await?];
        for (at, confirm) in &self.0 {
            if let Confirm::Transaction(body) = confirm {
                ensure!(
                    halves.iter().all(|half| half.contains(body)),
                    "a confirm is lost: the commit at {at:?}"
                );
            }
        }
        halves.iter_mut().for_each(|half| half.sort());
        ensure!(halves[0] == halves[1], "a transaction is torn: {halves:?}");
        Ok(())
    }
}

pub(super) fn output_of(offset: u64, input: &[u8]) -> Bytes {
    format!("{offset} {}", input.escape_ascii()).into()
}

/// Returns the bodies by offset. A message that is shown as lost or damaged fails the seed, even if only once.
pub(super) async fn browse(cx: &Clients, queue: &str) -> Result<Vec<Bytes>> {
    let reading = Box::pin(async {
        let messages = cx.client.browse(queue, Offset::ZERO, None).await?;
        messages.map_ok(|stored| (stored.offset.get(), stored.message.body)).try_collect::<Vec<_>>().await
    });
    let read = reading.await;
    if let Some(error) = read.as_ref().err().filter(|error| error.cause().code == Code::DataLoss) {
        trace::fail(format!("the queue {queue} is damaged: {error}"));
    }
    let stored = read.with_context(|| format!("reading the queue {queue}"))?;
    // An aborted transaction leaves its offsets unused.
    let is_dense = !HALVES.contains(&queue);
    if let Some((offset, _)) =
        (0_u64..).zip(&stored).find(|(offset, it)| is_dense && *offset != it.0 || it.1.is_empty())
    {
        trace::fail(format!("the queue {queue} lacks message {offset}"));
    }
    Ok(stored.into_iter().map(|(_, body)| body).collect())
}
