//! Moves dead letters back to the queues they came from.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use skein_proto::{
    broker::{self, Reason, dead_letters_client::DeadLettersClient},
    dead_letter,
    ids::Offset,
    names,
};
use tonic::Code;

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error, RedriveError},
};

/// The consumer group in which earlier versions consumed dead letters. A redrive deletes it.
pub const REDRIVE_GROUP: &str = names::REDRIVE_GROUP;

/// Which dead letters to move, and where to. Default: all of them, to the queues they came from.
///
/// ```
/// # use skein_client::{DeadLetterReason, RedriveOptions};
/// let options = RedriveOptions::new().reason(DeadLetterReason::Expired).header("customer", "7").to("orders.late");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedriveOptions {
    pub(crate) to: Option<String>,
    headers: Vec<(String, Bytes)>,
    reason: Option<DeadLetterReason>,
    messages_max: Option<u64>,
}

/// Why a message died.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterReason {
    /// It was delivered too often.
    MaxDeliveries,
    /// No consumer took it in time.
    Expired,
    /// Its queue was full, and it was the oldest message there.
    Overflow,
    /// A consumer rejected it.
    Rejected,
}

/// The progress of a redrive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedriveProgress {
    /// Messages that were moved.
    pub moved_count: u64,
    /// Messages that an earlier attempt had moved, whose answer was lost. They were not stored again.
    pub duplicate_count: u64,
    /// Messages that were read and left in place, because they do not match or name no queue of origin. At the end: all
    /// messages that were there at the beginning and were not moved, whether or not they were read.
    pub left_count: u64,
    /// Those of the left messages whose queue or group no longer exists, or whose group's filter no longer matches
    /// them. [`RedriveOptions::to`] moves them.
    pub gone_count: u64,
    /// Always false: a redrive looks at all messages, however many it leaves.
    pub stopped_early: bool,
}

impl RedriveOptions {
    /// Moves everything to the queue it came from.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Moves messages to this queue instead, including those that name no queue of origin.
    #[must_use]
    pub fn to(mut self, queue: impl Into<String>) -> Self {
        self.to = Some(queue.into());
        self
    }

    /// Moves only messages with this header. If called several times, a message must have all of the headers.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Moves only messages that were dead-lettered for this reason.
    #[must_use]
    pub fn reason(mut self, reason: DeadLetterReason) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Ends after this many messages were moved.
    #[must_use]
    pub fn messages_max(mut self, messages: u64) -> Self {
        self.messages_max = Some(messages);
        self
    }

    /// Returns `None` if no message can match, because two different values are required of one header.
    pub(crate) fn into_wire(self, queue: &str) -> Option<broker::RedriveCall> {
        let request = broker::RedriveCall {
            queue: queue.to_owned(),
            to: self.to.unwrap_or_default(),
            reason: self.reason.map_or("", DeadLetterReason::as_str).to_owned(),
            headers: self.headers.iter().cloned().collect(),
            ..broker::RedriveCall::default()
        };
        self.headers.iter().all(|(name, value)| request.headers[name] == value).then_some(request)
    }
}

impl DeadLetterReason {
    /// Returns the value of the header `skein-dead-letter-reason` for this reason.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MaxDeliveries => dead_letter::REASON_MAX_DELIVERIES,
            Self::Expired => dead_letter::REASON_EXPIRED,
            Self::Overflow => dead_letter::REASON_OVERFLOW,
            Self::Rejected => dead_letter::REASON_REJECTED,
        }
    }
}

