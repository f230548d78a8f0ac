//! Kafka's consumer groups: the leader of the shard that a group's name hashes to is its coordinator.

mod administration;
mod config;
mod coordinators;
mod expiry;
mod lag;
mod matcher;
mod membership;
mod offsets;
mod pending;
mod re2;
mod readers;
mod reset;
mod share_access;
mod share_groups;
mod share_offsets;
mod term;
mod view;

use std::sync::Arc;

use skein_coordinator::RegexToMatch;
use skein_kafka::ResponseError;
use skein_node_env::tasks::{TaskGroup, boxed};
pub(crate) use skein_node_service_base::kafka_config::group::ShareStart;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext,
    guard::{Action, Resource, Rule},
};
use skein_proto::{ids::ShardId, limits, names};

pub use self::config::GroupConfig;
pub(crate) use self::coordinators::Coordinators;
pub use self::expiry::OFFSET_RETENTION;
pub use self::offsets::{FetchedOffset, GroupQuery, OffsetToCommit};
pub use self::share_offsets::{ShareOffset, ShareTopic};
use self::term::Term;
use crate::{KafkaService, cluster::Broker};

/// The longest regular expression, as for a subscription.
const PATTERN_BYTES_MAX: usize = 1_024;

impl KafkaService {
    /// Coordinates the groups of each shard while this node leads it. Never returns.
    pub(crate) async fn coordinate_continually(&self) {
        let tasks = TaskGroup::default();
        self.groups.start(&tasks);
        std::future::pending::<()>().await;
    }

    /// Tells a shard's coordinator, if it is running, of the groups that a restore has stored behind its back.
    pub(crate) fn adopt_groups(&self, shard: ShardId) {
        for term in self.groups.running().iter().filter(|term| term.raft.shard() == shard) {
            term.adopt_stored();
        }
    }

    /// Returns the coordinator of each group. It is for the coordinator to refuse an invalid name: some clients repeat
    /// this question for ever, whatever the error.
    #[boxed]
    pub async fn find_coordinators(
        &self,
        context: &RequestContext,
        groups: &[&str],
    ) -> Vec<Result<Broker, ResponseError>> {
        let shard_of = |group: &&str| self.shard_of_group(&names::qualify(&context.namespace, group));
        let cluster = self.settled_cluster(groups.iter().map(shard_of).collect()).await;
        let mut found = Vec::with_capacity(groups.len());
        for group in groups {
            let allowed =
                Box::pin(self.allow_on(context, "FindCoordinator", Resource::Group, Action::Describe, group))
                    .await;
            let leader = cluster.leader(shard_of(group));
            let broker = leader.and_then(|leader| cluster.broker(leader)).cloned();
            found.push(match allowed {
                Ok(()) => broker.ok_or(ResponseError::CoordinatorNotAvailable),
                Err(error) => Err(group_refusal(&error)),
            });
        }
        found
    }

    /// Allows an action on a group. Returns its qualified name, and its coordinator, which must be on this node.
    async fn enter_group(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        group: &str,
    ) -> Result<(String, Arc<Term>), ResponseError> {
        let qualified = self.allow_group(context, call, action, group).await?;
        let term = self.groups.serving(self.shard_of_group(&qualified)).await?;
        Ok((qualified, term))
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

    /// Returns the names that a regular expression matches, with the syntax and the limits of a subscription.
    pub(crate) async fn names_matching(
        &self,
        pattern: &str,
        names: Vec<String>,
    ) -> Result<Vec<String>, ResponseError> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(ResponseError::InvalidRegularExpression);
        }
        let mut query = RegexToMatch::default();
        query.regex = pattern.to_owned();
        self.groups.matcher.matching(query, names).await?.map_err(|_| ResponseError::InvalidRegularExpression)
    }

    /// Serves an administrative change if it is allowed, and audits it. `serve` gets the group's qualified name.
    async fn change_group<R: Rule, T, F: Future<Output = Result<T, ResponseError>>>(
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

    /// Allows an action on a topic that a request about a group names.
    async fn allow_for_group(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        topic: &str,
    ) -> Result<(), ResponseError> {
        let allowed = Box::pin(self.allow(context, call, action, topic)).await;
        allowed.map_err(|error| refusal(&error, ResponseError::TopicAuthorizationFailed))
    }

    pub(crate) fn shard_of_group(&self, qualified: &str) -> ShardId {
        shard_of(qualified, self.handles.shard_count)
    }
}

/// Stored groups are found by this, so it never changes.
pub fn shard_of(qualified: &str, shard_count: u32) -> ShardId {
    ShardId::new(1 + crc32c::crc32c(qualified.as_bytes()) % shard_count)
}

fn group_refusal(error: &Error) -> ResponseError {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_keeps_its_shard_across_releases() {
        // The check value of CRC-32C is 0xe3069283.
        assert_eq!([1, 8, 256].map(|count| shard_of("123456789", count).get()), [1, 4, 0x84]);
    }
}
