//! A member's side of the classic group protocol and of KIP-848.

use anyhow::Result;
use kafka_protocol::protocol::Request;
use skein_cluster_tests::kafka::{
    self, Connection, ResponseError,
    messages::{
        ConsumerGroupHeartbeatRequest, GroupId, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse,
        LeaveGroupRequest, SyncGroupRequest, consumer_group_heartbeat_request::TopicPartitions,
        join_group_request::JoinGroupRequestProtocol, sync_group_request::SyncGroupRequestAssignment,
    },
    text,
};

use super::{PARTITIONS, TOPIC};
use crate::workloads::kafka::client::{Link, Topic};

/// The errors which mean that a member's id or epoch is out of date, or that its group is rebalancing.
pub(super) const FENCED: [ResponseError; 5] = [
    ResponseError::UnknownMemberId,
    ResponseError::IllegalGeneration,
    ResponseError::RebalanceInProgress,
    ResponseError::FencedMemberEpoch,
    ResponseError::StaleMemberEpoch,
];

/// The rebalance timeout. It is shorter than the client's request timeout, since JoinGroup may take this long.
const REBALANCE_MS: i32 = 2_500;

pub(super) struct Member {
    pub(super) link: Link,
    pub(super) id: String,
    /// The member's generation or member epoch; 0 if it must join.
    pub(super) epoch: i32,
    pub(super) partitions: Vec<i32>,
    group: GroupId,
    is_classic: bool,
    /// The session timeout in the classic protocol. With KIP-848, the coordinator sets it, to 45 s.
    session_ms: i32,
    /// The partitions as KIP-848 reports them.
    owned: Vec<TopicPartitions>,
}

impl Member {
    pub(super) fn new(topic: &Topic<'_>, group: &'static str, is_classic: bool, session_ms: i32) -> Self {
        let id = if is_classic { String::new() } else { format!("member-{:x}", rand::random::<u64>()) };
        let (link, group) = (topic.coordinator(group), GroupId(text(group)));
        Self { link, id, epoch: 0, partitions: Vec::new(), group, is_classic, session_ms, owned: Vec::new() }
    }

    /// Joins or sends a heartbeat, and returns whether the member has an assignment.
    pub(super) async fn heartbeat(&mut self) -> Result<bool> {
        if !self.is_classic {
            self.reconcile().await?;
        } else if self.epoch > 0 {
            let request = HeartbeatRequest::default().with_group_id(self.group.clone());
            let request = request.with_member_id(text(&self.id)).with_generation_id(self.epoch);
            self.call(4, &request, |answer| answer.error_code).await?;
        } else if let Some(joined) = self.join().await? {
            self.sync(joined).await?;
        }
        Ok(self.epoch > 0)
    }

    pub(super) async fn leave(&mut self) -> Result<()> {
        if self.is_classic {
            let request = LeaveGroupRequest::default().with_group_id(self.group.clone());
            self.call(2, &request.with_member_id(text(&self.id)), |answer| answer.error_code).await.map(drop)
        } else {
            self.call(1, &self.consumer_heartbeat(-1), |answer| answer.error_code).await.map(drop)
        }
    }

    /// Resets the member, so that it joins again. With KIP-848 it retains its id, or its partitions would stay assigned
    /// until its old session expires.
    pub(super) fn forget(&mut self) {
        self.epoch = 0;
        if self.is_classic {
            self.id.clear();
        }
    }

    async fn join(&mut self) -> Result<Option<JoinGroupResponse>> {
        let request = JoinGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_session_timeout_ms(self.session_ms)
            .with_rebalance_timeout_ms(REBALANCE_MS)
            .with_protocol_type(text("simulated"))
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("random"))]);
        if self.id.is_empty() {
            let code = |answer: &JoinGroupResponse| {
                if answer.error_code == ResponseError::MemberIdRequired.code() {
                    0
                } else {
                    answer.error_code
                }
            };
            let Some(answer) = self.call(9, &request, code).await? else { return Ok(None) };
            self.id = answer.member_id.to_string();
        }
        self.call(9, &request.with_member_id(text(&self.id)), |answer| answer.error_code).await
    }

    /// Sends SyncGroup. The group's leader assigns partitions at random, so that two assignments in one generation
    /// would conflict. Each partition is encoded as one byte.
    async fn sync(&mut self, joined: JoinGroupResponse) -> Result<()> {
        let mut shares = vec![Vec::new(); joined.members.len()];
        if joined.leader == joined.member_id {
            for partition in 0..u8::try_from(PARTITIONS)? {
                shares[rand::random_range(0..joined.members.len())].push(partition);
            }
        }
        let assignments = joined.members.into_iter().zip(shares).map(|(member, share)| {
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id)
                .with_assignment(share.into())
        });
        let request = SyncGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(joined.member_id)
            .with_generation_id(joined.generation_id)
            .with_assignments(assignments.collect());
        if let Some(synced) = self.call(4, &request, |answer| answer.error_code).await? {
            self.epoch = joined.generation_id;
            self.partitions = synced.assignment.into_iter().map(i32::from).collect();
        }
        Ok(())
    }

    async fn reconcile(&mut self) -> Result<()> {
        if self.epoch == 0 {
            self.owned.clear();
        }
        let request = self
            .consumer_heartbeat(self.epoch)
            .with_rebalance_timeout_ms(REBALANCE_MS)
            .with_subscribed_topic_names(Some(vec![kafka::topic(TOPIC)]))
            .with_topic_partitions(Some(self.owned.clone()));
        let Some(answer) = self.call(1, &request, |answer| answer.error_code).await? else { return Ok(()) };
        if let Some(assignment) = answer.assignment {
            let owned = assignment.topic_partitions.into_iter().map(|topic| {
                TopicPartitions::default().with_topic_id(topic.topic_id).with_partitions(topic.partitions)
            });
            self.owned = owned.collect();
        }
        self.epoch = answer.member_epoch;
        self.partitions = self.owned.iter().flat_map(|topic| &topic.partitions).copied().collect();
        Ok(())
    }

    fn consumer_heartbeat(&self, epoch: i32) -> ConsumerGroupHeartbeatRequest {
        let request = ConsumerGroupHeartbeatRequest::default().with_group_id(self.group.clone());
        request.with_member_id(text(&self.id)).with_member_epoch(epoch)
    }

    /// Sends a request to the coordinator. Returns `None` if the member must join again.
    async fn call<R: Request>(
        &mut self,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> Result<Option<R::Response>> {
        let call = async |node: &mut Connection| {
            node.call(version, request).await.map(|answer| (code(&answer), answer))
        };
        match self.link.try_call(std::any::type_name::<R>(), &FENCED, call).await? {
            Ok(answer) => return Ok(Some(answer)),
            Err(ResponseError::UnknownMemberId) => self.forget(),
            Err(_) => self.epoch = 0,
        }
        Ok(None)
    }
}
