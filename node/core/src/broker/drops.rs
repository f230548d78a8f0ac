//! Counts the messages that are dropped, by reason.

use std::{collections::BTreeMap, ops::AddAssign};

use skein_proto::{
    dead_letter,
    ids::{GroupId, QueueId},
};

use super::DeadLetterReason;

/// The most queues and groups whose losses are told apart in one report: each gets a log line.
const SOURCES_MAX: usize = 10;

/// Why a message is dropped. Records store counts in this order, so new reasons go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropReason {
    /// It exhausted its attempts in a queue that neither parks nor has a dead-letter queue.
    MaxDeliveries,
    /// A consumer rejected it.
    Rejected,
    /// Its time to live ended.
    Expired,
    /// It was the oldest in a full queue.
    Overflow,
    /// The limits of a queue that keeps acked messages removed it.
    Retention,
    /// It was parked for as long as the queue allows.
    ParkingExpired,
    /// Its group had as many ranges of parked messages as it may.
    ParkingFull,
}

/// How many messages were dropped, for each of [`DropReason::ALL`]. A message counts once for each group that had not
/// acked it, and once in a queue without groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DropCounts(pub [u64; DropReason::ALL.len()]);

/// Messages that are not delivered any more, and went to no dead-letter queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Loss {
    /// How many were dropped, by reason.
    pub dropped: DropCounts,
    /// How many were parked.
    pub parked: u64,
}

/// The losses of a shard since its leader last reported them. Not part of the replicated state.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// By queue, and by group unless they concern the whole queue.
    pub by_source: BTreeMap<(QueueId, Option<GroupId>), Loss>,
    /// The combined losses of all other queues and groups.
    pub others: Loss,
}

impl DropReason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::MaxDeliveries,
        Self::Rejected,
        Self::Expired,
        Self::Overflow,
        Self::Retention,
        Self::ParkingExpired,
        Self::ParkingFull,
    ];

    /// Returns its name in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::MaxDeliveries => dead_letter::REASON_MAX_DELIVERIES,
            Self::Rejected => dead_letter::REASON_REJECTED,
            Self::Expired => dead_letter::REASON_EXPIRED,
            Self::Overflow => dead_letter::REASON_OVERFLOW,
            Self::Retention => "retention",
            Self::ParkingExpired => "parking_expired",
            Self::ParkingFull => "parking_full",
        }
    }
}

impl From<DeadLetterReason> for DropReason {
    fn from(reason: DeadLetterReason) -> Self {
        match reason {
            DeadLetterReason::MaxDeliveries => Self::MaxDeliveries,
            DeadLetterReason::Expired => Self::Expired,
            DeadLetterReason::Overflow => Self::Overflow,
            DeadLetterReason::Rejected => Self::Rejected,
        }
    }
}

impl DropCounts {
    /// Returns each reason with its count.
    pub fn by_reason(self) -> impl Iterator<Item = (DropReason, u64)> {
        DropReason::ALL.into_iter().zip(self.0)
    }

    pub(super) const fn add(&mut self, reason: DropReason, count: u64) {
        self.0[reason as usize] = self.0[reason as usize].saturating_add(count);
    }
}

impl AddAssign for DropCounts {
    fn add_assign(&mut self, more: Self) {
        more.by_reason().for_each(|(reason, count)| self.add(reason, count));
    }
}

impl Losses {
    pub(super) fn add(&mut self, source: (QueueId, Option<GroupId>), loss: Loss) {
        let is_named = self.by_source.len() < SOURCES_MAX || self.by_source.contains_key(&source);
        let sum = if is_named { self.by_source.entry(source).or_default() } else { &mut self.others };
        sum.dropped += loss.dropped;
        sum.parked = sum.parked.saturating_add(loss.parked);
    }
}
