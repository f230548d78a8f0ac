//! Consumers that have dropped their outboxes, on their way to the delivery task.
//!
//! A departure must not overtake the acks that its consumer has put into the mailbox before, and must not wait for a
//! busy mailbox to become empty. So it waits for just the requests that were there when it was noticed.

use skein_node_core::dispatch::ConsumerId;
use tokio::sync::mpsc;

/// Gathers departures, so that a lost connection with thousands of consumers is one step for the dispatcher. Holds at
/// most one entry for each consumer.
pub(super) struct Departures {
    sender: mpsc::UnboundedSender<ConsumerId>,
    receiver: mpsc::UnboundedReceiver<ConsumerId>,
    batch: Vec<ConsumerId>,
    /// How many requests come before `batch`; `None` while that is not counted yet.
    requests_ahead: Option<usize>,
}

impl Departures {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver, batch: Vec::new(), requests_ahead: None }
    }

    /// Returns the channel on which an outbox reports its consumer's departure.
    pub(super) fn sender(&self) -> mpsc::UnboundedSender<ConsumerId> {
        self.sender.clone()
    }

    /// Waits for a departure, unless a batch waits for requests already. Cancel safe.
    pub(super) async fn noticed(&mut self) {
        if self.requests_ahead.is_some() {
            return std::future::pending().await;
        }
        let departed = self.receiver.recv().await;
        self.batch.extend(departed);
    }

    /// Notes that `handled_count` more requests are handled, and returns the departures that are due.
    pub(super) fn take_due(
        &mut self,
        handled_count: usize,
        mailbox_len: impl FnOnce() -> usize,
    ) -> Vec<ConsumerId> {
        let ahead = match self.requests_ahead {
            Some(ahead) => ahead.saturating_sub(handled_count),
            None => {
                self.batch.extend(std::iter::from_fn(|| self.receiver.try_recv().ok()));
                if self.batch.is_empty() { 0 } else { mailbox_len() }
            }
        };
        self.requests_ahead = (ahead > 0).then_some(ahead);
        if ahead > 0 { Vec::new() } else { std::mem::take(&mut self.batch) }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn departures_come_together_after_earlier_requests_however_busy_the_mailbox_stays() {
        let mut departures = Departures::new();
        let (sender, ids) = (departures.sender(), [1, 2, 3].map(ConsumerId::new));
        sender.send(ids[0]).unwrap();
        sender.send(ids[1]).unwrap();
        assert!(departures.noticed().now_or_never().is_some());
        assert_eq!(departures.take_due(0, || 300), []);
        sender.send(ids[2]).unwrap();
        assert!(departures.noticed().now_or_never().is_none(), "the task would spin");
        assert_eq!(departures.take_due(299, || 1_000), []);
        assert_eq!(departures.take_due(1, || 1_000), ids[..2]);
        assert_eq!(departures.take_due(0, || 0), ids[2..]);
    }
}
