//! One queue with two groups: the real core and dispatcher, the consumers, and the model that both must agree with.

mod checks;
mod transactions;

use std::collections::{BTreeMap, VecDeque};

use skein_node_core::{
    broker::{BatchRun, BlockSpan, Command, EntryMeta, Position, Return, ReturnKind, Settings, Shard},
    dispatch::{Claim, ConsumerId, Credit, Dispatcher, GroupKey, Now},
    offsets::{OffsetRange, OffsetSet},
};
use skein_proto::ids::{GroupId, Offset, QueueId, Sequence};

use super::{
    super::{
        apply_events::{add_all_groups, apply_event, skip_acked},
        pending_settlements::{PendingSettlements, later},
        stored::StoredMessages,
    },
    End, LEASE_MS, Step,
    model::{DeliveryState, Group, Model, offsets},
};

const QUEUE: QueueId = QueueId::new(1);

/// How long a new leader holds messages back, in milliseconds.
const HOLD_BACK_MS: u64 = 100;

/// How long it waits for other consumers once one has come back, in milliseconds.
const OTHERS_COME_WITHIN_MS: u64 = 30;

/// How many messages the consumer of each slot takes.
const CREDITS: [u32; 4] = [2, 3, 30, 7];

pub(super) struct World {
    core: Shard,
    dispatcher: Dispatcher,
    now: Now,
    last_index: u64,
    /// The commands that the leader has proposed, each with the consumer that waits for an answer.
    in_flight: VecDeque<(Command, Option<usize>)>,
    model: Model,
    holds: [GracePeriod; 2],
    clients: [Client; 4],
    /// Until when the last settlement of each consumer may have renewed its leases, by the steady clock.
    renewed_until_ms: BTreeMap<ConsumerId, u64>,
    last_consumer: u64,
    revision: u64,
    /// The serials of the open transactions.
    serials: [u64; 2],
}

/// A consumer as it sees itself.
#[derive(Default)]
struct Client {
    /// Its id on its stream; `None` without a stream.
    id: Option<ConsumerId>,
    /// Its last id, and how often its group had been moved by then; `None` if it has not been there.
    before: Option<(ConsumerId, u32)>,
    /// The messages that it got and has no answer for yet: in which attempt, and what it made of them.
    has: BTreeMap<usize, (u32, Option<End>)>,
}

/// How long a group is held back for the consumers of an earlier leader.
#[derive(Default)]
struct GracePeriod {
    /// By the steady clock.
    until_ms: u64,
    /// The consumers that have come back, by their earlier ids.
    back: BTreeMap<ConsumerId, ConsumerId>,
    expected: usize,
}

const fn key(group: usize) -> GroupKey {
    GroupKey { queue: QUEUE, group: GroupId::new(group as u32 + 1) }
}

fn publish(runs: Vec<BatchRun>) -> Command {
    let count = runs.iter().map(|run| run.count).sum();
    let block = BlockSpan { position: 0, length: runs.iter().map(|run| run.length).sum() };
    Command::Publish { queue: QUEUE, producer: None, count, block, runs, partitions: 0 }
}

impl World {
    pub(super) fn new(settings: Settings) -> Self {
        let mut world = Self {
            core: Shard::new(),
            dispatcher: Dispatcher::with_short_key_queues(),
            // The clocks are far apart, so that taking one for the other is found out.
            now: Now { wall_ms: 1_000, steady_ms: 1 << 40 },
            last_index: 0,
            in_flight: VecDeque::new(),
            model: Model::new(settings.clone()),
            holds: [GracePeriod::default(), GracePeriod::default()],
            clients: [(); 4].map(|()| Client::default()),
            renewed_until_ms: BTreeMap::new(),
            last_consumer: 0,
            revision: 1,
            serials: [0, 1],
        };
        let create = |name: &str| Command::CreateGroup {
            queue: QUEUE,
            name: name.to_owned(),
            start: Position::First,
            filter: Vec::new(),
        };
        let open = Command::OpenQueue { queue: QUEUE, name: "queue".to_owned(), settings, revision: 1 };
        world.core.observe(true);
        world.write(&[open, create("a"), create("b")]);
        world.on_events();
        world
    }

