//! Acts on the ready messages of a queue once its consumers have taken theirs: keeps its limits, and answers questions.

use std::sync::Arc;

use skein_node_core::{
    broker::{Command, Overflow, Queue, QueueChange, Shard},
    dispatch::{ConsumerId, Dispatcher, GroupKey, Stored as _},
    offsets::OffsetRange,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{Offset, QueueId},
    names::DEFAULT_GROUP,
};

use super::{
    super::{
        body_sizes::estimated_block,
        handle::{Question, Subscribe},
        pending_settlements::{COMMAND_RANGES_MAX, PendingSettlements},
        questions::{Answer, ReadyCounts, ReadyError, RetireIf},
        stored::StoredMessages,
    },
    Deliverer, SettleReply,
};

/// The default group of a queue, and its counts.
struct DefaultGroupCounts {
    key: Option<GroupKey>,
    counts: ReadyCounts,
    /// The end of the queue that the counts are true for.
    end: Offset,
}

impl Deliverer {
    /// Has a question answered at the end of this turn, or as soon as its queue knows what is ready.
    pub(super) fn ask(&mut self, queue: QueueId, question: Question) {
        // A consumer that reconnects declares its queue first.
        if matches!(question, Question::Counts { renews: true, .. }) {
            self.tracked_keys(queue).into_iter().for_each(|key| self.shorten_grace(key));
        }
        self.questions.entry(queue).or_default().push(question);
        self.touched.insert(queue);
    }

    /// Looks at each queue that something has happened to in this turn.
    pub(super) async fn review(&mut self) {
        for queue in std::mem::take(&mut self.touched) {
            let overflow = self.group.replica().with_messages(|shard| {
                shard.queue(queue).filter(|queue| queue.limits_ready()).map(|queue| queue.settings().overflow)
            });
            let keys = self.tracked_keys(queue);
            if overflow == Some(Overflow::DropOldest) {
                for &key in &keys {
                    self.drop_excess(key).await;
                }
            }
            let mut waiting = Vec::new();
            for question in self.questions.remove(&queue).unwrap_or_default() {
                waiting.extend(self.answer(queue, question).await);
            }
            if waiting.iter().any(|question| !matches!(question, Question::Left { .. })) {
                // They may be uses.
                self.deletions.note_use(queue);
            }
            if !waiting.iter().any(|question| matches!(question, Question::Subscribe(_))) {
                self.review_lifetime(queue).await;
            }
            for key in keys {
                self.summarize(key, overflow == Some(Overflow::RejectPublish)).await;
            }
            for question in waiting {
                match question {
                    Question::Left { done, .. } if !self.deletions.is_under_way(queue) => _ = done.send(()),
                    question => self.questions.entry(queue).or_default().push(question),
                }
            }
        }
    }

    /// Whether a consumer has to wait until it is known who else there is, or whether its queue stays.
    pub(super) fn must_wait(&self, subscribe: &Subscribe) -> bool {
        let Subscribe { key, options, mode, .. } = subscribe;
        let may_conflict = || {
            let awaits_exclusive = self.tracked.get(key).is_some_and(|tracked| tracked.awaits_exclusive());
            (options.exclusive || awaits_exclusive) && self.dispatcher.occupancy(*key).is_in_grace
        };
        self.deletions.is_retiring(key.queue) || (!mode.was_there() && !options.polls && may_conflict())
    }

    /// Answers a question, or returns it if it has to wait.
    async fn answer(&mut self, queue: QueueId, question: Question) -> Option<Question> {
        let is_waiting = self.deletions.is_retiring(queue) || self.dispatcher.is_any_waiting(queue);
        match question {
            Question::Left { .. } => return Some(question),
            Question::Subscribe(subscribe) if subscribe.reply.is_closed() => {}
            Question::Subscribe(ref subscribe) if self.must_wait(subscribe) => return Some(question),
            Question::Subscribe(subscribe) => self.on_subscribe(subscribe),
            Question::Poll { consumer, reply } => {
                // The stream of a consumer that is unknown ends, and gets no answer.
                let key = self.dispatcher.group_of(consumer)?;
                if self.deletions.is_retiring(queue) || self.dispatcher.is_waiting(key) {
                    return Some(Question::Poll { consumer, reply });
                }
                let _ = reply.send(self.poll_one(key, consumer));
            }
            Question::Drain { ref reply, .. } if reply.is_closed() => {}
            Question::Drain { key, .. } if self.dispatcher.is_waiting(key) => return Some(question),
            Question::Drain { key, .. } if self.dispatcher.is_unfinished(key) => {
                self.touched.insert(queue);
                return Some(question);
            }
            Question::Drain { key, reply } => {
                let ready =
                    self.group.replica().with_messages(|shard| ready_count(&self.dispatcher, shard, key));
                let _ = reply.send(ready);
            }
            Question::Suspend { ref reply } if reply.is_closed() => {}
            Question::Flush { ref reply } if reply.is_closed() => {}
            Question::Resolve(ref resolve) if resolve.accepted.is_closed() => {}
            _ if is_waiting => return Some(question),
            Question::Resolve(resolve) => Box::pin(self.resolve(resolve)).await,
            Question::Flush { reply } => self.answer_after_settlements(reply),
            Question::Suspend { reply } => self.suspend(queue, reply),
            Question::Counts { renews, reply } => {
                if renews {
                    self.note_use(queue);
                }
                let _ = reply.send(self.describe(queue).map(|described| described.counts));
            }
            Question::Discard { before, counted, reply } => self.discard(queue, before, counted, reply).await,
            Question::Retire { condition, reply } => self.retire_if(queue, condition, reply).await,
        }
        None
    }

