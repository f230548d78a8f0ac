//! Collects the answers to a stream's settlements until its client reads them.
//!
//! A worker that has prefetched many messages acks for a long time before it reads again. Its acks must take effect
//! meanwhile, since they renew the leases of its prefetched messages.

use std::{
    collections::VecDeque,
    future,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use skein_node_service_base::{
    Error,
    in_flight::{self, InFlight, Outcomes},
    response_size,
};
use skein_node_shard::{SettleError, UnsettledRange};
use skein_proto::{limits, schema::node::SettleResult};

use super::wire::settle_result;

/// The most answers and failures in them that wait for a client: an answer for each message that it can hold.
const UNREAD_MAX: usize = limits::CREDIT_MESSAGES_MAX as usize;

/// The most of them together with the settlements that have no answer yet.
const TAKEN_MAX: usize = UNREAD_MAX + limits::SETTLES_IN_FLIGHT_MAX;

/// A settlement that is being replicated, with its id. An error takes the place of a request that was wrong.
pub(super) type SettlementFuture =
    BoxFuture<'static, Result<(u64, Result<Vec<UnsettledRange>, SettleError>), Error>>;

/// The settlements of one stream, from when they were received until their answers are sent, in order.
pub(super) struct Answers {
    settling: Outcomes<SettlementFuture>,
    /// False once the client has ended its side, or has sent something wrong.
    is_client_there: bool,
    refusal: Option<Error>,
    unread: VecDeque<SettleResult>,
    unread_weight: usize,
}

impl Answers {
    /// Also returns where the client's settlements are added.
    pub(super) fn new() -> (InFlight<SettlementFuture>, Self) {
        let ((in_flight, settling), unread) = (in_flight::channel(TAKEN_MAX), VecDeque::new());
        (in_flight, Self { settling, is_client_there: true, refusal: None, unread, unread_weight: 0 })
    }

    pub(super) const fn is_client_there(&self) -> bool {
        self.is_client_there
    }

    /// Whether the client has ended its side, and all of its settlements are answered.
    pub(super) fn is_done(&self) -> bool {
        !self.is_client_there && self.settling.is_empty() && self.unread.is_empty()
    }

    /// Whether the client has sent a settlement whose answer waits only for this node.
    pub(super) fn is_replicating(&self) -> bool {
        self.unread_weight < UNREAD_MAX && !self.settling.is_empty()
    }

    /// Takes the error for a request that was wrong.
    pub(super) const fn take_refusal(&mut self) -> Option<Error> {
        self.refusal.take()
    }

    pub(super) fn unread_count(&self) -> usize {
        self.unread.len()
    }

    /// Takes the answers for one response, and returns their size: small ones together, or a large one alone.
    pub(super) fn take(&mut self) -> (Vec<SettleResult>, usize) {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(size) = self.unread.front().map(response_size::item_bytes)
            && (taken.is_empty() || bytes + size <= response_size::SETTLED_BYTES)
        {
            bytes += size;
            taken.extend(self.unread.pop_front().inspect(|answer| self.unread_weight -= weight(answer)));
        }
        self.limit_settling();
        (taken, bytes)
    }

    /// Waits until a settlement has its answer, or the client ends its side. Waits for ever while too many answers are
    /// unread: that is the backpressure on a client that reads nothing. Can be cancelled.
    pub(super) async fn advance(&mut self) {
        future::poll_fn(|cx| self.poll_advance(cx)).await;
    }

    fn poll_advance(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unread_weight >= UNREAD_MAX {
            return Poll::Pending;
        }
        match self.settling.poll_next(cx) {
            Poll::Ready(Some(Ok(result))) => {
                let answer = settle_result(result);
                self.unread_weight += weight(&answer);
                self.unread.push_back(answer);
                self.limit_settling();
            }
            Poll::Ready(Some(Err(refusal))) => self.refusal = Some(refusal),
            _ if self.is_client_there && self.settling.is_closed() => self.is_client_there = false,
            _ => return Poll::Pending,
        }
        Poll::Ready(())
    }

    fn limit_settling(&self) {
        self.settling.limit(TAKEN_MAX.saturating_sub(self.unread_weight));
    }
}

const fn weight(answer: &SettleResult) -> usize {
    1 + answer.failures.len()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_client_that_reads_no_answers_can_settle_only_up_to_a_bound() {
        let (in_flight, mut answers) = Answers::new();
        let mut sent = 0;
        let mut settle = |answers: &mut Answers| {
            let is_taken = in_flight.wait_for_capacity().now_or_never().is_some();
            if is_taken {
                in_flight.push(Box::pin(future::ready(Ok((sent, Ok(Vec::new()))))));
                sent += 1;
            }
            while answers.advance().now_or_never().is_some() {}
            is_taken
        };
        assert_eq!((0..2 * UNREAD_MAX).take_while(|_| settle(&mut answers)).count(), TAKEN_MAX);
        assert!(!answers.is_replicating());
        let (read, bytes) = answers.take();
        assert!(
            bytes <= response_size::SETTLED_BYTES
                && read.iter().map(|answer| answer.settle_id).eq(0..read.len() as u64)
        );
        assert_eq!((0..UNREAD_MAX).take_while(|_| settle(&mut answers)).count(), read.len());
    }

    #[test]
    fn a_client_that_ends_its_side_still_gets_its_answers() {
        let (in_flight, mut answers) = Answers::new();
        let (reply, outcome) = tokio::sync::oneshot::channel();
        in_flight.push(Box::pin(async move { Ok((7, outcome.await.unwrap())) }));
        drop(in_flight);
        while answers.advance().now_or_never().is_some() {}
        assert!(!answers.is_client_there() && answers.is_replicating() && !answers.is_done());
        reply.send(Ok(Vec::new())).unwrap();
        while answers.advance().now_or_never().is_some() {}
        assert!(!answers.is_done());
        assert_eq!(answers.take().0[0].settle_id, 7);
        assert!(answers.is_done());
    }
}
