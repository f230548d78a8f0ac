//! What becomes of messages that their consumer does not settle: whose leases are renewed, which spend an attempt, and
//! which are isolated. Message by message, and without the dispatcher's shortcuts.

use std::collections::BTreeMap;

use super::{super::*, Model, State};

/// A group's number, and an offset.
type Message = (usize, usize);

#[derive(Default)]
pub(super) struct Records {
    progress_by_id: BTreeMap<ConsumerId, ConsumerProgress>,
    /// The latest delivery of each message.
    latest: BTreeMap<Message, LatestDelivery>,
    /// How many consumers each suspect has seen die, and the most that one may hold with it.
    suspects: BTreeMap<Message, (u32, u64)>,
}

#[derive(Default)]
struct ConsumerProgress {
    delivered: u64,
    passed_below: u64,
    stalled_at: Option<u64>,
    stalled_below: u64,
    abandoned_count: u64,
}

#[derive(Clone, Copy)]
struct LatestDelivery {
    place: u64,
    is_cut_short: bool,
    unacked_max: u64,
}

impl Model {
    /// Returns the place of a message that is being delivered.
    pub(super) fn note_delivered(&mut self, id: ConsumerId, message: Message) -> u64 {
        // After a second, a consumer's idle timeout may have passed.
        let is_exempt = self.consumers[&id].polls || self.now.steady_ms >= Self::START_MS + 1_000;
        assert!(self.has_capacity(id, message) || is_exempt, "it is isolated");
        let unacked_max = self.unacked_max(message);
        let progress = self.records.progress_by_id.entry(id).or_default();
        self.records
            .latest
            .insert(message, LatestDelivery { place: progress.delivered, is_cut_short: false, unacked_max });
        progress.delivered += 1;
        progress.delivered - 1
    }

    /// Whether isolation lets a consumer take a message.
    pub(super) fn has_capacity(&self, id: ConsumerId, message: Message) -> bool {
        let unacked = self.leased_to(id);
        let limits = unacked.iter().map(|unacked| self.records.latest[unacked].unacked_max);
        limits.chain([self.unacked_max(message)]).all(|unacked_max| (unacked.len() as u64) < unacked_max)
    }

    /// Notes that a consumer has acked or nacked a message.
    pub(super) fn note_settled(&mut self, id: ConsumerId, message: Message) {
        let behind = self.records.latest[&message].place + 1;
        let progress = self.records.progress_by_id.entry(id).or_default();
        progress.passed_below = progress.passed_below.max(behind);
        self.records.suspects.remove(&message);
        self.renew(id, behind);
    }

    pub(super) fn note_extended(&mut self, id: ConsumerId, message: Message, lease_ms: u32) {
        let latest = self.records.latest.get_mut(&message).unwrap();
        latest.is_cut_short = lease_ms < LEASE_MS;
        let behind = latest.place + 1;
        self.renew(id, behind.max(self.records.progress_by_id[&id].passed_below));
    }

    /// Notes that a consumer has acked or nacked a message that it no longer holds.
    pub(super) fn note_late(&mut self, id: ConsumerId) {
        self.renew(id, self.records.progress_by_id.get(&id).map_or(0, |progress| progress.passed_below));
    }

    /// Ends the leases of a consumer: all if it is gone, and else those whose time is over. Returns the messages with
    /// their attempts, and whether these are spent.
    pub(super) fn abandon(&mut self, id: ConsumerId, is_gone: bool) -> BTreeMap<Message, (u32, bool)> {
        let unacked = self.leased_to(id);
        let ending = unacked.iter().filter_map(|&message| match self.groups[message.0][message.1] {
            State::Leased { until_ms, attempt, .. } if is_gone || until_ms <= self.now.steady_ms => {
                Some((message, attempt, self.records.latest[&message].place))
            }
            _ => None,
        });
        let ending: Vec<_> = ending.collect();
        let Some(oldest) = ending.iter().map(|&(.., place)| place).min() else { return BTreeMap::new() };
        let may_be_dead = is_gone || self.consumers[&id].detached;
        let Records { progress_by_id, latest, suspects } = &mut self.records;
        let progress = progress_by_id.get_mut(&id).unwrap();
        if is_gone
            || ending.iter().any(|&(.., place)| place >= progress.passed_below.max(progress.stalled_below))
        {
            let places = unacked.iter().map(|message| latest[message].place);
            progress.stalled_at = places.filter(|place| *place >= progress.passed_below).min();
            progress.stalled_below = progress.delivered;
        }
        if may_be_dead {
            progress.abandoned_count = progress.abandoned_count.max(unacked.len() as u64);
        }
        let (is_alone, max_deliveries) = (progress.abandoned_count == 1, self.rules.max_deliveries);
        let mut ended = BTreeMap::new();
        for (message, attempt, place) in ending {
            let is_begun = place < progress.passed_below || progress.stalled_at == Some(place) || is_alone;
            if may_be_dead {
                let again =
                    |&(deaths, max): &(u32, u64)| (deaths + 1, max.min(progress.abandoned_count / 8).max(1));
                let (deaths, unacked_max) = suspects.get(&message).map_or((1, u64::MAX), again);
                let is_prime = is_begun && place == oldest && (deaths > 1 || attempt + 1 >= max_deliveries);
                suspects.insert(message, (deaths, if is_prime { 1 } else { unacked_max }));
            } else if is_begun {
                suspects.remove(&message);
            }
            let is_spent = is_begun && (!may_be_dead || is_alone || attempt < max_deliveries);
            self.groups[message.0][message.1] = State::Returning { attempt: attempt - u32::from(!is_spent) };
            ended.insert(message, (attempt, is_spent));
        }
        ended
    }

    fn unacked_max(&self, message: Message) -> u64 {
        self.records.suspects.get(&message).map_or(u64::MAX, |&(_, unacked_max)| unacked_max)
    }

    fn renew(&mut self, id: ConsumerId, from: u64) {
        for message in self.leased_to(id) {
            let LatestDelivery { place, is_cut_short, .. } = self.records.latest[&message];
            if let State::Leased { until_ms, .. } = &mut self.groups[message.0][message.1]
                && place >= from
                && !is_cut_short
            {
                *until_ms = (*until_ms).max(self.now.steady_ms + u64::from(LEASE_MS));
            }
        }
    }

    fn leased_to(&self, id: ConsumerId) -> Vec<Message> {
        let groups = self.groups.iter().enumerate();
        let all = groups.flat_map(|(group, states)| (0..states.len()).map(move |offset| (group, offset)));
        let is_leased = |state| matches!(state, State::Leased { consumer, .. } if consumer == id);
        all.filter(|&(group, offset)| is_leased(self.groups[group][offset])).collect()
    }
}
