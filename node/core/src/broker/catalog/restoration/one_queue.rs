//! Takes one queue from the staged definitions into a catalog that is in use.

use std::collections::BTreeSet;

use bytes::Bytes;
use skein_proto::{
    ids::{QueueId, UserId},
    names, partitions,
};

use crate::broker::{
    AccessOutcome, Catalog, CatalogOutcome, CatalogQueue, Destination, NamedBinding, Overflow, QueueRestore,
    QueueSelection, RestoreHead, RestoreObstacle, RestoreOutcome, RestoreStage, Settings, TopologyCommand,
    TopologyOutcome,
};

/// The most topics or partitions that a note names: a few lines.
const NAMED_MAX: usize = 20;

/// A queue of a backup that the catalog can take.
struct Plan<'a> {
    /// Its partitions in order, or the queue itself. Never empty.
    parts: Vec<&'a CatalogQueue>,
    settings: Settings,
    owner: Option<UserId>,
}

impl Catalog {
    /// Returns the details of [`Self::restore_head`], if that restores one queue.
    #[doc(hidden)]
    pub const fn queue_restore(&self) -> Option<&QueueRestore> {
        self.restoration.one_queue.as_ref()
    }

    /// Whether an unfinished restore of one queue holds this id, which is below the next one although it is unused.
    #[doc(hidden)]
    pub fn is_reserved(&self, queue: QueueId) -> bool {
        // They are consecutive.
        self.reserved_queues().next().is_some_and(|first| first <= queue)
            && self.reserved_queues().next_back().is_some_and(|last| queue <= last)
    }

    /// Returns the [reserved](Self::is_reserved) ids, in order.
    #[doc(hidden)]
    pub fn reserved_queues(&self) -> impl DoubleEndedIterator<Item = QueueId> {
        let unfinished = self.queue_restore().filter(|_| self.restoration.is_unfinished());
        unfinished.into_iter().flat_map(|restore| restore.ids.values().copied())
    }

    pub(super) fn begin_queue_restore(&mut self, backup: &str, selection: &QueueSelection) -> RestoreOutcome {
        if self.is_restoring() {
            return other_restore("a whole backup");
        }
        if let Some(outcome) = self.refuse_queue_name(&selection.name, &Settings::default()) {
            return refusal(&outcome, &selection.name, &Settings::default());
        }
        if let Some(earlier) = self.queue_restore().filter(|_| self.restoration.is_unfinished()) {
            let is_same_queue = earlier.backup == backup && earlier.selection.queue == selection.queue;
            if is_same_queue && earlier.selection == *selection {
                return RestoreOutcome::Unchanged;
            }
            if !is_same_queue && !earlier.ids.is_empty() {
                return other_restore(&format!("queue {:?}", names::local(&earlier.selection.queue)));
            }
        }
        let restore = QueueRestore {
            backup: backup.to_owned(),
            selection: selection.clone(),
            ..QueueRestore::default()
        };
        self.begin_restore(&format!("queue-restore-{}", self.revision), Some(restore))
    }

    /// Chooses ids and shards. A partition stays in its shard if it can, beside the queues that it was colocated with.
    pub(super) fn reserve_queue(
        &mut self,
        backup: &Self,
        mut restore: QueueRestore,
    ) -> Result<(), RestoreOutcome> {
        let Plan { mut parts, .. } = self.plan_queue(backup, &restore.selection)?;
        parts.sort_by_key(|part| part.queue);
        let available: Vec<_> = self.shards_for_new_queues(restore.selection.shard_count).collect();
        for &CatalogQueue { queue, shard, .. } in parts {
            let other = available.get(shard.get() as usize % available.len().max(1));
            restore.shards.insert(shard, *other.filter(|_| !available.contains(&shard)).unwrap_or(&shard));
            restore.ids.insert(queue, self.next_queue);
            self.next_queue = QueueId::new(self.next_queue.get() + 1);
        }
        self.restoration.set_one_queue(Some(restore));
        Ok(())
    }

    /// Checks the queue again, since the catalog has gone on.
    pub(super) fn finish_queue_restore(
        &mut self,
        backup: &Self,
        head: RestoreHead,
        restore: QueueRestore,
    ) -> Result<(), RestoreOutcome> {
        let selection = &restore.selection;
        let plan = self.plan_queue(backup, selection)?;
        self.revision += 1;
        for (name, part) in part_names(&selection.name, &plan.settings).zip(&plan.parts) {
            let restored = CatalogQueue {
                queue: *restore.ids.get(&part.queue).ok_or(RestoreOutcome::OutOfOrder)?,
                shard: self.shard_of_section(part.shard, selection.shard_count),
                settings: self.common_settings.share(&plan.settings),
                settings_revision: self.revision,
                partitions_before: part.partitions_before,
            };
            if let Some(owner) = plan.owner {
                self.usage.set_owner(restored.queue, owner);
            }
            self.note_change(restored.queue, Some(restored.record(&name)));
            self.insert(name, restored);
        }
        let mut notes = plan.notes(selection);
        notes.extend(self.rebind(backup, plan.parts[0].queue, selection));
        self.restoration.set_one_queue(Some(QueueRestore { notes, ..restore }));
        self.end_restore(Some(RestoreHead { stage: RestoreStage::Finished, ..head }));
        self.policy_revision = self.revision;
        Ok(())
    }

