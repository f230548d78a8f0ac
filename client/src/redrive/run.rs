//! Runs one redrive of a dead-letter queue: takes messages, moves and acks them, and gives back the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::{BoxFuture, FutureExt, OptionFuture};
use rangemap::RangeSet;
use skein_proto::{
    broker::Reason,
    ids::{Offset, QueueId},
};
use tokio::time::{self, Instant};

use super::{
    PART_MESSAGES, REDRIVE_GROUP, RedriveOptions, RedriveProgress, is_dead_letter, part_producer_id,
    producer_id, revived,
};
use crate::{
    client::Client,
    consumer::{Consumer, Delivery},
    error::{Error, RedriveError},
    message::{EncodableMessage, Message, Provenance},
    position::Position,
    queues::Queue,
};

/// The most messages, and bytes of them, that are held at a time: to be moved, or to be given back at the end. The
/// number is a consumer's default, and the bytes are enough for that many messages of 64 KiB.
const HELD_MESSAGES_MAX: u32 = 1_000;
const HELD_BYTES_MAX: u64 = 64 << 20;

/// How long no message arrives before the group is asked whether anything is left.
const IDLE: Duration = Duration::from_millis(300);

/// How long no message arrives, although some are left, before it is assumed that the held messages use up the credit.
/// Longer than a new leader holds messages back (2 s).
const STALLED: Duration = Duration::from_secs(5);

/// The most bytes of bodies that are moved at once. A larger message is moved alone.
const ROUND_BYTES_MAX: usize = 1 << 20;

/// The maximum number of deliveries of a dead-letter queue without this setting.
const MAX_DELIVERIES_DEFAULT: u32 = 20;

/// The state of one run.
pub(super) struct Redrive<F> {
    client: Client,
    dead_letter_queue: Queue,
    options: RedriveOptions,
    report: F,
    progress: RedriveProgress,
    /// How many unacked messages there were at the beginning.
    begun_with: u64,
    /// Messages to be moved, in order of offset.
    waiting: BTreeMap<Offset, Delivery>,
    moving: Option<Moving>,
    /// The most messages to move at once. 1 after a failure, to find out which message caused it.
    at_once_max: usize,
    saw_dead_letters: bool,
    /// The offsets that the target queue has confirmed. If a lease was lost meanwhile, its message comes again.
    moved: RangeSet<u64>,
    /// Messages that are not moved. They are given back at the end, because they would come again at once.
    left: BTreeMap<Offset, Delivery>,
    /// Messages that were not there at the beginning: perhaps some that were moved, and given up again at once. They
    /// are also given back at the end. More urgent ones arrive before those that are still to be moved.
    newer: Vec<Delivery>,
    /// The original queues that no longer exist. There are no more of them than messages in `left`.
    gone: BTreeSet<String>,
}

/// Messages of one part on their way to one queue, in order of offset.
struct Moving {
    deliveries: Vec<Delivery>,
    to: String,
    /// Resolves to the number of messages that were new to the queue.
    sent: BoxFuture<'static, Result<u32, Error>>,
}

