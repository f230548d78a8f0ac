//! Checks the Kafka consumer's observations against the history of the run.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};

use super::TOPIC;
use crate::{
    history::{History, Moment},
    stamp::{Garbled, Identity},
};

/// The offset that OffsetFetch returns before the first commit.
const NO_OFFSET: i64 = -1;

/// The consumer's observations, each list in chronological order.
#[derive(Debug, Default)]
pub struct Observations {
    pub(super) fetches: Vec<Fetch>,
    /// The offsets that were refused as out of range. All are valid: nothing is deleted, and none is skipped.
    pub(super) out_of_range: Vec<(Moment, i64)>,
    pub(super) group_calls: Vec<(Moment, GroupCall)>,
    /// The reason for the latest retry of any client.
    pub(super) last_failure: String,
    /// Whether a producer had no whole burst confirmed before it was told to stop.
    pub(super) has_starved_producer: bool,
    /// How often the idempotent producer had to send its batches again.
    pub resend_count: usize,
}

/// A Fetch that has succeeded.
#[derive(Debug)]
pub(super) struct Fetch {
    pub at: Moment,
    pub from: i64,
    pub high_watermark: i64,
    /// The first batch may begin before `from`.
    pub records: Vec<(i64, Result<Identity, Garbled>)>,
}

/// A call to the coordinator, with its offset.
#[derive(Debug, Clone, Copy)]
pub(super) enum GroupCall {
    Confirmed(i64),
    /// A commit that may take effect at any later time, as in Kafka.
    InDoubt(i64),
    /// The answer of an OffsetFetch.
    Shown(i64),
}

impl Observations {
    /// Checks a chaos run, whose faults leave every producer time to make progress.
    pub(in crate::chaos) fn check(&self, history: &History) -> Result<()> {
        ensure!(!self.has_starved_producer, "nothing was confirmed while the faults lasted");
        self.check_topic(TOPIC, history)
    }

    /// Returns the last high watermark.
    pub fn high_watermark(&self) -> i64 {
        self.fetches.last().map_or(0, |fetch| fetch.high_watermark)
    }

    /// Judges the observations. The history must have a view of the topic from after the last Fetch.
    ///
    /// # Errors
    /// With the first broken rule.
    pub fn check_topic(&self, topic: &str, history: &History) -> Result<()> {
        if let Some((at, offset)) = self.out_of_range.first() {
            bail!("at {at:?}, the valid offset {offset} was out of range");
        }
        self.check_order()?;
        self.check_records(topic, history)?;
        self.check_commits()
    }

    fn check_order(&self) -> Result<()> {
        let mut highest = 0;
        for Fetch { at, from, high_watermark, records } in &self.fetches {
            ensure!(
                *high_watermark >= highest,
                "at {at:?}, the high watermark went back from {highest} to {high_watermark}"
            );
            highest = *high_watermark;
            let Some((last, _)) = records.last() else { continue };
            ensure!(
                last >= from && records.is_sorted_by(|one, next| one.0 < next.0),
                "at {at:?}, the offsets went back in a Fetch from {from}"
            );
            ensure!(*last < highest, "at {at:?}, offset {last} was not below the high watermark {highest}");
        }
        Ok(())
    }

    /// Checks that, up to its last offset, the consumer fetched exactly the messages in confirms, deliveries and views.
    fn check_records(&self, topic: &str, history: &History) -> Result<()> {
        let mut stored = BTreeMap::new();
        for sighting in history.sightings().filter(|sighting| sighting.queue == topic) {
            stored.entry(i64::try_from(sighting.offset)?).or_insert(sighting.identity);
        }
        let mut fetched = BTreeSet::new();
        for Fetch { at, records, .. } in &self.fetches {
            for (offset, found) in records {
                let expected = stored.get(offset).copied();
                ensure!(
                    found.as_ref().is_ok_and(|found| Some(found) == expected),
                    "at {at:?}, offset {offset} held {found:?}, and for others {expected:?}"
                );
                fetched.insert(*offset);
            }
        }
        let Some(last) = fetched.last() else { bail!("nothing was fetched") };
        if let Some((offset, identity)) = stored.range(..*last).find(|(offset, _)| !fetched.contains(*offset))
        {
            bail!("{identity} at offset {offset} was skipped");
        }
        Ok(())
    }