impl Client {
    /// Moves messages from a dead-letter queue to the queues they came from, in order. Each goes only to the group that
    /// failed it, without the headers that made it a dead letter, and with its first topic and key. Ends when
    /// everything that was there at the beginning is handled, and calls `progress` as it proceeds.
    ///
    /// The nodes do the work, and it continues across failovers. No message is lost: it leaves the dead-letter queue
    /// only after its target has stored it. One that is sent again is not stored twice as long as the target remembers
    /// it: for a day, and among the last 10,000 moved messages, or 10,000 times 256 if the target has no partitions.
    ///
    /// Messages that are not moved stay as they are, and no delivery attempt is counted for them.
    ///
    /// # Errors
    /// When the dead-letter queue or the queue given by [`RedriveOptions::to`] does not exist, a queue refuses a
    /// message, the nodes are too old ([`Reason::NodeTooOld`]), or the cluster does not answer. Messages that were
    /// moved until then stay moved.
    pub async fn redrive(
        &self,
        dead_letter_queue: &str,
        options: RedriveOptions,
        mut progress: impl FnMut(RedriveProgress),
    ) -> Result<RedriveProgress, RedriveError> {
        if options.to.as_deref() == Some(dead_letter_queue) {
            return Err(RedriveError::ToItself { queue: dead_letter_queue.to_owned() });
        }
        if let Some(to) = options.to.as_deref().filter(|to| to.is_empty()) {
            // On the wire, the empty name means the queues of origin. This fails as for any other invalid name.
            self.get_queue(to).await?;
        }
        let messages_max = options.messages_max.unwrap_or(u64::MAX);
        let selection = options.into_wire(dead_letter_queue);
        let mut room = if selection.is_some() { messages_max } else { 0 };
        let request = selection.unwrap_or_else(|| broker::RedriveCall {
            queue: dead_letter_queue.to_owned(),
            ..Default::default()
        });
        let prepared = self.redrive_some(broker::RedriveCall { prepare: true, ..request.clone() }).await?;
        let (mut last, mut done) = (prepared.progress.unwrap_or_default(), RedriveProgress::default());
        while last.more && room > 0 {
            let (cursor, messages_max) = (last.cursor, u32::try_from(room).unwrap_or(u32::MAX));
            let result =
                self.redrive_some(broker::RedriveCall { cursor, messages_max, ..request.clone() }).await?;
            last = result.progress.unwrap_or_default();
            done.moved_count += u64::from(last.moved);
            done.duplicate_count += u64::from(last.duplicates);
            done.left_count += u64::from(last.left);
            done.gone_count += u64::from(last.gone);
            room = room.saturating_sub(u64::from(last.moved) + u64::from(last.duplicates));
            progress(done);
            if let Some(refusal) = result.refusal {
                let cause = Cause::new(Code::from(refusal.code), refusal.reason(), refusal.message);
                let (offset, error) = (Offset::new(refusal.offset), Error::from_cause(cause));
                return Err(RedriveError::NotMoved { offset, to: refusal.to, error });
            }
        }
        Ok(RedriveProgress { left_count: done.left_count + last.remaining, ..done })
    }

    async fn redrive_some(&self, request: broker::RedriveCall) -> Result<broker::RedriveResult, Error> {
        let was_sent = AtomicBool::new(false);
        let answer = self.call(Repeat::Always, self.router().shard_of(&request.queue), |channel| {
            let request =
                broker::RedriveCall { is_retry: was_sent.swap(true, Ordering::Relaxed), ..request.clone() };
            async move { DeadLettersClient::new(channel).redrive(request).await }
        });
        answer.await.map_err(|error| {
            if error.cause().code != Code::Unimplemented {
                return error;
            }
            let sentence =
                "a node is too old to redrive; upgrade every node, or use a client of the nodes' version";
            let cause = Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence);
            match error {
                Error::NotAccepted(_) => Error::NotAccepted(cause),
                Error::OutcomeUnknown(_) => Error::OutcomeUnknown(cause),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_cannot_have_two_values() {
        let seven = RedriveOptions::new().header("customer", "7");
        assert_eq!(seven.clone().header("customer", "7").into_wire("dead"), seven.clone().into_wire("dead"));
        assert_eq!(seven.header("customer", "8").into_wire("dead"), None);
    }
}
