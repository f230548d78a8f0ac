//! Turns the requests that create, change and delete queues into commands of the catalog, and their outcomes into
//! answers. Calls and dry runs share this.

use skein_node_core::broker::{Catalog, CatalogCommand, CatalogOutcome, Settings};
use skein_node_service_base::{
    Error, ErrorKind, Principal, RequestContext, errors,
    kafka_config::{REMOTE_STORAGE, cluster::ClusterConfig, cold, effect},
    replicas, resolver, settings,
};
use skein_proto::{
    features::FeatureLevel,
    ids::QueueId,
    schema::node::{CreateQueueRequest, DeleteQueueRequest, Reason, UpdateQueueRequest},
};

use crate::{ScratchCatalog, access};

pub fn try_create(
    scratch: &mut ScratchCatalog,
    context: &RequestContext,
    request: &CreateQueueRequest,
) -> Result<(), Error> {
    let (command, settings) = creation(&scratch.catalog, scratch.shard_count, context, request)?;
    let outcome = scratch.apply(command)?;
    created(&scratch.catalog, outcome, request, &settings).map(drop)
}

pub fn try_update(scratch: &mut ScratchCatalog, request: &UpdateQueueRequest) -> Result<(), Error> {
    let (command, settings) = update(&scratch.catalog, scratch.shard_count, request)?;
    let outcome = scratch.apply(command)?;
    updated(&scratch.catalog, &outcome, &request.name, &settings).map(drop)
}

pub fn try_delete(scratch: &mut ScratchCatalog, request: &DeleteQueueRequest) -> Result<(), Error> {
    let outcome = scratch.apply(deletion(request)?)?;
    deleted(&scratch.catalog, outcome, &request.name)
}

/// Returns the command, and the settings in it. The queue belongs to the caller if that is a user.
pub(super) fn creation(
    catalog: &Catalog,
    shard_count: u32,
    context: &RequestContext,
    request: &CreateQueueRequest,
) -> Result<(CatalogCommand, Settings), Error> {
    let CreateQueueRequest { name, settings: given, colocated_with } = request.clone();
    resolver::check_queue_name(&name)?;
    let given = given.unwrap_or_default();
    let names_parking = given.park_ms != 0 || given.drop_exhausted;
    let mut settings = settings::check(&name, given)?;
    if let Some(existing) = catalog.queue_or_first_partition(&name) {
        // Clients that know nothing of these declare their queues at each start, whatever an operator has set.
        if !names_parking {
            settings.park_ms = existing.settings.park_ms;
            settings.drop_exhausted = existing.settings.drop_exhausted;
        }
        if settings.kafka_config.is_empty() {
            settings.kafka_config.clone_from(&existing.settings.kafka_config);
        }
        // The same goes for an entry that an earlier version has recorded without effect.
        if settings.has_cold_retention() && cold::is_asked_for(&existing.settings.kafka_config) {
            settings.kafka_config.insert(REMOTE_STORAGE.to_owned(), "true".to_owned());
        }
    } else {
        resolver::check_new_queue_name(&name)?;
        effect::check_change(&Settings::default(), &settings, replicas::count(catalog))?;
    }
    let colocated_with = (!colocated_with.is_empty()).then_some(colocated_with);
    if colocated_with.is_some() && settings.partitions > 0 {
        let message = "colocated_with and partitions do not go together: partitions are in different shards; leave one \
                       of them out";
        return Err(errors::invalid_setting(message));
    }
    let asked = settings.clone();
    let command = match &context.principal {
        Principal::User(owner) if catalog.feature_level() >= FeatureLevel::USERS => {
            let owner = owner.to_string();
            CatalogCommand::CreateOwnedQueue { owner, name, settings, shard_count, colocated_with }
        }
        _ => CatalogCommand::CreateQueue { name, settings, shard_count, colocated_with },
    };
    Ok((command, asked))
}

/// Returns whether the queue is new.
pub(super) fn created(
    catalog: &Catalog,
    outcome: CatalogOutcome,
    request: &CreateQueueRequest,
    asked: &Settings,
) -> Result<bool, Error> {
    let CreateQueueRequest { name, colocated_with, .. } = request;
    match outcome {
        CatalogOutcome::Created { .. } => Ok(true),
        CatalogOutcome::Exists { shard, .. } => match catalog.queue(colocated_with) {
            Some(other) if other.shard != shard => {
                Err(errors::exists_in_other_shard(name, shard, colocated_with, other.shard))
            }
            _ => Ok(false),
        },
        // Nobody can give a declaration here, so it makes no difference.
        CatalogOutcome::ExistsDifferent { settings: existing, .. }
            if colocated_with.is_empty() && settings::to_wire(&existing) == settings::to_wire(asked) =>
        {
            Ok(false)
        }
        CatalogOutcome::NotFound => Err(match catalog.partitions(colocated_with) {
            Some(partitions) => errors::is_partitioned(colocated_with, partitions),
            None => errors::queue_not_found(colocated_with),
        }),
        outcome => Err(refused_by_catalog(catalog, &outcome, name, asked)),
    }
}

