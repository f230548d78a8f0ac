//! The messages of one publisher from their routing to their outcome, within its window.

use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use skein_node_service_base::{Error, ErrorKind, RequestContext, meter::MeterCharge};
use skein_node_service_writer::RunAcks;
use skein_proto::schema::{broker::Message, node::Reason};

use super::{
    SharedProducers, Target,
    pending_confirms::{PendingConfirms, Refusal},
    reroute,
    routes::Routes,
    staging::{Chunk, MessageStaging},
    uncommitted::Uncommitted,
};
use crate::DeadLetterSources;

/// The most unconfirmed bytes per publisher: enough for 100 MB/s while a slow fsync takes 80 ms.
const WINDOW_BYTES: usize = 8 << 20;

/// The most that one transaction holds: three of the largest messages, or 50,000 of 1 KiB.
pub(super) const TRANSACTION_BYTES_MAX: usize = 64 << 20;

/// The outcome of a publisher's oldest messages.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PublishOutcomes {
    /// All messages up to this number have their outcome.
    pub last_number: u64,
    /// One refusal per message and queue that did not store it, in no order. Each is reported once.
    pub refusals: Vec<Refusal>,
}

pub(super) struct PublisherOutbox {
    shared: Arc<SharedProducers>,
    pub(super) staging: MessageStaging,
    /// Oldest first.
    in_flight: VecDeque<InFlightChunk>,
    in_flight_cost: usize,
    finished_number: u64,
    transaction: Option<Uncommitted>,
    pub(super) sources: DeadLetterSources,
}

struct InFlightChunk {
    confirms: Arc<PendingConfirms>,
    last_number: u64,
    cost: usize,
}

impl PublisherOutbox {
    pub(super) fn new(shared: Arc<SharedProducers>) -> Self {
        let (staging, in_flight, sources) = Default::default();
        Self { shared, staging, in_flight, in_flight_cost: 0, finished_number: 0, transaction: None, sources }
    }

    /// Takes the message that was appended to the staging buffer.
    pub(super) fn accept(&mut self, targets: &[Target], is_mandatory: bool) -> Result<(), Error> {
        if let Some(transaction) = &mut self.transaction {
            check_transaction_size(transaction.cost + self.staging.cost() + self.staging.entry().len())?;
            if self.shared.uncommitted.is_used_up() {
                return Err(too_large("the open transactions on this node hold limits.in_flight_bytes_max"));
            }
            if is_mandatory && !targets.is_empty() {
                transaction.mandatory.push(self.staging.last_number() + 1);
            }
        }
        self.staging.accept(targets);
        if self.staging.is_full() {
            self.hand_over();
        }
        Ok(())
    }

    /// Passes the accepted messages to their producers, or to the transaction.
    pub(super) fn hand_over(&mut self) {
        let Some(chunk) = self.staging.take() else { return };
        note_targets(&mut self.sources, &chunk);
        let Some(transaction) = &mut self.transaction else { return self.launch(chunk) };
        let charge = self.shared.uncommitted.charge(chunk.cost);
        transaction.cost += chunk.cost;
        transaction.chunks.push((chunk, charge));
    }