    pub(super) fn step(&mut self, step: Step) {
        match step {
            Step::Publish(runs) => self.send(publish(runs)),
            Step::Join(slot) => self.join(slot),
            Step::Go(slot) => self.go(slot),
            Step::Settle(slot, range, end) => self.settle(slot, range, end),
            Step::Replicate(count) => self.replicate(count),
            Step::NewLeader(count) => self.new_leader(count),
            Step::Wait(ms) => self.wait(ms),
            Step::Change(settings) => {
                self.revision += 1;
                let (name, revision) = ("queue".to_owned(), self.revision);
                self.send(Command::OpenQueue { queue: QUEUE, name, settings, revision });
            }
            Step::Seek(group, to) => {
                let to = Position::Offset(Offset::new(to));
                self.send(Command::SeekGroup { queue: QUEUE, group: key(group).group, to });
            }
            Step::Purge => self.send(Command::PurgeQueue { queue: QUEUE }),
            Step::MoveDeadLetters(group) => self.move_dead_letters(group),
            Step::Deliver => self.deliver(),
            Step::Stage(transaction, runs) => self.stage(transaction, publish(runs)),
            Step::Hold { transaction, slot, count_max } => self.hold(transaction, slot, count_max),
            Step::Resolve { transaction, is_commit } => self.resolve(transaction, is_commit),
        }
    }

    /// Checks that everything finds its end once consumers ack what they get.
    pub(super) fn drain(&mut self) {
        (0..2).for_each(|transaction| self.resolve(transaction, true));
        self.wait(2_000);
        // Of each key, there may be only one message at a time, and some may have to wait after they came back.
        for _ in 0..self.model.messages.len() + 20 {
            if self.model.groups.iter().all(Group::is_done) {
                return;
            }
            for slot in 0..self.clients.len() {
                if self.clients[slot].id.is_none() {
                    self.join(slot);
                }
            }
            self.wait(u64::from(LEASE_MS));
            self.deliver();
            for slot in 0..self.clients.len() {
                self.settle(slot, OffsetRange::new(Offset::ZERO, 1 << 20), End::Ack);
            }
            self.replicate(usize::MAX);
        }
        let states = self.model.groups.iter().map(|group| &group.states);
        panic!("some messages found no end: {:?}", states.collect::<Vec<_>>());
    }

    fn send(&mut self, command: Command) {
        self.in_flight.push_back((command, None));
    }

    fn wait(&mut self, ms: u64) {
        self.now.wall_ms += ms;
        self.now.steady_ms += ms;
    }

    fn move_dead_letters(&mut self, group: usize) {
        let letters = self.core.queue(QUEUE).and_then(|queue| queue.group(key(group).group));
        let last = letters.and_then(|group| group.dead_letters().last()).map(|letter| letter.sequence);
        let up_to = last.unwrap_or(Sequence::FIRST);
        self.send(Command::DeadLettersMoved { queue: QUEUE, group: key(group).group, up_to });
    }

    /// Writes an entry into the log, and applies it.
    fn write(&mut self, commands: &[Command]) {
        self.last_index += 1;
        let meta = EntryMeta {
            index: self.last_index,
            leader_time_ms: self.now.wall_ms,
            replicated_index: self.last_index - 1,
        };
        self.core.apply_entry(meta, commands);
    }

    fn replicate(&mut self, count_max: usize) {
        let count = count_max.min(self.in_flight.len());
        let (commands, slots): (Vec<_>, Vec<_>) = self.in_flight.drain(..count).unzip();
        self.write(&commands);
        for (command, slot) in commands.iter().zip(slots) {
            let seek_counts = self.seek_counts();
            self.model.apply(self.now.wall_ms, command);
            for (group, before) in seek_counts.into_iter().enumerate() {
                if self.seek_counts()[group] > before {
                    // No consumer claims what was delivered before a group was moved.
                    self.holds[group] = GracePeriod::default();
                }
            }
            if let (Some(slot), Command::Settle { acks, returns, .. }) = (slot, command) {
                let settled = acks.iter().copied().chain(returns.iter().map(|back| back.range));
                for offset in settled.flat_map(offsets) {
                    self.clients[slot].has.remove(&offset);
                }
            }
        }
        self.on_events();
        self.check_message_states();
    }

    fn seek_counts(&self) -> [u32; 2] {
        self.model.groups.each_ref().map(|group| group.seek_count)
    }

