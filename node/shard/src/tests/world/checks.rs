//! Compares what the core and the dispatcher do with what the model allows, message by message.

use skein_node_core::{
    broker::{Return, ReturnKind},
    dispatch::{Claim, ConsumerId, Delivery, Expired, Returned},
    offsets::{OffsetRange, OffsetSet},
};
use skein_proto::ids::Offset;

use super::{
    super::model::{DeliveryState, MessageState, offsets},
    CREDITS, QUEUE, World, key,
};
use crate::{pending_settlements::PendingSettlements, tests::LEASE_MS};

impl World {
    /// Compares the state of each message for each group.
    pub(super) fn check_message_states(&self) {
        let queue = self.core.queue(QUEUE).unwrap();
        let all = OffsetRange::between(Offset::ZERO, queue.next_offset());
        assert_eq!(offsets(all), 0..self.model.messages.len());
        assert_eq!(queue.stable_offset().get() as usize, self.model.stable_offset());
        for (number, expected) in self.model.groups.iter().enumerate() {
            let group = queue.group(key(number).group).unwrap();
            assert_eq!(group.seek_count(), expected.seek_count);
            let acked: OffsetSet = group.acked_in(all).collect();
            let dead_letters = group.dead_letters();
            let sequences: Vec<_> =
                dead_letters.map(|letter| (letter.offset.get() as usize, letter.sequence.get())).collect();
            let returned = group.deliverable();
            for (offset, &expected) in expected.states.iter().enumerate() {
                let at = Offset::new(offset as u64);
                let dead_letter = sequences.iter().find(|(letter, _)| *letter == offset);
                let state = match (acked.contains(at), dead_letter) {
                    (true, _) => MessageState::Gone,
                    (false, Some(&(_, sequence))) => MessageState::GivenUp { sequence },
                    (false, None) => {
                        let known =
                            returned.get(at).map_or((0, 0), |(_, back)| (back.attempts, back.not_before_ms));
                        MessageState::Open { attempts: known.0, not_before_ms: known.1 }
                    }
                };
                assert_eq!(state, expected, "group {number}, message {offset}");
            }
        }
    }

    /// Checks that exactly the messages were returned whose consumer and end of lease `ends` names, but for leases that
    /// may have been renewed, and returns them to the log. The dispatcher's own model knows which ones are.
    pub(super) fn return_all(
        &mut self,
        returned: &[Returned],
        not_before_ms: impl Fn(u32) -> u64,
        ends: impl Fn(ConsumerId, u64) -> bool,
    ) {
        for back in returned {
            let number = back.key.group.get() as usize - 1;
            for offset in offsets(back.range) {
                let delivery_state =
                    self.model.groups[number].delivery_states.insert(offset, DeliveryState::Returning);
                assert!(
                    matches!(delivery_state, Some(DeliveryState::With { consumer, attempt, until_ms })
                        if attempt == back.attempt && ends(consumer, until_ms)),
                    "group {number}, message {offset}: {delivery_state:?}"
                );
            }
            let back = Return {
                range: back.range,
                attempt: back.spent_attempts(),
                kind: ReturnKind::Redeliver {
                    not_before_ms: if back.is_spent { not_before_ms(back.attempt) } else { 0 },
                },
            };
            self.send_ended(
                number,
                PendingSettlements { returns: vec![back], ..PendingSettlements::default() },
                None,
            );
        }
        let left = self.model.groups.iter().flat_map(|group| group.delivery_states.values());
        for delivery_state in left {
            let renewed = |consumer| self.renewed_until_ms.get(&consumer).copied().unwrap_or(0);
            let is_left = matches!(*delivery_state, DeliveryState::With { consumer, until_ms, .. }
                if ends(consumer, until_ms.max(renewed(consumer))));
            assert!(!is_left, "{delivery_state:?} did not end");
        }
    }

