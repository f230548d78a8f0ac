//! Creating, changing, listing and deleting queues.

use std::time::Duration;

use futures::future;
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, QueueId},
    node::{
        CreateQueueRequest, CreateQueueResponse, DeleteQueueRequest, DeleteQueueResponse, GetQueueRequest,
        GetQueueResponse, ListQueuesRequest, ListQueuesResponse, PurgeQueueRequest, PurgeQueueResponse,
        Queue as QueueInfo, QueueCounts, Reason, UpdateQueueRequest, UpdateQueueResponse,
    },
    partitions,
};
use tonic::{Code, Status};

use super::{
    Api, fit, groups,
    names::{self, Destination, QueueRef},
    settings, status,
};
use crate::{
    broker::{self, CatalogCommand, CatalogOutcome, Command, Outcome, Settings},
    dispatch::GroupKey,
    raft::{CommandOutcome, Proposed},
    shard::GroupCounts,
};

/// How often a change of settings is attempted while other callers change the same queue.
const UPDATES_MAX: u32 = 8;

/// The most queues in one page of a list.
const PAGE_MAX: u32 = 1_000;

/// How long creating or changing a queue waits for its shard to open it: longer than an election takes after a node has
/// died, and shorter than clients wait for a node's answer (3.3 s in `skein-client`, 1.6 s in `skein`), so that they
/// learn what is wrong.
const OPEN_WAIT_MAX: Duration = Duration::from_millis(1_300);

impl Api {
    /// Creates a queue. This node leads the catalog.
    pub(super) async fn create_queue(
        &self,
        request: CreateQueueRequest,
    ) -> Result<CreateQueueResponse, Status> {
        names::check_queue_name(&request.name)?;
        let given = request.settings.unwrap_or_default();
        let names_parking = given.park_ms != 0 || given.drop_exhausted;
        let mut settings = settings::check(&request.name, given)?;
        if let Some(existing) = self.known_parts(&request.name).first().filter(|_| !names_parking) {
            // Clients that know nothing of parking declare their queues at each start, whatever an operator has set.
            settings.park_ms = existing.settings.park_ms;
            settings.drop_exhausted = existing.settings.drop_exhausted;
        }
        let colocated_with = request.colocated_with;
        if !colocated_with.is_empty() && settings.partitions > 0 {
            let message = "colocated_with and partitions do not go together: partitions are in different shards; leave \
                           one of them out";
            return Err(status::invalid_setting(message));
        }
        let command = CatalogCommand::CreateQueue {
            name: request.name.clone(),
            settings: settings.clone(),
            shard_count: self.shard_count,
            colocated_with: Some(colocated_with.clone()).filter(|other| !other.is_empty()),
        };
        let created = match self.propose_to_catalog(&command).await? {
            CatalogOutcome::Created { .. } => true,
            CatalogOutcome::Exists { shard, .. } => {
                let other = self.known_queue(&colocated_with);
                if let Some(other) = other.filter(|other| other.shard != shard) {
                    return Err(status::exists_elsewhere(&request.name, shard, &other.name, other.shard));
                }
                false
            }
            CatalogOutcome::NotFound => {
                return Err(match self.known_partitions(&colocated_with) {
                    Some(partitions) => status::is_partitioned(&colocated_with, partitions),
                    None => status::queue_not_found(&colocated_with),
                });
            }
            outcome => return Err(self.refused_by_catalog(&outcome, &request.name, &settings)),
        };
        Ok(CreateQueueResponse { queue: Some(self.wait_all_open(&request.name).await?), created })
    }