    fn on_events(&mut self) {
        for event in self.core.take_events() {
            let ended = apply_event(&mut self.dispatcher, &self.core, &event).ended;
            for client in &mut self.clients {
                client.id = client.id.filter(|id| !ended.contains(id));
            }
        }
        for (queue, range) in self.core.take_reserved() {
            skip_acked(&mut self.dispatcher, &self.core, queue, range);
        }
    }

    /// Lets another replica take over, which has only what the log says.
    fn new_leader(&mut self, count_max: usize) {
        let count = count_max.min(self.in_flight.len());
        let commands: Vec<_> = self.in_flight.drain(..count).map(|(command, _)| command).collect();
        // A home repeats its decisions until they are carried out.
        self.in_flight.retain(|(command, _)| transactions::is_resolve(command));
        self.core.observe(false);
        self.write(&commands);
        commands.iter().for_each(|command| self.model.apply(self.now.wall_ms, command));
        self.core = Shard::from_records(self.core.all_records()).expect("what a state saves can be restored");
        self.core.observe(true);
        self.dispatcher = Dispatcher::with_short_key_queues();
        let until_ms = self.now.steady_ms + HOLD_BACK_MS;
        add_all_groups(&mut self.dispatcher, &self.core, until_ms);
        let stable = self.model.stable_offset();
        for (hold, group) in self.holds.iter_mut().zip(&mut self.model.groups) {
            group.change_leader();
            *hold = GracePeriod {
                until_ms: if (0..stable).any(|offset| group.is_open(offset)) { until_ms } else { 0 },
                ..GracePeriod::default()
            };
        }
        self.clients.iter_mut().for_each(|client| client.id = None);
        self.check_message_states();
    }

    fn join(&mut self, slot: usize) {
        // The settlements under way may include messages that the consumer claims.
        self.replicate(usize::MAX);
        let (key, seek_count) = (key(slot % 2), self.dispatcher.seek_count(key(slot % 2)));
        self.last_consumer += 1;
        let id = ConsumerId::new(self.last_consumer);
        let credit = Credit { messages: CREDITS[slot], bytes: 1 << 40 };
        self.dispatcher.add_consumer(key, id, credit, 0).unwrap();
        let client = &mut self.clients[slot];
        client.id = Some(id);
        let before = client.before.replace((id, seek_count));
        match before.filter(|(_, before)| *before == seek_count) {
            Some((before, _)) => self.claim(slot, id, before),
            None => client.has.clear(),
        }
    }

    /// Lets a consumer that has come back claim what it has no answer for.
    fn claim(&mut self, slot: usize, id: ConsumerId, before: ConsumerId) {
        let has = std::mem::take(&mut self.clients[slot].has);
        let range = |offset: usize| OffsetRange::new(Offset::new(offset as u64), 1);
        let held: OffsetSet = has.keys().map(|offset| range(*offset)).collect();
        let returned = has.iter().filter(|(_, (_, end))| end.is_some_and(|end| end != End::Ack));
        let of_group = self.clients.iter().skip(slot % 2).step_by(2);
        let claim = Claim {
            held: held.iter().collect(),
            returned: returned.map(|(offset, (attempt, _))| (range(*offset), *attempt)).collect(),
            group_consumers: of_group.filter(|client| client.before.is_some()).count() as u32,
            before,
            run: None,
        };
        let others_until_ms = self.now.steady_ms + OTHERS_COME_WITHIN_MS;
        let stored = StoredMessages(&self.core);
        let resumed = self.dispatcher.resume(id, &claim, self.now, others_until_ms, &stored).held;
        self.check_resumed(slot, id, &claim, &resumed);
        self.holds[slot % 2].note_back(&claim, id, self.now.steady_ms, others_until_ms);
        let kept = has.into_iter().filter(|(offset, _)| resumed.contains(Offset::new(*offset as u64)));
        self.clients[slot].has = kept.map(|(offset, (attempt, _))| (offset, (attempt, None))).collect();
    }

    fn go(&mut self, slot: usize) {
        let client = std::mem::take(&mut self.clients[slot]);
        let Some(id) = client.id else { return };
        let group = slot % 2;
        let returned = self.dispatcher.remove_consumer(id);
        self.holds[group].back.retain(|_, back| *back != id);
        self.return_all(&returned, |_| 0, |consumer, _| consumer == id);
    }

