//! Runs model clients against coordinators that fail over, with slow stores, lost replies, restarts and changing
//! topics. No partition may ever have two owners, and once the faults stop each must get one.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use skein_kafka::{
    ResponseError,
    messages::{ConsumerGroupHeartbeatResponse, JoinGroupResponse},
};

use super::rig::{self, Catalog, GROUP, Owned};
use crate::{
    Coordinator, Effect, Request, Response, Settings, Ticket,
    context::{Random, text},
};

const SEEDS: u64 = 25;
const STEP_MS: u64 = 100;
const FAULTY_STEPS: u64 = 1_200;
const CALM_STEPS: u64 = 700;
const CLASSIC_PARTITIONS: u8 = 7;

struct Simulation {
    is_classic: bool,
    random: Random,
    now_ms: u64,
    coordinator: Coordinator,
    catalog: Catalog,
    replicated: Bytes,
    /// A failover loses what has not left it.
    pipeline: VecDeque<Effect>,
    clients: Vec<Client>,
    tickets: u64,
    /// What each member was assigned in each generation.
    generations: BTreeMap<(i32, u8), usize>,
}

#[derive(Default)]
struct Client {
    instance: Option<String>,
    topics: &'static [&'static str],
    id: String,
    epoch: i32,
    owned: Owned,
    waiting: Option<Ticket>,
    is_stopped: bool,
    /// Classic: its next step.
    stage: Stage,
    /// KIP-848: the assignment that it has yet to move to, and whether its next heartbeat says what it owns.
    told: Option<Owned>,
    must_report: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Join,
    /// With the members, if it leads.
    Sync(Vec<String>),
    Consume,
}

#[test]
fn classic_groups_keep_single_owners_and_converge() {
    (0..SEEDS).for_each(|seed| run(seed, true));
}

#[test]
fn consumer_groups_keep_single_owners_and_converge() {
    (0..SEEDS).for_each(|seed| run(seed, false));
}

fn run(seed: u64, is_classic: bool) {
    let mut simulation = Simulation::new(seed, is_classic);
    for step in 0..FAULTY_STEPS + CALM_STEPS {
        if step < FAULTY_STEPS {
            simulation.disturb();
        } else if step == FAULTY_STEPS {
            simulation.clients.iter_mut().for_each(|client| client.is_stopped = false);
        }
        simulation.step(step < FAULTY_STEPS);
        let owned = simulation.clients.iter().map(|client| client.owned.len()).sum::<usize>();
        assert_eq!(simulation.owned().len(), owned, "two owners with seed {seed} at step {step}");
    }
    let settled = simulation.coordinator.summary(GROUP).unwrap();
    assert_eq!((settled.state, settled.members), ("Stable", simulation.clients.len()), "seed {seed}");
    let topics = simulation.catalog.topics.values().map(|topic| topic.partitions as usize);
    let expected = if is_classic { CLASSIC_PARTITIONS.into() } else { topics.sum() };
    assert_eq!(simulation.owned().len(), expected, "seed {seed}");

    let state = simulation.replicated.clone();
    for _ in 0..3 {
        simulation.fail_over();
        (0..60).for_each(|_| simulation.step(false));
    }
    assert_eq!(
        (&simulation.replicated, simulation.owned().len()),
        (&state, expected),
        "a rebalance with seed {seed}"
    );
}

impl Simulation {
    fn new(seed: u64, is_classic: bool) -> Self {
        let mut catalog = Catalog::default();
        catalog.set("t", 5);
        catalog.set("u", 3);
        let clients = (0..5).map(|index| Client {
            instance: (index < 2).then(|| format!("instance{index}")),
            topics: if index % 2 == 0 { &["t", "u"] } else { &["t"] },
            ..Client::default()
        });
        Self {
            is_classic,
            random: Random(seed),
            now_ms: 0,
            coordinator: Coordinator::new(settings(), seed),
            catalog,
            replicated: Bytes::new(),
            pipeline: VecDeque::new(),
            clients: clients.collect(),
            tickets: 0,
            generations: BTreeMap::new(),
        }
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.next().is_multiple_of(count)
    }

    fn owned(&self) -> Owned {
        self.clients.iter().flat_map(|client| &client.owned).copied().collect()
    }

    fn disturb(&mut self) {
        if self.one_in(60) {
            self.fail_over();
        }
        if self.one_in(150) {
            self.catalog.set("t", self.catalog.topics["t"].partitions + 1);
        }
        if self.one_in(300) {
            self.catalog.delete("u");
            self.catalog.set("u", 2);
        }
        if !self.one_in(40) {
            return;
        }
        let (index, is_orderly) = (self.random.next() as usize % self.clients.len(), self.one_in(2));
        let client = &mut self.clients[index];
        let restarted =
            Client { instance: client.instance.clone(), topics: client.topics, ..Client::default() };
        let old = std::mem::replace(client, restarted);
        client.is_stopped = !old.is_stopped;
        if is_orderly && !old.id.is_empty() {
            let goodbye = rig::beat(&old.id, if old.instance.is_some() { -2 } else { -1 });
            let goodbye =
                Request::ConsumerGroupHeartbeat(goodbye.with_instance_id(old.instance.as_deref().map(text)));
            self.send(if self.is_classic {
                rig::leave(&[(&old.id, old.instance.as_deref())])
            } else {
                goodbye
            });
        }
    }

    fn fail_over(&mut self) {
        self.coordinator = Coordinator::new(settings(), self.random.next());
        self.coordinator.restore(GROUP, &self.replicated, self.now_ms).unwrap();
        self.pipeline.clear();
        self.clients.iter_mut().filter(|client| client.waiting.is_some()).for_each(Client::miss_reply);
    }

