//! Runs model clients against coordinators that fail over, with slow stores, lost replies, restarts and changing
//! topics. No partition may ever have two owners or take a commit of its previous one, and once the faults stop each
//! must get an owner.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use skein_kafka::{
    ResponseError,
    messages::{ConsumerGroupHeartbeatResponse, JoinGroupResponse},
};

use self::Protocol::{Consumer, Cooperative, Eager};
use super::rig::{self, Catalog, GROUP, Owned};
use crate::{
    Committer, Coordinator, Effect, GroupOptions, Request, Response, Settings, Ticket,
    consumer_protocol::{self, NamedPartitions},
    context::{Random, text},
};

const SEEDS: u64 = 25;
const STEP_MS: u64 = 100;
const FAULTY_STEPS: u64 = 1_200;
const CALM_STEPS: u64 = 700;

#[derive(Clone, Copy, Default, PartialEq)]
enum Protocol {
    #[default]
    Eager,
    Cooperative,
    Consumer,
}

struct Simulation {
    seed: u64,
    protocols: &'static [Protocol],
    random: Random,
    now_ms: u64,
    coordinator: Coordinator,
    catalog: Catalog,
    replicated: Bytes,
    /// A failover loses what has not left it.
    pipeline: VecDeque<Effect>,
    clients: Vec<Client>,
    tickets: u64,
    /// The client that was last assigned each partition, with its member id and epoch.
    grants: BTreeMap<(u128, i32), (usize, String, i32)>,
}

#[derive(Default)]
struct Client {
    protocol: Protocol,
    instance: Option<String>,
    topics: &'static [&'static str],
    id: String,
    epoch: i32,
    owned: Owned,
    waiting: Option<Ticket>,
    is_stopped: bool,
    /// Classic: its next step.
    stage: Stage,
    /// The assignment that it has yet to move to, and whether its next KIP-848 heartbeat says what it owns.
    told: Option<Owned>,
    must_report: bool,
}

#[derive(Default)]
enum Stage {
    #[default]
    Join,
    /// With the assignments, if it leads.
    Sync(Vec<(String, Bytes)>),
    Consume,
}

#[test]
fn classic_groups_keep_single_owners_and_converge() {
    (0..SEEDS).for_each(|seed| run(seed, &[Eager]));
}

#[test]
fn consumer_groups_keep_single_owners_and_converge() {
    (0..SEEDS).for_each(|seed| run(seed, &[Consumer]));
}

#[test]
fn groups_that_change_their_protocol_keep_single_owners_and_converge() {
    for seed in 0..SEEDS {
        run(seed, &[Eager, Eager, Consumer]);
        run(seed, &[Cooperative, Cooperative, Consumer]);
    }
}

