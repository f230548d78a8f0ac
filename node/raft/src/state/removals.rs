//! Remembers where in a shard's log queues were purged or deleted, so that the archive can go back to just before.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use skein_node_core::broker::{Catalog, Command, EntryMeta, QueueChange, Shard};
use skein_node_env::lock::Mutex;
use skein_proto::{
    ids::{Offset, QueueId},
    limits::PARTITIONS_MAX,
};

/// The archive asks every few seconds. What is forgotten before that can still be restored by its time.
const REMOVALS_MAX: usize = 2 * PARTITIONS_MAX as usize;

/// The purge or deletion of a queue with messages. In the catalog, the deletion of any queue, without a name.
#[derive(Debug, Clone)]
pub struct Removal {
    /// Its entry.
    pub entry: EntryMeta,
    /// How many commands of the entry come before it; 0 in the catalog.
    pub command: u32,
    /// The queue or partition.
    pub queue: QueueId,
    /// Its qualified name.
    pub name: String,
    /// About how many messages it removes.
    pub message_count: u64,
    /// False for a purge.
    pub is_deletion: bool,
}

/// The newest removals that a replica has applied since the node started.
#[derive(Default)]
pub(crate) struct Removals {
    applied: Mutex<VecDeque<Removal>>,
    /// The purges that this node has proposed as acks, each with its first offset and its number of messages.
    expected: Mutex<BTreeMap<QueueId, (Offset, u64)>>,
}

impl Removals {
    /// Notes the removals among commands that are about to be applied.
    pub(super) fn note_commands(&self, shard: &Shard, entry: EntryMeta, commands: &[Command]) {
        let mut expected = self.expected.lock();
        for (command, each) in (0..).zip(commands) {
            let (queue, count_max) = match *each {
                Command::PurgeQueue { queue } | Command::CloseQueue { queue } => (queue, u64::MAX),
                Command::Settle { queue, ref acks, .. } => match expected.get(&queue).zip(acks.first()) {
                    Some((&(first, count), acked)) if acked.first == first => (queue, count),
                    _ => continue,
                },
                Command::Change { queue, change: QueueChange::TrimBefore { offset } } => {
                    // Kafka Streams trims these topics all the time.
                    let Some(open) = shard.queue(queue).filter(|open| !open.name().contains("-repartition"))
                    else {
                        continue;
                    };
                    (queue, offset.get().saturating_sub(open.first_offset().get()))
                }
                _ => continue,
            };
            expected.remove(&queue);
            let Some(open) = shard.queue(queue) else { continue };
            let message_count = open.message_count().min(count_max);
            // An empty partition counts, since it is restored together with the others.
            if message_count > 0 || (count_max > 0 && open.settings().partitions > 1) {
                let (name, is_deletion) =
                    (open.name().to_owned(), matches!(each, Command::CloseQueue { .. }));
                self.push(Removal { entry, command, queue, name, message_count, is_deletion });
            }
        }
    }

    pub(super) fn expect_purge(&self, queue: QueueId, first: Offset, count: u64) {
        self.expected.lock().insert(queue, (first, count));
    }

    /// Forgets the expected purges once a new term begins, after which their entries can no longer come.
    pub(super) fn note_new_term(&self) {
        self.expected.lock().clear();
    }

    /// Notes the queues that an entry has just deleted from a catalog of this revision.
    pub(super) fn note_deleted(&self, catalog: &Catalog, entry: EntryMeta, revision: u64) {
        let changed = catalog.queues_changed_since(revision).into_iter().flatten();
        for queue in changed.filter(|queue| catalog.queue_name(*queue).is_none()) {
            self.push(Removal {
                entry,
                command: 0,
                queue,
                name: String::new(),
                message_count: 0,
                is_deletion: true,
            });
        }
    }

    pub(crate) fn within(&self, entries: &Range<u64>) -> Vec<Removal> {
        self.applied.lock().iter().filter(|removal| entries.contains(&removal.entry.index)).cloned().collect()
    }

    fn push(&self, removal: Removal) {
        let mut removals = self.applied.lock();
        if removals.len() == REMOVALS_MAX {
            removals.pop_front();
        }
        removals.push_back(removal);
    }
}
