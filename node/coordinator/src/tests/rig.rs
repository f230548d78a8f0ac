//! A coordinator with a clock, a catalog and a store, and the requests that tests send.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skein_kafka::{
    ResponseError, Uuid,
    messages::{
        ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, GroupId, HeartbeatRequest,
        JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, SyncGroupRequest, SyncGroupResponse,
        TopicName, consumer_group_heartbeat_request::TopicPartitions,
        join_group_request::JoinGroupRequestProtocol, leave_group_request::MemberIdentity,
        sync_group_request::SyncGroupRequestAssignment,
    },
};

use crate::{
    Caller, Committer, Coordinator, Effect, GROUP_BYTES_MAX, GroupOptions, Request, Response, Settings,
    Ticket, Topic, Topics,
    consumer_protocol::{self, NamedPartitions},
    context::text,
};

pub(super) const GROUP: &str = "g";
pub(super) const SESSION_MS: u64 = 10_000;
pub(super) const REBALANCE_MS: u64 = 30_000;

/// Pairs of a topic's id, which is the catalog's version at its creation, and a partition.
pub(super) type Owned = BTreeSet<(u128, i32)>;

#[derive(Clone, Default)]
pub(super) struct Catalog {
    version: u64,
    pub topics: BTreeMap<String, Topic>,
}

impl Catalog {
    /// Creates a topic, or changes its number of partitions.
    pub(super) fn set(&mut self, name: &str, partitions: u32) {
        self.version += 1;
        let id = Uuid::from_u128(self.version.into());
        self.topics.entry(name.into()).or_insert(Topic { id, partitions }).partitions = partitions;
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.version += 1;
        self.topics.remove(name);
    }
}

impl Topics for Catalog {
    fn version(&self) -> u64 {
        self.version
    }

    fn find(&self, name: &str) -> Option<Topic> {
        self.topics.get(name).copied()
    }

    fn matching(&self, regex: &str) -> Result<Vec<String>, String> {
        let prefix = regex.strip_suffix(".*").ok_or("not a prefix")?;
        Ok(self.topics.keys().filter(|name| name.starts_with(prefix)).cloned().collect())
    }
}

/// Replicates every store at once.
pub(super) struct Rig {
    pub coordinator: Coordinator,
    pub catalog: Catalog,
    pub state: Bytes,
    pub stores: usize,
    pub version: i16,
    pub options: GroupOptions,
    settings: Settings,
    now_ms: u64,
    tickets: u64,
    replies: BTreeMap<Ticket, Response>,
}

impl Rig {
    pub(super) fn new() -> Self {
        Self::with(Settings::default())
    }

    pub(super) fn with(settings: Settings) -> Self {
        Self {
            coordinator: Coordinator::new(settings.clone(), 0),
            catalog: Catalog::default(),
            state: Bytes::new(),
            stores: 0,
            version: 9,
            options: GroupOptions::default(),
            settings,
            now_ms: 0,
            tickets: 0,
            replies: BTreeMap::new(),
        }
    }

    pub(super) fn fail_over(&mut self) {
        self.coordinator = Coordinator::new(self.settings.clone(), self.tickets << 32);
        self.coordinator.restore(GROUP, &self.state, self.now_ms).unwrap();
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        while let Some(at_ms) = self.coordinator.next_deadline().filter(|at_ms| *at_ms <= self.now_ms) {
            self.coordinator.tick(at_ms);
        }
        self.collect();
    }

    pub(super) fn send_to(&mut self, group: &str, request: Request) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.coordinator.handle_with(
            group,
            &caller(ticket, self.version, &self.catalog, self.now_ms),
            request,
            self.options,
        );
        self.collect();
        ticket
    }

    pub(super) fn collect(&mut self) {
        for effect in self.coordinator.take_effects() {
            match effect {
                Effect::Store { state, .. } => {
                    assert!(state.len() <= GROUP_BYTES_MAX);
                    (self.state, self.stores) = (state, self.stores + 1);
                }
                Effect::Reply { ticket, response, .. } => {
                    assert!(self.replies.insert(ticket, response).is_none());
                }
            }
        }
    }

    pub(super) fn is_waiting(&self, ticket: Ticket) -> bool {
        !self.replies.contains_key(&ticket)
    }

    pub(super) fn join(&mut self, request: JoinGroupRequest) -> Ticket {
        self.send_to(GROUP, Request::JoinGroup(request))
    }

    pub(super) fn joined(&self, ticket: Ticket) -> JoinGroupResponse {
        let Response::JoinGroup(response) = &self.replies[&ticket] else { panic!("another kind of reply") };
        response.clone()
    }

    pub(super) fn join_now(&mut self, request: JoinGroupRequest) -> JoinGroupResponse {
        let ticket = self.join(request);
        self.joined(ticket)
    }

    /// Asks for an id, and joins with it.
    pub(super) fn enter(&mut self, protocols: &[&str]) -> (String, Ticket) {
        let refusal = self.join_now(join("", protocols));
        assert_eq!(refusal.error_code, ResponseError::MemberIdRequired.code());
        (refusal.member_id.to_string(), self.join(join(&refusal.member_id, protocols)))
    }

    pub(super) fn sync(&mut self, id: &str, generation: i32, assignments: &[(&str, &[u8])]) -> Ticket {
        self.send_to(GROUP, sync(id, generation, assignments))
    }

    pub(super) fn synced(&self, ticket: Ticket) -> SyncGroupResponse {
        let Response::SyncGroup(response) = &self.replies[&ticket] else { panic!("another kind of reply") };
        response.clone()
    }

    pub(super) fn heartbeat(
        &mut self,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Option<ResponseError> {
        let ticket = self.send_to(GROUP, heartbeat(id, instance, generation));
        let Response::Heartbeat(response) = &self.replies[&ticket] else { panic!("another kind of reply") };
        ResponseError::try_from_code(response.error_code)
    }

    pub(super) fn leave(&mut self, members: &[(&str, Option<&str>)]) -> Vec<Option<ResponseError>> {
        let ticket = self.send_to(GROUP, leave(members));
        let Response::LeaveGroup(response) = &self.replies[&ticket] else { panic!("another kind of reply") };
        response.members.iter().map(|member| ResponseError::try_from_code(member.error_code)).collect()
    }

    pub(super) fn beat(&mut self, request: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse {
        let ticket = self.send_to(GROUP, Request::ConsumerGroupHeartbeat(request));
        let Some(Response::ConsumerGroupHeartbeat(response)) = self.replies.remove(&ticket) else {
            panic!("no reply")
        };
        response
    }

    pub(super) fn commit(&mut self, member_id: &str, generation_or_epoch: i32) -> Option<ResponseError> {
        let committer =
            Committer { version: self.version, member_id, instance_id: None, generation_or_epoch };
        self.coordinator.check_commit(GROUP, &committer, self.now_ms).err()
    }

    /// Returns the group's state, epoch and number of members.
    pub(super) fn brief(&self) -> (&'static str, i32, usize) {
        let summary = self.coordinator.summary(GROUP).unwrap();
        (summary.state, summary.epoch, summary.members)
    }
}

pub(super) fn caller(ticket: Ticket, version: i16, topics: &Catalog, now_ms: u64) -> Caller<'_> {
    Caller { ticket, version, client_id: "client", client_host: "/host", topics, now_ms }
}

