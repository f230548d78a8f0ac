//! Describes, moves and deletes the native groups of a share group. Changes pass the guard as native calls do.

use std::collections::{BTreeMap, BTreeSet};

use futures::future;
use skein_kafka::{ResponseError, Uuid};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors,
    guard::{Action, Rights, localize_error},
};
use skein_proto::{
    features::FeatureLevel,
    names,
    schema::node::{
        CreateGroupRequest, DeleteGroupRequest, GetGroupRequest, Position, Reason, SeekGroupRequest, position,
    },
};

use super::ShareGroups;
use crate::{
    authorizer::refusal,
    groups::{Term, share_groups},
    topics::is_topic_name,
};

const DESCRIBE: &str = "DescribeShareGroupOffsets";
const ALTER: &str = "AlterShareGroupOffsets";
const DELETE: &str = "DeleteShareGroupOffsets";

/// How many partitions' leaders one request calls at a time.
const CALLS_MAX: usize = 16;

/// A share group's progress in a partition.
#[derive(Debug, Clone, Copy)]
pub struct ShareOffset {
    /// All records before it are done.
    pub start: u64,
    /// The number of records that are neither done nor parked.
    pub lag: u64,
}

/// The results for some partitions of a topic.
#[derive(Debug)]
pub struct ShareTopic<T> {
    /// The topic's name.
    pub name: String,
    /// Its id; nil if all its partitions have failed.
    pub id: Uuid,
    /// Each result with the index of its partition.
    pub partitions: Vec<(i32, Result<T, Error>)>,
}

