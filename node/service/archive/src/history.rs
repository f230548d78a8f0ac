//! The cuts that an archive has: the times that can be restored, and the purges and deletions among them.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, anyhow};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_proto::partitions;

use crate::{
    format::{CUTS, Cut, Removal},
    store::{DOWNLOADS_MAX, Store, Unreadable, if_readable},
};

/// The purges of a queue's partitions belong together if they are at most this far apart.
const PURGES_APART_MS_MAX: u64 = 10_000;

/// The same for deletions, which a shard without a leader carries out later.
const DELETIONS_APART_MS_MAX: u64 = 600_000;

/// How many damaged cuts in a row a search passes over. With a wrong key, it would otherwise read them all.
const UNREADABLE_MAX: usize = 16;

/// An archive as it was listed at one moment.
pub struct History {
    pub(crate) store: Store,
    /// The cuts that exist, in order. The first ones only supply tails to later ones.
    pub(crate) numbers: Vec<u64>,
    /// The cuts before this one have been collected.
    pub(crate) first: u64,
    /// The oldest cut of which nothing has been collected.
    pub oldest: Cut,
    /// The newest cut that can be read.
    pub newest: Cut,
}

/// The purge or deletion of a queue with all its partitions.
#[derive(Debug, Clone)]
pub struct QueueRemoval {
    /// Its qualified name.
    pub queue: String,
    pub time_ms: u64,
    pub message_count: u64,
    pub is_deletion: bool,
    /// The removal of each partition, with its cut, the newest first.
    pub(crate) parts: Vec<(u64, Removal)>,
}

impl History {
    pub async fn open(store: Store) -> Result<Self> {
        let numbers: Vec<_> = store.list(CUTS, 0).await?.into_iter().map(|(number, _)| number).collect();
        // A write that arrives late can bring back a single cut that was collected.
        let first = numbers.windows(2).find(|pair| pair[0] + 1 == pair[1]).map(|pair| &pair[0]);
        let first = *first.or(numbers.first()).context("there is no archive at archive.url")?;
        let newest = first_readable(&store, numbers.iter().rev()).await?;
        let mut history = Self { store, numbers, first, oldest: newest.clone(), newest };
        history.oldest = history.first_where(|cut| cut.oldest_needed() >= first).await?;
        Ok(history)
    }