    /// Changes a queue's settings. This node leads the catalog.
    pub(super) async fn update_queue(
        &self,
        request: UpdateQueueRequest,
    ) -> Result<UpdateQueueResponse, Status> {
        names::check_queue_name(&request.name)?;
        let name = request.name;
        let given = request.settings.unwrap_or_default();
        for _ in 0..UPDATES_MAX {
            let expected = match self.known_parts(&name).into_iter().next() {
                Some(first) => first.settings,
                None => return Err(status::queue_not_found(&name)),
            };
            let merged = settings::merge(settings::to_wire(&expected), &given, &request.update_fields)?;
            let settings = settings::check(&name, merged)?;
            let command = CatalogCommand::UpdateQueue {
                name: name.clone(),
                expected: Settings::clone(&expected),
                settings: settings.clone(),
                shard_count: self.shard_count,
            };
            match self.propose_to_catalog(&command).await? {
                CatalogOutcome::Updated { .. } => {
                    return Ok(UpdateQueueResponse { queue: Some(self.wait_all_open(&name).await?) });
                }
                // Another caller changed them meanwhile. Its changes must stay, except to the settings that this call
                // names.
                CatalogOutcome::NotAsExpected => {}
                CatalogOutcome::NotFound => return Err(status::queue_not_found(&name)),
                outcome => return Err(self.refused_by_catalog(&outcome, &name, &settings)),
            }
        }
        let message =
            format!("others keep changing the settings of queue {name:?}; nothing was changed, try again");
        Err(status::status(Code::Aborted, Reason::Busy, message))
    }

    /// Deletes a queue. This node leads the catalog.
    pub(super) async fn delete_queue(
        &self,
        request: DeleteQueueRequest,
    ) -> Result<DeleteQueueResponse, Status> {
        names::check_queue_name(&request.name)?;
        let queue = (request.queue_id != 0).then(|| QueueId::new(request.queue_id));
        let catalog = self.groups.catalog().replica();
        let was_bound = catalog.with_catalog(|catalog| catalog.is_bound(&request.name));
        let parts = self.known_parts(&request.name);
        let command = CatalogCommand::DeleteQueue { name: request.name.clone(), queue };
        match self.propose_to_catalog(&command).await? {
            CatalogOutcome::Deleted { .. } => {
                if was_bound {
                    self.tell_others().await;
                }
                // A queue of the same name may be created next, in another shard. Until this one is closed, publishers
                // that have not heard of that would still publish here.
                let closed = future::join_all(parts.iter().map(|part| self.wait_closed(part)));
                tokio::time::timeout(OPEN_WAIT_MAX, closed).await.map_err(|_| still_open(&request.name))?;
                Ok(DeleteQueueResponse {})
            }
            CatalogOutcome::NotFound => Err(match self.known_destination(&request.name) {
                Some(Destination::Topic) => status::is_a_topic(&request.name),
                _ => status::no_queue_to_delete(&request.name),
            }),
            CatalogOutcome::IsPartition { of } => Err(status::is_a_partition(&request.name, &of)),
            CatalogOutcome::InUseByTopic { by } => {
                let name = request.name;
                let message = format!(
                    "queue {name:?} is the alternate queue of topic {by:?}; take it away there first \
                     (skein topic update {by} --no-alternate), or delete that topic"
                );
                Err(status::status(Code::FailedPrecondition, Reason::QueueInUse, message))
            }
            CatalogOutcome::InUse { by } => {
                let name = request.name;
                let message = format!(
                    "queue {name:?} is the dead-letter queue of {by:?}; take it away there first \
                    (skein queue update {by} --clear dead-letter-queue), or delete that one"
                );
                Err(status::status(Code::FailedPrecondition, Reason::QueueInUse, message))
            }
            outcome => unreachable!("deleting a queue came out as {outcome:?}"),
        }
    }

    /// Describes a queue whose shard this node leads.
    pub(super) async fn get_queue(
        &self,
        queue: &QueueRef,
        _: GetQueueRequest,
    ) -> Result<GetQueueResponse, Status> {
        // Once a majority has confirmed that this node leads, its state has everything that was confirmed before.
        self.delivery(queue.shard).await?;
        let mut described = self.describe(queue).await;
        fit::queue(&mut described);
        Ok(GetQueueResponse { queue: Some(described) })
    }

    /// Lists queues with what this node knows of them. Unless another node forwarded the call, also asks other nodes
    /// for the counts that this one lacks.
    pub(super) async fn list_queues(
        &self,
        request: &ListQueuesRequest,
        forwarded: bool,
    ) -> ListQueuesResponse {
        let mut response = self.list_queues_locally(request);
        if !forwarded {
            self.add_counts(request, &mut response).await;
            response.more |= fit::page(&mut response.queues);
        }
        response
    }