    /// Checks all that creating the queue would check.
    fn plan_queue<'a>(
        &self,
        backup: &'a Self,
        selection: &QueueSelection,
    ) -> Result<Plan<'a>, RestoreOutcome> {
        let parts = parts_of(backup, selection)?;
        let (name, is_copy) = (selection.name.as_str(), selection.name != selection.queue);
        // Nobody uses it yet. Without a declaration, neither a policy nor a consumer that leaves deletes a copy.
        let mut settings = Settings { expires_ms: None, ..Settings::clone(&parts[0].settings) };
        if is_copy && !settings.is_stream() {
            settings.declaration = None;
            if !settings.has_limits() && settings.max_age_ms.is_none() {
                // Only a declared queue may drop its oldest messages without having a limit.
                settings.overflow = Overflow::RejectPublish;
            }
        }
        let owner = backup.owner_of(parts[0].queue).filter(|_| !is_copy);
        let owner = owner.and_then(|id| Some(self.access().user(&backup.access().user_by_id(id)?.name)?.id));
        let is_topic = settings.declaration.is_none() && self.topic(name).is_some();
        let refused = self
            .refuse_queue_name(name, &settings)
            .or_else(|| is_topic.then_some(CatalogOutcome::NameTaken))
            .or_else(|| self.refuse_dead_letter_queue(name, &settings))
            .or_else(|| self.refuse_partitions(name, 0, &settings, owner))
            .or_else(|| self.usage.refuse(self.access(), name, owner, 1).map(CatalogOutcome::Access));
        if let Some(outcome) = refused {
            return Err(refusal(&outcome, name, &settings));
        }
        if let Some(route) = &settings.dead_letter_route {
            let topic = names::qualify(names::split(name).0, &route.topic);
            if backup.topic(&topic).is_some() && self.topic_declaration(&topic).is_none() {
                let text =
                    format!("its dead-letter exchange {:?} does not exist; create it first", route.topic);
                return Err(RestoreOutcome::Refused(RestoreObstacle::Settings, text));
            }
        }
        Ok(Plan { parts, settings, owner })
    }

    /// Binds a queue that keeps its name to the topics that still exist. Returns a note about all others.
    fn rebind(&mut self, backup: &Self, backed_up: QueueId, selection: &QueueSelection) -> Option<String> {
        let (name, is_copy) = (&selection.name, selection.name != selection.queue);
        let mut unbound = BTreeSet::new();
        for topic in backup.topics_after("") {
            for binding in topic.bindings.iter().filter(|binding| binding.queue == backed_up) {
                if is_copy || self.bind(&topic.name, name, &binding.filter) != CatalogOutcome::TopicChanged {
                    unbound.insert(&topic.name);
                }
            }
            unbound.extend((topic.alternate == Some(backed_up)).then_some(&topic.name));
        }
        for binding in backup.declared_bindings_to(Destination::Queue(backed_up)) {
            let Some(topic) = backup.topic_by_id(binding.source) else { continue };
            let declare = TopologyCommand::DeclareBinding(NamedBinding {
                source: topic.name.clone(),
                destination: name.clone(),
                to_topic: false,
                key: Bytes::copy_from_slice(&binding.key),
                arguments: Bytes::copy_from_slice(&binding.arguments),
            });
            // The key would mean something else to a topic of another kind.
            let is_alike = self.topic_declaration(&topic.name) == Some(backup.declaration_of(topic));
            if is_copy
                || !is_alike
                || self.change_topology(&declare) != CatalogOutcome::Topology(TopologyOutcome::Changed)
            {
                unbound.insert(&topic.name);
            }
        }
        let topics = listed(unbound.into_iter().map(|topic| format!("{:?}", names::local(topic))))?;
        Some(format!("these topics routed to the queue, and do not route to the restored one: {topics}"))
    }
}

impl Plan<'_> {
    fn notes(&self, selection: &QueueSelection) -> Vec<String> {
        let (before, after, mut notes) = (&self.parts[0].settings, &self.settings, Vec::new());
        let lost =
            self.parts.iter().enumerate().filter(|(_, part)| !selection.sections.contains(&part.shard));
        if let Some(lost) = listed(lost.map(|(number, _)| number.to_string())) {
            notes.push(format!("these partitions are empty, because the backup lacks their shards: {lost}"));
        }
        if let Some(expires_ms) = before.expires_ms {
            notes.push(format!(
                "it no longer expires after {expires_ms} ms without use; skein queue update sets that"
            ));
        }
        let declared = match after.declaration {
            None => {
                "the copy is an ordinary queue with the same limits: policies and auto-delete do not apply to it"
            }
            Some(_) if after.is_auto_delete() => {
                "it is deleted when its last consumer leaves, and policies apply to it"
            }
            Some(_) => "the policies of this cluster apply to it, with any limits and expiry that they set",
        };
        notes.extend(before.declaration.as_ref().map(|_| declared.to_owned()));
        let queue = after.dead_letter_queue.as_ref().map(|queue| format!("to {:?}", names::local(queue)));
        let route = after.dead_letter_route.as_ref().map(|route| {
            let unroutable = if route.hold_unroutable { "wait" } else { "are dropped" };
            format!("to the exchange {:?} (unroutable ones {unroutable})", route.topic)
        });
        if let Some(to) = queue.or(route) {
            notes.push(format!(
                "any pending dead letters and expired messages go {to}, perhaps for the second time"
            ));
        }
        notes
    }
}

