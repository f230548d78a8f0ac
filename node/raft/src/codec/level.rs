//! Says which feature level each replicated command needs.
//!
//! An older node stops at a command that it does not know, and silently skips a field that it does not know. So every
//! command and field that was added after the first level must be named here.

use skein_node_core::broker::{self, AccessRecord, PasswordVerifier, Record, ReturnKind, TopologyRecord};
use skein_proto::{
    arguments::{ONLY_FOR_STREAMS, REJECT_PUBLISH_DLX, has_any_key, has_text},
    features::FeatureLevel,
    limits::PARTITIONS_RESERVED,
    names, partitions,
    routing::CONSISTENT_HASH_MARKER,
    schema::storage::{
        self as wire, BackupItem, CatalogAccess, CatalogCreateOwnedQueue, CatalogRestore, ChangeQueue,
        Restore, Settings, backup_item::Item, catalog_access::Command as AccessCommand,
        catalog_restore::Step, catalog_topology::Command as TopologyCommand, change_queue::Change,
        command::Command,
    },
};

use super::{kind_of_return, record};

/// Returns the lowest level at which every replica applies this command in the same way.
pub(super) fn needed_by(command: &wire::Command) -> FeatureLevel {
    let level = command.command.as_ref().map_or(FeatureLevel::FIRST, needed_by_kind);
    if command.ticket.is_some() { level.max(FeatureLevel::TRANSACTIONS) } else { level }
}

fn needed_by_kind(command: &Command) -> FeatureLevel {
    match command {
        Command::CatalogRaiseFeatureLevel(raise) => FeatureLevel::new(raise.feature_level),
        Command::RaiseFeatureLevel(raise) => {
            FeatureLevel::new(raise.feature_level).max(FeatureLevel::PARKING)
        }
        Command::CorrectTime(_) => FeatureLevel::TIME_CORRECTION,
        Command::BeginEpoch(_) | Command::CatalogSkipIds(_) | Command::CatalogSetUnavailableShards(_) => {
            FeatureLevel::LOST_QUORUMS
        }
        Command::CatalogPromote(_) | Command::Offload(_) => FeatureLevel::ARCHIVE,
        Command::Home(_) | Command::Resolve(_) => FeatureLevel::TRANSACTIONS,
        Command::CatalogRestore(restore) => needed_by_definitions(restore),
        Command::PublishEach(each) if each.only_group.is_some() => FeatureLevel::GROUP_REDRIVE,
        Command::Restore(restore) => needed_by_piece(restore),
        Command::Settle(settle) if has_exhausted(settle) => FeatureLevel::SHARE_GROUPS,
        Command::Unpark(_) => FeatureLevel::PARKING,
        Command::PublishRecords(_) | Command::Coordinate(_) | Command::CatalogAllocateProducerIds(_) => {
            FeatureLevel::KAFKA
        }
        Command::ChangeQueue(change) => needed_by_change(change),
        Command::PublishEach(each) if each.partial || !each.body_lengths.is_empty() => FeatureLevel::AMQP,
        Command::CatalogAccess(access) => needed_by_access(access),
        Command::CatalogCreateOwnedQueue(create) => needed_by_owned(create).max(FeatureLevel::USERS),
        Command::CatalogDeclareQueue(declare) => needed_by_owned(declare).max(FeatureLevel::AMQP),
        Command::CatalogTopology(topology) => needed_by_topology(topology),
        // The name is that of one partition, if the queue has any.
        Command::OpenQueue(open) => {
            needed_by_names([&open.name]).max(needed_by_settings(open.settings.as_ref()))
        }
        Command::CatalogCreateQueue(create) => needed_by_queue(&create.name, create.settings.as_ref())
            .max(needed_by_names([&create.colocated_with])),
        Command::CatalogUpdateQueue(update) => needed_by_queue(&update.name, update.settings.as_ref())
            .max(needed_by_settings(update.expected.as_ref())),
        Command::CreateGroup(create) => needed_by_names([&create.name]),
        Command::CatalogDeleteQueue(delete) => needed_by_names([&delete.name]),
        Command::CatalogCreateTopic(create) => needed_by_names([&create.name, &create.alternate_queue]),
        Command::CatalogUpdateTopic(update) => needed_by_names([&update.name, &update.alternate_queue]),
        Command::CatalogDeleteTopic(delete) => needed_by_names([&delete.name]),
        Command::CatalogBind(bind) | Command::CatalogUnbind(bind) => {
            needed_by_names([&bind.topic, &bind.queue])
        }
        Command::CloseQueue(_)
        | Command::PurgeQueue(_)
        | Command::Publish(_)
        | Command::DeleteGroup(_)
        | Command::Settle(_)
        | Command::DeadLettersMoved(_)
        | Command::SeekGroup(_)
        | Command::Trim(_)
        | Command::UpdateGroup(_)
        | Command::PublishEach(_)
        | Command::PublishTogether(_)
        | Command::RetireQueue(_)
        | Command::ReviveQueue(_)
        | Command::CatalogFoundNodes(_)
        | Command::CatalogInviteNode(_)
        | Command::CatalogJoinNode(_)
        | Command::CatalogRemoveNode(_)
        | Command::CatalogForgetNode(_)
        | Command::CatalogDrainNode(_)
        | Command::CatalogSetReplicas(_)
        | Command::CatalogKeepNode(_) => FeatureLevel::FIRST,
    }
}

