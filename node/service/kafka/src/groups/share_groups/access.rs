//! Decides which native groups a share consumer may use. With only an ACL, it gets none through which it could delete,
//! take or hold back the messages of other clients.

use std::collections::BTreeSet;

use futures::future;
use skein_kafka::ResponseError;
use skein_node_core::broker::{Retention, Settings};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, RequestContext, errors,
    forwarding::{ClaimGroupRequest, ClaimGroupResponse},
    guard::{Action, Requirement, Rights},
    resolver::{PARTITIONS_AT_ONCE, QueueRef},
};
use skein_proto::{
    limits::QUEUE_GROUPS_MAX,
    names::{self, DEFAULT_GROUP},
    schema::node::{GetGroupRequest, GetQueueRequest, Reason},
};

use super::{ShareGroups, offsets::unless_absent};
use crate::{authorizer::refusal, groups::share_groups};

/// How many of a queue's groups ACLs cannot take, so that other protocols can still create theirs.
const GROUPS_RESERVED: usize = 64;

impl ShareGroups {
    /// Allows a caller that may read a topic and a group to use the native group of that name in the topic, of which
    /// `queue` is a partition. Takes and returns whether that group is known to be the share group's.
    pub(crate) async fn allow_native_group(
        &self,
        context: &RequestContext,
        call: &'static str,
        (queue, group): (&QueueRef, &str),
        is_claimed: bool,
    ) -> Result<bool, Error> {
        let topic = names::local(queue.as_partition().map_or(queue.name.as_str(), |(whole, _)| whole));
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        if rights.is_permitted(Action::Consume, &context.namespace, topic) {
            return Ok(is_claimed);
        }
        let mut obstacle = obstacle(rights, &queue.settings, group);
        if obstacle.is_none() && !is_claimed {
            obstacle = self.obstacle_to_claim(context, group, topic).await?;
        }
        let Some(why) = obstacle else { return Ok(true) };
        let need = Requirement::ConsumePermission(topic.to_owned(), why);
        Box::pin(self.guard.require(context, call, need)).await.map(|()| false)
    }

    /// Allows a member's subscription to topics, which makes the native groups there the share group's.
    #[boxed]
    pub(crate) async fn allow_share_subscription(
        &self,
        context: &RequestContext,
        group: &str,
        topics: &[String],
    ) -> Result<(), ResponseError> {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let mut by_acl: BTreeSet<_> = topics.iter().map(String::as_str).collect();
        by_acl.retain(|topic| !rights.is_permitted(Action::Consume, &context.namespace, topic));
        if !by_acl.is_empty() && !self.handles.serves_without_catalog() {
            self.catalog.require_caught_up().await?;
        }
        for topic in by_acl {
            let Some(first) = self.catalog.with_topics(context, |topics| topics.partition(topic, 0)) else {
                continue;
            };
            let allowed =
                self.allow_native_group(context, "ShareGroupHeartbeat", (&first, group), false).await;
            allowed.map_err(|error| refusal(&error, ResponseError::TopicAuthorizationFailed))?;
        }
        Ok(())
    }

    /// Adds a topic to those of a share group, unless other clients have a native group of its name there.
    pub(crate) async fn claim_group(
        &self,
        context: &RequestContext,
        request: ClaimGroupRequest,
    ) -> Result<ClaimGroupResponse, Error> {
        let shard = self.coordinators.shard_of_group(&request.group);
        let local = |ClaimGroupRequest { group, topic }| async move {
            let term = self.coordinators.serving(shard).await.map_err(|_| errors::no_leader(shard))?;
            let is_claimed = || match share_groups::topics(&term, &group) {
                Ok(topics) => Ok(topics.contains(&topic)),
                Err(ResponseError::GroupIdNotFound) => Ok(false),
                Err(_) => Err(errors::no_leader(shard)),
            };
            if is_claimed()? {
                return Ok(ClaimGroupResponse::default());
            }
            let found = self.survey(&group, &topic).await?;
            // Another member may have claimed and created the group meanwhile.
            if is_claimed()? {
                return Ok(ClaimGroupResponse::default());
            } else if found.is_foreign || found.is_crowded {
                return Ok(found);
            }
            match share_groups::add_topic(&term, &group, &topic).await {
                // A heartbeat or a reset fails in the same way next, and tells the client so.
                Ok(()) | Err(ResponseError::GroupIdNotFound | ResponseError::GroupMaxSizeReached) => {
                    Ok(found)
                }
                Err(_) => Err(errors::no_leader(shard)),
            }
        };
        self.coordinators.router().on_shard(context, shard, request, local).await
    }

