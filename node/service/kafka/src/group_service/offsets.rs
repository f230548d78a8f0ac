//! Commits, reads and deletes the offsets of groups. They are kept by queue id, so a new topic never inherits any.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_coordinator::{Committer, Coordinator};
use skein_kafka::ResponseError;
use skein_node_core::broker::{CommittedOffset, Coordination, Ticket};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext,
    guard::{Action, DeleteOffsets, Rights},
    resolver::Resolver,
};
use skein_proto::{
    ids::{QueueId, ShardId},
    names,
};

use super::GroupService;
use crate::{
    groups::{Term, size_of_offset},
    topics::TopicPartition,
    transactions::TransactionalProducer,
};

/// Kafka's default of `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4_096;

/// The most bytes of one commit, which is one command: 16,384 offsets without metadata.
const COMMIT_BYTES_MAX: usize = 1 << 20;

/// The first version of TxnOffsetCommit that needs no AddOffsetsToTxn before it.
const ENLISTS_SINCE: i16 = 5;

/// The version of OffsetCommit that members of both protocols may send.
const ANY_MEMBER_VERSION: i16 = 9;

type Verdict = Result<(), ResponseError>;

/// One offset of a commit.
pub struct OffsetToCommit<'a> {
    /// The topic name and partition index.
    pub partition: TopicPartition<'a>,
    /// The offset at which the group will resume.
    pub offset: i64,
    /// The leader epoch of the last consumed record; -1 if unknown.
    pub leader_epoch: i32,
    /// The client's metadata, stored with the offset.
    pub metadata: &'a str,
}

/// Asks for the offsets of one group.
pub struct GroupQuery<'a> {
    /// The group id.
    pub group: &'a str,
    /// The caller's member id; `None` if it gave none.
    pub member_id: Option<&'a str>,
    /// The caller's member epoch; -1 if it gave none.
    pub member_epoch: i32,
    /// `None`: all for which the group has an offset.
    pub partitions: Option<Vec<TopicPartition<'a>>>,
}

/// A partition's committed offset. Without one, the numbers are -1.
pub struct FetchedOffset {
    /// The name of the topic.
    pub topic: Arc<str>,
    /// The partition index.
    pub partition: i32,
    /// The committed offset; -1 if there is none.
    pub offset: i64,
    /// The leader epoch committed with the offset; -1 if there is none.
    pub leader_epoch: i32,
    /// The metadata committed with the offset; empty if there is none.
    pub metadata: String,
    /// The error for this partition; `None` on success.
    pub error: Option<ResponseError>,
}

impl GroupService {
    /// Commits offsets, in the transaction of `producer` if there is one. Returns how each has fared.
    #[boxed]
    pub async fn commit_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        committer: &Committer<'_>,
        producer: Option<TransactionalProducer<'_>>,
        offsets: &[OffsetToCommit<'_>],
    ) -> Result<Vec<Verdict>, ResponseError> {
        let call = if producer.is_some() { "TxnOffsetCommit" } else { "OffsetCommit" };
        let (group, term) = self.coordinators.enter(context, call, Action::Consume, group).await?;
        let ticket = match producer {
            Some(producer) => Some(self.offsets_ticket(context, producer, &group, committer.version).await?),
            None => None,
        };
        let partitions: Vec<_> = offsets.iter().map(|offset| offset.partition).collect();
        let mut queues = self.authorizer.allowed_queues(context, call, Action::Consume, &partitions).await?;
        let mut accepted = Vec::new();
        for (queue, &OffsetToCommit { offset, leader_epoch, metadata, .. }) in queues.iter_mut().zip(offsets)
        {
            match *queue {
                Ok(_) if metadata.len() > METADATA_BYTES_MAX => {
                    *queue = Err(ResponseError::OffsetMetadataTooLarge);
                }
                Ok((_, queue)) => {
                    let metadata = (!metadata.is_empty()).then(|| metadata.to_owned());
                    accepted.push((queue, CommittedOffset { offset, leader_epoch, metadata, at_ms: 0 }));
                }
                Err(_) => {}
            }
        }
        let is_outsider = producer.is_none() && committer.generation_or_epoch < 0;
        let verdict = if accepted.is_empty() {
            Ok(())
        } else if is_outsider && self.may_be_reset(context, &term, &group, &accepted) {
            let moved = offsets.iter().zip(&queues).filter(|(_, queue)| queue.is_ok());
            let moved = by_topic(moved.map(|(to, _)| (to.partition.0, (to.partition.1, to.offset))));
            let change = format!("group: {:?}, partitions_and_offsets: {moved:?}", names::local(&group));
            Box::pin(self.audit_reset(context, change, commit(&term, &group, committer, ticket, accepted)))
                .await
        } else {
            commit(&term, &group, committer, ticket, accepted).await
        };
        Ok(queues.into_iter().map(|queue| queue.and(verdict)).collect())
    }