pub(super) fn join(id: &str, protocols: &[&str]) -> JoinGroupRequest {
    // A subscription of version 0 to the topic `t`.
    let metadata = Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff");
    let protocol = JoinGroupRequestProtocol::default().with_metadata(metadata);
    JoinGroupRequest::default()
        .with_group_id(GroupId(GROUP.into()))
        .with_member_id(text(id))
        .with_session_timeout_ms(SESSION_MS as i32)
        .with_rebalance_timeout_ms(REBALANCE_MS as i32)
        .with_protocol_type("consumer".into())
        .with_protocols(protocols.iter().map(|name| protocol.clone().with_name(text(name))).collect())
}

/// A join with a subscription of version 1.
pub(super) fn join_owning(id: &str, topics: &[&str], owned: &NamedPartitions) -> JoinGroupRequest {
    let mut metadata = vec![0, 1, 0, 0, 0, topics.len() as u8];
    for topic in topics {
        metadata.extend([0, topic.len() as u8].iter().chain(topic.as_bytes()));
    }
    let owned = consumer_protocol::write_assignment(owned);
    metadata.extend([0xff; 4].iter().chain(&owned[2..owned.len() - 4]));
    let mut request = join(id, &["range"]);
    request.protocols[0].metadata = metadata.into();
    request
}

pub(super) fn sync(id: &str, generation: i32, assignments: &[(&str, &[u8])]) -> Request {
    let assignments = assignments.iter().map(|(id, bytes)| {
        SyncGroupRequestAssignment::default()
            .with_member_id(text(id))
            .with_assignment(Bytes::copy_from_slice(bytes))
    });
    let request = SyncGroupRequest::default().with_group_id(GroupId(GROUP.into())).with_member_id(text(id));
    Request::SyncGroup(request.with_generation_id(generation).with_assignments(assignments.collect()))
}

pub(super) fn heartbeat(id: &str, instance: Option<&str>, generation: i32) -> Request {
    let request = HeartbeatRequest::default().with_group_id(GroupId(GROUP.into())).with_member_id(text(id));
    Request::Heartbeat(request.with_group_instance_id(instance.map(text)).with_generation_id(generation))
}

pub(super) fn leave(members: &[(&str, Option<&str>)]) -> Request {
    let members = members.iter().map(|(id, instance)| {
        MemberIdentity::default().with_member_id(text(id)).with_group_instance_id(instance.map(text))
    });
    Request::LeaveGroup(
        LeaveGroupRequest::default().with_group_id(GroupId(GROUP.into())).with_members(members.collect()),
    )
}

/// A KIP-848 heartbeat that says nothing new.
pub(super) fn beat(id: &str, epoch: i32) -> ConsumerGroupHeartbeatRequest {
    let request = ConsumerGroupHeartbeatRequest::default().with_group_id(GroupId(GROUP.into()));
    request.with_member_id(text(id)).with_member_epoch(epoch)
}

pub(super) fn ack(id: &str, epoch: i32, owned: &Owned) -> ConsumerGroupHeartbeatRequest {
    let topics = owned.iter().map(|(topic, index)| {
        TopicPartitions::default().with_topic_id(Uuid::from_u128(*topic)).with_partitions(vec![*index])
    });
    beat(id, epoch).with_topic_partitions(Some(topics.collect()))
}

pub(super) fn subscribe(id: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ack(id, 0, &Owned::new())
        .with_rebalance_timeout_ms(REBALANCE_MS as i32)
        .with_subscribed_topic_names(Some(topics.iter().map(|name| TopicName(text(name))).collect()))
}

pub(super) fn assignment(response: &ConsumerGroupHeartbeatResponse) -> Option<Owned> {
    let topics = response.assignment.as_ref()?.topic_partitions.iter();
    Some(
        topics
            .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id.as_u128(), *index)))
            .collect(),
    )
}
