//! Takes the requests of members to their coordinator, with the topics as each member may see them.

use skein_coordinator::{Caller, RegexToMatch, Request, Response, Topic, Topics};
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse},
};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    ErrorKind, RequestContext,
    feature_levels::require_level,
    guard::{Action, Rights},
};
use skein_proto::features::FeatureLevel;

use super::GroupService;
use crate::groups::{GroupConfig, MatchResult, Term};

/// The topics of a caller's namespace.
struct CallerTopics<'a> {
    service: &'a GroupService,
    context: &'a RequestContext,
    /// The catalog's revision when the request came. Later lookups are at least as new.
    version: u64,
    /// The caller's regular expression with its topics, if the coordinator has asked for them.
    matched: Option<(String, MatchResult)>,
}

impl GroupService {
    /// Serves a request about membership. Its answer tells of nothing that the next coordinator would not know.
    pub async fn coordinate(
        &self,
        context: &RequestContext,
        (version, client_id): (i16, &str),
        request: Request,
    ) -> Response {
        let answer = Box::pin(self.try_coordinate(context, (version, client_id), &request, false)).await;
        answer.unwrap_or_else(|error| request.refusal(understood(&request, error)))
    }

    /// Serves a ShareGroupHeartbeat, in the form of a ConsumerGroupHeartbeat.
    #[boxed]
    pub async fn share_heartbeat(
        &self,
        context: &RequestContext,
        client: (i16, &str),
        request: ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let refused =
            |error: ResponseError| ConsumerGroupHeartbeatResponse::default().with_error_code(error.code());
        if let Err(error) = require_level(&self.handles, FeatureLevel::SHARE_GROUPS, "a share group").await {
            let code = match error.kind() {
                ErrorKind::Unavailable => ResponseError::CoordinatorNotAvailable,
                _ => ResponseError::UnsupportedVersion,
            };
            return refused(code).with_error_message(Some(error.message().to_owned().into()));
        }
        match self.try_coordinate(context, client, &Request::ConsumerGroupHeartbeat(request), true).await {
            Ok(Response::ConsumerGroupHeartbeat(response)) => response,
            Ok(_) => unreachable!("a response is of its request's kind"),
            Err(error) => refused(error),
        }
    }

    async fn try_coordinate(
        &self,
        context: &RequestContext,
        (version, client_id): (i16, &str),
        request: &Request,
        is_share: bool,
    ) -> Result<Response, ResponseError> {
        let (call, group) = call_and_group(request);
        let call = if is_share { "ShareGroupHeartbeat" } else { call };
        let (group, term) = self.coordinators.enter(context, call, Action::Consume, group).await?;
        if let Request::ConsumerGroupHeartbeat(heartbeat) = request {
            let topics = heartbeat.subscribed_topic_names.as_deref().unwrap_or_default();
            for topic in topics {
                self.authorizer.allow_for_group(context, call, Action::Subscribe, topic).await?;
            }
            if is_share && heartbeat.member_epoch >= 0 {
                let added = self.added_share_topics(context, &term, &group, heartbeat)?;
                self.share_groups.allow_share_subscription(context, &heartbeat.group_id, &added).await?;
            }
        }
        let host =
            context.remote_addr.map(|from| format!("/{}", from.ip().to_canonical())).unwrap_or_default();
        let revision = self.handles.groups.catalog().replica().with_catalog(|catalog| catalog.revision());
        let mut topics = CallerTopics { service: self, context, version: revision, matched: None };
        let mut options = GroupConfig::of(&self.guard, &group).options(is_share);
        options.may_mix_protocols = self.catalog.feature_level() >= FeatureLevel::ACLS;
        let mut group_lock = None;
        let replied = loop {
            let handled = term.with(|groups| {
                let regex_query = groups.coordinator.regex_to_match(&group, request, topics.version);
                if let Some(regex_query) =
                    regex_query.filter(|regex_query| topics.matches_of(&regex_query.regex).is_none())
                {
                    return Ok(Err(regex_query));
                }
                // Other requests add no state, and must not time out behind the changes of other groups.
                if matches!(request, Request::JoinGroup(_)) {
                    groups.pending.admit()?;
                }
                let ((ticket, replied), now_ms) = (groups.ticket(), term.now_ms());
                let caller =
                    Caller { ticket, version, client_id, client_host: &host, topics: &topics, now_ms };
                groups.coordinator.handle_with(&group, &caller, request.clone(), options);
                Ok(Ok(replied))
            })?;
            match handled {
                Ok(replied) => break replied,
                Err(_) if group_lock.is_none() => {
                    group_lock = Some(self.coordinators.matcher().lock_group(&group).await);
                }
                Err(regex_query) => topics.find_matches(regex_query).await?,
            }
        };
        drop(group_lock);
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

    /// Returns the topics that a heartbeat may add to its share group: those that it names, or else those that have
    /// been created since the member subscribed to them.
    fn added_share_topics(
        &self,
        context: &RequestContext,
        term: &Term,
        group: &str,
        heartbeat: &ConsumerGroupHeartbeatRequest,
    ) -> Result<Vec<String>, ResponseError> {
        if let Some(topics) = &heartbeat.subscribed_topic_names {
            return Ok(topics.iter().map(|topic| topic.as_str().to_owned()).collect());
        }
        let member = heartbeat.member_id.as_str();
        let mut added = term.with(|groups| Ok(groups.coordinator.awaited_share_topics(group, member)))?;
        added.retain(|name| self.catalog.with_topics(context, |topics| topics.by_name(name)).is_some());
        Ok(added)
    }
}

impl CallerTopics<'_> {
    async fn find_matches(&mut self, regex_query: RegexToMatch) -> Result<(), ResponseError> {
        let (service, context, regex) = (self.service, self.context, regex_query.regex.clone());
        let all = service.catalog.with_topics(context, |topics| topics.all());
        let names = all.into_iter().map(|topic| topic.name).collect();
        let mut matched = service.coordinators.matcher().matching(regex_query, names).await?;
        if let Ok(names) = &mut matched {
            let access = service.guard.access();
            let rights = Rights::of(context, &access);
            names.retain(|name| rights.may(Action::Subscribe, &context.namespace, name));
        }
        self.matched = Some((regex, matched));
        Ok(())
    }

    fn matches_of(&self, regex: &str) -> Option<&MatchResult> {
        self.matched.as_ref().filter(|(known, _)| known == regex).map(|(_, matched)| matched)
    }
}

impl Topics for CallerTopics<'_> {
    fn version(&self) -> u64 {
        self.version
    }

    fn find(&self, name: &str) -> Option<Topic> {
        let topic = self.service.catalog.with_topics(self.context, |topics| topics.by_name(name))?;
        Some(Topic { id: topic.id, partitions: topic.partitions })
    }

    fn matching(&self, regex: &str) -> MatchResult {
        let matched = self.matches_of(regex).cloned();
        matched.unwrap_or_else(|| Err("the regular expression has not been matched yet".to_owned()))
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