    fn list_queues_locally(&self, request: &ListQueuesRequest) -> ListQueuesResponse {
        let asked = if request.page_size == 0 { PAGE_MAX } else { request.page_size.min(PAGE_MAX) };
        let mut page: Vec<QueueRef> = self.groups.catalog().replica().with_catalog(|catalog| {
            catalog
                .queues_after(&request.after)
                .filter(|(name, _)| name.starts_with(&request.prefix))
                .take(asked as usize + 1)
                .map(|(name, queue)| QueueRef::new(name, queue))
                .collect()
        });
        let more = page.len() > asked as usize;
        page.truncate(asked as usize);
        let mut queues: Vec<_> = page.iter().map(|queue| self.describe_locally(queue)).collect();
        queues.iter_mut().for_each(fit::queue);
        let is_cut = fit::page(&mut queues);
        ListQueuesResponse { queues, more: more || is_cut }
    }

    /// Deletes the messages of a queue whose shard this node leads.
    pub(super) async fn purge_queue(
        &self,
        queue: &QueueRef,
        _: PurgeQueueRequest,
    ) -> Result<PurgeQueueResponse, Status> {
        self.ensure_open(queue).await?;
        match self.propose(queue, Command::PurgeQueue { queue: queue.id }).await? {
            Outcome::Purged { messages } => Ok(PurgeQueueResponse { purged_messages: messages }),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Describes a queue, with the counts that only the leader knows.
    pub(super) async fn describe(&self, queue: &QueueRef) -> QueueInfo {
        let mut described = self.describe_locally(queue);
        let delivery = self.shards.get(queue.shard).and_then(|server| server.delivery().borrow().clone());
        if let (Some(delivery), Some(counts)) = (delivery, &mut described.counts) {
            for group in &mut counts.groups {
                if let Ok(id) = self.find_group(queue, &group.name) {
                    let GroupCounts { leased_messages, delayed_messages, consumers, .. } =
                        delivery.counts(GroupKey { queue: queue.id, group: id }).await;
                    group.leased_messages = leased_messages;
                    group.delayed_messages = delayed_messages;
                    group.consumers = consumers;
                }
            }
        }
        described
    }

    /// Describes a queue as this node knows it: without counts if its shard is elsewhere.
    pub(super) fn describe_locally(&self, queue: &QueueRef) -> QueueInfo {
        let here = self.groups.get(queue.shard).filter(|group| group.is_here());
        let counts = here.map(|group| {
            group.replica().with_messages(|shard| shard.queue(queue.id).map(counts)).unwrap_or_default()
        });
        let mut settings = settings::to_wire(&queue.settings);
        if self.groups.catalog().feature_level() < FeatureLevel::SECOND {
            settings.park_ms = 0;
        }
        QueueInfo {
            name: queue.name.clone(),
            queue_id: queue.id.get(),
            shard_id: queue.shard.get(),
            settings: Some(settings),
            leader_node_id: self.leader_of(queue.shard).map_or(0, NodeId::get),
            counts,
        }
    }

    pub(super) async fn propose_to_catalog(
        &self,
        command: &CatalogCommand,
    ) -> Result<CatalogOutcome, Status> {
        let outcome = self.groups.catalog().propose(Proposed::catalog(command)).await;
        match outcome.map_err(status::from_propose)? {
            CommandOutcome::Catalog(outcome) => Ok(outcome),
            CommandOutcome::Shard(outcome) => unreachable!("the catalog answered {outcome:?}"),
        }
    }

    /// Returns the queue of this name, or its partitions; empty if there is none.
    fn known_parts(&self, name: &str) -> Vec<QueueRef> {
        let names = match self.known_partitions(name) {
            Some(count) => (0..count).map(|partition| partitions::name(name, partition)).collect(),
            None => vec![name.to_owned()],
        };
        names.iter().filter_map(|name| self.known_queue(name)).collect()
    }

    /// Waits until a queue and all its partitions are open with the settings in this node's catalog, and describes it.
    /// Fails if the queue has been deleted since.
    async fn wait_all_open(&self, name: &str) -> Result<QueueInfo, Status> {
        let parts = self.known_parts(name);
        future::try_join_all(parts.iter().map(|part| self.wait_open(part))).await?;
        let described = match &parts[..] {
            [queue] if queue.name == name => Some(self.describe_anywhere(queue).await),
            parts => {
                let described = future::join_all(parts.iter().map(|part| self.describe_anywhere(part))).await;
                super::partitions::describe(name, described.into_iter())
            }
        };
        let mut described = described.ok_or_else(|| status::queue_not_found(name))?;
        fit::queue(&mut described);
        Ok(described)
    }

    /// Waits until the queue is open with its settings.
    async fn wait_open(&self, queue: &QueueRef) -> Result<(), Status> {
        let opened = self.wait_open_anywhere(queue);
        tokio::time::timeout(OPEN_WAIT_MAX, opened).await.map_err(|_| {
            let message = format!(
                "queue {:?} is created or changed, but shard {} has no leader to hear of it, or one that is cut off \
                 from the catalog's; it hears of it by itself once there is one, or see which nodes lack each other \
                 (skein cluster status)",
                queue.name, queue.shard
            );
            status::status(Code::Unavailable, Reason::OutcomeUnknown, message)
        })
    }
}

impl Api {
    fn refused_by_catalog(&self, outcome: &CatalogOutcome, name: &str, asked: &Settings) -> Status {
        let dead_letter_queue = asked.dead_letter_queue.as_deref().unwrap_or_default();
        match outcome {
            CatalogOutcome::ExistsDifferent { settings: existing, .. } => status::status(
                Code::AlreadyExists,
                Reason::QueueExists,
                format!(
                    "queue {name:?} exists with other settings: {}; use those, or change them (skein queue update \
                     {name})",
                    settings::differences(existing, asked)
                ),
            ),
            CatalogOutcome::NameTaken => {
                let message = format!("{name:?} is the name of a topic; give the queue another one");
                status::status(Code::AlreadyExists, Reason::TopicExists, message)
            }
            CatalogOutcome::DeadLetterQueueNotFound if self.is_topic_here(dead_letter_queue) => {
                status::status(
                    Code::NotFound,
                    Reason::QueueNotFound,
                    format!(
                        "dead_letter_queue {dead_letter_queue:?} is a topic, and dead letters are kept in a queue; \
                         name one, such as one that is bound to it"
                    ),
                )
            }
            CatalogOutcome::DeadLetterQueueNotFound => status::status(
                Code::NotFound,
                Reason::QueueNotFound,
                format!("dead_letter_queue {dead_letter_queue:?} does not exist; create it first"),
            ),
            CatalogOutcome::IsPartition { of } => status::is_a_partition(name, of),
            CatalogOutcome::PartitionNameTaken { name: taken } => {
                let message = format!(
                    "{name:?} cannot have {} partitions: a queue or topic is called {taken:?}; delete that one, or \
                     have fewer",
                    asked.partitions
                );
                status::status(Code::AlreadyExists, Reason::QueueExists, message)
            }
            CatalogOutcome::PartitionsOnlyRise { partitions: 0 } => {
                let message = format!(
                    "queue {name:?} was created without partitions and cannot get any, since its publishers do not \
                     choose one by key; create another queue with partitions (1 is enough for it to grow later), \
                     and publish and consume there"
                );
                status::invalid_setting(message)
            }
            CatalogOutcome::PartitionsOnlyRise { partitions } => {
                let message = format!(
                    "queue {name:?} has {partitions} partitions, and can only have more; give at least as many"
                );
                status::invalid_setting(message)
            }
            CatalogOutcome::DeadLetterQueueCycle => status::invalid_setting(format!(
                "dead_letter_queue {dead_letter_queue:?} would send messages back to {name:?}; name one \
                that does not"
            )),
            outcome => unreachable!("creating or changing a queue came out as {outcome:?}"),
        }
    }
}

fn counts(queue: &broker::Queue) -> QueueCounts {
    QueueCounts {
        first_offset: queue.first_offset().get(),
        next_offset: queue.next_offset().get(),
        messages: queue.message_count(),
        bytes: queue.kept_bytes(),
        groups: queue.groups().map(|group| groups::describe(queue, group)).collect(),
    }
}

fn still_open(name: &str) -> Status {
    let message = format!(
        "queue {name:?} is deleted, but its shard has no leader to hear of it, or one that is cut off from the \
         catalog's: until it hears of it, do not create another queue of this name (skein cluster status tells more)"
    );
    status::status(Code::Unavailable, Reason::StillOpen, message)
}
