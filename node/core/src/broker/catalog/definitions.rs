//! Reads the definitions of a backup into a catalog of their own, and checks all that commands would have checked.

use std::collections::BTreeSet;

use skein_proto::{
    ids::{QueueId, ShardId},
    limits::{
        LOWER_PRIORITY_PERCENT_MAX, NAME_BYTES_MAX, NAMESPACES_MAX, TOPIC_BINDINGS_MAX,
        USER_JWT_SUBJECTS_MAX, USERS_MAX, is_valid_name, is_valid_user_name,
    },
    names, partitions,
};

use super::{Catalog, CatalogOutcome, CatalogQueue};
use crate::broker::{
    Acls, Destination, KafkaKey, Record, RecordKey, Settings, Topic, TopologyKey, TopologyRecord, User,
    backup::is_exclusive,
    restore::{VALUE_MAX, require},
};

/// The most iterations of a password's verifier: a hundred times what nodes use, and seconds for each login.
const ITERATIONS_MAX: u32 = 10_000_000;

/// Whether the catalog's section may have a record with this key.
pub(super) const fn is_definition(key: RecordKey) -> bool {
    matches!(
        key,
        RecordKey::CatalogQueue { .. }
            | RecordKey::CatalogTopic { .. }
            // No backup has these two. Released replicas accept and ignore them, so all replicas must.
            | RecordKey::Invitation { .. }
            | RecordKey::Layout
            | RecordKey::Access(_)
            | RecordKey::Topology(_)
            | RecordKey::Kafka(KafkaKey::ProducerIds)
    )
}

/// Returns the catalog that the records describe, without its exclusive queues, or else why they are invalid.
pub(super) fn read<'a>(
    records: impl Iterator<Item = &'a (RecordKey, Record)> + Clone,
) -> Result<Catalog, String> {
    let keys = records.clone().map(|(key, _)| *key);
    require(keys.is_sorted_by(|before, after| before < after), "its definitions are not in order")?;
    let mut backup = Catalog::from_records(records.cloned()).map_err(|error| error.to_string())?;
    check_access(&backup)?;
    let mut without_cycle = BTreeSet::new();
    for (name, queue) in backup.queues() {
        let checked = check_queue(&backup, name, queue);
        let checked = checked.and_then(|()| check_dead_letter_queues(&backup, queue, &mut without_cycle));
        checked.map_err(|what| format!("queue {name:?}: {what}"))?;
    }
    for (id, _) in backup.topics.records() {
        let topic = backup.topics.by_id(id).ok_or("a topic is missing")?;
        check_topic(&backup, topic).map_err(|what| format!("topic {:?}: {what}", topic.name))?;
    }
    backup.topology.records().try_for_each(|(key, record)| check_declared(&backup, key, &record))?;
    remove_exclusive(&mut backup);
    Ok(backup)
}

fn check_access(backup: &Catalog) -> Result<(), &'static str> {
    let access = backup.access();
    let are_few = access.users().count() <= USERS_MAX && access.namespaces().count() <= NAMESPACES_MAX;
    require(are_few, "it has too many users or namespaces")?;
    require(access.namespaces().all(|namespace| is_valid_name(&namespace.name)), "a namespace is invalid")?;
    let is_sound = |user: &User| {
        let mut verifiers = user.password.iter().flat_map(|password| [&password.sha256, &password.sha512]);
        let subjects = access.jwt_subjects(user);
        is_valid_user_name(&user.name)
            && subjects.len() <= USER_JWT_SUBJECTS_MAX
            && subjects.iter().all(|subject| is_valid_name(subject))
            && (1..=VALUE_MAX).contains(&user.id.get())
            && verifiers.all(|verifier| verifier.iterations <= ITERATIONS_MAX)
    };
    require(access.users().all(is_sound), "a user is invalid")?;
    for (namespace, acl) in access.all_acls() {
        require(access.namespace(namespace).is_some(), "an ACL's namespace is missing")?;
        Acls::check(acl)?;
    }
    require(backup.producer_id_count <= VALUE_MAX, "it has had too many Kafka producers")
}

fn check_name(backup: &Catalog, qualified: &str) -> Result<(), &'static str> {
    let (namespace, local) = names::split(qualified);
    require(is_valid_name(local) && names::qualify(namespace, local) == qualified, "its name is invalid")?;
    require(backup.access().namespace(namespace).is_some(), "its namespace is missing")
}

