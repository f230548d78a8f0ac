//! ShareGroupHeartbeat and ShareGroupDescribe. The coordinator takes them in the form of KIP-848's requests.

use skein_kafka::messages::{
    ConsumerGroupHeartbeatRequest, ShareGroupDescribeRequest, ShareGroupDescribeResponse,
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, consumer_group_describe_response as consumer,
    share_group_describe_response as share,
    share_group_heartbeat_response::{Assignment, TopicPartitions},
};

use super::{administration::distinct, membership::note_member};
use crate::call::Call;

pub(crate) async fn share_group_heartbeat(
    call: &Call<'_>,
    request: ShareGroupHeartbeatRequest,
) -> ShareGroupHeartbeatResponse {
    // A rebalance timeout marks a request with all fields.
    let heartbeat =
        ConsumerGroupHeartbeatRequest::default()
            .with_rebalance_timeout_ms(
                if request.subscribed_topic_names.is_some() || request.member_epoch == 0 { 0 } else { -1 },
            )
            .with_group_id(request.group_id.clone())
            .with_member_id(request.member_id.clone())
            .with_member_epoch(request.member_epoch)
            .with_rack_id(request.rack_id)
            .with_subscribed_topic_names(request.subscribed_topic_names);
    let client = (call.version, call.client_id.as_str());
    let response = call.service.kafka().groups().share_heartbeat(call.context, client, heartbeat).await;
    if response.error_code == 0 {
        note_member(call, &request.group_id, &request.member_id);
    }
    let assignment = response.assignment.map(|assignment| {
        let topics = assignment.topic_partitions.into_iter();
        let topics = topics.map(|topic| {
            TopicPartitions::default().with_topic_id(topic.topic_id).with_partitions(topic.partitions)
        });
        Assignment::default().with_topic_partitions(topics.collect())
    });
    ShareGroupHeartbeatResponse::default()
        .with_error_code(response.error_code)
        .with_error_message(response.error_message)
        .with_member_id(response.member_id)
        .with_member_epoch(response.member_epoch)
        .with_heartbeat_interval_ms(response.heartbeat_interval_ms)
        .with_assignment(assignment)
}

pub(crate) async fn share_group_describe(
    call: &Call<'_>,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let mut response = ShareGroupDescribeResponse::default();
    for id in distinct(request.group_ids) {
        let mut group = match call.service.kafka().groups().describe_share_group(call.context, &id).await {
            Ok(group) => described_group(group),
            Err(error) => share::DescribedGroup::default().with_error_code(error.code()),
        };
        if request.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations =
                call.service.kafka().groups().operations_on_group(call.context, &id);
        }
        call.charge_for(group.members.len(), &group).await;
        response.groups.push(group.with_group_id(id));
    }
    response
}

fn described_group(group: consumer::DescribedGroup) -> share::DescribedGroup {
    share::DescribedGroup::default()
        .with_error_code(group.error_code)
        .with_error_message(group.error_message)
        .with_group_state(group.group_state)
        .with_group_epoch(group.group_epoch)
        .with_assignment_epoch(group.assignment_epoch)
        .with_assignor_name(group.assignor_name)
        .with_members(group.members.into_iter().map(described_member).collect())
}

fn described_member(member: consumer::Member) -> share::Member {
    let topics = member.assignment.topic_partitions.into_iter().map(|topic| {
        share::TopicPartitions::default()
            .with_topic_id(topic.topic_id)
            .with_topic_name(topic.topic_name)
            .with_partitions(topic.partitions)
    });
    share::Member::default()
        .with_member_id(member.member_id)
        .with_rack_id(member.rack_id)
        .with_member_epoch(member.member_epoch)
        .with_client_id(member.client_id)
        .with_client_host(member.client_host)
        .with_subscribed_topic_names(member.subscribed_topic_names)
        .with_assignment(share::Assignment::default().with_topic_partitions(topics.collect()))
}
