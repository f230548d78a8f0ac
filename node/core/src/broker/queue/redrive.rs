//! A queue's part in a redrive: which messages can be moved, removing those that were, and storing one for one group.
//!
//! Earlier versions consumed a dead-letter queue in the *legacy group* `skein-redrive`, whose acks mark the moved
//! messages. Below feature level 7, they still do where no other record is possible.

use skein_proto::{
    ids::{GroupId, Offset},
    names::{DEFAULT_GROUP, REDRIVE_GROUP},
};

use super::Queue;
use crate::{
    broker::{Group, GroupRecord, Outcome, Retention},
    offsets::{OffsetRange, OffsetSet},
};

/// The redriven messages are saved as the acks of a group with this id, which no real group has.
pub(in crate::broker) const REDRIVEN_RECORD: GroupId = GroupId::new(0);

impl Queue {
    /// Returns the messages of a range that a redrive may move: those that wait in the queue, and were not moved yet.
    pub fn redrivable_in(&self, range: OffsetRange) -> OffsetSet {
        let (range, _) = range.split_at(self.stable_offset());
        let mut waiting = self.waiting_for(&self.deciding_groups(), range);
        self.redriven.overlapping(range).for_each(|moved| waiting.remove(moved));
        self.legacy_moves_in(range).for_each(|moved| waiting.remove(moved));
        waiting
    }

    /// Returns an offset from `from` on, such that no message between the two is redrivable.
    pub fn skip_unredrivable(&self, from: Offset) -> Offset {
        let rest = OffsetRange::between(from, self.next_offset);
        let first_waiting =
            |group: &Group| group.droppable_in(rest).next().map_or(rest.end(), |range| range.first);
        let from = self.deciding_groups().into_iter().map(first_waiting).min().unwrap_or(from);
        let moved = self.legacy_moves_in(rest).next().filter(|moved| moved.contains(from));
        let from = self.redriven.first_gap(moved.map_or(from, OffsetRange::end));
        self.next_kept(from).unwrap_or(rest.end())
    }

    /// Returns the first consecutive offsets from `from` on whose messages have not left the queue by a redrive. The
    /// first of them is kept.
    pub fn next_listed(&self, from: Offset) -> Option<OffsetRange> {
        let mut first = self.next_kept(from)?;
        let unerased_from = |first| self.erased().gaps(OffsetRange::between(first, self.next_offset)).next();
        if !self.hides_redriven() {
            return unerased_from(first);
        }
        while self.redriven.contains(first) {
            first = self.next_kept(self.redriven.first_gap(first))?;
        }
        self.redriven.gaps(unerased_from(first)?).next()
    }

    /// Returns the message count shown to users: retained messages that were neither erased nor redriven.
    pub fn listed_count(&self) -> u64 {
        let unlisted =
            self.hidden_count_in(self.stored_range()) + self.blocks.erased_count_from(self.first_offset);
        self.message_count().saturating_sub(unlisted)
    }

    /// Returns how many of the listed messages lie before the stable offset.
    pub fn stable_listed_count(&self) -> u64 {
        self.listed_count().saturating_sub(self.unstable_sums().messages)
    }

    /// Returns how many messages of a range have left the queue by a redrive, although their blocks are kept.
    pub(super) fn hidden_count_in(&self, range: OffsetRange) -> u64 {
        let count_in = |range| self.redriven.overlapping(range).map(|part| part.count).sum::<u64>();
        let marked = count_in(range);
        if marked == 0 || !self.hides_redriven() {
            return 0;
        }
        marked - self.blocks.gaps(range).map(count_in).sum::<u64>()
    }

    /// Returns the groups, other than the legacy group, that a redrive takes messages away from.
    pub fn groups_losing_redriven(&self) -> impl Iterator<Item = &Group> {
        self.own_groups().filter(|group| self.is_redriven_for(group))
    }

    /// Returns the ranges of redriven messages that each group has to ack.
    pub fn redrive_acks(&self, moved: &OffsetSet) -> Vec<(GroupId, Vec<OffsetRange>)> {
        let acks_of = |group: &Group| {
            (group.id(), moved.iter().flat_map(|range| group.droppable_in(range)).collect::<Vec<_>>())
        };
        let groups = self.groups().filter(|group| self.is_redriven_for(group));
        groups.map(acks_of).filter(|(_, acks)| !acks.is_empty()).collect()
    }

