//! A queue as its users know it: what becomes of each message for each group.

mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use skein_node_core::{
    broker::{BatchRun, Command, Position, Properties, Retention, Return, ReturnKind, Settings},
    dispatch::ConsumerId,
    offsets::OffsetRange,
};

pub(super) struct Model {
    pub(super) settings: Settings,
    pub(super) messages: Vec<Message>,
    pub(super) groups: [Group; 2],
    /// Messages before this offset were dropped to make room.
    floor: usize,
    /// The parts of batches that are not kept any more, by their numbers.
    freed: BTreeSet<usize>,
    /// The serials of the transactions that have staged something, and whether they end with a marker.
    transactions: BTreeMap<u64, bool>,
    /// The transaction of each undecided message.
    staged: BTreeMap<usize, u64>,
}

pub(super) struct Message {
    pub(super) published_at_ms: u64,
    pub(super) properties: Properties,
    /// Messages of one part of a batch are freed together.
    part: usize,
}

#[derive(Default)]
pub(super) struct Group {
    pub(super) states: Vec<MessageState>,
    /// Delivery states, which only the leader knows.
    pub(super) delivery_states: BTreeMap<usize, DeliveryState>,
    pub(super) seek_count: u32,
    next_dead_letter: u64,
    /// The transaction that acks each message.
    held: BTreeMap<usize, u64>,
    /// The returns of held messages, oldest first.
    deferred: Vec<(usize, Return)>,
    /// The messages that transactions have acked.
    committed: BTreeSet<usize>,
}

/// A message's replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageState {
    Open {
        attempts: u32,
        not_before_ms: u64,
    },
    /// It waits to be moved to the dead-letter queue.
    GivenUp {
        sequence: u64,
    },
    Gone,
}

/// A message's delivery state on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryState {
    With {
        consumer: ConsumerId,
        attempt: u32,
        until_ms: u64,
    },
    /// On its way back into the log.
    Returning,
    /// Acked or expired, which the log does not say yet.
    Done,
}

impl Message {
    /// Returns when the message may wait no longer.
    pub(super) fn expires_at_ms(&self, settings: &Settings) -> Option<u64> {
        let own_ttl_ms = Some(self.properties.ttl_ms).filter(|ttl_ms| *ttl_ms > 0);
        let ttl_ms = own_ttl_ms.into_iter().chain(settings.message_ttl_ms).min()?;
        Some(self.published_at_ms.max(self.properties.deliver_at_ms) + ttl_ms)
    }
}

impl Model {
    pub(super) fn new(settings: Settings) -> Self {
        let groups = [(); 2].map(|()| Group { next_dead_letter: 1, ..Group::default() });
        let (messages, freed, transactions, staged) = Default::default();
        Self { settings, messages, groups, floor: 0, freed, transactions, staged }
    }

    pub(super) fn apply(&mut self, now_ms: u64, command: &Command) {
        match command {
            Command::Publish { runs, .. } => self.publish(now_ms, runs, None),
            Command::Transaction(step) => {
                self.transact(now_ms, step);
            }
            Command::OpenQueue { settings, .. } => {
                self.settings.clone_from(settings);
                if settings.dead_letter_queue.is_none() {
                    for state in self.groups.iter_mut().flat_map(|group| &mut group.states) {
                        if matches!(state, MessageState::GivenUp { .. }) {
                            *state = MessageState::Gone;
                        }
                    }
                }
                self.drop_oldest();
            }
            Command::PurgeQueue { .. } => {
                self.floor = self.stable_offset();
                for offset in 0..self.messages.len() {
                    if !self.staged.contains_key(&offset) {
                        self.discard(offset);
                    }
                }
            }
            Command::SeekGroup { group, to: Position::Offset(to), .. } => {
                self.seek(group.get() as usize - 1, to.get() as usize);
            }
            Command::Settle { group, acks, returns, expired, seek_count, .. } => {
                let number = group.get() as usize - 1;
                if self.groups[number].seek_count == *seek_count {
                    self.settle(number, acks, returns, expired);
                }
            }
            Command::DeadLettersMoved { group, up_to, .. } => {
                for state in &mut self.groups[group.get() as usize - 1].states {
                    if matches!(state, MessageState::GivenUp { sequence } if *sequence <= up_to.get()) {
                        *state = MessageState::Gone;
                    }
                }
            }
            other => panic!("{other:?} is not in this test"),
        }
        self.free();
    }

