//! A consumer's handle to its place in a group.

use skein_node_core::dispatch::{ConsumerId, GroupRun};
use tokio::sync::oneshot;

use super::{DeliveryHandle, Request, ResumedMessages, SubscribeReply};
use crate::{
    group_updates::GroupUpdates,
    outbox::{DeliveryOutbox, OutboxItem},
};

/// A consumer of a group. Dropping it returns its unacked messages; detaching it does not.
pub struct LeaderSubscription {
    pub(super) subscribed: SubscribeReply,
    pub(super) delivery: DeliveryHandle,
}

impl LeaderSubscription {
    /// Returns the consumer's id.
    pub fn consumer(&self) -> ConsumerId {
        self.subscribed.consumer
    }

    /// Returns the run of the group that its deliveries belong to.
    pub fn run(&self) -> GroupRun {
        self.subscribed.run
    }

    /// Returns the current state of the messages that were unacked on its previous stream.
    pub fn resumed(&self) -> &ResumedMessages {
        &self.subscribed.resumed
    }

    /// Returns the updates of the group's size and lease time; `None` for a consumer that takes messages only once.
    pub fn group_updates(&self) -> Option<GroupUpdates> {
        self.subscribed.updates.clone()
    }

    /// The former name of [`LeaderSubscription::group_updates`].
    #[deprecated(since = "0.2.0", note = "use `group_updates`")]
    pub fn news(&self) -> Option<GroupUpdates> {
        self.group_updates()
    }

    /// Whether a consumer may have got the messages of a delivery before, although its attempt does not count that.
    pub fn maybe_redelivered(&self, item: &OutboxItem) -> bool {
        item.leased_until.is_repeat
    }

    /// Returns the outbox with the messages that were handed to the consumer.
    pub fn outbox(&mut self) -> &mut DeliveryOutbox {
        &mut self.subscribed.outbox
    }

    /// Ends the deliveries. Messages that were handed out stay leased, and are in the outbox that is returned.
    pub async fn detach(self) -> DeliveryOutbox {
        let SubscribeReply { consumer, mut outbox, .. } = self.subscribed;
        let (done, detached) = oneshot::channel();
        self.delivery.send(Request::Detach { consumer, done }).await;
        // Fails when the delivery task is gone, and with it everything that was leased.
        let _ = detached.await;
        outbox.keep_leases();
        outbox
    }
}
