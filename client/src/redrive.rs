//! Moves dead letters back to the queues they came from.

mod run;

use bytes::Bytes;
use skein_proto::{
    dead_letter::{self, FIRST_PREFIX, HEADER_DAMAGED, HEADER_PREFIX, HEADER_QUEUE, HEADER_REASON},
    ids::{Offset, ProducerId, QueueId},
    partitions,
};

use self::run::Redrive;
use crate::{
    client::Client,
    error::RedriveError,
    message::{Message, Provenance},
};

/// The consumer group in which dead letters are taken to be moved.
pub const REDRIVE_GROUP: &str = "skein-redrive";

/// This many messages with consecutive offsets form a part, and at most one part is moved at a time. Each part has a
/// producer of its own: a queue remembers 10,000 producers.
pub(crate) const PART_MESSAGES: u64 = 256;

/// Distinguishes the producers that move parts of a dead-letter queue from all others.
const PART_PRODUCER_SALT: u64 = 0x7265_6472_7061_7274;

/// Distinguishes the producers of single moved messages from others whose ids are mixed from queue ids and offsets.
const PRODUCER_SALT: u64 = 0x7265_6472_6976_6521;

/// Which dead letters to move, and where to. Default: all of them, to the queues they came from.
///
/// ```
/// # use skein_client::{DeadLetterReason, RedriveOptions};
/// let options = RedriveOptions::new().reason(DeadLetterReason::Expired).header("customer", "7").to("orders.late");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RedriveOptions {
    to: Option<String>,
    headers: Vec<(String, Bytes)>,
    reason: Option<DeadLetterReason>,
    messages_max: Option<u64>,
}

/// Why a message was given up.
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

/// What has become of the dead letters so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedriveProgress {
    /// Messages that were moved.
    pub moved_count: u64,
    /// Messages that were in the target queue already: they had been moved before, but their acks in the dead-letter
    /// queue were lost.
    pub duplicate_count: u64,
    /// Messages that were looked at and left, because they do not match or do not tell where they came from. At the
    /// end, all messages that were there at the beginning and were not moved, looked at or not.
    pub left_count: u64,
    /// Those of the left messages whose original queue no longer exists. [`RedriveOptions::to`] moves them to another
    /// one.
    pub gone_count: u64,
    /// Whether it ended early, because it held as many unmoved messages as it can. Others behind them may match.
    pub stopped_early: bool,
}

impl RedriveProgress {
    /// Adds the progress of another partition.
    const fn and(self, other: Self) -> Self {
        Self {
            moved_count: self.moved_count + other.moved_count,
            duplicate_count: self.duplicate_count + other.duplicate_count,
            left_count: self.left_count + other.left_count,
            gone_count: self.gone_count + other.gone_count,
            stopped_early: self.stopped_early || other.stopped_early,
        }
    }
}

impl RedriveOptions {
    /// Moves everything to the queue it came from.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Moves messages to this queue instead, including those that do not tell where they came from.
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

    /// Moves only messages that were given up for this reason.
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

    pub(crate) const fn names_target(&self) -> bool {
        self.to.is_some()
    }