    /// Returns the group that a message is redriven to; `None` if the queue has no groups, and keeps it for the first.
    ///
    /// # Errors
    /// [`Outcome::GroupNotFound`] if it has only other groups.
    pub fn group_for_redrive(&self, name: &str) -> Result<Option<&Group>, Outcome> {
        match self.own_groups().find(|group| group.name() == name) {
            None if self.own_groups().next().is_some() => Err(Outcome::GroupNotFound),
            found => Ok(found),
        }
    }

    /// Returns the legacy group.
    pub fn legacy_group(&self) -> Option<&Group> {
        self.group_by_name(REDRIVE_GROUP)
    }

    /// Returns the kept messages that only the legacy group knows to be moved.
    pub fn legacy_moves(&self) -> OffsetSet {
        let all = self.stored_range();
        let mut moved: OffsetSet = self.legacy_moves_in(all).collect();
        self.blocks.gaps(all).chain(self.redriven.iter()).for_each(|range| moved.remove(range));
        moved
    }

    /// Whether a redrive would move any of these messages if there were no legacy group.
    pub fn has_waiting_without_legacy_group(&self, messages: &OffsetSet) -> bool {
        let (Some(first), Some(end)) = (messages.iter().next(), messages.end()) else { return false };
        let mut groups = self.deciding_groups();
        groups.retain(|group| !is_legacy(group));
        let waiting = self.waiting_for(&groups, OffsetRange::between(first.first, end));
        messages.iter().any(|range| waiting.intersects(range))
    }

    /// Whether deleting the legacy group would delete dead letters that are yet to be moved.
    pub fn is_legacy_group_sole_keeper(&self) -> bool {
        let (legacy, others): (Vec<_>, Vec<_>) =
            self.deciding_groups().into_iter().partition(|group| is_legacy(group));
        if legacy.is_empty() || others.is_empty() {
            return false;
        }
        let all = self.stored_range();
        let mut retained = self.waiting_for(&legacy, all);
        self.waiting_for(&others, all).iter().for_each(|range| retained.remove(range));
        !retained.is_empty()
    }

    /// Whether the legacy group doubles dead letters, or keeps what AMQP clients have acked, and can be deleted.
    pub(crate) fn has_harmful_legacy_group(&self) -> bool {
        self.groups.len() > 1
            && (self.settings.declaration.is_some() || self.settings.moves_dead_letters())
            && self.legacy_group().is_some()
            && !self.is_legacy_group_sole_keeper()
    }

    /// Notes that messages were redriven, acks them, and frees those that no group needs.
    pub(in crate::broker) fn mark_redriven(&mut self, ranges: &[OffsetRange]) {
        let (stable, next_offset) =
            (OffsetRange::between(self.first_offset, self.stable_offset()), self.next_offset);
        let ranges = ranges.iter().map(|range| range.intersect(stable));
        let moved: OffsetSet = ranges.filter(|range| !range.is_empty()).collect();
        for (id, acks) in self.redrive_acks(&moved) {
            self.change_group(id, |group| acks.into_iter().for_each(|range| group.ack(range, next_offset)));
        }
        moved.iter().for_each(|range| self.redriven.insert(range));
        self.free_holes(moved.iter());
        self.free_redriven(moved.iter());
        // Messages that are gone need no mark.
        self.redriven.remove(OffsetRange::between(Offset::ZERO, self.first_offset));
        for hole in self.blocks.gaps(self.stored_range()) {
            self.redriven.remove(hole);
        }
        self.changed_groups.insert(REDRIVEN_RECORD);
    }

    /// Acks newly appended messages for all groups but one. Also exempt are the legacy group, whose ack would mark them
    /// as moved, and a lagging group of a compacted queue, where they replace messages that it has not consumed.
    pub(in crate::broker) fn reserve_for(&mut self, recipient: GroupId, range: OffsetRange) {
        let next_offset = self.next_offset;
        let needs_them = |group: &Group| {
            let lags = group.unacked_count(next_offset) > range.count;
            group.id() == recipient || (self.settings.compaction.is_some() && lags)
        };
        let others: Vec<_> = self.own_groups().filter(|group| !needs_them(group)).map(Group::id).collect();
        for id in others {
            self.change_group(id, |group| group.ack(range, next_offset));
        }
    }

