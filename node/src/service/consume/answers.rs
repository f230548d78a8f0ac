//! Collects the answers to a stream's settlements until its client reads them.
//!
//! A worker that has prefetched many messages acks for a long time before it reads again. Its acks must take effect
//! meanwhile, since they renew the leases of what it has prefetched.

use std::{collections::VecDeque, future};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use skein_proto::{limits, node::SettleResult};
use tokio::sync::mpsc;

use super::wire::settle_result;
use crate::{
    service::{Error, response_size},
    shard::{SettleError, Unsettled},
};

/// The most answers and failures in them that wait for a client: an answer for each message that it can hold.
const UNREAD_MAX: usize = limits::CREDIT_MESSAGES_MAX as usize;

/// A settlement that is being replicated, with its id.
pub(super) type Settling = BoxFuture<'static, (u64, Result<Vec<Unsettled>, SettleError>)>;

/// The settlements of one stream, from when they were received until their answers are sent, in order.
pub(super) struct Answers {
    /// `None` once the client has ended its side, or has sent something wrong.
    received: Option<mpsc::Receiver<Result<Settling, Error>>>,
    refusal: Option<Error>,
    settling: FuturesOrdered<Settling>,
    unread: VecDeque<SettleResult>,
    unread_weight: usize,
}

impl Answers {
    pub(super) fn new(received: mpsc::Receiver<Result<Settling, Error>>) -> Self {
        let (settling, unread) = (FuturesOrdered::new(), VecDeque::new());
        Self { received: Some(received), refusal: None, settling, unread, unread_weight: 0 }
    }

    pub(super) const fn is_client_there(&self) -> bool {
        self.received.is_some()
    }

    /// Whether the client has ended its side, and all of its settlements are answered.
    pub(super) fn is_done(&self) -> bool {
        !self.is_client_there() && self.settling.is_empty() && self.unread.is_empty()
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
        (taken, bytes)
    }

    /// Waits until a settlement comes or has its answer, or the client ends its side. Waits for ever while too many
    /// answers are unread: that is the backpressure on a client that reads nothing. Can be cancelled.
    pub(super) async fn advance(&mut self) {
        let has_room = self.unread_weight + self.settling.len() < UNREAD_MAX;
        let received = async {
            match self.received.as_mut().filter(|_| has_room) {
                Some(received) => received.recv().await,
                None => future::pending().await,
            }
        };
        tokio::select! {
            biased;
            Some(result) = self.settling.next(), if self.unread_weight < UNREAD_MAX => {
                let answer = settle_result(result);
                self.unread_weight += weight(&answer);
                self.unread.push_back(answer);
            }
            next = received => match next.transpose() {
                Ok(Some(next)) => self.settling.push_back(next),
                end => (self.received, self.refusal) = (None, end.err()),
            },
        }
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
        let (requests, received) = mpsc::channel(1);
        let mut answers = Answers::new(received);
        let mut sent = 0;
        let mut settle = |answers: &mut Answers| {
            let settling: Settling = Box::pin(future::ready((sent, Ok(Vec::new()))));
            let is_taken = requests.try_send(Ok(settling)).is_ok();
            sent += u64::from(is_taken);
            while answers.advance().now_or_never().is_some() {}
            is_taken
        };
        // One more waits in the channel.
        assert_eq!((0..2 * UNREAD_MAX).take_while(|_| settle(&mut answers)).count(), UNREAD_MAX + 1);
        let (read, bytes) = answers.take();
        assert!(
            bytes <= response_size::SETTLED_BYTES
                && read.iter().map(|answer| answer.settle_id).eq(0..read.len() as u64)
        );
        assert!(!settle(&mut answers));
        assert_eq!((0..UNREAD_MAX).take_while(|_| settle(&mut answers)).count(), read.len());
    }
}