fn check_queue(backup: &Catalog, name: &str, queue: &CatalogQueue) -> Result<(), &'static str> {
    let is_placed = (1..=VALUE_MAX).contains(&queue.queue.get()) && queue.shard != ShardId::CATALOG;
    require(is_placed, "its id or its shard is impossible")?;
    check_settings(&queue.settings)?;
    let count = queue.settings.partitions;
    if count == 0 {
        require(queue.partitions_before == 0, "it is no partition")?;
        return check_name(backup, name);
    }
    let (whole, number) = partitions::parse(name).ok_or("it is no partition")?;
    check_name(backup, whole)?;
    let is_among = number < count && queue.partitions_before <= number && backup.queue(whole).is_none();
    require(is_among && partitions::name(whole, number) == name, "it is no partition")?;
    // Each vouches for the next, and the last for the first.
    let next = backup.queue(&partitions::name(whole, (number + 1) % count));
    require(next.is_some_and(|next| next.settings == queue.settings), "its partitions do not agree")
}

fn check_settings(settings: &Settings) -> Result<(), &'static str> {
    let spans_ms =
        [settings.message_ttl_ms, settings.expires_ms, settings.dedup_window_ms, Some(settings.park_ms)];
    let are_possible = spans_ms.into_iter().flatten().all(|span_ms| span_ms <= VALUE_MAX)
        && settings.lower_priority_percent <= LOWER_PRIORITY_PERCENT_MAX
        && settings.max_deliveries > 0
        && settings.lease_ms > 0
        && settings.dead_letter_route.as_ref().is_none_or(|route| route.topic.len() <= NAME_BYTES_MAX);
    require(are_possible, "its settings are impossible")
}

/// Follows a queue's dead letters to their end. Each queue is visited once over all calls.
fn check_dead_letter_queues<'a>(
    backup: &'a Catalog,
    mut queue: &'a CatalogQueue,
    without_cycle: &mut BTreeSet<QueueId>,
) -> Result<(), &'static str> {
    let mut path = BTreeSet::new();
    while !without_cycle.contains(&queue.queue) {
        require(path.insert(queue.queue), "its dead-letter queues form a cycle")?;
        let Some(next) = &queue.settings.dead_letter_queue else { break };
        queue = backup.queue_or_first_partition(next).ok_or("its dead-letter queue is missing")?;
    }
    without_cycle.extend(path);
    Ok(())
}

fn check_topic(backup: &Catalog, topic: &Topic) -> Result<(), &'static str> {
    check_name(backup, &topic.name)?;
    require(topic.bindings.len() <= TOPIC_BINDINGS_MAX, "it has too many bindings")?;
    let mut queues = topic.bindings.iter().map(|binding| binding.queue).chain(topic.alternate);
    require(queues.all(|queue| is_target(backup, queue)), "a queue that it names is missing")
}

fn check_declared(backup: &Catalog, key: TopologyKey, record: &TopologyRecord) -> Result<(), &'static str> {
    let is_topic = |topic| backup.topic_by_id(topic).is_some();
    let is_sound = match (key, record) {
        (TopologyKey::Topic(topic), _) => is_topic(topic),
        (_, TopologyRecord::Binding(binding)) => {
            is_topic(binding.source)
                && match binding.destination {
                    Destination::Queue(queue) => is_target(backup, queue),
                    Destination::Topic(topic) => is_topic(topic),
                }
        }
        (_, TopologyRecord::Policy { namespace, .. }) => backup.access().namespace(namespace).is_some(),
        (_, TopologyRecord::Topic { .. }) => false,
    };
    require(is_sound, "a declaration names something that is missing")
}

/// Whether topics refer to some queue by this id.
fn is_target(backup: &Catalog, queue: QueueId) -> bool {
    backup.target_name(queue).is_some_and(|name| backup.find_target(name).is_ok_and(|found| found == queue))
}

/// Deletes the exclusive queues, as the end of their connections would. One that others need stays, for everyone.
fn remove_exclusive(backup: &mut Catalog) {
    let exclusive = backup.queues().filter(|(_, queue)| is_exclusive(&queue.settings));
    let exclusive: Vec<_> =
        exclusive.map(|(name, queue)| (name.to_owned(), Settings::clone(&queue.settings))).collect();
    for (name, mut settings) in exclusive {
        if !matches!(backup.delete_queue(&name, None), CatalogOutcome::Deleted { .. }) {
            settings.declaration.iter_mut().for_each(|declaration| declaration.exclusive_to = None);
            backup.change_settings(&name, &settings);
        }
    }
}
