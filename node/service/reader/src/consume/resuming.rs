//! Carries a consumer across leader changes. This node subscribes again, reclaims the consumer's leases, and repeats
//! the settlements, the polls and the cancel that got no answer.

use std::{collections::VecDeque, iter};

use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, OptionFuture},
};
use skein_node_env::tasks;
use skein_node_service_base::{
    Charged, Error, ErrorKind, RequestContext, Requests, Responses, errors, failover::Failover,
    stream::Responder,
};
use skein_proto::schema::node::{
    Cancel, ConsumeRequest, ConsumeResponse, Credit, Leave, Poll, SettleFailure, Subscribe,
    consume_request::Request,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::ConsumeService;
use crate::ledger::Ledger;

/// The most requests queued for the leader.
const REQUESTS_MAX: usize = 16;

struct Subscriber {
    consuming: ConsumeService,
    context: RequestContext,
    /// With the client's latest credit.
    subscribe: Subscribe,
    leave: Option<Leave>,
    unanswered_cancels: usize,
    unanswered_polls: usize,
    /// `None` once the client has ended its side.
    client: Option<Requests<ConsumeRequest>>,
    ledger: Ledger,
    failover: Failover,
}

/// One stream to one leader.
struct Upstream {
    /// `None` once this side has ended.
    requests: Option<mpsc::Sender<ConsumeRequest>>,
    unsent: VecDeque<ConsumeRequest>,
    responses: Responses<Charged<ConsumeResponse>>,
    replaced: BoxFuture<'static, ()>,
    /// Whether the leader has yet to answer the claim.
    is_resuming: bool,
}

pub(super) async fn start(
    consuming: &ConsumeService,
    context: &RequestContext,
    subscribe: Subscribe,
    requests: Requests<ConsumeRequest>,
) -> Result<Responses<Charged<ConsumeResponse>>, Error> {
    let mut subscriber = Subscriber {
        consuming: consuming.clone(),
        context: context.clone(),
        subscribe,
        leave: None,
        unanswered_cancels: 0,
        unanswered_polls: 0,
        client: Some(requests),
        ledger: Ledger::default(),
        failover: Failover::new(consuming.0.local.handles.stopping.clone()),
    };
    let upstream = subscriber.connect().await?;
    let (responder, responses) = Responder::new();
    tasks::spawn(subscriber.run(upstream, responder));
    Ok(responses)
}

impl Subscriber {
    async fn run(mut self, mut upstream: Upstream, mut responder: Responder<Charged<ConsumeResponse>>) {
        let gone = responder.closed();
        let carrying = async {
            while let Err(error) = self.relay(upstream, &mut responder).await {
                if self.client.is_none()
                    && self.ledger.is_answered()
                    && self.unanswered_cancels == 0
                    && error.kind() == ErrorKind::Unavailable
                {
                    break;
                }
                self.failover.pause_after(error).await?;
                upstream = Box::pin(self.connect()).await?;
            }
            Ok(())
        };
        let ended = tokio::select! {
            ended = carrying => ended,
            () = gone => return,
        };
        if let Err(error) = ended {
            responder.fail(error);
        }
    }

    /// Subscribes, waiting for a leader if necessary.
    async fn connect(&mut self) -> Result<Upstream, Error> {
        let mut subscribe = self.subscribe.clone();
        subscribe.resume = self.ledger.claim().or(subscribe.resume);
        if self.leave.is_some() || self.client.is_none() || self.unanswered_cancels > 0 {
            subscribe.credit = Some(Credit::default());
        }
        loop {
            let (requests, outbound) = mpsc::channel(REQUESTS_MAX);
            match self
                .consuming
                .open(&self.context, subscribe.clone(), ReceiverStream::new(outbound).boxed())
                .await
            {
                Ok(responses) => {
                    let is_resuming = self.ledger.has_subscribed()
                        || !self.ledger.is_answered()
                        || self.repeated().next().is_some();
                    let (requests, unsent, replaced) = (
                        Some(requests),
                        VecDeque::new(),
                        self.consuming.0.local.leader_replaced(&subscribe.queue),
                    );
                    return Ok(Upstream { requests, unsent, responses, replaced, is_resuming });
                }
                Err(error) => self.failover.pause_after(error).await?,
            }
        }
    }

    /// Returns the requests to resend to the next leader after the settlements.
    fn repeated(&self) -> impl Iterator<Item = Request> {
        let polls = iter::repeat_n(Request::Poll(Poll {}), self.unanswered_polls);
        let cancels = iter::repeat_n(Request::Cancel(Cancel {}), self.unanswered_cancels);
        // A cancel activates the next single active consumer, which must find the messages that a leave gives back.
        polls.chain(self.leave.clone().map(Request::Leave)).chain(cancels)
    }

    /// Passes requests up and responses down until the stream ends. Requests flow also while the client does not read.
    async fn relay(
        &mut self,
        mut upstream: Upstream,
        responder: &mut Responder<Charged<ConsumeResponse>>,
    ) -> Result<(), Error> {
        loop {
            let Upstream { requests, unsent, responses, replaced, is_resuming } = &mut upstream;
            if self.client.is_none() && unsent.is_empty() && !*is_resuming {
                *requests = None;
            }
            let takes_requests = unsent.is_empty() && !*is_resuming && self.ledger.has_capacity();
            let response = async {
                // The answer to the claim, and the end of the stream, count whether or not the client reads.
                if !*is_resuming {
                    tokio::select! {
                        biased;
                        () = responder.demand() => {}
                        Some(()) = OptionFuture::from(requests.as_ref().map(mpsc::Sender::closed)) => {}
                    }
                }
                responses.try_next().await
            };
            let sent = async {
                let permit = requests.as_ref().filter(|_| !unsent.is_empty())?.reserve().await.ok()?;
                permit.send(unsent.pop_front()?);
                Some(())
            };
            let request = async { Some(self.client.as_mut().filter(|_| takes_requests)?.next().await) };
            tokio::select! {
                biased;
                Some(()) = sent => {}
                response = response => {
                    let Some(mut response) = response? else { return Ok(()) };
                    let went_on = self.on_response(&mut response.response, &mut upstream);
                    responder.send(response);
                    went_on?;
                }
                () = replaced => return Err(errors::leader_moved()),
                Some(request) = request => self.on_request(request, &mut upstream),
            }
        }
    }

    fn on_request(&mut self, request: Option<ConsumeRequest>, upstream: &mut Upstream) {
        let Some(request) = request else {
            self.client = None;
            return;
        };
        match &request.request {
            Some(Request::Settle(settle)) => self.ledger.on_settle(settle),
            Some(Request::Credit(credit)) => self.subscribe.credit = Some(*credit),
            Some(Request::Leave(leave)) => {
                self.ledger.on_leave(leave);
                self.leave = Some(leave.clone());
            }
            Some(Request::Cancel(_)) => self.unanswered_cancels += 1,
            Some(Request::Poll(_)) => self.unanswered_polls += 1,
            // The leader refuses it.
            Some(Request::Subscribe(_)) | None => {}
        }
        upstream.unsent.push_back(request);
    }

    /// Records a response, and strips the fields that would reveal a leader change to the client.
    fn on_response(&mut self, response: &mut ConsumeResponse, upstream: &mut Upstream) -> Result<(), Error> {
        // A leader that takes each subscription and then fails the poll would be tried for ever.
        if self.unanswered_polls == 0 || response.polled.is_some() || !response.deliveries.is_empty() {
            self.failover.recovered();
        }
        self.ledger.on_group_consumers(response.group_consumers);
        if let Some(subscribed) = &response.subscribed {
            let is_first = !self.ledger.has_subscribed();
            let settlements = self.ledger.on_subscribed(subscribed).into_iter().map(Request::Settle);
            if std::mem::take(&mut upstream.is_resuming) {
                let again = settlements.chain(self.repeated());
                upstream.unsent.extend(again.map(|request| ConsumeRequest { request: Some(request) }));
            }
            if !is_first {
                response.lease_ms = subscribed.lease_ms;
                response.subscribed = None;
            }
        }
        if response.cancelled {
            self.unanswered_cancels = self.unanswered_cancels.saturating_sub(1);
            // A stream that polls keeps leases too, and is no consumer either.
            (self.subscribe.polls, self.subscribe.exclusive) = (true, false);
        }
        self.unanswered_polls = self.unanswered_polls.saturating_sub(response.polled.is_some().into());
        // A failure without offsets says that the leader is gone, and stands for the whole settlement.
        let is_lost = |failures: &[SettleFailure]| failures.iter().any(|failure| failure.offsets.is_none());
        let lost_from = response.settled.iter().position(|answer| is_lost(&answer.failures));
        response.settled.truncate(lost_from.unwrap_or(usize::MAX));
        response.settled.iter().for_each(|_| self.ledger.on_answer());
        if self.leave.is_none() {
            response.deliveries.iter().for_each(|delivery| self.ledger.on_delivery(delivery));
        }
        lost_from.map_or(Ok(()), |_| Err(errors::leader_moved()))
    }
}