impl<F: FnMut(RedriveProgress)> Redrive<F> {
    pub(super) fn new(client: Client, dead_letter_queue: Queue, options: RedriveOptions, report: F) -> Self {
        Self {
            client,
            dead_letter_queue,
            options,
            report,
            progress: RedriveProgress::default(),
            begun_with: 0,
            waiting: BTreeMap::new(),
            moving: None,
            at_once_max: PART_MESSAGES as usize,
            saw_dead_letters: false,
            moved: RangeSet::new(),
            left: BTreeMap::new(),
            newer: Vec::new(),
            gone: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self) -> Result<RedriveProgress, RedriveError> {
        let queue = self.dead_letter_queue.name.clone();
        let is_new = self.client.create_group(&queue, REDRIVE_GROUP, Position::First).await?;
        self.begun_with = self.client.get_group(&queue, REDRIVE_GROUP).await?.unacked_count;
        let mut consumer = self
            .client
            .consumer(&self.dead_letter_queue.name, REDRIVE_GROUP)
            .credit_messages(HELD_MESSAGES_MAX)
            .credit_bytes(HELD_BYTES_MAX)
            .auto_extend()
            .build()
            .await?;
        let moved = self.move_all(&mut consumer).await;
        self.save_worn().await;
        // Acks what was moved, and gives back the rest without using up a delivery.
        consumer.close_untried().await;
        if is_new && !self.saw_dead_letters {
            // The group would keep every message of a queue that has nothing to do with dead letters.
            self.client.delete_group(&queue, REDRIVE_GROUP).await?;
        }
        // Some messages may not even have been looked at.
        let others =
            self.begun_with.saturating_sub(self.progress.moved_count + self.progress.duplicate_count);
        self.progress.left_count = self.progress.left_count.max(others);
        moved.map(|()| self.progress)
    }

    async fn move_all(&mut self, consumer: &mut Consumer) -> Result<(), RedriveError> {
        let mut quiet_since = Instant::now();
        let mut look_at = quiet_since + IDLE;
        while self.options.messages_max.is_none_or(|max| self.progress.moved_count < max) {
            self.begin_next();
            if self.moving.is_none() && self.has_seen_all() {
                return Ok(());
            }
            tokio::select! {
                Some(sent) = OptionFuture::from(self.moving.as_mut().map(|moving| &mut moving.sent)) => {
                    self.end_move(sent)?;
                }
                delivery = consumer.next() => {
                    let Some(delivery) = delivery.transpose()? else { return Ok(()) };
                    if !self.take(delivery) {
                        continue;
                    }
                }
                () = time::sleep_until(look_at), if self.moving.is_none() => {
                    if self.is_over(quiet_since.elapsed()).await? {
                        return Ok(());
                    }
                    look_at = Instant::now() + IDLE;
                    continue;
                }
            }
            quiet_since = Instant::now();
            look_at = quiet_since + IDLE;
        }
        Ok(())
    }

    /// Decides what to do with a message. Returns whether it was there at the beginning.
    fn take(&mut self, delivery: Delivery) -> bool {
        self.saw_dead_letters |= is_dead_letter(&delivery.message) || !delivery.provenance.deaths.is_empty();
        if delivery.offset >= self.dead_letter_queue.next_offset {
            self.newer.push(without_message(delivery));
            return false;
        }
        match self.options.target(&delivery.message, &delivery.provenance, &self.dead_letter_queue.name) {
            Some(target) if self.gone.contains(target) => self.leave_of_gone(delivery),
            Some(_) => drop(self.waiting.insert(delivery.offset, delivery)),
            None => self.leave(delivery),
        }
        true
    }

    fn leave_of_gone(&mut self, delivery: Delivery) {
        self.progress.gone_count += 1;
        self.leave(delivery);
    }

    fn leave(&mut self, delivery: Delivery) {
        let delivery = if self.is_worn(&delivery) { delivery } else { without_message(delivery) };
        self.left.insert(delivery.offset, delivery);
        self.progress.left_count = self.left.len() as u64;
        (self.report)(self.progress);
    }

    /// Starts to move the next messages, unless others are on their way.
    fn begin_next(&mut self) {
        if self.moving.is_some() {
            return;
        }
        let (to, deliveries) = self.take_round();
        let Some(first) = deliveries.first() else { return };
        let (client, dead_letter_queue) = (self.client.clone(), self.dead_letter_queue.id);
        let part = part_of(first.offset);
        let goes_back = !self.options.names_target();
        let messages: Vec<_> = deliveries
            .iter()
            .map(|delivery| {
                let message = revived(&delivery.message, goes_back);
                (delivery.offset, EncodableMessage::with_provenance(message, &delivery.provenance.revived()))
            })
            .collect();
        let queue = to.clone();
        let sent = async move { send(&client, dead_letter_queue, part, &queue, messages).await }.boxed();
        self.moving = Some(Moving { deliveries, to, sent });
    }

    /// Takes the next messages that go to the same queue and belong to the same part. Returns that queue as well.
    fn take_round(&mut self) -> (String, Vec<Delivery>) {
        let mut round: Vec<Delivery> = Vec::new();
        let (mut to, mut bytes) = (String::new(), 0);
        let may_move = self.options.messages_max.map_or(u64::MAX, |max| max - self.progress.moved_count);
        let count_max = self.at_once_max.min(usize::try_from(may_move).unwrap_or(usize::MAX));
        while round.len() < count_max
            && let Some((offset, delivery)) = self.waiting.pop_first()
        {
            if self.moved.contains(&offset.get()) {
                drop(delivery.ack());
                continue;
            }
            let target =
                self.options.target(&delivery.message, &delivery.provenance, &self.dead_letter_queue.name);
            let Some(target) = target else { continue };
            bytes += delivery.message.body.len();
            let goes_along = |first: &Delivery| {
                target == to && part_of(first.offset) == part_of(offset) && bytes <= ROUND_BYTES_MAX
            };
            if !round.first().is_none_or(goes_along) {
                self.waiting.insert(offset, delivery);
                break;
            }
            to = target.to_owned();
            round.push(delivery);
        }
        (to, round)
    }

    fn end_move(&mut self, sent: Result<u32, Error>) -> Result<(), RedriveError> {
        let Some(Moving { deliveries, to, .. }) = self.moving.take() else { return Ok(()) };
        let new_count = match sent {
            Ok(new_count) => u64::from(new_count),
            Err(error) if error.reason() == Reason::QueueNotFound && !self.options.names_target() => {
                self.leave_all_of(to, deliveries);
                return Ok(());
            }
            Err(error) => {
                let (offset, count) = (deliveries[0].offset, deliveries.len());
                self.waiting.extend(deliveries.into_iter().map(|delivery| (delivery.offset, delivery)));
                if count > 1 {
                    // The queue may accept some of them.
                    self.at_once_max = 1;
                    return Ok(());
                }
                return Err(RedriveError::NotMoved { offset, to, error });
            }
        };
        self.at_once_max = PART_MESSAGES as usize;
        for delivery in &deliveries {
            // A lost ack does no harm: the message is then sent again, and not stored again.
            drop(delivery.ack());
            self.moved.insert(delivery.offset.get()..delivery.offset.get() + 1);
        }
        self.progress.moved_count += new_count;
        self.progress.duplicate_count += (deliveries.len() as u64).saturating_sub(new_count);
        (self.report)(self.progress);
        Ok(())
    }

    /// Leaves all messages whose original queue no longer exists, and continues with the others.
    fn leave_all_of(&mut self, gone: String, deliveries: Vec<Delivery>) {
        let name = &self.dead_letter_queue.name;
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let (of_gone, waiting) = waiting.partition::<BTreeMap<_, _>, _>(|(_, delivery)| {
            self.options.target(&delivery.message, &delivery.provenance, name) == Some(&gone)
        });
        self.waiting = waiting;
        self.gone.insert(gone);
        deliveries.into_iter().chain(of_gone.into_values()).for_each(|delivery| self.leave_of_gone(delivery));
    }

    /// Whether all messages that were there at the beginning are handled, although newer ones arrive. Without newer
    /// ones, the end is noticed because nothing arrives any more.
    fn has_seen_all(&self) -> bool {
        let RedriveProgress { moved_count, duplicate_count, .. } = self.progress;
        !self.newer.is_empty() && moved_count + duplicate_count + self.left.len() as u64 >= self.begun_with
    }

    /// Whether the run is over, after nothing has arrived for this long.
    async fn is_over(&mut self, quiet: Duration) -> Result<bool, RedriveError> {
        let held_count = self.left.len() + self.newer.len();
        match self.client.get_group(&self.dead_letter_queue.name, REDRIVE_GROUP).await {
            Ok(group) if group.is_drained_for(held_count as u64) => return Ok(true),
            Ok(_) => {}
            // The subscription that creates the group may still be on its way.
            Err(error) if error.reason() == Reason::GroupNotFound => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        // Large messages use up the credit sooner, and only the node counts their bytes.
        let is_full = held_count >= HELD_MESSAGES_MAX as usize || held_count > 0 && quiet >= STALLED;
        self.progress.stopped_early = is_full;
        Ok(self.progress.stopped_early)
    }

    /// Puts messages with few deliveries left at the end of the queue, where they start over.
    async fn save_worn(&mut self) {
        for delivery in self.waiting.values().chain(self.left.values()) {
            if !self.is_worn(delivery) {
                continue;
            }
            let producer_id = producer_id(self.dead_letter_queue.id, delivery.offset);
            let message = EncodableMessage::with_provenance(delivery.message.clone(), &delivery.provenance);
            let queue_id = self.client.has_level_4().then_some(self.dead_letter_queue.id);
            match self
                .client
                .send_as(producer_id, (&self.dead_letter_queue.name, queue_id), vec![message])
                .await
            {
                Ok(_) => drop(delivery.ack()),
                Err(error) => {
                    let queue = &self.dead_letter_queue.name;
                    tracing::warn!(queue, offset = %delivery.offset, %error, "a worn dead letter was not renewed");
                    if error.is_retryable() {
                        // The others would fail in the same way, and there are deliveries left for another time.
                        return;
                    }
                }
            }
        }
    }

    /// Whether half of the message's deliveries are used up. The other half is a reserve, in case runs fail.
    fn is_worn(&self, delivery: &Delivery) -> bool {
        let max_deliveries = self.dead_letter_queue.settings.max_deliveries.unwrap_or(MAX_DELIVERIES_DEFAULT);
        delivery.attempt > max_deliveries / 2
    }
}

/// Drops the message of a delivery that is only held to be given back. Its body is a part of the whole received batch,
/// and would keep that in memory.
fn without_message(mut delivery: Delivery) -> Delivery {
    (delivery.message, delivery.provenance) = (Message::default(), Provenance::default());
    delivery
}

/// Publishes messages of one part of a dead-letter queue, given with their offsets there, so that each is stored once.
/// Returns how many were new.
async fn send(
    client: &Client,
    dead_letter_queue: QueueId,
    part: u64,
    to: &str,
    messages: Vec<(Offset, EncodableMessage)>,
) -> Result<u32, Error> {
    if client.partitions_of(to).await?.is_some() {
        // Each message goes to the partition of its key, which may have changed since an earlier attempt.
        let mut new_count = 0;
        for (offset, message) in messages {
            new_count +=
                client.send_as(producer_id(dead_letter_queue, offset), (to, None), vec![message]).await?;
        }
        return Ok(new_count);
    }
    // A topic may have the queue's name, and would hand the messages to others as well.
    let queue_id = if client.has_level_4() { Some(client.get_queue(to).await?.id) } else { None };
    let place =
        |offset: Offset| u32::try_from(offset.get() % PART_MESSAGES).expect("less than PART_MESSAGES");
    let messages = messages.into_iter().map(|(offset, message)| (place(offset), message)).collect();
    client.send_to_places(part_producer_id(dead_letter_queue, part), (to, queue_id), messages).await
}

const fn part_of(offset: Offset) -> u64 {
    offset.get() / PART_MESSAGES
}
