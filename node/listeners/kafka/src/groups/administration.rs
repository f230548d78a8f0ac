//! ListGroups, DescribeGroups, ConsumerGroupDescribe and DeleteGroups.

use std::collections::BTreeSet;

use skein_kafka::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeleteGroupsRequest, DeleteGroupsResponse,
    DescribeGroupsRequest, DescribeGroupsResponse, GroupId, ListGroupsRequest, ListGroupsResponse,
    consumer_group_describe_response, delete_groups_response::DeletableGroupResult, describe_groups_response,
};

use super::code_of;
use crate::call::Call;

pub(crate) async fn list_groups(call: &Call<'_>, request: ListGroupsRequest) -> ListGroupsResponse {
    let listed = call.service.kafka().groups().list_coordinated(call.context, &request).await;
    let response = ListGroupsResponse::default().with_error_code(code_of(&listed));
    let response = response.with_groups(listed.unwrap_or_default());
    call.charge_for(response.groups.len(), &response).await;
    response
}

pub(crate) async fn describe_groups(
    call: &Call<'_>,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut response = DescribeGroupsResponse::default();
    for id in distinct(request.groups) {
        let described =
            call.service.kafka().groups().describe_classic_group(call.context, &id, call.version).await;
        let mut group = described.unwrap_or_else(|error| {
            describe_groups_response::DescribedGroup::default().with_error_code(error.code())
        });
        if request.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations =
                call.service.kafka().groups().operations_on_group(call.context, &id);
        }
        call.charge_for(group.members.len(), &group).await;
        response.groups.push(group.with_group_id(id));
    }
    response
}

pub(crate) async fn consumer_group_describe(
    call: &Call<'_>,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut response = ConsumerGroupDescribeResponse::default();
    for id in distinct(request.group_ids) {
        let described = call.service.kafka().groups().describe_consumer_group(call.context, &id).await;
        let mut group = described.unwrap_or_else(|error| {
            consumer_group_describe_response::DescribedGroup::default().with_error_code(error.code())
        });
        if request.include_authorized_operations && group.error_code == 0 {
            group.authorized_operations =
                call.service.kafka().groups().operations_on_group(call.context, &id);
        }
        call.charge_for(group.members.len(), &group).await;
        response.groups.push(group.with_group_id(id));
    }
    response
}

pub(crate) async fn delete_groups(call: &Call<'_>, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let mut response = DeleteGroupsResponse::default();
    for id in distinct(request.groups_names) {
        let deleted = call.service.kafka().groups().delete_coordinated(call.context, &id).await;
        response
            .results
            .push(DeletableGroupResult::default().with_group_id(id).with_error_code(code_of(&deleted)));
    }
    response
}

/// Answers each group once, so that a response is no larger than what the node stores.
pub(super) fn distinct(mut groups: Vec<GroupId>) -> Vec<GroupId> {
    let mut seen = BTreeSet::new();
    groups.retain(|group| seen.insert(group.0.clone()));
    groups
}