    /// Returns the queue that a message of this dead-letter queue should be moved to; `None` if it should stay.
    pub(crate) fn target<'a>(
        &'a self,
        message: &'a Message,
        provenance: &'a Provenance,
        dead_letter_queue: &str,
    ) -> Option<&'a str> {
        let has = |name: &str, value: &[u8]| message.headers.get(name).is_some_and(|found| found == value);
        let text = |name: &str| message.headers.get(name).and_then(|text| std::str::from_utf8(text).ok());
        // A dead-letter route records a death in place of the headers.
        let death = provenance.deaths.first();
        let reason = text(HEADER_REASON).or(death.map(|death| death.reason.as_str()));
        let origin = text(HEADER_QUEUE).or(death.map(|death| death.queue.as_str()));
        let matches = self.headers.iter().all(|(name, value)| has(name, value))
            && self.reason.is_none_or(|wanted| reason == Some(wanted.as_str()));
        let target = self.to.as_deref().or(origin);
        // Nothing is left of a damaged message that could be processed.
        let is_damaged = message.headers.contains_key(HEADER_DAMAGED);
        // A message that is moved to where it is taken from would be taken again and again.
        target.filter(|target| matches && !is_damaged && *target != dead_letter_queue)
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
    /// Moves messages from a dead-letter queue to the queues they came from, in order, without the headers that made
    /// them dead letters. Ends when everything that was there at the beginning is handled, and reports to `progress` on
    /// the way. Messages that arrive later are given back, even if they are more urgent and come first.
    ///
    /// No message is lost, whatever fails: it is acked in the dead-letter queue only after the target queue has
    /// confirmed it. If that ack is lost and the message is moved again, it is not stored twice as long as the target
    /// queue remembers it: for a day, and among the last 10,000 moved messages, or 10,000 times 256 if the target queue
    /// has no partitions.
    ///
    /// Dead letters are taken in the group [`REDRIVE_GROUP`], and those that are not moved are given back at the end.
    /// As with any queue, a dead letter is kept until every group has acked it: moved messages stay until the other
    /// groups have acked them and, from the first redrive on, all others stay until this group has. If you do not want
    /// that, delete the group; the next redrive then takes everything again that is kept.
    ///
    /// Looking at a message counts as a delivery only if the redrive ends before it has given the message back, for
    /// example because the process dies. A message that has used up half of its deliveries that way is put at the end
    /// of the dead-letter queue instead of being given back, so that it is not given up in the end.
    ///
    /// # Errors
    /// When the dead-letter queue or the queue given by [`RedriveOptions::to`] does not exist, a queue refuses a
    /// message, or the cluster does not answer. Messages that were moved until then stay moved.
    pub async fn redrive(
        &self,
        dead_letter_queue: &str,
        options: RedriveOptions,
        mut progress: impl FnMut(RedriveProgress),
    ) -> Result<RedriveProgress, RedriveError> {
        if options.to.as_deref() == Some(dead_letter_queue) {
            return Err(RedriveError::ToItself { queue: dead_letter_queue.to_owned() });
        }
        let queue = self.get_queue(dead_letter_queue).await?;
        if let Some(to) = &options.to {
            // Fail now rather than after the first messages have been taken.
            self.get_queue(to).await?;
        }
        if !queue.is_partitioned() {
            let queue = self.get_queue_from_leader(dead_letter_queue).await?;
            return Redrive::new(self.clone(), queue, options, progress).run().await;
        }
        // Partitions are redriven one after the other, since a dead letter is identified by its queue and its offset
        // there.
        let mut done = RedriveProgress::default();
        for partition in 0..queue.settings.partitions.unwrap_or_default() {
            let partition = partitions::name(dead_letter_queue, partition);
            let queue = self.get_queue_from_leader(&partition).await?;
            let mut options = options.clone();
            options.messages_max = options.messages_max.map(|max| max.saturating_sub(done.moved_count));
            let of_all = |of_partition| progress(done.and(of_partition));
            let of_partition = Redrive::new(self.clone(), queue, options, of_all).run().await?;
            done = done.and(of_partition);
        }
        Ok(done)
    }
}

pub(crate) fn is_dead_letter(message: &Message) -> bool {
    message.headers.iter().any(|(name, _)| name.starts_with(HEADER_PREFIX))
}