fn needed_by_owned(create: &CatalogCreateOwnedQueue) -> FeatureLevel {
    needed_by_settings(create.queue.as_ref().and_then(|queue| queue.settings.as_ref()))
}

const fn needed_by_change(change: &ChangeQueue) -> FeatureLevel {
    match change.change {
        Some(Change::TrimBeforeOffset(_) | Change::Compact(_)) => FeatureLevel::KAFKA,
        Some(Change::Measured(_)) => FeatureLevel::MEASURED_BACKLOGS,
        Some(Change::Failed(_)) => FeatureLevel::MESSAGE_ERRORS,
        Some(Change::Pause(_)) => FeatureLevel::PAUSED_GROUPS,
        Some(Change::AnnouncePurge(_)) => FeatureLevel::ARCHIVE,
        Some(Change::Redriven(_)) => FeatureLevel::GROUP_REDRIVE,
        Some(Change::ResumeProducer(_)) => FeatureLevel::KAFKA_RECOVERY,
        _ => FeatureLevel::AMQP,
    }
}

fn needed_by_piece(Restore { piece, .. }: &Restore) -> FeatureLevel {
    FeatureLevel::new(piece.as_ref().map_or(0, |piece| piece.feature_level)).max(FeatureLevel::BACKUPS)
}

fn has_exhausted(settle: &wire::Settle) -> bool {
    settle.returns.iter().any(|back| kind_of_return(back) == ReturnKind::Exhausted)
}

/// A backup may come from a cluster with a higher level than the one that it is restored into.
fn needed_by_definitions(restore: &CatalogRestore) -> FeatureLevel {
    if let Some(Step::BeginQueue(_)) = restore.step {
        return FeatureLevel::QUEUE_RESTORE;
    }
    let Some(Step::Define(piece)) = &restore.step else { return FeatureLevel::BACKUPS };
    piece.items.iter().map(needed_by_definition).fold(FeatureLevel::BACKUPS, Ord::max)
}

fn needed_by_definition(item: &BackupItem) -> FeatureLevel {
    let Some(Item::Record(keyed)) = &item.item else { return FeatureLevel::BACKUPS };
    let by_key =
        if record::is_login_key(&keyed.key) { FeatureLevel::LOGIN_RECORDS } else { FeatureLevel::BACKUPS };
    record::keyed_from_wire(keyed).map_or(by_key, |(_, record)| needed_by_record(&record).max(by_key))
}

fn needed_by_record(record: &Record) -> FeatureLevel {
    match record {
        Record::Topology(TopologyRecord::Topic { declaration, .. }) if hashes(&declaration.arguments) => {
            FeatureLevel::CONSISTENT_HASH
        }
        Record::Topology(TopologyRecord::Policy { policy, .. }) if has_stream_keys(&policy.definition) => {
            FeatureLevel::STREAMS
        }
        Record::Topology(TopologyRecord::Policy { policy, .. })
            if dead_letters_refused(&policy.definition, "overflow") =>
        {
            FeatureLevel::REJECT_PUBLISH_DLX
        }
        Record::CatalogQueue(queue) if queue.settings.has_cold_retention() => FeatureLevel::ARCHIVE,
        Record::CatalogQueue(queue) if queue.settings.is_stream() => FeatureLevel::STREAMS,
        Record::CatalogQueue(queue)
            if queue
                .settings
                .declaration
                .iter()
                .any(|it| dead_letters_refused(&it.arguments, "x-overflow")) =>
        {
            FeatureLevel::REJECT_PUBLISH_DLX
        }
        Record::CatalogQueue(queue) if queue.settings.partitions > PARTITIONS_RESERVED => {
            FeatureLevel::MORE_PARTITIONS
        }
        Record::Access(AccessRecord::User(user))
            if user.password.as_ref().is_some_and(PasswordVerifier::is_partial) =>
        {
            FeatureLevel::SCRAM_CREDENTIALS
        }
        Record::Access(AccessRecord::Acl { .. }) => FeatureLevel::ACLS,
        Record::Access(AccessRecord::Labels(_)) => FeatureLevel::LABELS,
        Record::Access(AccessRecord::GroupConfig { .. }) => FeatureLevel::GROUP_CONFIGS,
        Record::Access(AccessRecord::Namespace { defaults_to_quorum: true, .. }) => {
            FeatureLevel::DEFAULT_QUEUE_TYPES
        }
        _ => FeatureLevel::BACKUPS,
    }
}

