//! Takes the requests of members to their coordinator, with the topics as each member may see them.

use std::time::Duration;

use skein_coordinator::{Caller, Request, Response, Topic, Topics};
use skein_kafka::{ResponseError, StrBytes};

use crate::service::{
    RequestContext, Service,
    guard::{Action, Rights},
    regex,
};

/// The longest that one subscription may take to match all topics. Plain ones take a microsecond for each.
const MATCHING_MAX: Duration = Duration::from_millis(500);

/// The most that one topic counts towards that. Clients take the refusal as fatal, so a pause of the node must not
/// cause it.
const COUNTED_FOR_ONE_MAX: Duration = Duration::from_millis(20);

/// The topics of a caller's namespace.
struct CallerTopics<'a> {
    service: &'a Service,
    context: &'a RequestContext,
}

impl Service {
    /// Serves a request about membership. Its answer tells of nothing that the next coordinator would not know.
    pub(crate) async fn coordinate(
        &self,
        context: &RequestContext,
        (version, client_id): (i16, &str),
        request: Request,
    ) -> Response {
        let answer = Box::pin(self.try_coordinate(context, (version, client_id), request.clone())).await;
        answer.unwrap_or_else(|error| request.refusal(understood(&request, error)))
    }

    async fn try_coordinate(
        &self,
        context: &RequestContext,
        (version, client_id): (i16, &str),
        request: Request,
    ) -> Result<Response, ResponseError> {
        let (call, group) = call_and_group(&request);
        let (group, term) = self.enter_group(context, call, Action::Consume, group).await?;
        if let Request::ConsumerGroupHeartbeat(heartbeat) = &request {
            for topic in heartbeat.subscribed_topic_names.as_deref().unwrap_or_default() {
                self.allow_for_group(context, call, Action::Consume, topic).await?;
            }
        }
        let host =
            context.remote_addr.map(|from| format!("/{}", from.ip().to_canonical())).unwrap_or_default();
        let replied = term.with(|groups| {
            // Other requests add no state, and must not time out behind the changes of other groups.
            if matches!(request, Request::JoinGroup(_)) {
                groups.pending.admit()?;
            }
            let ((ticket, replied), topics) = (groups.ticket(), &CallerTopics { service: self, context });
            let caller =
                Caller { ticket, version, client_id, client_host: &host, topics, now_ms: term.now_ms() };
            groups.coordinator.handle(&group, &caller, request);
            Ok(replied)
        })?;
        let (response, store) = replied.await.map_err(|_| ResponseError::NotCoordinator)?;
        if let Some(store) = store {
            // Clients take GROUP_MAX_SIZE_REACHED as fatal, and the shard may have room again soon.
            store.replicated().await.map_err(|error| match error {
                ResponseError::GroupMaxSizeReached => ResponseError::CoordinatorNotAvailable,
                other => other,
            })?;
        }
        Ok(response)
    }
}

impl Topics for CallerTopics<'_> {
    fn version(&self) -> u64 {
        self.service.handles.groups.catalog().replica().with_catalog(|catalog| catalog.revision())
    }

    fn find(&self, name: &str) -> Option<Topic> {
        let topic = self.service.with_topics(self.context, |topics| topics.by_name(name))?;
        Some(Topic { id: topic.id, partitions: topic.partitions })
    }

    fn matching(&self, pattern: &str) -> Result<Vec<String>, String> {
        let Self { service, context } = self;
        let regex = regex::compile_whole(pattern).map_err(|error| error.message().to_owned())?;
        let access = service.guard.access();
        let rights = Rights::of(&context.principal, &access);
        let (mut names, mut spent) = (Vec::new(), Duration::ZERO);
        for topic in service.with_topics(context, |topics| topics.all()) {
            let began = service.handles.clock.monotonic();
            if regex.is_match(&topic.name) && rights.may(Action::Consume, &context.namespace, &topic.name) {
                names.push(topic.name);
            }
            spent += service.handles.clock.monotonic().saturating_sub(began).min(COUNTED_FOR_ONE_MAX);
            if spent > MATCHING_MAX {
                return Err(format!("{pattern:?} takes too long to match all topics; simplify it"));
            }
        }
        Ok(names)
    }
}

/// Clients expect COORDINATOR_LOAD_IN_PROGRESS only where a member joins. In SyncGroup they take it as fatal.
fn understood(request: &Request, error: ResponseError) -> ResponseError {
    let may_join = matches!(request, Request::JoinGroup(_) | Request::ConsumerGroupHeartbeat(_));
    match error {
        ResponseError::CoordinatorLoadInProgress if !may_join => ResponseError::NotCoordinator,
        other => other,
    }
}

fn call_and_group(request: &Request) -> (&'static str, &StrBytes) {
    match request {
        Request::JoinGroup(join) => ("JoinGroup", &join.group_id.0),
        Request::SyncGroup(sync) => ("SyncGroup", &sync.group_id.0),
        Request::Heartbeat(heartbeat) => ("Heartbeat", &heartbeat.group_id.0),
        Request::LeaveGroup(leave) => ("LeaveGroup", &leave.group_id.0),
        Request::ConsumerGroupHeartbeat(heartbeat) => ("ConsumerGroupHeartbeat", &heartbeat.group_id.0),
    }
}

#[cfg(test)]
mod tests {
    use skein_kafka::messages::{JoinGroupRequest, SyncGroupRequest};

    use super::*;

    #[test]
    fn only_a_member_that_may_join_hears_that_its_coordinator_is_loading() {
        let join = Request::JoinGroup(JoinGroupRequest::default());
        let sync = Request::SyncGroup(SyncGroupRequest::default());
        let (loading, denied) =
            (ResponseError::CoordinatorLoadInProgress, ResponseError::GroupAuthorizationFailed);
        assert_eq!(understood(&join, loading), loading);
        assert_eq!(understood(&sync, loading), ResponseError::NotCoordinator);
        assert_eq!(understood(&sync, denied), denied);
    }
}