/// Returns the message as it was before it was given up. If it was given up in a dead-letter queue and goes back there,
/// it becomes the dead letter that it was at first. Anywhere else it is no dead letter.
pub(crate) fn revived(message: &Message, goes_back: bool) -> Message {
    let mut message = message.clone();
    let first = message.headers.extract_if(.., |name, _| name.starts_with(FIRST_PREFIX));
    let first: Vec<_> = first.collect();
    message.headers.retain(|name, _| !name.starts_with(HEADER_PREFIX));
    let first = first.into_iter().filter(|_| goes_back);
    message.headers(first.map(|(name, value)| (name.replacen(FIRST_PREFIX, HEADER_PREFIX, 1), value)))
}

/// Returns the producer of a moved dead letter: always the same one, so that the message is stored once however often
/// it is sent.
pub(crate) fn producer_id(dead_letter_queue: QueueId, offset: Offset) -> ProducerId {
    ProducerId::mixed([PRODUCER_SALT, dead_letter_queue.get(), offset.get()])
}

/// Returns the producer of a part of a dead-letter queue: always the same one, so that each message is stored once.
pub(crate) fn part_producer_id(dead_letter_queue: QueueId, part: u64) -> ProducerId {
    ProducerId::mixed([PART_PRODUCER_SALT, dead_letter_queue.get(), part])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn dead_letter(from: &str, reason: &str) -> Message {
        Message::new("body").headers([(HEADER_QUEUE, from.to_owned()), (HEADER_REASON, reason.to_owned())])
    }

    #[test]
    fn what_matches_goes_to_where_it_came_from() {
        let expired = dead_letter("orders", "expired").header("customer", "7");
        let (all, none) = (RedriveOptions::new(), Provenance::default());
        assert_eq!(all.target(&expired, &none, "dead"), Some("orders"));
        assert_eq!(all.target(&Message::new("body"), &none, "dead"), None, "nobody knows where it came from");
        assert_eq!(all.target(&dead_letter("dead", "expired"), &none, "dead"), None, "it would come again");
        let damaged = dead_letter("orders", "expired").header(HEADER_DAMAGED, "true");
        assert_eq!(all.target(&damaged, &none, "dead"), None, "there is nothing left of it");
        let to = all.clone().to("late");
        assert_eq!(to.target(&Message::new("body"), &none, "dead"), Some("late"));

        let matching = all.clone().header("customer", "7").reason(DeadLetterReason::Expired);
        assert_eq!(matching.target(&expired, &none, "dead"), Some("orders"));
        assert_eq!(matching.target(&dead_letter("orders", "expired"), &none, "dead"), None);
        let others = [
            all.clone().header("customer", "7").header("country", "no"),
            all.clone().header("customer", "70"),
            all.clone().reason(DeadLetterReason::Overflow),
            all.reason(DeadLetterReason::MaxDeliveries).to("late"),
        ];
        for options in others {
            assert_eq!(options.target(&expired, &none, "dead"), None, "{options:?}");
        }
    }

    #[test]
    fn only_what_the_node_has_added_is_taken_away() {
        let message = Message::new("body").key("k").header("skein-dead", "mine").priority(3);
        let headers = ["queue", "group", "offset", "attempts", "reason", "time-ms"];
        let headers = headers.map(|name| (format!("{HEADER_PREFIX}{name}"), "x"));
        let dead = message.clone().headers(headers);
        assert_eq!(revived(&dead, true), message);
        let twice = dead.clone().headers([(format!("{FIRST_PREFIX}queue"), "orders")]);
        let once = message.clone().headers([(format!("{HEADER_PREFIX}queue"), "orders")]);
        assert_eq!(revived(&twice, true), once);
        assert_eq!(revived(&twice, false), message);
    }

    #[test]
    fn each_dead_letter_has_one_producer_of_its_own() {
        let id = |queue, offset| producer_id(QueueId::new(queue), Offset::new(offset)).get();
        let ids: BTreeSet<_> =
            (0..100).flat_map(|queue| (0..100).map(move |offset| id(queue, offset))).collect();
        assert_eq!(ids.len(), 10_000);
        assert!(!ids.contains(&0));
        assert_eq!(id(7, 9), id(7, 9));
    }
}