    /// Hands a polling consumer a message, if one is ready. Returns how many are ready then.
    fn poll_one(&mut self, key: GroupKey, consumer: ConsumerId) -> u64 {
        self.note_use(key.queue);
        let (now, replica) = (self.now(), Arc::clone(self.group.replica()));
        let (delivery, ready) = replica.with_messages(|shard| {
            let delivery = self.dispatcher.poll_one(consumer, now, &StoredMessages(shard));
            self.hand_over(shard, delivery.as_slice(), now.wall_ms);
            (delivery, ready_count(&self.dispatcher, shard, key))
        });
        delivery.iter().for_each(super::trace);
        ready
    }

    fn describe(&self, id: QueueId) -> Result<DefaultGroupCounts, ReadyError> {
        self.group.replica().with_messages(|shard| {
            let queue =
                shard.queue(id).filter(|queue| !queue.is_retired()).ok_or(ReadyError::QueueNotFound)?;
            let key =
                queue.group_by_name(DEFAULT_GROUP).map(|group| GroupKey { queue: id, group: group.id() });
            Ok(match key.and_then(|key| Some((key, self.dispatcher.known_end(key)?))) {
                Some((key, end)) => {
                    let ready_messages = ready_count(&self.dispatcher, shard, key);
                    let counts =
                        ReadyCounts { ready_messages, consumers: self.dispatcher.counts(key).consumers };
                    DefaultGroupCounts { key: Some(key), counts, end }
                }
                // The group would begin at the first message.
                None => {
                    let counts = ReadyCounts { ready_messages: queue.stable_listed_count(), consumers: 0 };
                    DefaultGroupCounts { key: None, counts, end: queue.stable_offset() }
                }
            })
        })
    }

    async fn discard(&mut self, queue: QueueId, before: Offset, counted: Answer<u64>, reply: SettleReply) {
        let key = match self.describe(queue) {
            Ok(DefaultGroupCounts { key: Some(key), .. }) => key,
            described => {
                let _ = (counted.send(described.map(|_| 0)), reply.send(Ok(Vec::new())));
                return;
            }
        };
        let ranges = self.dispatcher.ready_ranges(key).map(|range| range.split_at(before).0);
        let acks: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        let count = self.group.replica().with_messages(|shard| {
            let stored = StoredMessages(shard);
            self.dispatcher.remove_ready(key, &acks, &stored);
            acks.iter().map(|range| stored.open_in(key, *range).len()).sum()
        });
        let _ = counted.send(Ok(count));
        if acks.is_empty() {
            let _ = reply.send(Ok(Vec::new()));
            return;
        }
        if self.group.feature_level() >= FeatureLevel::ARCHIVE {
            let change = QueueChange::AnnouncePurge { message_count: count };
            self.propose(&Command::Change { queue, change }, Vec::new(), None).await;
        }
        self.replicate(
            key,
            PendingSettlements { acks, ..PendingSettlements::default() },
            Vec::new(),
            Some(reply),
        )
        .await;
    }

    async fn retire_if(&mut self, queue: QueueId, condition: RetireIf, reply: Answer<u64>) {
        let checked = self.describe(queue).and_then(|described| match condition {
            RetireIf { empty: true, .. }
                if described.counts.ready_messages > 0 || self.holds_delayed(queue) =>
            {
                Err(ReadyError::NotEmpty)
            }
            RetireIf { unused: true, .. } if self.dispatcher.has_consumers(queue) => Err(ReadyError::InUse),
            _ => Ok(described),
        });
        match checked {
            Ok(DefaultGroupCounts { counts, end, .. }) => {
                // A publish may be ahead of the command in the log.
                self.retire(queue, condition.empty.then_some(end), Some((counts.ready_messages, reply)))
                    .await;
            }
            Err(error) => _ = reply.send(Err(error)),
        }
    }

