//! Returns messages without spending an attempt. The core keeps them as returned, so every leader knows that their
//! next delivery is not the first.

use std::{iter, sync::Arc};

use skein_node_core::{
    broker::{Group, Return},
    dispatch::{Claim, ConsumerId, Delivery, GroupKey},
    offsets::{OffsetRange, OffsetSet},
};
use skein_proto::ids::Offset;

use super::{
    super::{
        handle::{SettleItem, SettleKind, UnsettledRange},
        stored::StoredMessages,
    },
    Deliverer,
};

impl Deliverer {
    /// Takes back messages that no application has seen. That needs no replication.
    pub(super) fn return_unseen(&mut self, consumer: ConsumerId, unseen: Vec<OffsetRange>) {
        self.touch_group_of(consumer);
        self.group
            .replica()
            .with_messages(|shard| self.dispatcher.release_unseen(consumer, unseen, &StoredMessages(shard)));
    }

    /// Ends the leases, and adds to the `returns` to replicate. Returns the messages that their consumers do not hold.
    pub(super) fn release(
        &mut self,
        key: GroupKey,
        releases: Vec<(ConsumerId, OffsetRange)>,
        returns: &mut Vec<Return>,
    ) -> Vec<UnsettledRange> {
        let kind = SettleKind::Nack { delay_ms: Some(0) };
        let items = releases.into_iter().map(|(consumer, range)| SettleItem { consumer, range, kind });
        let (ended, unsettled) = self.end_leases(key, items.collect());
        if !ended.is_empty() {
            // Only a tracked group waits for messages that are on their way back to their place.
            let replica = Arc::clone(self.group.replica());
            replica.with_messages(|shard| {
                if let Some(queue) = shard.queue(key.queue) {
                    self.track(queue, key);
                }
            });
        }
        let unspent = |back: Return| Return { attempt: back.attempt.saturating_sub(1), ..back };
        returns.extend(ended.returns.into_iter().map(unspent));
        unsettled
    }
}

/// Adds a consumer's unanswered releases, which it names as returned but not as held, to its claim, so that it can
/// repeat them. Leaves out messages that the core keeps as returned already: another consumer may hold those.
pub(super) fn with_lost_releases(claim: &Claim, group: Option<&Group>) -> Claim {
    let mut lost: OffsetSet = claim.returned.iter().map(|(range, _)| range).collect();
    let applied = group
        .into_iter()
        .flat_map(|group| claim.returned.iter().flat_map(|(range, _)| group.returned_in(range)));
    applied.chain(claim.held.iter().copied()).for_each(|range| lost.remove(range));
    let mut claim = claim.clone();
    claim.held.extend(lost.iter());
    claim
}

/// Splits a delivery into parts, each with whether it may repeat a delivery that its attempt does not count.
pub(super) fn split_repeats(
    delivery: Delivery,
    group: Option<&Group>,
    delivered_below: Offset,
) -> impl Iterator<Item = (Delivery, bool)> {
    let group = group.filter(|group| delivery.attempt == 1 && group.returned_count() > 0);
    let mut rest = Some(delivery);
    iter::from_fn(move || {
        let next = rest?;
        let range = OffsetRange::between(next.first, next.end());
        let (end, is_repeat) = match group.and_then(|group| group.returned_in(range).next()) {
            _ if next.first < delivered_below => (delivered_below, true),
            Some(returned) if returned.first <= next.first => (returned.end(), true),
            Some(returned) => (returned.first, false),
            None => (next.end(), false),
        };
        let mut parts = next.split_at(end);
        let part = parts.next()?;
        rest = parts.next();
        Some((part, is_repeat))
    })
}