/// Returns the command, and the new settings in it.
pub(super) fn update(
    catalog: &Catalog,
    shard_count: u32,
    request: &UpdateQueueRequest,
) -> Result<(CatalogCommand, Settings), Error> {
    let UpdateQueueRequest { name, settings: given, update_fields } = request.clone();
    resolver::check_queue_name(&name)?;
    let existing = catalog.queue_or_first_partition(&name).ok_or_else(|| errors::queue_not_found(&name))?;
    if existing.settings.is_delay_queue(&name) {
        return Err(errors::is_delay_queue(&name));
    }
    let expected = Settings::clone(&existing.settings);
    let settings = settings::update(&name, &expected, &given.unwrap_or_default(), &update_fields)?;
    effect::check_change(&expected, &settings, replicas::count(catalog))?;
    ClusterConfig::of(catalog.access()).check_change(&expected, &settings)?;
    Ok((CatalogCommand::UpdateQueue { name, expected, settings: settings.clone(), shard_count }, settings))
}

/// Returns false if another caller has changed the settings since the command was made.
pub(super) fn updated(
    catalog: &Catalog,
    outcome: &CatalogOutcome,
    name: &str,
    asked: &Settings,
) -> Result<bool, Error> {
    match outcome {
        CatalogOutcome::Updated { .. } => Ok(true),
        CatalogOutcome::NotAsExpected => Ok(false),
        CatalogOutcome::NotFound => Err(errors::queue_not_found(name)),
        outcome => Err(refused_by_catalog(catalog, outcome, name, asked)),
    }
}

pub(super) fn deletion(request: &DeleteQueueRequest) -> Result<CatalogCommand, Error> {
    resolver::check_queue_name(&request.name)?;
    let queue = (request.queue_id != 0).then(|| QueueId::new(request.queue_id));
    Ok(CatalogCommand::DeleteQueue { name: request.name.clone(), queue })
}

pub(super) fn deleted(catalog: &Catalog, outcome: CatalogOutcome, name: &str) -> Result<(), Error> {
    match outcome {
        CatalogOutcome::Deleted { .. } => Ok(()),
        CatalogOutcome::NotFound if catalog.means_topic(name) => Err(errors::is_a_topic(name)),
        CatalogOutcome::NotFound => Err(errors::no_queue_to_delete(name)),
        CatalogOutcome::IsPartition { of } => Err(errors::is_a_partition(name, &of)),
        CatalogOutcome::InUseByTopic { by } => {
            let message = format!(
                "queue {name:?} is the alternate queue of topic {by:?}; take it away there first ({}), or delete \
                     that topic",
                errors::command("topic update", &by, "--no-alternate")
            );
            Err(Error::new(ErrorKind::FailedPrecondition, Reason::QueueInUse, message))
        }
        CatalogOutcome::InUse { by } => {
            let message = format!(
                "queue {name:?} is the dead-letter queue of {by:?}; take it away there first ({}), or delete that \
                     one",
                errors::command("queue update", &by, "--clear dead-letter-queue")
            );
            Err(Error::new(ErrorKind::FailedPrecondition, Reason::QueueInUse, message))
        }
        outcome => unreachable!("deleting a queue came out as {outcome:?}"),
    }
}

fn refused_by_catalog(catalog: &Catalog, outcome: &CatalogOutcome, name: &str, asked: &Settings) -> Error {
    let dead_letter_queue = asked.dead_letter_queue.as_deref().unwrap_or_default();
    match outcome {
        CatalogOutcome::ExistsDifferent { settings: existing, .. } => Error::new(
            ErrorKind::AlreadyExists,
            Reason::QueueExists,
            format!(
                "queue {name:?} exists with other settings: {}; use those, or change them ({})",
                settings::differences(existing, asked),
                errors::command("queue update", name, "")
            ),
        ),
        CatalogOutcome::NameTaken => {
            let message = format!("{name:?} is the name of a topic; give the queue another one");
            Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message)
        }
        CatalogOutcome::DeadLetterQueueNotFound if catalog.means_topic(dead_letter_queue) => Error::new(
            ErrorKind::NotFound,
            Reason::QueueNotFound,
            format!(
                "dead_letter_queue {dead_letter_queue:?} is a topic, and dead letters are kept in a queue; \
                         name one, such as one that is bound to it"
            ),
        ),
        CatalogOutcome::DeadLetterQueueNotFound => Error::new(
            ErrorKind::NotFound,
            Reason::QueueNotFound,
            format!("dead_letter_queue {dead_letter_queue:?} does not exist; create it first"),
        ),
        CatalogOutcome::IsPartition { of } => errors::is_a_partition(name, of),
        CatalogOutcome::PartitionNameTaken { name: taken } => {
            let message = format!(
                "{name:?} cannot have {} partitions: a queue or topic is called {taken:?}; delete that one, or \
                     have fewer",
                asked.partitions
            );
            Error::new(ErrorKind::AlreadyExists, Reason::QueueExists, message)
        }
        CatalogOutcome::PartitionsOnlyRise { partitions: 0 } => {
            let message = format!(
                "queue {name:?} was created without partitions and cannot get any, since its publishers do not \
                     choose one by key; create another queue with partitions (1 is enough for it to grow later), \
                     and publish and consume there"
            );
            errors::invalid_setting(message)
        }
        CatalogOutcome::PartitionsOnlyRise { partitions } => {
            let message = format!(
                "queue {name:?} has {partitions} partitions, and can only have more; give at least as many"
            );
            errors::invalid_setting(message)
        }
        CatalogOutcome::DeadLetterQueueCycle => errors::invalid_setting(format!(
            "dead_letter_queue {dead_letter_queue:?} would send messages back to {name:?}; name one \
                that does not"
        )),
        CatalogOutcome::Access(refused) => access::refused_name(refused, name),
        outcome => unreachable!("creating or changing a queue came out as {outcome:?}"),
    }
}