    /// Whether a group could deliver a message if its key and its time to live did not matter.
    pub(super) fn is_due(&self, group: usize, offset: usize, now_ms: u64) -> bool {
        let MessageState::Open { not_before_ms, .. } = self.groups[group].states[offset] else {
            return false;
        };
        not_before_ms.max(self.messages[offset].properties.deliver_at_ms) <= now_ms
            && offset < self.stable_offset()
            && !self.groups[group].delivery_states.contains_key(&offset)
    }

    /// Whether a group has to wait with a message for others that have the same key.
    pub(super) fn is_held_up(&self, group: usize, offset: usize, now_ms: u64) -> bool {
        let slot = |offset: usize| self.messages[offset].properties.key_slot;
        let holds_up = |other: &usize| {
            let MessageState::Open { attempts, .. } = self.groups[group].states[*other] else { return false };
            match self.groups[group].delivery_states.get(other) {
                Some(DeliveryState::With { .. } | DeliveryState::Returning) => true,
                Some(DeliveryState::Done) => false,
                None if self.is_due(group, *other, now_ms) => *other < offset,
                None => attempts > 0,
            }
        };
        let is_keyed = self.settings.order_by_key && slot(offset) != 0;
        let same_key =
            (0..self.messages.len()).filter(|other| *other != offset && slot(*other) == slot(offset));
        is_keyed && same_key.into_iter().any(|other| holds_up(&other))
    }

    /// Returns the messages that a group could deliver now.
    pub(super) fn deliverable(&self, group: usize, now_ms: u64) -> Vec<usize> {
        let offsets = 0..self.messages.len();
        let due = offsets.filter(|offset| self.is_due(group, *offset, now_ms));
        due.filter(|offset| !self.is_held_up(group, *offset, now_ms) && !self.may_await_lease(group, *offset))
            .collect()
    }

    fn publish(&mut self, now_ms: u64, runs: &[BatchRun], serial: Option<u64>) {
        for BatchRun { count, properties, delay_ms, .. } in runs {
            let deliver_at_ms = if *delay_ms > 0 { now_ms + delay_ms } else { 0 };
            let properties = Properties { deliver_at_ms, ..*properties };
            let part = self.messages.len();
            for _ in 0..*count {
                self.staged.extend(serial.map(|serial| (self.messages.len(), serial)));
                self.messages.push(Message { published_at_ms: now_ms, properties, part });
            }
        }
        for group in &mut self.groups {
            group.states.resize(self.messages.len(), MessageState::Open { attempts: 0, not_before_ms: 0 });
        }
        self.drop_oldest();
    }

    fn settle(&mut self, number: usize, acks: &[OffsetRange], returns: &[Return], expired: &[OffsetRange]) {
        let has_dead_letter_queue = self.settings.dead_letter_queue.is_some();
        let group = &mut self.groups[number];
        for offset in acks.iter().copied().flat_map(offsets) {
            group.states[offset] = MessageState::Gone;
            group.delivery_states.remove(&offset);
        }
        for back in returns {
            for offset in offsets(back.range) {
                if group.defer(offset, back.attempt, back.kind) {
                    continue;
                }
                group.delivery_states.remove(&offset);
                let MessageState::Open { attempts, not_before_ms } = group.states[offset] else { continue };
                let ReturnKind::Redeliver { not_before_ms: new_ms } = back.kind else {
                    group.give_up(offset, has_dead_letter_queue);
                    continue;
                };
                // An older return changes nothing.
                let (attempts, not_before_ms) = match attempts > back.attempt {
                    true => (attempts, not_before_ms),
                    false => (back.attempt, new_ms),
                };
                group.states[offset] = MessageState::Open { attempts, not_before_ms };
                if attempts >= self.settings.max_deliveries {
                    group.give_up(offset, has_dead_letter_queue);
                }
            }
        }
        for offset in expired.iter().copied().flat_map(offsets) {
            if !group.defer(offset, 0, ReturnKind::AT_ONCE) {
                group.give_up(offset, has_dead_letter_queue);
                group.delivery_states.remove(&offset);
            }
        }
    }