    fn step(&mut self, is_faulty: bool) {
        self.now_ms += STEP_MS;
        self.coordinator.tick(self.now_ms);
        self.pipeline.extend(self.coordinator.take_effects());
        for index in 0..self.clients.len() {
            let (is_due, is_quick, fresh_id) = (self.one_in(3), self.one_in(2), self.random.next());
            let client = &mut self.clients[index];
            if is_due && !client.is_stopped && client.waiting.is_none() {
                let request = if self.is_classic {
                    client.classic_request()
                } else {
                    client.consumer_request(is_quick, fresh_id)
                };
                self.clients[index].waiting = Some(self.send(request));
            }
        }
        while !(is_faulty && self.one_in(3))
            && let Some(effect) = self.pipeline.pop_front()
        {
            match effect {
                Effect::Store { state, .. } => self.replicated = state,
                Effect::Reply { ticket, response, .. } => {
                    let is_lost = is_faulty && self.one_in(12);
                    self.deliver(ticket, response, is_lost);
                }
            }
        }
    }

    fn send(&mut self, request: Request) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.coordinator.handle(GROUP, &rig::caller(ticket, 9, &self.catalog, self.now_ms), request);
        self.pipeline.extend(self.coordinator.take_effects());
        ticket
    }

    fn deliver(&mut self, ticket: Ticket, response: Response, is_lost: bool) {
        let Some(index) = self.clients.iter().position(|client| client.waiting == Some(ticket)) else {
            return;
        };
        let client = &mut self.clients[index];
        if is_lost {
            return client.miss_reply();
        }
        client.waiting = None;
        match response {
            Response::JoinGroup(response) => client.on_join(&response),
            Response::SyncGroup(response) if response.error_code == 0 => {
                for partition in &response.assignment {
                    let owner = *self.generations.entry((client.epoch, *partition)).or_insert(index);
                    assert_eq!(owner, index, "a generation was used for two assignments");
                }
                client.owned =
                    response.assignment.iter().map(|partition| (0, i32::from(*partition))).collect();
                client.stage = Stage::Consume;
            }
            Response::Heartbeat(response) if response.error_code == 0 => {}
            Response::ConsumerGroupHeartbeat(response) => client.on_beat(&response),
            _ => client.stage = Stage::Join,
        }
    }
}

impl Client {
    fn miss_reply(&mut self) {
        self.waiting = None;
        self.must_report = true;
        if matches!(self.stage, Stage::Sync(_)) {
            self.stage = Stage::Join;
        }
    }

    fn classic_request(&mut self) -> Request {
        match &self.stage {
            Stage::Join => {
                self.owned.clear();
                let request = rig::join(&self.id, &["range"]);
                Request::JoinGroup(request.with_group_instance_id(self.instance.as_deref().map(text)))
            }
            Stage::Sync(members) => {
                let share =
                    |place: usize| (0..CLASSIC_PARTITIONS).skip(place).step_by(members.len()).collect();
                let shares: Vec<Vec<u8>> = (0..members.len()).map(share).collect();
                let given: Vec<_> =
                    members.iter().zip(&shares).map(|(id, share)| (&id[..], &share[..])).collect();
                rig::sync(&self.id, self.epoch, &given)
            }
            Stage::Consume => rig::heartbeat(&self.id, self.instance.as_deref(), self.epoch),
        }
    }

    fn on_join(&mut self, response: &JoinGroupResponse) {
        match ResponseError::try_from_code(response.error_code) {
            None => {
                (self.id, self.epoch) = (response.member_id.to_string(), response.generation_id);
                self.stage =
                    Stage::Sync(response.members.iter().map(|member| member.member_id.to_string()).collect());
            }
            Some(ResponseError::MemberIdRequired) => self.id = response.member_id.to_string(),
            Some(ResponseError::UnknownMemberId) => self.id.clear(),
            Some(error) => panic!("a join failed with {error:?}"),
        }
    }

    /// Takes on new partitions at once, but is slow to revoke unless `is_quick`.
    fn consumer_request(&mut self, is_quick: bool, fresh_id: u64) -> Request {
        if self.id.is_empty() {
            self.id = format!("{fresh_id:x}");
        }
        if let Some(told) = self.told.take_if(|_| is_quick) {
            (self.owned, self.must_report) = (told, true);
        }
        let request = match (self.epoch, std::mem::take(&mut self.must_report)) {
            (0, _) => rig::subscribe(&self.id, self.topics),
            (_, true) => rig::ack(&self.id, self.epoch, &self.owned),
            (_, false) => rig::beat(&self.id, self.epoch),
        };
        Request::ConsumerGroupHeartbeat(request.with_instance_id(self.instance.as_deref().map(text)))
    }

    fn on_beat(&mut self, response: &ConsumerGroupHeartbeatResponse) {
        match ResponseError::try_from_code(response.error_code) {
            None => self.epoch = response.member_epoch,
            // Its earlier incarnation crashed, and that one's session has yet to end.
            Some(ResponseError::UnreleasedInstanceId) => {}
            Some(error) => panic!("a member that kept to the protocol got {error:?}"),
        }
        if let Some(told) = rig::assignment(response) {
            self.owned.extend(&told);
            self.told = Some(told);
        }
    }
}

fn settings() -> Settings {
    Settings { consumer_session_timeout_ms: rig::SESSION_MS, ..Settings::default() }
}