    /// Waits for `work`. The messages so far do not wait with it.
    pub(super) async fn waiting_for<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if polled.is_pending() {
                self.hand_over();
            }
            polled
        })
        .await
    }

    pub(super) fn begin(&mut self) {
        if self.transaction.is_none() {
            self.hand_over();
            self.transaction = Some(Uncommitted::default());
        }
    }

    /// See [`reroute::after_deletions`].
    pub(super) async fn reroute(&mut self, routes: &mut Routes) -> Result<Vec<Message>, Error> {
        self.hand_over();
        let Some(transaction) = &mut self.transaction else {
            return Ok(Vec::new());
        };
        let unroutable =
            reroute::after_deletions(transaction, routes, &self.shared.resolver, &self.shared.uncommitted)
                .await?;
        transaction.chunks.iter().for_each(|(chunk, _)| note_targets(&mut self.sources, chunk));
        Ok(unroutable)
    }

    pub(super) fn commit(&mut self) {
        for (chunk, _charge) in self.end_transaction() {
            self.launch(chunk);
        }
    }

    /// Commits the messages together with acks, and then sends the direct replies. Nothing may be in flight.
    pub(super) async fn commit_with(
        &mut self,
        context: &RequestContext,
        acks: Vec<RunAcks>,
    ) -> Result<(), Error> {
        if acks.is_empty() && self.uncommitted_count() <= 1 {
            self.commit();
            return self.drain().await;
        }
        self.hand_over();
        let batches = self.transaction.as_ref().map(Uncommitted::batches).unwrap_or_default();
        if !batches.is_empty() || !acks.is_empty() {
            self.shared.publishing.commit_routed(context, batches, acks).await?;
        }
        for (mut chunk, _charge) in self.end_transaction() {
            if chunk.retain_replies() {
                self.launch(chunk);
            }
        }
        self.drain().await
    }

    pub(super) fn uncommitted_count(&mut self) -> usize {
        self.hand_over();
        self.transaction.as_ref().map_or(0, Uncommitted::copy_count)
    }

    pub(super) fn rollback(&mut self) {
        self.end_transaction();
    }

    /// Publishers that have nothing in flight get the second half of the node's budget, so that publishers waiting for
    /// one shard do not block all others.
    pub(super) fn has_capacity(&self) -> bool {
        let budget = &self.shared.unconfirmed;
        if self.in_flight.is_empty() {
            !budget.is_used_up()
        } else {
            self.in_flight_cost < WINDOW_BYTES && !budget.is_half_used()
        }
    }

    pub(super) fn is_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Waits for the next outcome; if nothing is in flight, for the node's budget.
    pub(super) async fn wait(&mut self) -> PublishOutcomes {
        self.hand_over();
        if self.in_flight.is_empty() {
            self.shared.unconfirmed.available().await;
            return PublishOutcomes { last_number: self.finished_number, refusals: Vec::new() };
        }
        poll_fn(|context| self.poll_finished(context)).await
    }

    pub(super) fn poll_finished(&mut self, context: &Context<'_>) -> Poll<PublishOutcomes> {
        let Some(oldest) = self.in_flight.front() else { return Poll::Pending };
        ready!(oldest.confirms.poll_finished(context));
        self.take_finished().map_or(Poll::Pending, Poll::Ready)
    }

    pub(super) fn take_finished(&mut self) -> Option<PublishOutcomes> {
        let mut finished: Option<PublishOutcomes> = None;
        while let Some(oldest) = self.in_flight.pop_front_if(|oldest| oldest.confirms.is_finished()) {
            self.in_flight_cost -= oldest.cost;
            self.finished_number = oldest.last_number;
            let finished = finished.get_or_insert_default();
            finished.last_number = oldest.last_number;
            finished.refusals.append(&mut oldest.confirms.take_refusals());
        }
        finished
    }

    /// Waits until nothing is in flight, or a message is refused.
    async fn drain(&mut self) -> Result<(), Error> {
        while self.is_in_flight() {
            if let Some(refusal) = self.wait().await.refusals.pop() {
                return Err(Arc::unwrap_or_clone(refusal.error));
            }
        }
        Ok(())
    }

    fn end_transaction(&mut self) -> Vec<(Chunk, MeterCharge)> {
        self.hand_over();
        self.transaction.as_mut().map(mem::take).unwrap_or_default().chunks
    }

    fn launch(&mut self, chunk: Chunk) {
        let (shared, last_number, cost) = (&self.shared, chunk.last_number, chunk.cost);
        let charge = shared.unconfirmed.charge(cost);
        let confirms = chunk.launch(Some(charge), |target, runs| shared.send(target, runs));
        self.in_flight_cost += cost;
        self.in_flight.push_back(InFlightChunk { confirms, last_number, cost });
    }
}

/// A client that publishes and disconnects at once loses nothing.
impl Drop for PublisherOutbox {
    fn drop(&mut self) {
        self.hand_over();
    }
}

pub(super) fn check_transaction_size(bytes: usize) -> Result<(), Error> {
    if bytes > TRANSACTION_BYTES_MAX {
        return Err(too_large(&format!("the transaction holds more than {TRANSACTION_BYTES_MAX} bytes")));
    }
    Ok(())
}

fn note_targets(sources: &mut DeadLetterSources, chunk: &Chunk) {
    for target in chunk.targets() {
        if let Target::Queue(queue) | Target::Partition(queue) = target {
            sources.note_publish(*queue);
        }
    }
}

fn too_large(why: &str) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::BatchTooLarge, format!("{why}; commit more often"))
}