impl ShareGroups {
    /// Returns the progress in these partitions, or in all of the group's that the caller may see. It is `None` where
    /// the group has not begun.
    #[boxed]
    pub async fn describe_share_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        topics: Option<Vec<(String, Vec<i32>)>>,
    ) -> Result<Vec<ShareTopic<Option<ShareOffset>>>, ResponseError> {
        let (qualified, term) = self.coordinators.enter(context, DESCRIBE, Action::Describe, group).await?;
        self.catalog.require_caught_up().await?;
        let topics = match (topics, share_groups::topics(&term, &qualified)) {
            (Some(topics), _) => topics,
            (None, Err(ResponseError::GroupIdNotFound)) => Vec::new(),
            (None, all) => self.visible_partitions(context, all?),
        };
        let mut described = Vec::new();
        for (name, indexes) in topics {
            let allowed = self.allow_name(context, DESCRIBE, Action::Describe, &name).await;
            let indexes = Vec::from_iter(BTreeSet::from_iter(indexes));
            let mut partitions = Vec::new();
            match unless_absent(allowed) {
                Ok(Some(())) => {
                    for some in indexes.chunks(CALLS_MAX) {
                        let found = future::join_all(
                            some.iter().map(|index| self.share_offset(context, group, &name, *index)),
                        );
                        partitions.extend(some.iter().copied().zip(found.await));
                    }
                }
                Ok(None) => partitions.extend(indexes.into_iter().map(|index| (index, Ok(None)))),
                Err(error) => partitions = refused(indexes, error),
            }
            described.push(self.share_topic(context, name, partitions));
        }
        Ok(described)
    }

    /// Moves a group without members or consumers to these offsets, and creates it if need be.
    #[boxed]
    pub async fn alter_share_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        topics: Vec<(String, Vec<(i32, i64)>)>,
    ) -> Result<Vec<ShareTopic<()>>, ResponseError> {
        let (qualified, term) = self.coordinators.enter(context, ALTER, Action::Consume, group).await?;
        self.catalog.require_caught_up().await?;
        if self.catalog.feature_level() < FeatureLevel::SHARE_GROUPS {
            return Err(ResponseError::UnsupportedVersion);
        }
        let mut named = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (name, offsets) in topics {
            named.entry(name).or_default().extend(offsets);
        }
        let (mut checked, mut added, mut queues) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (name, offsets) in named {
            let allowed = self.allow_change(context, ALTER, group, &name).await;
            if allowed.is_ok() {
                added.push(name.clone());
                queues
                    .extend(offsets.keys().filter_map(|index| self.partition_queue(context, &name, *index)));
            }
            checked.push((name, allowed, Vec::from_iter(offsets)));
        }
        self.refuse_if_consumed(queues, group).await?;
        share_groups::change_topics(&term, &qualified, &added, &[]).await?;
        let mut altered = Vec::new();
        for (name, allowed, offsets) in checked {
            let mut partitions = Vec::new();
            if let Err(error) = allowed {
                partitions = refused(offsets.into_iter().map(|(index, _)| index), error);
            } else {
                for some in offsets.chunks(CALLS_MAX) {
                    let moved = future::join_all(
                        some.iter().map(|to| self.move_native_group(context, group, &name, *to)),
                    );
                    partitions.extend(some.iter().map(|(index, _)| *index).zip(moved.await));
                }
            }
            altered.push(self.share_topic(context, name, partitions));
        }
        Ok(altered)
    }

    /// Deletes the native groups of a group without members or consumers in these topics, and returns the topics' ids.
    #[boxed]
    pub async fn delete_share_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        topics: &[&str],
    ) -> Result<Vec<Result<Uuid, Error>>, ResponseError> {
        let (qualified, term) = self.coordinators.enter(context, DELETE, Action::Delete, group).await?;
        self.catalog.require_caught_up().await?;
        let known = share_groups::topics_of_empty(&term, &qualified)?;
        let named = known.iter().filter(|known| topics.contains(&known.as_str()));
        let queues = named.flat_map(|topic| self.queues_of_topic(&qualified, topic)).collect();
        self.refuse_if_consumed(queues, group).await?;
        let (mut results, mut removed) = (Vec::new(), Vec::new());
        for &topic in topics {
            // Elsewhere, a native group of this name belongs to other clients.
            let deleted = match known.iter().any(|known| known == topic) {
                true => self.delete_in_topic(context, DELETE, group, topic).await,
                false => {
                    let allowed = self.allow_name(context, DELETE, Action::Consume, topic).await;
                    allowed.and_then(|()| Err(errors::group_not_found(topic, group)))
                }
            };
            removed.extend(deleted.is_ok().then(|| topic.to_owned()));
            results.push(deleted.map(|()| self.id_of_topic(context, topic)));
        }
        share_groups::change_topics(&term, &qualified, &[], &removed).await.map(|()| results)
    }

    /// Deletes the native groups of a share group that is being deleted, unless it has members or consumers.
    pub(crate) async fn delete_native_groups(
        &self,
        context: &RequestContext,
        term: &Term,
        qualified: &str,
        group: &str,
    ) -> Result<(), ResponseError> {
        let topics = share_groups::topics_of_empty(term, qualified)?;
        self.catalog.require_caught_up().await?;
        let queues = topics.iter().flat_map(|topic| self.queues_of_topic(qualified, topic)).collect();
        self.refuse_if_consumed(queues, group).await?;
        for topic in topics {
            let deleted = self.delete_in_topic(context, "DeleteGroups", group, &topic).await;
            deleted.map_err(|error| refusal(&error, ResponseError::TopicAuthorizationFailed))?;
        }
        Ok(())
    }

    /// Refuses a change while a native group has consumers, of any protocol, in one of these queues.
    async fn refuse_if_consumed(&self, queues: BTreeSet<String>, group: &str) -> Result<(), ResponseError> {
        match self.has_native_group(&Vec::from_iter(queues), group, 1).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(ResponseError::NonEmptyGroup),
            Err(_) => Err(ResponseError::CoordinatorLoadInProgress),
        }
    }

    #[boxed]
    async fn delete_in_topic(
        &self,
        context: &RequestContext,
        call: &'static str,
        group: &str,
        topic: &str,
    ) -> Result<(), Error> {
        if unless_absent(self.allow_change(context, call, group, topic).await)?.is_none() {
            return Ok(());
        }
        let (admin, request) =
            (self.native_groups(), DeleteGroupRequest { queue: topic.to_owned(), group: group.to_owned() });
        unless_absent(
            self.guard.unary(context, call, request, |request| admin.delete(context, request)).await,
        )
        .map(drop)
    }

    #[boxed]
    async fn share_offset(
        &self,
        context: &RequestContext,
        group: &str,
        topic: &str,
        index: i32,
    ) -> Result<Option<ShareOffset>, Error> {
        let Some(queue) = self.partition_queue(context, topic, index) else { return Ok(None) };
        let (admin, request) = (self.native_groups(), GetGroupRequest { queue, group: group.to_owned() });
        let found =
            admin.get(context, request).await.map_err(|error| localize_error(error, &context.namespace));
        let group = unless_absent(found)?.and_then(|found| found.group);
        Ok(group.map(|group| ShareOffset { start: group.acked_floor, lag: group.unacked_messages }))
    }

    #[boxed]
    async fn move_native_group(
        &self,
        context: &RequestContext,
        group: &str,
        topic: &str,
        to: (i32, i64),
    ) -> Result<(), Error> {
        let queue = self.partition_queue(context, topic, to.0).ok_or_else(unknown)?;
        let queue = names::local(&queue).to_owned();
        let offset =
            to.1.try_into().map_err(|_| errors::invalid_setting("the offset is negative; give 0 or more"))?;
        let position = Some(Position { position: Some(position::Position::Offset(offset)) });
        let (admin, group) = (self.native_groups(), group.to_owned());
        let seek = SeekGroupRequest { queue: queue.clone(), group: group.clone(), position };
        let create = CreateGroupRequest { queue, group, position, ..CreateGroupRequest::default() };
        if !self.guard.unary(context, ALTER, create, |create| admin.create(context, create)).await?.created {
            self.guard.unary(context, ALTER, seek, |seek| admin.seek(context, seek)).await?;
        }
        Ok(())
    }

    /// Allows creating, moving or deleting the native group in a topic.
    #[boxed]
    async fn allow_change(
        &self,
        context: &RequestContext,
        call: &'static str,
        group: &str,
        topic: &str,
    ) -> Result<(), Error> {
        self.allow_name(context, call, Action::Consume, topic).await?;
        let first =
            self.catalog.with_topics(context, |topics| topics.partition(topic, 0)).ok_or_else(unknown)?;
        self.allow_native_group(context, call, (&first, group), false).await.map(drop)
    }

    /// Checks a topic's name first, so that no refusal quotes a long one.
    async fn allow_name(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        topic: &str,
    ) -> Result<(), Error> {
        if is_topic_name(topic) {
            self.authorizer.allow(context, call, action, topic).await
        } else {
            Err(unknown())
        }
    }

    /// Returns the qualified name of a partition's queue.
    fn partition_queue(&self, context: &RequestContext, topic: &str, index: i32) -> Option<String> {
        Some(
            self.catalog.with_topics(context, |topics| topics.partition(topic, index.try_into().ok()?))?.name,
        )
    }

    fn visible_partitions(&self, context: &RequestContext, topics: Vec<String>) -> Vec<(String, Vec<i32>)> {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let visible =
            topics.into_iter().filter(|name| rights.may(Action::Describe, &context.namespace, name));
        let found =
            visible.filter_map(|name| self.catalog.with_topics(context, |topics| topics.by_name(&name)));
        found.map(|topic| (topic.name, (0..topic.partitions.cast_signed()).collect())).collect()
    }

    fn share_topic<T>(
        &self,
        context: &RequestContext,
        name: String,
        partitions: Vec<(i32, Result<T, Error>)>,
    ) -> ShareTopic<T> {
        let is_shown = partitions.iter().any(|(_, result)| result.is_ok());
        ShareTopic {
            id: if is_shown { self.id_of_topic(context, &name) } else { Uuid::nil() },
            name,
            partitions,
        }
    }

    fn id_of_topic(&self, context: &RequestContext, name: &str) -> Uuid {
        self.catalog.with_topics(context, |topics| topics.by_name(name)).map_or(Uuid::nil(), |topic| topic.id)
    }
}

/// Refuses the partitions of a topic. Only the first says why, so that the answer is not much larger than the request.
fn refused<T>(indexes: impl IntoIterator<Item = i32>, error: Error) -> Vec<(i32, Result<T, Error>)> {
    let brief = error.clone().with_message("as for the first partition".to_owned());
    indexes.into_iter().zip([error].into_iter().chain(std::iter::repeat(brief)).map(Err)).collect()
}

fn unknown() -> Error {
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, "there is no such topic or partition")
}

pub(super) fn unless_absent<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if matches!(error.reason_code(), Some(Reason::QueueNotFound | Reason::GroupNotFound)) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}