    fn check_commits(&self) -> Result<()> {
        let (mut confirmed, mut in_doubt, mut was_shown) = (NO_OFFSET, BTreeSet::new(), false);
        for (at, call) in &self.group_calls {
            match *call {
                GroupCall::Confirmed(offset) => confirmed = offset,
                GroupCall::InDoubt(offset) => in_doubt.extend([offset]),
                GroupCall::Shown(offset) => {
                    ensure!(
                        offset == confirmed || in_doubt.contains(&offset),
                        "at {at:?}, the committed offset was {offset}, although {confirmed} was confirmed"
                    );
                    was_shown |= offset > 0;
                }
            }
        }
        ensure!(was_shown, "no commit was shown");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        history::{Outcome, Publish},
        rules::MessageOptions,
    };

    fn identity(offset: u64) -> Identity {
        Identity { queue: TOPIC.to_owned(), producer: 1, sequence: offset + 1, uuid: offset }
    }

    fn fetch(from: i64, high_watermark: i64, offsets: &[u64]) -> Fetch {
        let records = offsets.iter().map(|offset| (offset.cast_signed(), Ok(identity(*offset)))).collect();
        Fetch { at: Moment::ZERO, from, high_watermark, records }
    }

    /// Judges a correct run of five messages, of which four were fetched, after a change to it.
    fn judge(change: impl FnOnce(&mut Observations)) -> Result<()> {
        let confirmed = |offset| Publish {
            identity: identity(offset),
            wishes: MessageOptions::default(),
            invoked: Moment::ZERO,
            returned: Some(Moment::ZERO),
            outcome: Outcome::Ok(offset),
        };
        let calls = [
            GroupCall::Shown(NO_OFFSET),
            GroupCall::Confirmed(1),
            GroupCall::Confirmed(2),
            GroupCall::InDoubt(4),
            GroupCall::Shown(2),
            GroupCall::Shown(4),
        ];
        let mut observations = Observations {
            fetches: vec![fetch(0, 3, &[0, 1]), fetch(2, 5, &[1, 2, 3]), fetch(4, 5, &[])],
            group_calls: calls.map(|call| (Moment::ZERO, call)).into(),
            ..Observations::default()
        };
        change(&mut observations);
        observations.check(&History { publishes: (0..5).map(confirmed).collect(), ..History::default() })
    }

    #[test]
    fn a_correct_run_passes() {
        judge(|_| {}).unwrap();
    }

    #[test]
    fn each_broken_rule_is_noticed() {
        type Change = fn(&mut Observations);
        let changes: [(&str, Change); 14] = [
            ("was out of range", |seen| seen.out_of_range.push((Moment::ZERO, 2))),
            ("went back from 5 to 4", |seen| seen.fetches[2].high_watermark = 4),
            ("offsets went back", |seen| seen.fetches[1].records.swap(0, 1)),
            ("offsets went back", |seen| seen.fetches[2] = fetch(4, 5, &[3])),
            ("not below the high watermark", |seen| seen.fetches[0].high_watermark = 1),
            ("offset 0 held Ok", |seen| seen.fetches[0].records[0].1 = Ok(identity(1))),
            ("offset 0 held Err", |seen| seen.fetches[0].records[0].1 = Err(Garbled { why: "cut short" })),
            ("for others None", |seen| seen.fetches[2] = fetch(4, 6, &[4, 5])),
            ("offset 2 was skipped", |seen| seen.fetches[1] = fetch(2, 5, &[3])),
            ("nothing was fetched", |seen| seen.fetches.clear()),
            ("was 1, although 2", |seen| seen.group_calls[4].1 = GroupCall::Shown(1)),
            ("was -1, although 2", |seen| seen.group_calls[4].1 = GroupCall::Shown(NO_OFFSET)),
            ("was 3, although 2", |seen| seen.group_calls[4].1 = GroupCall::Shown(3)),
            ("no commit was shown", |seen| seen.group_calls.truncate(4)),
        ];
        for (expected, change) in changes {
            let said = judge(change).unwrap_err().to_string();
            assert!(said.contains(expected), "{said:?} lacks {expected:?}");
        }
    }
}