    /// Acks the redriven messages for a group that was created or moved, unless it replays a queue that keeps them.
    pub(super) fn ack_redriven(&self, group: &mut Group) {
        if self.settings.retention == Retention::UntilAcked || self.is_redriven_for(group) {
            self.redriven.iter().for_each(|range| group.ack(range, self.next_offset));
        }
    }

    /// Returns the record under [`REDRIVEN_RECORD`]; `None` if no redriven message is kept.
    pub(super) fn redriven_record(&self) -> Option<GroupRecord> {
        (!self.redriven.is_empty()).then(|| GroupRecord {
            acked: self.redriven.iter().collect(),
            ..Group::new(REDRIVEN_RECORD, String::new(), Offset::ZERO, &[]).record()
        })
    }

    /// Adds the redriven messages of a checkpoint or a backup.
    pub(super) fn restore_redriven(&mut self, record: &GroupRecord) -> Result<(), &'static str> {
        if record.acked.iter().any(|range| range.is_empty() || range.first >= range.end())
            || record.acked.iter().any(|range| range.end() > self.next_offset)
        {
            return Err("it has redriven messages outside the queue");
        }
        record.acked.iter().for_each(|range| self.redriven.insert(*range));
        Ok(())
    }

    /// Whether a redrive takes messages away from a group. Other groups watch the queue, and still get them: unless
    /// they could dead-letter them, which would make a second copy.
    fn is_redriven_for(&self, group: &Group) -> bool {
        group.name() == DEFAULT_GROUP || is_legacy(group) || self.settings.moves_dead_letters()
    }

    /// Whether a redriven message is kept only because it shares a block with others.
    fn hides_redriven(&self) -> bool {
        self.settings.retention == Retention::UntilAcked
            && self.groups().all(|group| self.is_redriven_for(group))
    }

    /// Returns the groups for one of which a message has to wait in order to be redriven; none if every kept one is.
    fn deciding_groups(&self) -> Vec<&Group> {
        let settings = &self.settings;
        // The acks of a newer group prove nothing: it may have started after messages that only the legacy group keeps.
        let is_older = |group: &Group| self.legacy_group().is_none_or(|legacy| group.id() < legacy.id());
        let default = self.group_by_name(DEFAULT_GROUP).filter(|default| is_older(default));
        if let Some(default) = default.filter(|_| settings.declaration.is_some()) {
            return vec![default];
        }
        if settings.retention == Retention::Limits {
            return Vec::new();
        }
        // The legacy group keeps handled messages: those of `default`, and those that it would only dead-letter later.
        let sheds =
            settings.moves_dead_letters() && (settings.message_ttl_ms.is_some() || settings.has_limits());
        if self.own_groups().any(|group| is_older(group) && (sheds || group.name() == DEFAULT_GROUP)) {
            return self.own_groups().collect();
        }
        self.groups().collect()
    }

    /// Returns the messages of a range that wait for any of these groups or, without groups, that are kept.
    fn waiting_for(&self, groups: &[&Group], range: OffsetRange) -> OffsetSet {
        let range = range.intersect(self.stored_range());
        if groups.is_empty() {
            let holes: OffsetSet = self.blocks.gaps(range).collect();
            return holes.gaps(range).collect();
        }
        groups.iter().flat_map(|group| group.droppable_in(range)).collect()
    }

    /// Returns the parts of a range that the legacy group has acked, if that proves that they were moved. A seek, a
    /// filter and a limit on ready messages also ack, and other groups may still need those messages.
    fn legacy_moves_in(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let is_proof = |group: &&Group| {
            let has_overflowed =
                self.limits_ready() && group.dropped_total() + group.dead_lettered_total() > 0;
            self.groups.len() == 1 || (group.seek_count() == 0 && group.filter().is_none() && !has_overflowed)
        };
        self.legacy_group().filter(is_proof).into_iter().flat_map(move |group| group.acked_in(range))
    }

    fn own_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups().filter(|group| !is_legacy(group))
    }

    const fn stored_range(&self) -> OffsetRange {
        OffsetRange::between(self.first_offset, self.next_offset)
    }
}

fn is_legacy(group: &Group) -> bool {
    group.name() == REDRIVE_GROUP
}