    pub(super) fn check_settled(
        &self,
        group: usize,
        id: ConsumerId,
        range: OffsetRange,
        settled: Option<u32>,
    ) {
        for offset in offsets(range) {
            let expected = match self.model.groups[group].delivery_states.get(&offset) {
                Some(&DeliveryState::With { consumer, attempt, .. }) if consumer == id => Some(attempt),
                _ => None,
            };
            assert_eq!(settled, expected, "group {group}, message {offset}");
        }
    }

    /// Checks that a consumer got back what it claims and nobody else has.
    pub(super) fn check_resumed(&mut self, slot: usize, id: ConsumerId, claim: &Claim, resumed: &OffsetSet) {
        let number = slot % 2;
        let old = claim.before;
        self.model.groups[number].delivery_states.retain(
            |_, delivery_state| !matches!(delivery_state, DeliveryState::With { consumer, .. } if *consumer == old),
        );
        let until_ms = self.now.steady_ms + u64::from(self.core.queue(QUEUE).unwrap().settings().lease_ms);
        let is_leased = |state| matches!(state, &DeliveryState::With { .. });
        let is_replaced = self.model.settings.single_active_consumer
            && self.holds[number].until_ms <= self.now.steady_ms
            && self.model.groups[number].delivery_states.values().any(is_leased);
        let mut left = if is_replaced { 0 } else { 8 * CREDITS[slot] };
        for offset in claim.held.iter().copied().flat_map(offsets) {
            let at = Offset::new(offset as u64);
            let is_free = self.model.is_due(number, offset, self.now.wall_ms)
                && !self.model.is_held_up(number, offset, self.now.wall_ms);
            let MessageState::Open { attempts, .. } = self.model.groups[number].states[offset] else {
                assert!(!resumed.contains(at), "group {number}, message {offset} is done");
                continue;
            };
            let is_back = claim.returned.get(at).is_some_and(|(_, returned)| attempts >= *returned);
            let is_resumed = is_free && !is_back && left > 0;
            let is_resumed =
                is_resumed && (resumed.contains(at) || !self.model.may_await_lease(number, offset));
            assert_eq!(resumed.contains(at), is_resumed, "group {number}, message {offset}");
            if is_resumed {
                left -= 1;
                let lease = DeliveryState::With { consumer: id, attempt: attempts + 1, until_ms };
                self.model.groups[number].delivery_states.insert(offset, lease);
            }
        }
    }

    /// Checks that exactly the messages are given up that wait, and may not wait any longer.
    pub(super) fn check_expired(&mut self, expired: &[Expired]) {
        let now = self.now;
        for (number, hold) in self.holds.iter().enumerate() {
            let of_group = expired.iter().filter(|expired| expired.key == key(number));
            let mut listed: Vec<_> = of_group.flat_map(|expired| offsets(expired.range)).collect();
            listed.sort_unstable();
            let is_over = |offset: &usize| {
                let expires_at_ms = self.model.messages[*offset].expires_at_ms(&self.model.settings);
                let group = &self.model.groups[number];
                hold.until_ms <= now.steady_ms
                    && matches!(group.states[*offset], MessageState::Open { .. })
                    && !group.delivery_states.contains_key(offset)
                    && expires_at_ms.is_some_and(|at_ms| at_ms <= now.wall_ms)
            };
            let expected: Vec<_> = (0..self.model.stable_offset()).filter(is_over).collect();
            assert_eq!(listed, expected, "group {number}");
            self.model.groups[number]
                .delivery_states
                .extend(listed.into_iter().map(|offset| (offset, DeliveryState::Done)));
        }
    }

