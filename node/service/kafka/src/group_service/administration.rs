//! Lists, describes and deletes groups for Kafka's admin clients.

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        GroupId, ListGroupsRequest, consumer_group_describe_response, describe_groups_response,
        list_groups_response::ListedGroup,
    },
};
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    RequestContext,
    guard::{Action, Resource, Rights},
};
use skein_proto::{names, schema::node::DeleteKafkaGroupRequest};

use super::GroupService;

/// The numbers of Kafka's operations on a group, with the actions that allow them: READ, DELETE and DESCRIBE.
const OPERATIONS: [(u8, Action); 3] = [(3, Action::Consume), (6, Action::Delete), (8, Action::Describe)];

impl GroupService {
    /// Lists the groups that this node coordinates and the caller may see. Clients ask every node.
    #[boxed]
    pub async fn list_coordinated(
        &self,
        context: &RequestContext,
        request: &ListGroupsRequest,
    ) -> Result<Vec<ListedGroup>, ResponseError> {
        let (prefix, mut listed) = (names::qualify(&context.namespace, ""), Vec::new());
        for shard in self.coordinators.leader_shards() {
            // A shard that has just moved may be missing from its new leader's answer, so the client must ask again.
            let again = |_| ResponseError::CoordinatorLoadInProgress;
            let Some(term) = self.coordinators.unless_idle(shard).await.map_err(again)? else { continue };
            let found = term.with(|groups| {
                for (name, group) in groups.coordinator.list(&prefix, request) {
                    let (namespace, name) = names::split(name);
                    if namespace == context.namespace {
                        listed.push(group.with_group_id(GroupId(StrBytes::from_string(name.to_owned()))));
                    }
                }
                Ok(())
            });
            found.map_err(again)?;
        }
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let sees_all = rights.may_on_cluster(Action::Describe, Role::Admin);
        listed.retain(|group| match sees_all {
            true => !rights.is_denied(Resource::Group, Action::Describe, &context.namespace, &group.group_id),
            false => rights.may_on(Resource::Group, Action::Describe, &context.namespace, &group.group_id),
        });
        Ok(listed)
    }

    /// Describes a classic group.
    #[boxed]
    pub async fn describe_classic_group(
        &self,
        context: &RequestContext,
        group: &str,
        version: i16,
    ) -> Result<describe_groups_response::DescribedGroup, ResponseError> {
        let (group, term) =
            self.coordinators.enter(context, "DescribeGroups", Action::Describe, group).await?;
        term.with(|groups| Ok(groups.coordinator.describe(&group, version)))
    }

    /// Describes a group of KIP-848, unless its members have a topic that the caller may not see.
    #[boxed]
    pub async fn describe_consumer_group(
        &self,
        context: &RequestContext,
        group: &str,
    ) -> Result<consumer_group_describe_response::DescribedGroup, ResponseError> {
        let (group, term) =
            self.coordinators.enter(context, "ConsumerGroupDescribe", Action::Describe, group).await?;
        self.if_topics_visible(context, term.with(|groups| Ok(groups.coordinator.describe_consumer(&group)))?)
    }

    /// Describes a share group likewise.
    #[boxed]
    pub async fn describe_share_group(
        &self,
        context: &RequestContext,
        group: &str,
    ) -> Result<consumer_group_describe_response::DescribedGroup, ResponseError> {
        let (group, term) =
            self.coordinators.enter(context, "ShareGroupDescribe", Action::Describe, group).await?;
        self.if_topics_visible(context, term.with(|groups| Ok(groups.coordinator.describe_share(&group)))?)
    }

    fn if_topics_visible(
        &self,
        context: &RequestContext,
        described: consumer_group_describe_response::DescribedGroup,
    ) -> Result<consumer_group_describe_response::DescribedGroup, ResponseError> {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let is_visible = described
            .members
            .iter()
            .flat_map(|member| [&member.assignment, &member.target_assignment])
            .flat_map(|assignment| &assignment.topic_partitions)
            .all(|topic| rights.may(Action::Describe, &context.namespace, &topic.topic_name));
        if is_visible { Ok(described) } else { Err(ResponseError::TopicAuthorizationFailed) }
    }

    /// Returns the caller's authorised operations on a group, as Kafka's bit set.
    pub fn operations_on_group(&self, context: &RequestContext, group: &str) -> i32 {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let allowed = OPERATIONS
            .into_iter()
            .filter(|(_, action)| rights.may_on(Resource::Group, *action, &context.namespace, group));
        allowed.fold(0, |bits, (operation, _)| bits | 1 << operation)
    }

    /// Deletes a group that has no members.
    #[boxed]
    pub async fn delete_coordinated(
        &self,
        context: &RequestContext,
        group: &str,
    ) -> Result<(), ResponseError> {
        let serve = |request: DeleteKafkaGroupRequest| async move {
            let term = self.coordinators.serving(self.coordinators.shard_of_group(&request.name)).await?;
            // The native groups go first, so that a retry still finds their topics.
            if term.with(|groups| Ok(groups.coordinator.is_share_group(&request.name)))? {
                self.share_groups.delete_native_groups(context, &term, &request.name, group).await?;
            }
            term.delete_group(&request.name).await
        };
        let request = DeleteKafkaGroupRequest { name: group.to_owned() };
        Box::pin(self.authorizer.change_group(context, "DeleteGroups", request, serve)).await
    }
}
