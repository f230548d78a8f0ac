//! Reads the messages before a position, or the newest ones. Nodes only read forwards, so this first finds the offsets
//! in each partition. It keeps no bodies meanwhile.

use std::{collections::BTreeSet, ops::Range, time::SystemTime};

use futures::{StreamExt, TryStreamExt, future, stream};
use skein_proto::{broker::Reason, ids::Offset, partitions};

use super::{BrowseOptions, Messages, by_time};
use crate::{client::Client, error::Error, position::Position};

/// Enough to hide the round trips, while few candidates are in memory.
const PARTITIONS_AT_ONCE: usize = 16;

/// How much further back each step looks, when gaps or a filter have left too few messages.
const WIDENING: u64 = 4;

/// The publish time, partition and offset of a message. These sort as [`by_time`] does.
type Mark = (SystemTime, Option<u32>, u64);

/// A queue without partitions, or one partition.
struct Part {
    client: Client,
    name: String,
    partition: Option<u32>,
    options: BrowseOptions,
}

pub(super) async fn browse(
    client: &Client,
    queue: &str,
    partition_count: Option<u32>,
    options: BrowseOptions,
) -> Result<Messages, Error> {
    let mut searches = Vec::new();
    for number in 0..partition_count.unwrap_or(1) {
        let partition = partition_count.and(Some(number));
        let name = if partition.is_some() { partitions::name(queue, number) } else { queue.to_owned() };
        searches.push(Part { client: client.clone(), name, partition, options: options.clone() }.search());
    }
    let mut searches = stream::iter(searches).buffered(PARTITIONS_AT_ONCE).boxed();
    let (mut parts, mut newest) = (Vec::new(), BTreeSet::new());
    while let Some((part, offsets, marks)) = searches.try_next().await? {
        parts.push((part, offsets));
        for mark in marks {
            keep_newest(&mut newest, mark, options.last.unwrap_or(0));
        }
    }
    for (_, partition, offset) in newest {
        let (_, offsets) = &mut parts[partition.unwrap_or(0) as usize];
        offsets.start = offsets.start.min(offset);
    }
    let follows = options.follow && options.until.is_none();
    let mut reads = Vec::new();
    for (part, offsets) in parts {
        reads.push(async move { part.read(offsets, follows).await });
    }
    let of_each = future::try_join_all(reads).await?;
    Ok(if follows { stream::select_all(of_each).boxed() } else { by_time(of_each) })
}

impl Part {
    /// Returns the offsets to read. With `last`, that is an empty range at the end, and the candidates to extend it to.
    async fn search(self) -> Result<(Self, Range<u64>, BTreeSet<Mark>), Error> {
        let next = self.client.get_queue_from_leader(&self.name).await?.next_offset.get();
        let start = self.offset_at(self.options.from, next).await?;
        let until = self.options.until.unwrap_or(Position::Next);
        let end = match self.offset_at(until, next).await {
            // The time is in the future.
            Err(error) if error.reason() == Reason::InvalidPosition && matches!(until, Position::Time(_)) => {
                next
            }
            end => end?,
        };
        let mut marks = BTreeSet::new();
        let Some(count) = self.options.last else { return Ok((self, start..end, marks)) };
        let (mut before, mut step) = (end, u64::from(count));
        while marks.len() < count as usize && before > start {
            let from = before.saturating_sub(step).max(start);
            let mut messages = self.read(from..before, false).await?;
            while let Some(found) = messages.try_next().await? {
                keep_newest(&mut marks, (found.published_at, self.partition, found.offset.get()), count);
            }
            (before, step) = (from, step.saturating_mul(WIDENING));
        }
        Ok((self, end..end, marks))
    }

    /// Returns the offset of the first message from a position on, or else `next`.
    async fn offset_at(&self, position: Position, next: u64) -> Result<u64, Error> {
        if position == Position::Next {
            return Ok(next);
        }
        let options = BrowseOptions::new().from(position).messages_max(1);
        let mut first = Box::pin(self.client.browse_one(&self.name, None, options)).await?;
        Ok(first.try_next().await?.map_or(next, |found| found.offset.get().min(next)))
    }

    /// Reads the selected messages at these offsets and, with `follow`, all later ones.
    async fn read(&self, Range { start, end }: Range<u64>, follow: bool) -> Result<Messages, Error> {
        if start >= end && !follow {
            return Ok(stream::empty().boxed());
        }
        let from = Position::Offset(Offset::new(start));
        let messages_max = if follow { None } else { Some(end - start) };
        let options = BrowseOptions { from, messages_max, follow, ..self.options.clone() };
        let messages = Box::pin(self.client.browse_one(&self.name, self.partition, options)).await?;
        Ok(if follow { messages } else { ending_before(messages, end) })
    }
}

fn ending_before(messages: Messages, end: u64) -> Messages {
    messages.try_take_while(move |found| future::ready(Ok::<_, Error>(found.offset.get() < end))).boxed()
}

fn keep_newest(marks: &mut BTreeSet<Mark>, mark: Mark, count: u32) {
    marks.insert(mark);
    if marks.len() > count as usize {
        marks.pop_first();
    }
}