    fn seek(&mut self, number: usize, to: usize) {
        let group = &mut self.groups[number];
        let has_dead_letters = group.states.iter().any(|state| matches!(state, MessageState::GivenUp { .. }));
        if to > self.messages.len() || has_dead_letters {
            return;
        }
        group.seek_count += 1;
        (group.delivery_states, group.held, group.deferred, group.committed) = Default::default();
        for (offset, message) in self.messages.iter().enumerate() {
            let is_there = self.staged.contains_key(&offset)
                || (offset >= to.max(self.floor) && !self.freed.contains(&message.part));
            let open = MessageState::Open { attempts: 0, not_before_ms: 0 };
            group.states[offset] = if is_there { open } else { MessageState::Gone };
        }
    }

    /// Drops the oldest messages if there are too many.
    fn drop_oldest(&mut self) {
        let Some(max) = self.settings.max_messages else { return };
        let keeps_acked = self.settings.retention == Retention::Limits;
        let is_kept = |offset: &usize| !self.freed.contains(&self.messages[*offset].part);
        let counts = |offset: &usize| {
            (keeps_acked && is_kept(offset))
                || self.groups.iter().any(|group| matches!(group.states[*offset], MessageState::Open { .. }))
        };
        let counting: Vec<_> = (self.floor..self.messages.len()).filter(counts).collect();
        // Messages from the stable offset on push no others out.
        let max = max as usize + (self.stable_offset()..self.messages.len()).filter(is_kept).count();
        let Some(&last) = counting.len().checked_sub(max + 1).and_then(|last| counting.get(last)) else {
            return;
        };
        let held = self.groups.iter().flat_map(|group| group.held.keys().copied());
        self.floor = self.floor.max(held.fold(last + 1, usize::min));
        let has_dead_letter_queue = self.settings.dead_letter_queue.is_some();
        for group in &mut self.groups {
            for offset in 0..self.floor {
                if keeps_acked {
                    group.states[offset] = MessageState::Gone;
                } else {
                    group.give_up(offset, has_dead_letter_queue);
                }
            }
        }
    }

    /// Frees the parts of batches that every group is done with.
    fn free(&mut self) {
        if self.settings.retention == Retention::Limits {
            return;
        }
        let is_gone =
            |offset: usize| self.groups.iter().all(|group| group.states[offset] == MessageState::Gone);
        let first = (0..self.messages.len()).find(|offset| !is_gone(*offset));
        self.floor = self.floor.max(first.unwrap_or(self.messages.len()));
        let all = || self.messages.iter().enumerate();
        let needed: BTreeSet<_> =
            all().filter(|(offset, _)| !is_gone(*offset)).map(|(_, message)| message.part).collect();
        self.freed.extend(all().map(|(_, message)| message.part).filter(|part| !needed.contains(part)));
    }
}

impl Group {
    fn give_up(&mut self, offset: usize, has_dead_letter_queue: bool) {
        if !matches!(self.states[offset], MessageState::Open { .. }) {
            return;
        }
        self.states[offset] = MessageState::Gone;
        if has_dead_letter_queue {
            self.states[offset] = MessageState::GivenUp { sequence: self.next_dead_letter };
            self.next_dead_letter += 1;
        }
    }

    pub(super) fn is_open(&self, offset: usize) -> bool {
        matches!(self.states[offset], MessageState::Open { .. })
    }

    /// Whether every message has found its end.
    pub(super) fn is_done(&self) -> bool {
        self.states.iter().all(|state| !matches!(state, MessageState::Open { .. }))
    }

    /// Returns the consumer of each message that one holds.
    pub(super) fn holders(&self) -> impl Iterator<Item = ConsumerId> {
        self.delivery_states.values().filter_map(|delivery_state| match *delivery_state {
            DeliveryState::With { consumer, .. } => Some(consumer),
            _ => None,
        })
    }
}

pub(super) fn offsets(range: OffsetRange) -> std::ops::Range<usize> {
    range.first.get() as usize..range.end().get() as usize
}
