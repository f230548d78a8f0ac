//! Parked messages: how long a queue keeps those that exhaust their attempts, and how to redrive or discard them.

use std::time::Duration;

use skein_proto::{
    broker::{self, queues_client::QueuesClient},
    ids::Offset,
};

use crate::{
    client::{Client, Repeat},
    error::Error,
};

/// The handling of a message that exhausts its attempts in a queue without a dead-letter queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Parking {
    /// It is parked for this long, from a second up to 366 days, and dropped then. Meanwhile it is not delivered, and
    /// can be browsed and redriven. Default: 7 days.
    For(Duration),
    /// It is dropped at once.
    Off,
}

/// Selects parked messages. Default: all messages of all groups.
///
/// ```
/// # use skein_client::Parked;
/// let first_ten = Parked::all().group("mail").messages_max(10);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parked {
    group: String,
    offset: Option<Offset>,
    messages_max: Option<u64>,
}

impl Default for Parking {
    fn default() -> Self {
        Self::For(Duration::from_millis(skein_proto::limits::PARK_MS_DEFAULT))
    }
}

impl Parking {
    /// Nodes whose version or feature level does not support parking report a `park_ms` of 0.
    pub(crate) const fn from_wire(wire: &broker::QueueSettings) -> Self {
        if wire.drop_exhausted || wire.park_ms == 0 {
            Self::Off
        } else {
            Self::For(Duration::from_millis(wire.park_ms))
        }
    }

    pub(crate) fn add_to(self, wire: &mut broker::QueueSettings) {
        match self {
            // On the wire, 0 stands for the default.
            Self::For(time) => wire.park_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1),
            Self::Off => wire.drop_exhausted = true,
        }
    }
}

impl Parked {
    /// Selects all parked messages of all groups.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects only those of this group.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    /// Selects only the message with this offset. For a partitioned queue, name the partition, such as `orders/0`.
    #[must_use]
    pub const fn offset(mut self, offset: Offset) -> Self {
        self.offset = Some(offset);
        self
    }

    /// Selects at most this many, lowest offsets first.
    #[must_use]
    pub const fn messages_max(mut self, messages: u64) -> Self {
        self.messages_max = Some(messages);
        self
    }
}

impl Client {
    /// Makes parked messages deliverable again, at their offsets and with their attempts reset, to the groups that
    /// parked them. Returns how many; a message counts once for each group.
    ///
    /// # Errors
    /// When the queue or the group does not exist, or the cluster does not answer; in that last case messages may have
    /// been redriven.
    pub async fn redrive_parked(&self, queue: &str, parked: Parked) -> Result<u64, Error> {
        self.unpark(queue, parked, false).await
    }

    /// Discards parked messages, as if their groups had acked them. Returns how many.
    ///
    /// # Errors
    /// Like [`Client::redrive_parked`].
    pub async fn purge_parked(&self, queue: &str, parked: Parked) -> Result<u64, Error> {
        self.unpark(queue, parked, true).await
    }

    async fn unpark(&self, queue: &str, parked: Parked, discard: bool) -> Result<u64, Error> {
        if parked.messages_max == Some(0) {
            // On the wire, 0 means all.
            return Ok(0);
        }
        let request = broker::UnparkRequest {
            queue: queue.to_owned(),
            group: parked.group,
            offset: parked.offset.map(Offset::get),
            messages_max: parked.messages_max.unwrap_or_default(),
            discard,
        };
        // The call is not idempotent: a repeat would unpark further messages.
        let answer = self
            .call(Repeat::IfNotDone, self.router().shard_of(queue), |channel| {
                let request = request.clone();
                async move { QueuesClient::new(channel).unpark(request).await }
            })
            .await?;
        Ok(answer.unparked_messages)
    }
}