    /// Whether a native group exists in any of these queues, given by their qualified names, with so many consumers.
    #[boxed]
    pub(super) async fn has_native_group(
        &self,
        queues: &[String],
        group: &str,
        consumers_min: u32,
    ) -> Result<bool, Error> {
        // Not the caller's context: a call that was forwarded is not forwarded again.
        let (context, admin) = (RequestContext::internal(), self.native_groups());
        for some in queues.chunks(PARTITIONS_AT_ONCE) {
            let mut asking = Vec::new();
            for queue in some {
                asking.push(
                    admin.get(&context, GetGroupRequest { queue: queue.clone(), group: group.to_owned() }),
                );
            }
            for answer in future::join_all(asking).await {
                if unless_absent(answer)?
                    .and_then(|answer| answer.group)
                    .is_some_and(|found| found.consumers >= consumers_min)
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the qualified names of the partitions of a topic in the namespace of a group.
    pub(super) fn queues_of_topic(&self, qualified_group: &str, topic: &str) -> Vec<String> {
        self.catalog.with_topics_of_group(qualified_group, |topics| {
            (0..).map_while(|index| topics.partition(topic, index)).map(|queue| queue.name).collect()
        })
    }

    #[boxed]
    async fn obstacle_to_claim(
        &self,
        context: &RequestContext,
        group: &str,
        topic: &str,
    ) -> Result<Option<&'static str>, Error> {
        let request =
            ClaimGroupRequest { group: names::qualify(&context.namespace, group), topic: topic.to_owned() };
        match self.claim_group(context, request).await {
            Ok(found) if found.is_foreign => Ok(Some(
                "its group of that name is not the share group's; to hand it over, as after a restore, have a user \
                 with the permission reset the share group's offsets",
            )),
            Ok(found) => Ok(found.is_crowded.then_some("it has almost as many groups as a queue can have")),
            // Share consumers go on during an upgrade. The older node lets any member claim any group anyway.
            Err(error) if error.reason_code() == Some(Reason::NodeTooOld) => Ok(None),
            Err(error) => Err(error),
        }
    }

    #[boxed]
    async fn survey(&self, qualified_group: &str, topic: &str) -> Result<ClaimGroupResponse, Error> {
        let queues = match self.catalog.catch_up().await {
            true => self.queues_of_topic(qualified_group, topic),
            false => return Err(errors::catalog_behind(topic)),
        };
        let name = queues.first().ok_or_else(|| errors::queue_not_found(topic))?.clone();
        let is_foreign = self.has_native_group(&queues, names::local(qualified_group), 0).await?;
        let first = self.queues.get(&RequestContext::internal(), GetQueueRequest { name }).await?.queue;
        let count = first.and_then(|first| first.counts).map_or(0, |counts| counts.groups.len());
        Ok(ClaimGroupResponse { is_foreign, is_crowded: count >= QUEUE_GROUPS_MAX - GROUPS_RESERVED })
    }
}

/// Returns the reason why no ACL opens a group of a queue, regardless of its creator.
fn obstacle(rights: Rights<'_>, settings: &Settings, group: &str) -> Option<&'static str> {
    let may_write = |qualified: &String| {
        let (namespace, name) = names::split(qualified);
        rights.may(Action::Publish, namespace, name)
    };
    if settings.retention == Retention::UntilAcked {
        Some("it is a work queue, whose groups decide what it deletes")
    } else if group == DEFAULT_GROUP {
        Some("AMQP's consumers use the group \"default\"")
    } else if settings.dead_letter_route.is_some() || !settings.dead_letter_queue.iter().all(may_write) {
        Some("its dead letters go to a queue that the user may not write to")
    } else {
        None
    }
}