/// Returns the selected queue's partitions, or the queue itself.
fn parts_of<'a>(
    backup: &'a Catalog,
    selection: &QueueSelection,
) -> Result<Vec<&'a CatalogQueue>, RestoreOutcome> {
    let (queue, (namespace, local)) = (&selection.queue, names::split(&selection.queue));
    let absent = |text| Err(RestoreOutcome::Refused(RestoreObstacle::NotInBackup, text));
    if let Some(whole) = backup.partitioned_queue_of(queue) {
        return absent(format!("{local:?} is a partition; restore all of {:?}", names::local(whole)));
    }
    let Some(first) = backup.queue_or_first_partition(queue) else {
        let has_it =
            |other: &&String| backup.queue_or_first_partition(&names::qualify(other, local)).is_some();
        let advice = match backup.access().namespaces().map(|other| &other.name).find(has_it) {
            Some(other) => format!("it has one in {other:?}, which --namespace selects"),
            None if backup.topic(queue).is_some() => "that is a topic, which stores no messages".to_owned(),
            None => "correct the name, or use another backup".to_owned(),
        };
        return absent(format!("the backup has no queue {local:?} in the namespace {namespace:?}; {advice}"));
    };
    if first.settings.is_delay_queue(queue) {
        return absent(format!("{local:?} is a part of a delayed exchange; restore the whole backup"));
    }
    let parts: Vec<_> = part_names(queue, &first.settings).filter_map(|name| backup.queue(&name)).collect();
    if !parts.iter().any(|part| selection.sections.contains(&part.shard)) {
        return absent(format!(
            "the backup lacks shard {}, which had {local:?}; use another backup",
            first.shard
        ));
    }
    Ok(parts)
}

fn part_names(queue: &str, settings: &Settings) -> impl Iterator<Item = String> {
    let whole = (settings.partitions == 0).then(|| queue.to_owned());
    (0..settings.partitions).map(move |number| partitions::name(queue, number)).chain(whole)
}

/// Explains the outcome that creating the queue would have.
fn refusal(outcome: &CatalogOutcome, name: &str, settings: &Settings) -> RestoreOutcome {
    let (namespace, dead) =
        (names::split(name).0, settings.dead_letter_queue.as_deref().map_or("", names::local));
    let taken = |name| {
        format!(
            "the name {:?} is taken, perhaps by an earlier restore; --as gives another",
            names::local(name)
        )
    };
    let (obstacle, text) = match outcome {
        CatalogOutcome::Access(AccessOutcome::NamespaceNotFound) => {
            (RestoreObstacle::NoNamespace, format!("there is no namespace {namespace:?}; create it first"))
        }
        CatalogOutcome::Access(AccessOutcome::QueueQuotaExceeded { user, used, quota }) => {
            let holder =
                user.as_ref().map_or_else(|| "its namespace".to_owned(), |user| format!("user {user:?}"));
            (
                RestoreObstacle::Quota,
                format!("{holder} has {used} of {quota} queues and partitions; raise the quota"),
            )
        }
        CatalogOutcome::DeadLetterQueueNotFound => (
            RestoreObstacle::Settings,
            format!("its dead-letter queue {dead:?} is missing; restore or create it first"),
        ),
        CatalogOutcome::DeadLetterQueueCycle => (
            RestoreObstacle::Settings,
            "it would get its own dead letters; choose another name with --as".to_owned(),
        ),
        CatalogOutcome::PartitionNameTaken { name } => (RestoreObstacle::NameTaken, taken(name.as_str())),
        _ => (RestoreObstacle::NameTaken, taken(name)),
    };
    RestoreOutcome::Refused(obstacle, text)
}

fn other_restore(of: &str) -> RestoreOutcome {
    let text = format!(
        "another restore, of {of}, is unfinished; finish it, or discard it with skein restore --abort"
    );
    RestoreOutcome::Refused(RestoreObstacle::OtherRestore, text)
}

/// Returns `None` if there are no items.
fn listed(mut items: impl Iterator<Item = String>) -> Option<String> {
    let named = items.by_ref().take(NAMED_MAX).reduce(|list, item| format!("{list}, {item}"))?;
    Some(match items.count() {
        0 => named,
        count => format!("{named} and {count} more"),
    })
}