    /// Returns offsets with every commit that was answered before the call, by any coordinator. With
    /// `requires_stable`, it refuses those that an unresolved transaction may replace.
    #[boxed]
    pub async fn fetch_offsets(
        &self,
        context: &RequestContext,
        queries: &[GroupQuery<'_>],
        requires_stable: bool,
    ) -> Vec<Result<Vec<FetchedOffset>, ResponseError>> {
        // A topic may have been replaced. If the catalog stays behind, `read_offsets` sees whether that matters.
        self.catalog.catch_up().await;
        let (mut confirmed, mut answers) = (BTreeMap::new(), Vec::new());
        for query in queries {
            let fetched =
                Box::pin(self.fetch_of_group(context, query, requires_stable, &mut confirmed)).await;
            answers.push(match fetched {
                Ok(offsets) => Box::pin(self.rewind_lost(context, offsets)).await,
                Err(error) => Err(error),
            });
        }
        answers
    }

    /// Deletes offsets of topics that no member subscribes to, and returns how each has fared.
    #[boxed]
    pub async fn delete_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        partitions: &[TopicPartition<'_>],
    ) -> Result<Vec<Verdict>, ResponseError> {
        let topics = by_topic(partitions.iter().copied());
        let request = DeleteOffsets { group: group.to_owned(), topics: format!("{topics:?}") };
        let serve = |request: DeleteOffsets| async move {
            Box::pin(self.remove_offsets(context, &request.group, partitions)).await
        };
        Box::pin(self.authorizer.change_group(context, "OffsetDelete", request, serve)).await
    }

    /// Tells a tool's reset from the commits of a consumer that assigns itself partitions, which would flood the audit
    /// log: that one moves forward, again and again.
    fn may_be_reset(
        &self,
        context: &RequestContext,
        term: &Term,
        group: &str,
        offsets: &[(QueueId, CommittedOffset)],
    ) -> bool {
        let moves = term.stored(group, |stored| {
            let (mut has_moved, mut has_gone_back) = (false, false);
            for (queue, new) in offsets {
                let before = stored.offsets().get(queue).map(|before| before.offset);
                has_moved |= before != Some(new.offset);
                has_gone_back |= before > Some(new.offset);
            }
            (has_moved, has_gone_back)
        });
        let (has_moved, has_gone_back) = moves.unwrap_or((true, false));
        has_gone_back || has_moved && self.guard.audit().admits_commit(context, group)
    }

    async fn audit_reset(
        &self,
        context: &RequestContext,
        change: String,
        committing: impl Future<Output = Verdict>,
    ) -> Verdict {
        let mut verdict = Ok(());
        let noting = async {
            verdict = committing.await;
            verdict.map_err(|error| {
                Error::without_reason(ErrorKind::Aborted, error.to_string()).with_unknown_effect()
            })
        };
        let _ = self.guard.audited(context, "OffsetCommit", change, noting).await;
        verdict
    }

    async fn offsets_ticket(
        &self,
        context: &RequestContext,
        producer: TransactionalProducer<'_>,
        group: &str,
        version: i16,
    ) -> Result<Ticket, ResponseError> {
        let name = self
            .transactions
            .allow_transactional(context, "TxnOffsetCommit", Action::Publish, producer.name)
            .await?;
        let (scope, enlists) = (self.transactions.scope_of_group(group), version >= ENLISTS_SINCE);
        match self.transactions.ticket_from_home(context, &name, producer.instance()?, scope, enlists).await {
            // Not all clients expect this error from a group's coordinator.
            Err(ResponseError::ConcurrentTransactions) => Err(ResponseError::CoordinatorLoadInProgress),
            other => other,
        }
    }

    async fn remove_offsets(
        &self,
        context: &RequestContext,
        group: &str,
        partitions: &[TopicPartition<'_>],
    ) -> Result<Vec<Verdict>, ResponseError> {
        let term = self.coordinators.serving(self.coordinators.shard_of_group(group)).await?;
        let mut queues =
            self.authorizer.allowed_queues(context, "OffsetDelete", Action::Consume, partitions).await?;
        let receipt = term.with(|groups| {
            groups.pending.admit()?;
            let subscribed = groups.coordinator.subscribed_topics(group)?;
            for (queue, (topic, _)) in queues.iter_mut().zip(partitions) {
                if queue.is_ok() && subscribed.contains(topic) {
                    *queue = Err(ResponseError::GroupSubscribedToTopic);
                }
            }
            let queues =
                queues.iter().flatten().map(|(_, id)| *id).collect::<BTreeSet<_>>().into_iter().collect();
            Ok(groups.pending.push(group, Coordination::DeleteOffsets { group: group.to_owned(), queues }))
        })?;
        receipt.replicated().await?;
        Ok(queues.into_iter().map(|queue| queue.map(drop)).collect())
    }

    /// `confirmed` says for each shard whether a quorum has confirmed its leader since the request arrived.
    async fn fetch_of_group(
        &self,
        context: &RequestContext,
        query: &GroupQuery<'_>,
        requires_stable: bool,
        confirmed: &mut BTreeMap<ShardId, bool>,
    ) -> Result<Vec<FetchedOffset>, ResponseError> {
        let (group, term) =
            self.coordinators.enter(context, "OffsetFetch", Action::Describe, query.group).await?;
        let leads = match confirmed.get(&term.raft.shard()).copied() {
            Some(leads) => leads,
            None => term.raft.confirm_leadership().await,
        };
        confirmed.insert(term.raft.shard(), leads);
        if !leads {
            return Err(ResponseError::NotCoordinator);
        }
        term.with(|groups| groups.coordinator.check_fetch(&group, query.member_id, query.member_epoch))?;
        // The client may have heard from another node that the restore has finished.
        if self.has_staged_offsets(&term, &group) && !Resolver::new(&self.handles).catch_up_catalog().await {
            return Err(ResponseError::CoordinatorLoadInProgress);
        }
        // Read before the offsets, or a transaction that is resolved in between would be missing from both.
        let unstable = match requires_stable {
            true => term.raft.replica().with_messages(|shard| shard.participant().unstable_offsets(&group)),
            false => BTreeSet::new(),
        };
        let Some(partitions) = &query.partitions else {
            return Ok(self.all_offsets(context, &self.read_offsets(&term, &group)?, &unstable));
        };
        let allowed = self.authorizer.allow_each(context, "OffsetFetch", Action::Describe, partitions).await;
        let offsets = self.read_offsets(&term, &group)?;
        let mut topic: Arc<str> = Arc::default();
        let fetched = partitions.iter().zip(self.catalog.queues_of(context, partitions)).map(
            |((name, partition), queue)| {
                if *topic != **name {
                    topic = Arc::from(*name);
                }
                let error = allowed.get(name).and_then(|verdict| verdict.err());
                let error = error.or_else(|| refusal_if_unstable(&unstable, queue?.1));
                let offset = queue.and_then(|(_, queue)| offsets.get(&queue));
                FetchedOffset::new(Arc::clone(&topic), *partition, offset, error)
            },
        );
        Ok(fetched.collect())
    }

    /// Whether a group has offsets in a queue that is being restored, as far as this node knows.
    fn has_staged_offsets(&self, term: &Term, group: &str) -> bool {
        let catalog = self.handles.groups.catalog().replica();
        let staged: Vec<_> = catalog.with_catalog(|catalog| catalog.reserved_queues().collect());
        !staged.is_empty()
            && term.stored(group, |stored| staged.iter().any(|queue| stored.offsets().contains_key(queue)))
                == Some(true)
    }

    /// Refuses during a restore, and while this node's catalog lacks a queue: "none" would reset a consumer.
    fn read_offsets(
        &self,
        term: &Term,
        group: &str,
    ) -> Result<BTreeMap<QueueId, CommittedOffset>, ResponseError> {
        let catalog = self.handles.groups.catalog().replica();
        if catalog.with_catalog(|catalog| catalog.is_restoring()) {
            return Err(ResponseError::CoordinatorLoadInProgress);
        }
        let offsets = term.stored(group, |stored| stored.offsets().clone()).unwrap_or_default();
        let next_queue = catalog.with_catalog(|catalog| catalog.next_queue());
        match offsets.last_key_value() {
            Some((newest, _)) if *newest >= next_queue => Err(ResponseError::CoordinatorLoadInProgress),
            _ => Ok(offsets),
        }
    }

    /// Returns the offsets in the topics that the caller may see, by topic and partition.
    fn all_offsets(
        &self,
        context: &RequestContext,
        offsets: &BTreeMap<QueueId, CommittedOffset>,
        unstable: &BTreeSet<QueueId>,
    ) -> Vec<FetchedOffset> {
        let mut fetched: Vec<_> = self.catalog.with_topics(context, |topics| {
            let fetched = offsets.iter().filter_map(|(queue, offset)| {
                let (topic, partition) = topics.topic_partition_of(*queue)?;
                let error = refusal_if_unstable(unstable, *queue);
                Some(FetchedOffset::new(topic.into(), i32::try_from(partition).ok()?, Some(offset), error))
            });
            fetched.collect()
        });
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        fetched.retain(|offset| rights.may(Action::Describe, &context.namespace, &offset.topic));
        fetched.sort_by(|left, right| (&left.topic, left.partition).cmp(&(&right.topic, right.partition)));
        fetched
    }
}

impl FetchedOffset {
    fn new(
        topic: Arc<str>,
        partition: i32,
        committed: Option<&CommittedOffset>,
        error: Option<ResponseError>,
    ) -> Self {
        let committed = committed.filter(|_| error.is_none());
        Self {
            topic,
            partition,
            offset: committed.map_or(-1, |committed| committed.offset),
            leader_epoch: committed.map_or(-1, |committed| committed.leader_epoch),
            metadata: committed.and_then(|committed| committed.metadata.clone()).unwrap_or_default(),
            error,
        }
    }
}

fn by_topic<'a, T>(items: impl Iterator<Item = (&'a str, T)>) -> BTreeMap<&'a str, Vec<T>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (topic, item) in items {
        topics.entry(topic).or_default().push(item);
    }
    topics
}