/// Each client starts with any of the protocols. In a mixed group, a last deployment gives all the same.
fn run(seed: u64, protocols: &'static [Protocol]) {
    let mut simulation = Simulation::new(seed, protocols);
    let last = simulation.any_protocol();
    for _ in 0..FAULTY_STEPS {
        simulation.disturb();
        simulation.step(true);
    }
    simulation.clients.iter_mut().for_each(|client| client.is_stopped = false);
    for index in (0..simulation.clients.len()).filter(|_| protocols.len() > 1) {
        simulation.restart(index, last, true);
        (0..30).for_each(|_| simulation.step(true));
    }
    (0..CALM_STEPS).for_each(|_| simulation.step(false));
    let settled = simulation.coordinator.summary(GROUP).unwrap();
    assert_eq!((settled.state, settled.members), ("Stable", simulation.clients.len()), "seed {seed}");
    assert_eq!(settled.group_type == "consumer", last == Consumer, "seed {seed}");
    let expected = simulation.catalog.topics.values().map(|topic| topic.partitions as usize).sum();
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
    fn new(seed: u64, protocols: &'static [Protocol]) -> Self {
        let mut catalog = Catalog::default();
        catalog.set("t", 5);
        catalog.set("u", 3);
        let clients = (0..5).map(|index| Client {
            protocol: protocols[0],
            instance: (index < 2).then(|| format!("instance{index}")),
            topics: if index % 2 == 0 { &["t", "u"] } else { &["t"] },
            ..Client::default()
        });
        Self {
            seed,
            protocols,
            random: Random(seed),
            now_ms: 0,
            coordinator: Coordinator::new(settings(), seed),
            catalog,
            replicated: Bytes::new(),
            pipeline: VecDeque::new(),
            clients: clients.collect(),
            tickets: 0,
            grants: BTreeMap::new(),
        }
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.next().is_multiple_of(count)
    }

    fn any_protocol(&mut self) -> Protocol {
        self.protocols[self.random.next() as usize % self.protocols.len()]
    }

    fn owned(&self) -> Owned {
        self.clients.iter().flat_map(|client| &client.owned).copied().collect()
    }

    fn disturb(&mut self) {
        if self.one_in(60) {
            self.fail_over();
        }
        // The classic clients do not watch their topics, and know them only by name.
        if self.one_in(150) && self.protocols.contains(&Consumer) {
            self.catalog.set("t", self.catalog.topics["t"].partitions + 1);
        }
        if self.one_in(300) && self.protocols == [Consumer] {
            self.catalog.delete("u");
            self.catalog.set("u", 2);
        }
        if !self.one_in(40) {
            return;
        }
        let (index, is_orderly) = (self.random.next() as usize % self.clients.len(), self.one_in(2));
        let (was_stopped, protocol) = (self.clients[index].is_stopped, self.any_protocol());
        self.restart(index, protocol, is_orderly);
        self.clients[index].is_stopped = !was_stopped;
    }

    fn restart(&mut self, index: usize, protocol: Protocol, is_orderly: bool) {
        let client = &mut self.clients[index];
        let restarted = Client {
            protocol,
            instance: client.instance.clone(),
            topics: client.topics,
            ..Client::default()
        };
        let old = std::mem::replace(client, restarted);
        if is_orderly && !old.id.is_empty() {
            let goodbye = rig::beat(&old.id, if old.instance.is_some() { -2 } else { -1 });
            let goodbye =
                Request::ConsumerGroupHeartbeat(goodbye.with_instance_id(old.instance.as_deref().map(text)));
            self.send(if old.protocol == Consumer {
                goodbye
            } else {
                rig::leave(&[(&old.id, old.instance.as_deref())])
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
                let request = if client.protocol == Consumer {
                    client.consumer_request(is_quick, fresh_id)
                } else {
                    client.classic_request(&self.catalog)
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
        let owned = self.clients.iter().map(|client| client.owned.len()).sum::<usize>();
        assert_eq!(self.owned().len(), owned, "two owners with seed {} at {} ms", self.seed, self.now_ms);
    }

    fn send(&mut self, request: Request) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let options = GroupOptions { may_mix_protocols: true, ..GroupOptions::default() };
        self.coordinator.handle_with(
            GROUP,
            &rig::caller(ticket, 9, &self.catalog, self.now_ms),
            request,
            options,
        );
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
            Response::JoinGroup(response) => client.on_join(&response, &self.catalog),
            Response::SyncGroup(response) if response.error_code == 0 => {
                let named = consumer_protocol::assignment(&response.assignment).unwrap();
                let told = by_id(&named, &self.catalog);
                client.stage = if client.owned.is_subset(&told) { Stage::Consume } else { Stage::Join };
                client.owned.extend(&told);
                client.told = Some(told.clone());
                self.grant(index, told);
            }
            Response::SyncGroup(response) => client.on_classic_error(response.error_code),
            Response::Heartbeat(response) => client.on_classic_error(response.error_code),
            Response::ConsumerGroupHeartbeat(response) => {
                client.on_beat(&response);
                self.grant(index, rig::assignment(&response).unwrap_or_default());
            }
            Response::LeaveGroup(_) => {}
        }
    }

    /// Checks that a delayed commit of each partition's previous owner would be refused.
    fn grant(&mut self, index: usize, partitions: Owned) {
        let client = &self.clients[index];
        for partition in partitions {
            let previous = self.grants.insert(partition, (index, client.id.clone(), client.epoch));
            let Some((owner, id, epoch)) = previous.filter(|(_, id, _)| *id != client.id) else { continue };
            let is_reused = self.protocols == [Eager] && owner != index && epoch == client.epoch;
            assert!(!is_reused, "a generation was used for two assignments");
            let committer =
                Committer { version: 9, member_id: &id, instance_id: None, generation_or_epoch: epoch };
            let verdict = self.coordinator.check_commit(GROUP, &committer, self.now_ms);
            assert!(verdict.is_err(), "a stale commit with seed {} at {} ms", self.seed, self.now_ms);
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

    fn classic_request(&mut self, catalog: &Catalog) -> Request {
        match &self.stage {
            Stage::Join => {
                if let Some(told) = self.told.take() {
                    self.owned = if self.protocol == Eager { Owned::new() } else { told };
                }
                let request = rig::join_owning(&self.id, self.topics, &by_name(&self.owned, catalog));
                Request::JoinGroup(request.with_group_instance_id(self.instance.as_deref().map(text)))
            }
            Stage::Sync(shares) => {
                let given: Vec<_> = shares.iter().map(|(id, share)| (&id[..], &share[..])).collect();
                rig::sync(&self.id, self.epoch, &given)
            }
            Stage::Consume => rig::heartbeat(&self.id, self.instance.as_deref(), self.epoch),
        }
    }

    fn on_join(&mut self, response: &JoinGroupResponse, catalog: &Catalog) {
        match ResponseError::try_from_code(response.error_code) {
            None => {
                (self.id, self.epoch) = (response.member_id.to_string(), response.generation_id);
                self.stage = Stage::Sync(assign(response, catalog));
            }
            Some(ResponseError::MemberIdRequired) => self.id = response.member_id.to_string(),
            Some(_) => self.on_classic_error(response.error_code),
        }
    }

    fn on_classic_error(&mut self, code: i16) {
        match ResponseError::try_from_code(code) {
            None => return,
            Some(ResponseError::RebalanceInProgress) => {}
            Some(ResponseError::UnknownMemberId) if self.owned.is_empty() => self.id.clear(),
            Some(error) => panic!("a member that kept to the protocol got {error:?}"),
        }
        self.stage = Stage::Join;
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

/// Deals partitions out in turn, but withholds one that another member still owns.
fn assign(joined: &JoinGroupResponse, catalog: &Catalog) -> Vec<(String, Bytes)> {
    let members =
        joined.members.iter().map(|member| consumer_protocol::whole_subscription(&member.metadata).unwrap());
    let members: Vec<_> = members.map(|member| (by_id(&member.owned, catalog), member.topics)).collect();
    let mut shares = vec![Owned::new(); members.len()];
    for (name, topic) in &catalog.topics {
        let subscribers = (0..members.len()).filter(|place| members[*place].1.contains(name));
        for (index, place) in (0..topic.partitions.cast_signed()).zip(subscribers.cycle()) {
            let partition = (topic.id.as_u128(), index);
            if (0..members.len()).all(|other| other == place || !members[other].0.contains(&partition)) {
                shares[place].insert(partition);
            }
        }
    }
    let shares = shares.iter().map(|share| consumer_protocol::write_assignment(&by_name(share, catalog)));
    joined.members.iter().map(|member| member.member_id.to_string()).zip(shares).collect()
}

fn by_id(named: &NamedPartitions, catalog: &Catalog) -> Owned {
    named
        .iter()
        .flat_map(|(name, list)| list.iter().map(move |index| (catalog.topics[name].id.as_u128(), *index)))
        .collect()
}

fn by_name(owned: &Owned, catalog: &Catalog) -> NamedPartitions {
    let of = |id: u128| owned.iter().filter(|(topic, _)| *topic == id).map(|(_, index)| *index).collect();
    catalog.topics.iter().map(|(name, topic)| (name.clone(), of(topic.id.as_u128()))).collect()
}

fn settings() -> Settings {
    Settings { consumer_session_timeout_ms: rig::SESSION_MS, ..Settings::default() }
}
