//! Asks the guard about the topics and groups that a request names, and gives its refusals Kafka's error codes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_kafka::ResponseError;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext,
    guard::{Action, Guard, Requirement, Resource, Rule},
};
use skein_proto::{
    ids::{QueueId, ShardId},
    limits, names,
};
use tokio::task;

use crate::{catalog::TopicCatalog, topics::TopicPartition};

/// The permission checks that several kinds of request share.
pub(crate) struct Authorizer {
    guard: Arc<Guard>,
    catalog: Arc<TopicCatalog>,
}

impl Authorizer {
    pub(crate) fn new(guard: &Arc<Guard>, catalog: &Arc<TopicCatalog>) -> Self {
        Self { guard: Arc::clone(guard), catalog: Arc::clone(catalog) }
    }

    /// Allows an action on a group, and returns its qualified name.
    pub(crate) async fn allow_group(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        group: &str,
    ) -> Result<String, ResponseError> {
        if !limits::is_valid_name(group) {
            return Err(ResponseError::InvalidGroupId);
        }
        Box::pin(self.allow_on(context, call, Resource::Group, action, group))
            .await
            .map_err(|error| group_refusal(&error))?;
        Ok(names::qualify(&context.namespace, group))
    }

    /// Serves an administrative change if it is allowed, and audits it. `serve` gets the group's qualified name.
    pub(crate) async fn change_group<R: Rule, T, F: Future<Output = Result<T, ResponseError>>>(
        &self,
        context: &RequestContext,
        call: &'static str,
        request: R,
        serve: impl FnOnce(R) -> F,
    ) -> Result<T, ResponseError> {
        let mut failure = None;
        let noted = &mut failure;
        let audited = move |request| async move {
            serve(request).await.map_err(|error| {
                *noted = Some(error);
                Error::without_reason(ErrorKind::FailedPrecondition, error.to_string())
            })
        };
        let answer = self.guard.unary(context, call, request, audited).await;
        answer.map_err(|error| failure.unwrap_or_else(|| group_refusal(&error)))
    }

    /// Returns the shard and queue of each partition, if it exists and the caller may act on it.
    pub(crate) async fn allowed_queues(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        partitions: &[TopicPartition<'_>],
    ) -> Result<Vec<Result<(ShardId, QueueId), ResponseError>>, ResponseError> {
        let allowed = self.allow_each(context, call, action, partitions).await;
        let look_up = || -> Vec<_> {
            let found = partitions.iter().zip(self.catalog.queues_of(context, partitions)).map(
                |((topic, _), queue)| {
                    allowed.get(topic).copied().unwrap_or(Err(ResponseError::TopicAuthorizationFailed))?;
                    queue.ok_or(ResponseError::UnknownTopicOrPartition)
                },
            );
            found.collect()
        };
        let queues = look_up();
        if !queues.contains(&Err(ResponseError::UnknownTopicOrPartition)) {
            return Ok(queues);
        }
        if self.catalog.catch_up().await {
            Ok(look_up())
        } else {
            Err(ResponseError::CoordinatorLoadInProgress)
        }
    }

    /// Decides once for each topic.
    pub(crate) async fn allow_each<'a>(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        partitions: &[TopicPartition<'a>],
    ) -> BTreeMap<&'a str, Result<(), ResponseError>> {
        let topics: BTreeSet<&str> = partitions.iter().map(|(topic, _)| *topic).collect();
        let mut verdicts = BTreeMap::new();
        for topic in topics {
            verdicts.insert(topic, self.allow_for_group(context, call, action, topic).await);
        }
        verdicts
    }

    /// Allows an action on a topic that a request about a group names.
    pub(crate) async fn allow_for_group(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        topic: &str,
    ) -> Result<(), ResponseError> {
        let allowed = Box::pin(self.allow(context, call, action, topic)).await;
        allowed.map_err(|error| refusal(&error, ResponseError::TopicAuthorizationFailed))
    }

    /// Allows an action on a topic, given by its name in the caller's namespace.
    pub(crate) async fn allow(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        name: &str,
    ) -> Result<(), Error> {
        // A request may name thousands, and the guard rarely waits.
        task::consume_budget().await;
        self.guard.require(context, call, Requirement::On(action, name.to_owned())).await
    }

    /// The same for a group or a transactional id.
    pub(crate) async fn allow_on(
        &self,
        context: &RequestContext,
        call: &'static str,
        resource: Resource,
        action: Action,
        name: &str,
    ) -> Result<(), Error> {
        task::consume_budget().await;
        self.guard.require(context, call, Requirement::OnResource(resource, action, name.to_owned())).await
    }
}

pub(crate) fn group_refusal(error: &Error) -> ResponseError {
    refusal(error, ResponseError::GroupAuthorizationFailed)
}

/// Returns Kafka's error for a refusal of the guard.
pub(crate) fn refusal(error: &Error, denied: ResponseError) -> ResponseError {
    match error.kind() {
        // `NotFound` refers to the caller's namespace.
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated | ErrorKind::NotFound => denied,
        ErrorKind::InvalidArgument => ResponseError::InvalidGroupId,
        _ => ResponseError::CoordinatorNotAvailable,
    }
}