fn needed_by_topology(topology: &wire::CatalogTopology) -> FeatureLevel {
    match &topology.command {
        Some(TopologyCommand::DeclareTopic(declare))
            if declare.declaration.iter().any(|it| hashes(&it.arguments)) =>
        {
            FeatureLevel::CONSISTENT_HASH
        }
        Some(TopologyCommand::SetPolicy(policy)) if dead_letters_refused(&policy.definition, "overflow") => {
            FeatureLevel::REJECT_PUBLISH_DLX
        }
        _ => FeatureLevel::AMQP,
    }
}

/// An older node would take a topic with these arguments for a direct one.
fn hashes(arguments: &[u8]) -> bool {
    has_any_key(arguments, &[CONSISTENT_HASH_MARKER])
}

/// An older node would apply a policy with these keys to queues that are no streams.
fn has_stream_keys(definition: &[u8]) -> bool {
    has_any_key(definition, &ONLY_FOR_STREAMS)
}

/// An older node would take this overflow for `drop-head`.
fn dead_letters_refused(arguments: &[u8], key: &str) -> bool {
    has_text(arguments, key, REJECT_PUBLISH_DLX)
}

fn needed_by_access(access: &CatalogAccess) -> FeatureLevel {
    let password = match &access.command {
        Some(AccessCommand::SetLabels(_)) => return FeatureLevel::LABELS,
        Some(AccessCommand::ConfigureGroup(_)) => return FeatureLevel::GROUP_CONFIGS,
        Some(AccessCommand::ChangeAcls(_)) => return FeatureLevel::ACLS,
        Some(AccessCommand::SetScramCredential(_) | AccessCommand::SetPublishRate(_)) => {
            return FeatureLevel::SCRAM_CREDENTIALS;
        }
        Some(AccessCommand::SetLayout(_)) => return FeatureLevel::PLACEMENT,
        Some(AccessCommand::SetDefaultQueueType(_)) => return FeatureLevel::DEFAULT_QUEUE_TYPES,
        Some(AccessCommand::SetPermission(set)) if set.permission.as_ref().is_some_and(|new| new.regex) => {
            return FeatureLevel::AMQP;
        }
        Some(AccessCommand::SetJwtSubjects(_) | AccessCommand::SetDecoySecret(_)) => {
            return FeatureLevel::LOGIN_RECORDS;
        }
        Some(AccessCommand::Invitation(_)) => return FeatureLevel::INVITATIONS,
        Some(AccessCommand::CreateUser(create)) => create.password.as_ref(),
        Some(
            AccessCommand::CreateFirstAdmin(set)
            | AccessCommand::ResetAdmin(set)
            | AccessCommand::SetPassword(set),
        ) => set.password.as_ref(),
        _ => None,
    };
    let is_imported = password.is_some_and(|password| password.imported.is_some());
    if is_imported { FeatureLevel::AMQP } else { FeatureLevel::USERS }
}

/// The names of all partitions that a queue may get must be plain too.
fn needed_by_queue(name: &str, settings: Option<&Settings>) -> FeatureLevel {
    let longest = match settings.map_or(0, |settings| settings.partitions) {
        0 => name.to_owned(),
        _ => partitions::name(name, PARTITIONS_RESERVED - 1),
    };
    needed_by_names([&longest]).max(needed_by_settings(settings))
}

fn needed_by_settings(settings: Option<&Settings>) -> FeatureLevel {
    let Some(settings) = settings else { return FeatureLevel::FIRST };
    let (name, on) = broker::Settings::COLD_RETENTION;
    if settings.kafka_config.get(name).is_some_and(|value| value == on) {
        return FeatureLevel::ARCHIVE;
    }
    if settings.declaration.iter().any(|it| dead_letters_refused(&it.arguments, "x-overflow")) {
        return FeatureLevel::REJECT_PUBLISH_DLX;
    }
    if settings.partitions > PARTITIONS_RESERVED {
        return FeatureLevel::MORE_PARTITIONS;
    }
    if settings.compaction.is_some() || settings.murmur2 || !settings.kafka_config.is_empty() {
        return FeatureLevel::KAFKA;
    }
    if settings.dead_letter_route.is_some()
        || settings.priority_max.is_some()
        || settings.limits_spare_leased
        || settings.declaration.is_some()
    {
        return FeatureLevel::AMQP;
    }
    let sets_parking = settings.park_ms != 0 || settings.drop_exhausted;
    let parking = if sets_parking { FeatureLevel::PARKING } else { FeatureLevel::FIRST };
    parking.max(needed_by_names([&settings.dead_letter_queue]))
}

/// An older node would apply any name, but refuse every call that uses it. An empty name stands for none.
fn needed_by_names<const N: usize>(all: [&String; N]) -> FeatureLevel {
    let are_plain = all.iter().all(|name| name.is_empty() || names::is_plain(name));
    if are_plain { FeatureLevel::FIRST } else { FeatureLevel::USERS }
}
