//! Carries a publisher across leader changes. This node acts as an idempotent producer: it keeps each batch until it is
//! confirmed, and sends it again under the same sequence.

use std::{collections::VecDeque, mem};

use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use skein_node_env::tasks;
use skein_node_service_base::{
    Admission, Error, ErrorKind, RequestContext, Requests, Responses, errors, failover::Failover,
};
use skein_proto::{
    limits::PRODUCER_BATCHES_IN_FLIGHT_MAX,
    schema::node::{
        Confirm, PublishBatch, PublishOpen, PublishOpened, PublishRequest, PublishResponse, Reason,
        publish_request::Request as Outbound,
    },
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::PublishService;
use crate::session::{self, Confirms};

/// The client's batches, each with its share of the node's budget.
type AdmittedBatches = BoxStream<'static, Result<(PublishBatch, OwnedSemaphorePermit), Error>>;

struct ResumingPublisher {
    publishing: PublishService,
    context: RequestContext,
    open: PublishOpen,
    /// Whether this node chose the producer id and counts the batches, because the client has none.
    owns_producer: bool,
    is_topic: bool,
    last_sequence: u64,
    unconfirmed: VecDeque<UnconfirmedBatch>,
    /// Confirms that wait for the client to read.
    unread: Vec<Confirm>,
    /// Set once the client sends no more: with the refusal of its next batch, if that is why.
    end: Option<Result<(), Error>>,
    failover: Failover,
}

struct UnconfirmedBatch {
    batch: PublishBatch,
    client_sequence: u64,
    /// Whether it was in flight when a stream broke.
    may_be_stored: bool,
    _permit: OwnedSemaphorePermit,
}

/// One stream to one leader.
struct Upstream {
    /// Bounded by the unconfirmed batches.
    batches: mpsc::UnboundedSender<PublishRequest>,
    responses: Responses<PublishResponse>,
}

pub(super) async fn start(
    publishing: &PublishService,
    context: &RequestContext,
    open: PublishOpen,
    batches: Requests<PublishRequest>,
) -> Result<Responses<PublishResponse>, Error> {
    let mut publisher = ResumingPublisher {
        publishing: publishing.clone(),
        context: context.clone(),
        owns_producer: open.producer_id == 0,
        open,
        is_topic: false,
        last_sequence: 0,
        unconfirmed: VecDeque::new(),
        unread: Vec::new(),
        end: None,
        failover: Failover::new(publishing.0.handles.stopping.clone()),
    };
    if publisher.owns_producer {
        publisher.renew_producer();
    }
    let (upstream, opened) = publisher.connect().await?;
    publisher.failover.recovered();
    let (confirms, responses) = session::respond(opened);
    tasks::spawn(publisher.run(upstream, admitted(batches, publishing.0.retained.clone()), confirms));
    Ok(responses)
}

fn admitted(batches: Requests<PublishRequest>, budget: Admission) -> AdmittedBatches {
    let next = |(mut batches, budget): (Requests<PublishRequest>, Admission)| async move {
        let Some(batch) = session::next_batch(&mut batches).await? else { return Ok(None) };
        let permit = budget.admit(batch.batch.len()).await.map_err(errors::from_over_budget)?;
        Ok(Some(((batch, permit), (batches, budget))))
    };
    stream::try_unfold((batches, budget), next).boxed()
}

impl ResumingPublisher {
    async fn run(mut self, mut upstream: Upstream, mut batches: AdmittedBatches, confirms: Confirms) {
        let carrying = async {
            while let Err(error) = self.relay(&mut upstream, &mut batches, &confirms).await {
                upstream = Box::pin(self.reconnect(error)).await.map_err(|error| self.final_error(error))?;
            }
            self.end.take().unwrap_or(Ok(()))
        };
        let ended = tokio::select! {
            ended = carrying => ended,
            () = confirms.closed() => return,
        };
        // A client that does not read must not keep the budget.
        drop((batches, self.unconfirmed));
        let last =
            (!self.unread.is_empty()).then_some(PublishResponse { opened: None, confirms: self.unread });
        for response in last.map(Ok).into_iter().chain(ended.err().map(Err)) {
            // Fails when the client is gone.
            let _ = confirms.send(response).await;
        }
    }

    /// Passes batches up and confirms down, until the client's last batch is confirmed or the stream fails.
    async fn relay(
        &mut self,
        upstream: &mut Upstream,
        batches: &mut AdmittedBatches,
        confirms: &Confirms,
    ) -> Result<(), Error> {
        while self.end.is_none() || !self.unconfirmed.is_empty() {
            let has_capacity = self.end.is_none()
                && self.unconfirmed.len() + self.unread.len() < PRODUCER_BATCHES_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                response = upstream.responses.try_next() => {
                    let response = response?.ok_or_else(errors::leader_moved)?;
                    response.confirms.into_iter().for_each(|confirm| self.confirm(confirm));
                }
                Ok(slot) = confirms.reserve(), if !self.unread.is_empty() => {
                    slot.send(Ok(PublishResponse { opened: None, confirms: mem::take(&mut self.unread) }));
                }
                batch = batches.try_next(), if has_capacity => match batch {
                    Ok(Some((batch, permit))) => upstream.send(self.retain(batch, permit)),
                    end => self.end = Some(end.map(drop)),
                },
            }
        }
        Ok(())
    }

    fn retain(&mut self, mut batch: PublishBatch, permit: OwnedSemaphorePermit) -> PublishBatch {
        let client_sequence = batch.sequence;
        if self.owns_producer {
            self.last_sequence += 1;
            batch.sequence = self.last_sequence;
        }
        let pending =
            UnconfirmedBatch { batch: batch.clone(), client_sequence, may_be_stored: false, _permit: permit };
        self.unconfirmed.push_back(pending);
        batch
    }

    fn confirm(&mut self, confirm: Confirm) {
        self.failover.recovered();
        if let Some(batch) = self.unconfirmed.pop_front() {
            // This node may have sent it twice, and the client has not.
            let duplicate = confirm.duplicate && !(self.owns_producer && batch.may_be_stored);
            self.unread.push(Confirm { sequence: batch.client_sequence, duplicate, ..confirm });
        }
    }

    async fn reconnect(&mut self, error: Error) -> Result<Upstream, Error> {
        let is_forgotten = self.owns_producer && error.reason_code() == Some(Reason::ProducerForgotten);
        // Other queues of a topic may have the batches, and would store them again under a new id.
        if is_forgotten && !self.has_unknown_outcome() && !self.is_topic {
            self.renew_producer();
        } else {
            if error.kind() == ErrorKind::Unavailable {
                self.unconfirmed.iter_mut().for_each(|batch| batch.may_be_stored = true);
            }
            self.failover.pause_after(error).await?;
        }
        let (upstream, _) = self.connect().await?;
        if self.unconfirmed.is_empty() {
            self.failover.recovered();
        }
        Ok(upstream)
    }

    /// Opens a stream, waiting for a leader if necessary, and sends what is unconfirmed.
    async fn connect(&mut self) -> Result<(Upstream, PublishOpened), Error> {
        loop {
            let (batches, outbound) = mpsc::unbounded_channel();
            let opening = self.publishing.open(
                &self.context,
                self.open.clone(),
                UnboundedReceiverStream::new(outbound).boxed(),
            );
            let opened = async {
                let mut responses = opening.await?;
                let first = responses.try_next().await?.ok_or_else(errors::leader_moved)?;
                Ok((Upstream { batches, responses }, first.opened.unwrap_or_default()))
            };
            match opened.await {
                Ok((upstream, opened)) => {
                    self.is_topic = opened.is_topic;
                    self.unconfirmed.iter().for_each(|pending| upstream.send(pending.batch.clone()));
                    return Ok((upstream, opened));
                }
                Err(error) => self.failover.pause_after(error).await?,
            }
        }
    }

    /// Goes on under a new producer id, from the first sequence.
    fn renew_producer(&mut self) {
        self.open.producer_id = self.publishing.0.handles.connections.env().random().u64().max(1);
        self.last_sequence = 0;
        for pending in &mut self.unconfirmed {
            self.last_sequence += 1;
            pending.batch.sequence = self.last_sequence;
        }
    }

    fn has_unknown_outcome(&self) -> bool {
        self.unconfirmed.iter().any(|batch| batch.may_be_stored)
    }

    /// A refusal by the next leader must not suggest that the last one stored nothing.
    fn final_error(&self, error: Error) -> Error {
        if !self.has_unknown_outcome() {
            return error;
        }
        let message = format!("the leader changed, and unconfirmed batches may be stored or not: {error}");
        Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
    }
}

impl Upstream {
    fn send(&self, batch: PublishBatch) {
        // If the stream has ended, its responses say why.
        let _ = self.batches.send(PublishRequest { request: Some(Outbound::Batch(batch)) });
    }
}
