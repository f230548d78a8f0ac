//! The delivery tags of a channel, and the messages that they stand for.

use std::{collections::BTreeMap, mem, ops::RangeInclusive, time::Duration};

use skein_node_core::offsets::OffsetRange;
use skein_node_service::subscription::{DeliverySource, Settle};
use tokio::time::Instant;

/// Deliveries whose deadlines are this close share a run, and the later deadline.
const DEADLINE_SLACK: Duration = Duration::from_millis(500);

/// The source of messages that went back to their queue when their stream failed. No consumer has this number.
pub(crate) const LOST: DeliverySource = DeliverySource { consumer: 0, partition: 0 };

/// When a consumer timeout ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deadline {
    pub(crate) since: Instant,
    pub(crate) timeout: Duration,
}

/// Messages with consecutive offsets and consecutive tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TagRun {
    pub(crate) source: DeliverySource,
    pub(crate) offsets: OffsetRange,
    pub(crate) deadline: Option<Deadline>,
}

/// The client has named a tag that is not outstanding.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnknownTag;

/// The tags that a channel has given out.
#[derive(Default)]
pub(crate) struct Tags {
    last: u64,
    /// By the last tag of each run, so that an ack of its first message changes it in place.
    unacked: BTreeMap<u64, TagRun>,
    /// The open transaction's settlements, with the last tag of each run. `None` without transactions.
    uncommitted: Option<Vec<(u64, TagRun, Settle)>>,
}

impl Deadline {
    /// Returns a time by which all deliveries of the run have timed out; `None` if that is too far off to tell.
    pub(crate) fn at(self) -> Option<Instant> {
        self.since.checked_add(self.timeout.saturating_add(DEADLINE_SLACK))
    }
}

impl TagRun {
    /// Returns the first `count` messages, and the others.
    fn split(self, count: u64) -> (Self, Self) {
        let (before, after) = self.offsets.split_at(self.offsets.first.plus(count));
        (Self { offsets: before, ..self }, Self { offsets: after, ..self })
    }

    fn is_continued_by(&self, next: &Self) -> bool {
        let is_close = match (self.deadline, next.deadline) {
            (Some(this), Some(next)) => next.since <= this.since + DEADLINE_SLACK,
            (this, next) => this == next,
        };
        is_close && self.source == next.source && self.offsets.end() == next.offsets.first
    }
}

impl Tags {
    /// Returns the tag of the next delivery.
    pub(crate) const fn next(&self) -> u64 {
        self.last + 1
    }

    /// Uses up tags for deliveries that need no ack.
    pub(crate) const fn skip(&mut self, count: u64) {
        self.last += count;
    }

    /// Gives the next tags to these messages.
    pub(crate) fn push(&mut self, mut run: TagRun) {
        let count = run.offsets.count;
        if let Some(newest) = self.unacked.last_entry()
            && *newest.key() == self.last
            && newest.get().is_continued_by(&run)
        {
            run = newest.remove();
            run.offsets.count += count;
        }
        self.last += count;
        self.unacked.insert(self.last, run);
    }

    /// Settles a tag, or with `multiple` all up to it; all that there are if it is 0. Passes the messages to `apply`,
    /// unless they wait for a commit.
    pub(crate) fn settle(
        &mut self,
        tag: u64,
        multiple: bool,
        how: Settle,
        mut apply: impl FnMut(TagRun, Settle),
    ) -> Result<(), UnknownTag> {
        let Self { unacked, uncommitted, .. } = self;
        let mut settle = |last, run| match uncommitted {
            Some(uncommitted) => uncommitted.push((last, run, how)),
            None => apply(run, how),
        };
        if multiple && tag == 0 {
            mem::take(unacked).into_iter().for_each(|(last, run)| settle(last, run));
            return Ok(());
        }
        let (&last, run) = unacked.range_mut(tag..).next().ok_or(UnknownTag)?;
        let head_count =
            run.offsets.count.checked_sub(last - tag).filter(|count| *count > 0).ok_or(UnknownTag)?;
        let (head, tail) = run.split(head_count);
        *run = tail;
        if tail.offsets.is_empty() {
            unacked.remove(&last);
        }
        if multiple {
            while let Some(older) = unacked.first_entry().filter(|older| *older.key() < tag) {
                let (last, run) = older.remove_entry();
                settle(last, run);
            }
            settle(tag, head);
            return Ok(());
        }
        let (older, named) = head.split(head_count - 1);
        if !older.offsets.is_empty() {
            unacked.insert(tag - 1, older);
        }
        settle(tag, named);
        Ok(())
    }