    pub(super) fn check_deliveries(&mut self, deliveries: &[Delivery]) {
        let wall_ms = self.now.wall_ms;
        let mut delivered = [Vec::new(), Vec::new()];
        for delivery in deliveries {
            let number = delivery.key.group.get() as usize - 1;
            assert!(self.holds[number].until_ms <= self.now.steady_ms, "group {number} is held back");
            for offset in offsets(OffsetRange::between(delivery.first, delivery.end())) {
                let is_deliverable = self.model.is_due(number, offset, wall_ms)
                    && !self.model.is_held_up(number, offset, wall_ms);
                assert!(is_deliverable, "group {number}, message {offset} must wait");
                let MessageState::Open { attempts, .. } = self.model.groups[number].states[offset] else {
                    unreachable!()
                };
                assert_eq!(delivery.attempt, attempts + 1, "group {number}, message {offset}");
                // A message that is dropped on its way back need not be waited for.
                let is_open = |offset: usize| {
                    matches!(self.model.groups[number].states[offset], MessageState::Open { .. })
                };
                assert!(self.takes(number, delivery.consumer, is_open), "group {number}, message {offset}");
                delivered[number].push(offset);
                let until_ms = self.now.steady_ms + u64::from(LEASE_MS);
                let lease =
                    DeliveryState::With { consumer: delivery.consumer, attempt: delivery.attempt, until_ms };
                self.model.groups[number].delivery_states.insert(offset, lease);
            }
        }
        for (number, delivered) in delivered.iter().enumerate() {
            if self.holds[number].until_ms <= self.now.steady_ms {
                let left = self.model.deliverable(number, wall_ms);
                // Order by key decides alone where it matters.
                let delivered = if self.model.settings.order_by_key { &[] } else { delivered.as_slice() };
                self.check_left_over(number, delivered, &left);
                self.check_waiting_count(number);
            }
        }
    }

    /// Checks that neither holes nor undecided messages count as ready or delayed.
    fn check_waiting_count(&self, number: usize) {
        let (group, counts) = (&self.model.groups[number], self.dispatcher.counts(key(number)));
        let waits = |offset: &usize| group.is_open(*offset) && !group.delivery_states.contains_key(offset);
        let expected = (0..self.model.stable_offset()).filter(waits).count();
        assert_eq!(counts.ready + counts.delayed, expected as u64, "group {number}");
    }

    /// Checks that after a poll no consumer could take another message, and that what is left was not to go first.
    fn check_left_over(&self, number: usize, delivered: &[usize], left: &[usize]) {
        let consumers = self.clients.iter().skip(number).step_by(2).filter_map(|client| client.id);
        for id in consumers {
            let takes = self.takes(number, id, |_| true) && !self.dispatcher.is_kept_idle(id);
            assert!(left.is_empty() || !takes, "{id:?} could take one of {left:?}");
        }
        let priority = |offset: usize| self.model.messages[offset].properties.priority;
        let is_new = |offset: usize| {
            matches!(self.model.groups[number].states[offset], MessageState::Open { attempts: 0, .. })
        };
        for (&went, &stayed) in
            delivered.iter().flat_map(|went| left.iter().map(move |stayed| (went, stayed)))
        {
            let is_in_order = went < stayed || !is_new(went) || !is_new(stayed);
            assert!(
                priority(went) > priority(stayed) || (priority(went) == priority(stayed) && is_in_order),
                "group {number}: {stayed} was to go before {went}"
            );
        }
    }

    /// Whether a consumer may take another message, if an active one waits for those returns that are `awaited`.
    fn takes(&self, number: usize, id: ConsumerId, awaited: impl Fn(usize) -> bool) -> bool {
        let slot = self.clients.iter().position(|client| client.id == Some(id)).unwrap();
        let held: Vec<_> = self.model.groups[number].holders().collect();
        let own = held.iter().filter(|consumer| **consumer == id).count();
        let ids = self.clients.iter().skip(number).step_by(2).filter_map(|client| client.id);
        let is_any_returning = self.model.groups[number]
            .delivery_states
            .iter()
            .any(|(offset, delivery_state)| *delivery_state == DeliveryState::Returning && awaited(*offset));
        let is_active = !self.model.settings.single_active_consumer
            || (ids.min() == Some(id) && own == held.len() && !is_any_returning);
        own < CREDITS[slot] as usize && is_active
    }
}