    /// Whether this is a delay queue that has messages, none of which is ever ready.
    fn holds_delayed(&self, queue: QueueId) -> bool {
        let has_any =
            |queue: &Queue| queue.settings().is_delay_queue(queue.name()) && queue.message_count() > 0;
        self.group.replica().with_messages(|shard| shard.queue(queue).is_some_and(has_any))
    }

    /// Declares the first ready messages of a group dead, as far as it has more than its queue's limits allow.
    async fn drop_excess(&mut self, key: GroupKey) {
        if self.dispatcher.is_waiting(key) {
            return;
        }
        let excess = self.group.replica().with_messages(|shard| {
            let ready = ready_count(&self.dispatcher, shard, key);
            let excess = excess(&self.dispatcher, shard.queue(key.queue)?, key, ready);
            (!excess.is_empty()).then(|| {
                self.dispatcher.remove_ready(key, &excess, &StoredMessages(shard));
                excess
            })
        });
        let seek_count = self.dispatcher.seek_count(key);
        for ranges in excess.unwrap_or_default().chunks(COMMAND_RANGES_MAX) {
            let change = QueueChange::Overflow { group: key.group, ranges: ranges.to_vec(), seek_count };
            self.propose(&Command::Change { queue: key.queue, change }, Vec::new(), None).await;
        }
    }
}

/// Returns how many messages of a group could be delivered now.
pub(super) fn ready_count(dispatcher: &Dispatcher, shard: &Shard, key: GroupKey) -> u64 {
    let counts = dispatcher.counts(key);
    // The dispatcher comes across the holes that duplicates and compaction leave only when it delivers.
    let queue = shard.queue(key.queue);
    let queue = queue.filter(|queue| {
        queue.settings().dedup_window_ms.is_some()
            || queue.cleaned_below() > Offset::ZERO
            || queue.settings().compaction.is_some()
    });
    let open = queue.and_then(|queue| {
        let group = queue.group(key.group)?;
        let unstable = group.open_in(OffsetRange::between(queue.stable_offset(), queue.next_offset()));
        let unstable_count: u64 = unstable.map(|range| range.count).sum();
        Some(group.backlog_count(queue.next_offset()) - group.dead_letter_count() - unstable_count)
    });
    open.map_or(counts.ready, |open| counts.ready.min(open.saturating_sub(counts.leased + counts.delayed)))
}

/// Returns the first of a group's `ready` messages, without which the others are within the queue's limits.
fn excess(dispatcher: &Dispatcher, queue: &Queue, key: GroupKey, ready: u64) -> Vec<OffsetRange> {
    let by_count = queue.settings().max_messages.map_or(0, |max| ready.saturating_sub(max));
    let mut left = by_count.max(excess_by_bytes(dispatcher, queue, key, ready));
    let heads = dispatcher.ready_ranges(key).map_while(|range| {
        let count = (left > 0).then_some(left.min(range.count))?;
        left -= count;
        Some(OffsetRange::new(range.first, count))
    });
    heads.collect()
}

/// Returns how many of the first ready messages certainly exceed the queue's limit of bytes.
fn excess_by_bytes(dispatcher: &Dispatcher, queue: &Queue, key: GroupKey, ready: u64) -> u64 {
    let Some(max) = queue.settings().max_bytes.filter(|max| queue.kept_bytes() > *max) else { return 0 };
    let mut bytes = queue.counted_bytes(dispatcher.ready_ranges(key), ready).saturating_sub(max);
    let bytes_in = |range: OffsetRange| queue.counted_bytes([range].into_iter(), range.count);
    let mut excess = Vec::new();
    for range in dispatcher.ready_ranges(key) {
        if bytes == 0 {
            break;
        }
        let head = |count| OffsetRange::new(range.first, count);
        let over = head(fewest(range.count, |count| bytes_in(head(count)) >= bytes));
        bytes = bytes.saturating_sub(bytes_in(over));
        excess.push(over);
    }
    let spared = excess.last().and_then(|last| estimated_block(queue, last.first.plus(last.count - 1)));
    excess.iter().map(|range| range.count - spared.map_or(0, |block| block.intersect(*range).count)).sum()
}

/// Returns the lowest count from 1 on that is enough, or else `count_max`. Tries low ones first: it mostly is one.
fn fewest(count_max: u64, is_enough: impl Fn(u64) -> bool) -> u64 {
    let (mut too_few, mut enough) = (0, 1);
    while enough < count_max && !is_enough(enough) {
        (too_few, enough) = (enough, enough.saturating_mul(2).min(count_max));
    }
    while too_few + 1 < enough {
        let middle = too_few.midpoint(enough);
        if is_enough(middle) { enough = middle } else { too_few = middle }
    }
    enough
}