    /// Takes the unacked messages whose tags are in a range, and passes them to `apply`.
    pub(crate) fn take_range(&mut self, tags: RangeInclusive<u64>, mut apply: impl FnMut(TagRun)) {
        let (first, last) = tags.into_inner();
        while let Some((&end, run)) = self.unacked.range_mut(first..).next()
            && let start = end + 1 - run.offsets.count
            && start.max(first) <= last
        {
            let (head, after) = run.split(last.min(end) + 1 - start);
            let (before, inside) = head.split(first.saturating_sub(start));
            *run = after;
            if after.offsets.is_empty() {
                self.unacked.remove(&end);
            }
            if !before.offsets.is_empty() {
                self.unacked.insert(first - 1, before);
            }
            apply(inside);
        }
    }

    /// Takes the unacked messages of a consumer, and passes them to `apply`.
    pub(crate) fn take_of(&mut self, consumer: u64, apply: impl FnMut(TagRun)) {
        self.unacked
            .extract_if(.., |_, run| run.source.consumer == consumer)
            .map(|(_, run)| run)
            .for_each(apply);
    }

    /// Takes all unacked runs, even during a transaction. The transaction's settlements remain until its commit.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = TagRun> + use<> {
        mem::take(&mut self.unacked).into_values()
    }

    pub(crate) fn select_tx(&mut self) {
        self.uncommitted.get_or_insert_default();
    }

    /// Returns the messages that the transaction acks.
    pub(crate) fn uncommitted_acks(&self) -> impl Iterator<Item = TagRun> {
        self.uncommitted.iter().flatten().filter(|(.., how)| *how == Settle::Ack).map(|(_, run, _)| *run)
    }

    /// Gives a consumer's messages the source [`LOST`].
    pub(crate) fn mark_lost(&mut self, consumer: u64) {
        let runs =
            self.unacked.values_mut().chain(self.uncommitted.iter_mut().flatten().map(|(_, run, _)| run));
        runs.filter(|run| run.source.consumer == consumer).for_each(|run| run.source = LOST);
    }

    /// Takes the transaction's settlements.
    pub(crate) fn commit(&mut self) -> Vec<(u64, TagRun, Settle)> {
        self.uncommitted.as_mut().map(mem::take).unwrap_or_default()
    }

    /// Discards the transaction's settlements, so that their messages are unacked again.
    pub(crate) fn rollback(&mut self) {
        let undone = self.commit();
        self.unacked.extend(undone.into_iter().map(|(last, run, _)| (last, run)));
    }

    /// Lets the tags of these messages settle them on another stream, which has been delivered them again.
    pub(crate) fn repoint(&mut self, from: DeliverySource, offsets: OffsetRange, to: DeliverySource) {
        let parts = |last: u64, run: TagRun| {
            let moved = run.offsets.intersect(offsets);
            if run.source != from || moved.is_empty() {
                return vec![(last, run)];
            }
            let (before, rest) = run.split(moved.first.since(run.offsets.first));
            let (inside, after) = rest.split(moved.count);
            let inside_last = last - after.offsets.count;
            let parts = [
                (inside_last - moved.count, before),
                (inside_last, TagRun { source: to, ..inside }),
                (last, after),
            ];
            parts.into_iter().filter(|(_, part)| !part.offsets.is_empty()).collect()
        };
        self.unacked =
            mem::take(&mut self.unacked).into_iter().flat_map(|(last, run)| parts(last, run)).collect();
        for (last, run, how) in self.commit() {
            let parts = parts(last, run).into_iter().map(|(last, part)| (last, part, how));
            self.uncommitted.get_or_insert_default().extend(parts);
        }
    }

    /// Returns the consumer timeout that ends first, and when. Looks at every run.
    pub(crate) fn first_deadline(&self) -> Option<(Instant, Duration)> {
        let runs = self.unacked.values().chain(self.uncommitted.iter().flatten().map(|(_, run, _)| run));
        runs.filter_map(|run| run.deadline)
            .filter_map(|deadline| Some((deadline.at()?, deadline.timeout)))
            .min()
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::random::Random;
    use skein_proto::ids::Offset;

    use super::*;

    fn source(consumer: u64) -> DeliverySource {
        DeliverySource { consumer, partition: 0 }
    }

    fn run(consumer: u64, first: u64, count: u64) -> TagRun {
        TagRun {
            source: source(consumer),
            offsets: OffsetRange::new(Offset::new(first), count),
            deadline: None,
        }
    }

    fn ack(tags: &mut Tags, tag: u64, multiple: bool) -> Result<Vec<TagRun>, UnknownTag> {
        let mut acked = Vec::new();
        tags.settle(tag, multiple, Settle::Ack, |run, _| acked.push(run)).map(|()| acked)
    }

    #[test]
    fn consecutive_deliveries_are_one_run_and_acks_in_order_keep_it_so() {
        let mut tags = Tags::default();
        (0..1_000).for_each(|offset| tags.push(run(1, offset, 1)));
        for tag in 1..1_000 {
            assert_eq!(ack(&mut tags, tag, false), Ok(vec![run(1, tag - 1, 1)]));
            assert_eq!(tags.unacked.len(), 1);
        }
    }

    #[test]
    fn tags_settle_what_a_map_of_single_tags_would() {
        let random = Random::seeded(7);
        let below = |bound: u64| random.u64() % bound;
        let (mut tags, mut model, mut offset) = (Tags::default(), BTreeMap::new(), 0);
        for _ in 0..5_000 {
            let (count, consumer) = (1 + below(4), below(2));
            match below(8) {
                0 => tags.skip(count),
                1 | 2 => {
                    offset += below(2);
                    model.extend((0..count).map(|n| (tags.next() + n, run(consumer, offset + n, 1))));
                    tags.push(run(consumer, offset, count));
                    offset += count;
                }
                _ => {
                    let tag = if below(50) == 0 { 0 } else { tags.next().saturating_sub(below(12)) };
                    let multiple = below(4) == 0;
                    let is_all = multiple && tag == 0;
                    let is_named = |other: &u64| is_all || *other == tag || (multiple && *other < tag);
                    let expected = (is_all || model.contains_key(&tag)).then(|| {
                        let named: Vec<_> = model.keys().copied().filter(is_named).collect();
                        named.iter().filter_map(|tag| model.remove(tag)).collect::<Vec<_>>()
                    });
                    let singles =
                        |run: TagRun| (0..run.offsets.count).map(move |n| run.split(n).1.split(1).0);
                    let acked = ack(&mut tags, tag, multiple).ok();
                    assert_eq!(
                        acked.map(|runs| runs.into_iter().flat_map(singles).collect::<Vec<_>>()),
                        expected
                    );
                }
            }
        }
    }

    #[test]
    fn a_transaction_settles_at_its_commit_and_a_rollback_brings_its_tags_back() {
        let mut tags = Tags::default();
        tags.select_tx();
        tags.push(run(1, 10, 4));
        assert_eq!(ack(&mut tags, 2, true), Ok(Vec::new()));
        assert_eq!(ack(&mut tags, 2, false), Err(UnknownTag));
        tags.rollback();
        assert_eq!(ack(&mut tags, 2, false), Ok(Vec::new()));
        assert_eq!(tags.take_all().collect::<Vec<_>>(), [run(1, 10, 1), run(1, 12, 2)]);
        assert_eq!(tags.commit(), [(2, run(1, 11, 1), Settle::Ack)]);
        assert_eq!(tags.commit(), []);
    }

    #[test]
    fn a_tag_follows_its_message_to_another_stream() {
        let mut tags = Tags::default();
        tags.push(run(1, 10, 4));
        tags.push(run(3, 11, 1));
        tags.repoint(source(1), run(1, 11, 2).offsets, source(2));
        assert_eq!(ack(&mut tags, 3, false), Ok(vec![run(2, 12, 1)]));
        assert_eq!(
            ack(&mut tags, 0, true),
            Ok(vec![run(1, 10, 1), run(2, 11, 1), run(1, 13, 1), run(3, 11, 1)])
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_delivery_does_not_time_out_with_an_early_one() {
        let (mut tags, start, timeout) = (Tags::default(), Instant::now(), Duration::from_secs(60));
        let later = start + Duration::from_secs(10);
        for (offset, since) in [(0, start), (1, later)] {
            tags.push(TagRun { deadline: Some(Deadline { since, timeout }), ..run(1, offset, 1) });
        }
        assert_eq!(tags.first_deadline(), Some((start + timeout + DEADLINE_SLACK, timeout)));
        ack(&mut tags, 1, false).unwrap();
        assert_eq!(tags.first_deadline(), Some((later + timeout + DEADLINE_SLACK, timeout)));
    }

    #[test]
    fn a_range_takes_what_a_map_of_single_tags_would() {
        let random = Random::seeded(7);
        let below = |bound: u64| random.u64() % bound;
        let singles = |run: TagRun| (0..run.offsets.count).map(move |n| run.split(n).1.split(1).0);
        let (mut tags, mut model) = (Tags::default(), BTreeMap::new());
        for _ in 0..2_000 {
            tags.skip(below(5) / 4);
            let (count, consumer, next) = (1 + below(8), below(2), tags.next());
            model.extend((next..next + count).map(|tag| (tag, run(consumer, 100 + tag, 1))));
            tags.push(run(consumer, 100 + next, count));
            // Half of the ranges are empty, and some reach beyond the last tag.
            let [first, last] = [(); 2].map(|()| (tags.next() + 3).saturating_sub(below(24)));
            let mut taken = Vec::new();
            tags.take_range(first..=last, |run| taken.extend(singles(run)));
            assert_eq!(taken, (first..=last).filter_map(|tag| model.remove(&tag)).collect::<Vec<_>>());
        }
        assert!(tags.take_all().flat_map(singles).eq(model.into_values()));
    }
}