    /// Fails if there is an unreadable cut after [`Self::newest`].
    pub async fn check_newest(&self) -> Result<()> {
        match self.numbers.iter().find(|number| **number > self.newest.number) {
            Some(number) => self.store.cut(*number).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the oldest cut for which a condition holds that then stays true; the newest if there is none.
    pub(crate) async fn first_where(&self, holds: impl Fn(&Cut) -> bool) -> Result<Cut> {
        let mut left = 0..self.numbers.partition_point(|number| *number < self.newest.number);
        let mut found = self.newest.clone();
        while !left.is_empty() {
            let middle = left.start.midpoint(left.end);
            // A long run of unreadable cuts has been collected meanwhile, or has a key that was given up.
            match if_readable(first_readable(&self.store, self.numbers[middle..].iter()).await)?
                .filter(&holds)
            {
                Some(cut) => (left.end, found) = (middle, cut),
                None => left.start = middle + 1,
            }
        }
        Ok(found)
    }

    /// Returns the newest cut up to a time, or the newest whole one.
    pub async fn cut_at(&self, time_ms: u64, must_be_whole: bool) -> Result<Option<Cut>> {
        let mut cut = self.newest.clone();
        if cut.time_ms > time_ms {
            let later = self.first_where(|cut| cut.time_ms > time_ms).await?;
            let Some(before) = self.kept(later.number - 1).await? else { return Ok(None) };
            cut = before;
        }
        if must_be_whole { self.kept(cut.whole.map_or(0, |whole| whole.last)).await } else { Ok(Some(cut)) }
    }

    /// Returns the newest periods in which the whole cluster can be restored, the newest first.
    pub async fn periods(&self, count_max: usize) -> Result<Vec<RangeInclusive<u64>>> {
        let (mut periods, mut next) = (Vec::new(), self.newest.whole);
        while let Some(run) = next.filter(|run| run.last >= self.oldest.number && periods.len() < count_max) {
            periods.push(run.first_time_ms.max(self.oldest.time_ms)..=run.last_time_ms);
            next = self.kept(run.first - 1).await?.and_then(|before| before.whole);
        }
        Ok(periods)
    }

    /// Returns the newest purges and deletions of messages up to a time, of one queue or of all, the newest first.
    pub async fn removals(
        &self,
        queue: Option<&str>,
        until_ms: u64,
        count_max: usize,
    ) -> Result<Vec<QueueRemoval>> {
        let is_listed = |removal: &QueueRemoval| removal.message_count > 0 && removal.time_ms <= until_ms;
        let (mut found, mut number) = (Vec::<QueueRemoval>::new(), self.newest.last_with_removals);
        while let Some(cut) = self.kept(number).await? {
            let complete =
                found.iter().filter(|removal| cut.time_ms + DELETIONS_APART_MS_MAX < removal.time_ms);
            if complete.filter(|removal| is_listed(removal)).count() >= count_max {
                break;
            }
            let mut parts = cut.removals;
            parts.retain(|part| part.shard != 0 && queue.is_none_or(|queue| queue == queue_of(part)));
            parts.sort_by_key(|part| (part.time_ms, part.index, part.command));
            parts.into_iter().rev().for_each(|part| add(&mut found, number, part));
            number = cut.last_with_removals.min(number - 1);
        }
        Ok(found.into_iter().filter(is_listed).take(count_max).collect())
    }

    /// Reads a cut; `None` if it is older than the window.
    async fn kept(&self, number: u64) -> Result<Option<Cut>> {
        if number < self.oldest.number { Ok(None) } else { self.store.cut(number).await.map(Some) }
    }
}

/// Returns the tails of the wanted cuts that lead to the last one, in order: the cut of each, and their names.
pub(crate) async fn tails(
    store: &Store,
    cuts: RangeInclusive<u64>,
    is_wanted: &(dyn Fn(&Cut) -> bool + Sync),
) -> Result<(Vec<u64>, Vec<String>)> {
    let (mut cuts, mut tails) =
        (stream::iter(cuts).map(|number| store.cut(number)).buffered(DOWNLOADS_MAX), Vec::new());
    while let Some(cut) = cuts.try_next().await? {
        if let Some(promotion) = cut.promotion.as_ref().filter(|promotion| promotion.cut == cut.number) {
            tails.retain(|(number, _)| *number <= promotion.follows_cut);
        }
        if is_wanted(&cut) {
            tails.extend(cut.tails.into_iter().map(|name| (cut.number, name)));
        }
    }
    Ok(tails.into_iter().unzip())
}

/// Returns the first of these cuts that can be read, or else the error of the first.
async fn first_readable(store: &Store, numbers: impl Iterator<Item = &u64>) -> Result<Cut> {
    let mut first_error = None;
    for number in numbers.take(UNREADABLE_MAX) {
        match store.cut(*number).await {
            Err(error) if error.is::<Unreadable>() => first_error = first_error.or(Some(error)),
            read => return read,
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow!("the archive has no cut")))
}

fn queue_of(part: &Removal) -> &str {
    partitions::parse(&part.name).map_or(&part.name, |(queue, _)| queue)
}

/// Adds the next older removal of a partition, to that of its queue or as a new one.
fn add(found: &mut Vec<QueueRemoval>, cut: u64, part: Removal) {
    let Removal { time_ms, message_count, is_deletion, .. } = part;
    let later = found.iter_mut().rev().find(|later| later.queue == queue_of(&part)).filter(|later| {
        later.is_deletion == is_deletion
            && later.time_ms.abs_diff(time_ms)
                <= if is_deletion { DELETIONS_APART_MS_MAX } else { PURGES_APART_MS_MAX }
            && later.parts.iter().all(|(_, other)| other.name != part.name)
    });
    if let Some(later) = later {
        (later.time_ms, later.message_count) =
            (later.time_ms.min(time_ms), later.message_count + message_count);
        later.parts.push((cut, part));
    } else {
        let queue = queue_of(&part).to_owned();
        found.push(QueueRemoval { queue, time_ms, message_count, is_deletion, parts: vec![(cut, part)] });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partitions_of_one_purge_go_together_and_those_of_the_next_do_not() {
        let mut found = Vec::new();
        for (partition, time_ms, message_count) in [(1, 104, 0), (0, 103, 1), (1, 102, 20), (0, 101, 30)] {
            let name = partitions::name("orders", partition);
            add(&mut found, 7, Removal { name, time_ms, message_count, ..Removal::default() });
        }
        let found: Vec<_> =
            found.iter().map(|it| (it.queue.as_str(), it.time_ms, it.message_count)).collect();
        assert_eq!(found, [("orders", 103, 1), ("orders", 101, 50)]);
    }
}