fn refusal_if_unstable(unstable: &BTreeSet<QueueId>, queue: QueueId) -> Option<ResponseError> {
    unstable.contains(&queue).then_some(ResponseError::UnstableOffsetCommit)
}

/// Checks the member for which a producer commits (KIP-447). Older producers name none.
fn check_transactional(
    coordinator: &mut Coordinator,
    group: &str,
    committer: &Committer<'_>,
    now_ms: u64,
) -> Verdict {
    if committer.generation_or_epoch < 0 && committer.member_id.is_empty() && committer.instance_id.is_none()
    {
        return Ok(());
    }
    match coordinator.check_commit(group, &Committer { version: ANY_MEMBER_VERSION, ..*committer }, now_ms) {
        // The member and its generation are current. Only the assignment is outstanding.
        Err(ResponseError::RebalanceInProgress) => Ok(()),
        // These would be fatal to Java's producer.
        Err(ResponseError::StaleMemberEpoch | ResponseError::GroupIdNotFound) => {
            Err(ResponseError::IllegalGeneration)
        }
        verdict => verdict,
    }
}

/// Checks the member and queues the commit in one step, so that it is in the log before any later generation.
async fn commit(
    term: &Term,
    group: &str,
    committer: &Committer<'_>,
    ticket: Option<Ticket>,
    offsets: Vec<(QueueId, CommittedOffset)>,
) -> Verdict {
    if offsets.iter().map(|(_, offset)| size_of_offset(offset)).sum::<usize>() > COMMIT_BYTES_MAX {
        return Err(ResponseError::InvalidCommitOffsetSize);
    }
    let receipt = term.with(|groups| {
        groups.pending.admit()?;
        match ticket {
            Some(_) => check_transactional(&mut groups.coordinator, group, committer, term.now_ms())?,
            None => groups.coordinator.check_commit(group, committer, term.now_ms())?,
        }
        groups.coordinator.keep(group)?;
        Ok(groups.pending.push_in(ticket, group, Coordination::Commit { group: group.to_owned(), offsets }))
    })?;
    receipt.replicated().await.map_err(|error| match error {
        ResponseError::GroupMaxSizeReached => ResponseError::InvalidCommitOffsetSize,
        other => other,
    })
}