    fn settle(&mut self, slot: usize, range: OffsetRange, end: End) {
        let client = &mut self.clients[slot];
        let Some(id) = client.id else { return };
        let group = slot % 2;
        let open = client.has.range_mut(offsets(range)).filter(|(_, (_, known_end))| known_end.is_none());
        let mut settled = OffsetSet::new();
        for (offset, (_, known_end)) in open {
            *known_end = Some(end);
            settled.insert(OffsetRange::new(Offset::new(*offset as u64), 1));
        }
        let mut ended = PendingSettlements::default();
        for range in settled.iter() {
            self.renewed_until_ms.insert(id, self.now.steady_ms + u64::from(LEASE_MS));
            let parts = match end {
                End::Ack => self.dispatcher.ack_at(id, range, self.now.steady_ms),
                End::Nack { .. } | End::Reject => self.dispatcher.nack_at(id, range, self.now.steady_ms),
            };
            for (part, result) in parts {
                self.check_settled(group, id, part, result.ok());
                let Ok(attempt) = result else {
                    self.clients[slot].has.retain(|offset, _| !offsets(part).contains(offset));
                    continue;
                };
                let delivery_state =
                    if end == End::Ack { DeliveryState::Done } else { DeliveryState::Returning };
                self.model.groups[group]
                    .delivery_states
                    .extend(offsets(part).map(|offset| (offset, delivery_state)));
                let backoff_ms = self.core.queue(QUEUE).unwrap().settings().redelivery.delay_after(attempt);
                let back = |kind| Return { range: part, attempt, kind };
                match end {
                    End::Ack => ended.acks.push(part),
                    End::Nack { delay_ms } => {
                        let not_before_ms = later(self.now.wall_ms, delay_ms.unwrap_or(backoff_ms));
                        ended.returns.push(back(ReturnKind::Redeliver { not_before_ms }));
                    }
                    End::Reject => ended.returns.push(back(ReturnKind::Rejected)),
                }
            }
        }
        self.send_ended(group, ended, Some(slot));
    }

    fn send_ended(&mut self, group: usize, ended: PendingSettlements, slot: Option<usize>) {
        if !ended.is_empty() {
            let commands = ended.into_commands(key(group), self.dispatcher.seek_count(key(group)));
            self.in_flight.extend(commands.into_iter().map(|command| (command, slot)));
        }
    }

    /// Does what the delivery task does in each turn.
    fn deliver(&mut self) {
        let steady_ms = self.now.steady_ms;
        let returned = self.dispatcher.expire(steady_ms);
        let redelivery = self.core.queue(QUEUE).unwrap().settings().redelivery;
        let wall_ms = self.now.wall_ms;
        self.return_all(
            &returned,
            |attempt| later(wall_ms, redelivery.delay_after(attempt)),
            |_, until_ms| until_ms <= steady_ms,
        );
        let expired = self.dispatcher.take_expired(self.now, &StoredMessages(&self.core));
        self.check_expired(&expired);
        for expired in expired {
            let ended = PendingSettlements { expired: vec![expired.range], ..PendingSettlements::default() };
            self.send_ended(expired.key.group.get() as usize - 1, ended, None);
        }
        let mut deliveries = Vec::new();
        self.dispatcher.poll(self.now, &StoredMessages(&self.core), &mut deliveries);
        self.check_deliveries(&deliveries);
        for delivery in deliveries {
            let client = self.clients.iter_mut().find(|client| client.id == Some(delivery.consumer));
            let range = OffsetRange::between(delivery.first, delivery.end());
            client.unwrap().has.extend(offsets(range).map(|offset| (offset, (delivery.attempt, None))));
        }
    }
}

impl GracePeriod {
    fn note_back(&mut self, claim: &Claim, id: ConsumerId, steady_ms: u64, others_until_ms: u64) {
        // It has not come back twice.
        self.back.retain(|_, back| *back != claim.before);
        self.back.insert(claim.before, id);
        self.expected = self.expected.max(claim.group_consumers as usize);
        let are_all_back = self.back.len() >= self.expected;
        self.until_ms = self.until_ms.min(if are_all_back { steady_ms } else { others_until_ms });
    }
}
