//! Remembers where in a shard's log queues were purged or deleted, so that the archive can go back to just before.

use std::{collections::VecDeque, ops::Range};

use prost::Message as _;
use skein_node_core::broker::{Catalog, Command, EntryMeta, QueueChange, Shard};
use skein_node_env::lock::Mutex;
use skein_proto::{ids::QueueId, limits::PARTITIONS_MAX};

use crate::codec::metadata::{Position, RemovalRecord};

/// The archive asks every few seconds. What is forgotten before that can still be restored by its time.
const REMOVALS_MAX: usize = 2 * PARTITIONS_MAX as usize;

/// Every checkpoint writes its position anew, and a value above 100 KiB takes a file of its own.
const SAVED_BYTES_MAX: usize = 64 << 10;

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

/// The newest removals that a replica has applied. Checkpoints and snapshots carry them in their position.
#[derive(Default)]
pub(crate) struct Removals {
    applied: Mutex<VecDeque<Removal>>,
}

impl Removals {
    /// Notes the removals among commands that are about to be applied.
    pub(super) fn note_commands(&self, shard: &Shard, entry: EntryMeta, commands: &[Command]) {
        for (command, each) in (0..).zip(commands) {
            let (queue, count_max) = match *each {
                Command::PurgeQueue { queue } | Command::CloseQueue { queue } => (queue, u64::MAX),
                Command::Change { queue, change: QueueChange::AnnouncePurge { message_count } } => {
                    (queue, message_count)
                }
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

    /// Replaces them with those of a checkpoint.
    pub(super) fn load(&self, position: Option<&Position>) {
        self.applied.lock().clear();
        for record in position.into_iter().flat_map(|position| &position.removals) {
            let RemovalRecord { index, leader_time_ms, replicated_index, command, message_count, .. } =
                *record;
            let entry = EntryMeta { index, leader_time_ms, replicated_index };
            let (queue, name) = (QueueId::new(record.queue_id), record.name.clone());
            self.push(Removal {
                entry,
                command,
                queue,
                name,
                message_count,
                is_deletion: record.is_deletion,
            });
        }
    }

    /// Returns the newest that fit into a position, oldest first.
    pub(super) fn records(&self) -> Vec<RemovalRecord> {
        let record = |removal: &Removal| RemovalRecord {
            index: removal.entry.index,
            leader_time_ms: removal.entry.leader_time_ms,
            replicated_index: removal.entry.replicated_index,
            command: removal.command,
            queue_id: removal.queue.get(),
            name: removal.name.clone(),
            message_count: removal.message_count,
            is_deletion: removal.is_deletion,
        };
        let mut bytes = 0;
        let fits = |record: &RemovalRecord| {
            bytes += record.encoded_len();
            bytes <= SAVED_BYTES_MAX
        };
        let mut records: Vec<_> = self.applied.lock().iter().rev().map(record).take_while(fits).collect();
        records.reverse();
        records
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

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{BlockSpan, Settings};

    use super::*;
    use crate::codec::metadata::{decode_position, encode_position};

    #[test]
    fn a_position_stays_small_and_has_the_newest() {
        let removals = Removals::default();
        for index in 1..=1_000 {
            let entry = EntryMeta { index, leader_time_ms: 50, replicated_index: 0 };
            let (queue, name) = (QueueId::new(index), "a".repeat(255));
            removals.push(Removal { entry, command: 0, queue, name, message_count: 1, is_deletion: true });
        }
        let position = Position { removals: removals.records(), ..Position::default() };
        assert_eq!(position.removals.last().unwrap().index, 1_000);
        assert!(encode_position(&position).len() < 100 << 10);
    }

    #[test]
    fn an_announced_purge_outlasts_a_checkpoint() {
        let at = |index| EntryMeta { index, leader_time_ms: 50, replicated_index: 0 };
        let (queue, block) = (QueueId::new(7), BlockSpan { position: 1, length: 30 });
        let open = Command::OpenQueue { queue, name: "a".into(), settings: Settings::default(), revision: 1 };
        let publish =
            Command::Publish { queue, producer: None, count: 5, block, runs: Vec::new(), partitions: 0 };
        let (mut shard, before, after) = (Shard::new(), Removals::default(), Removals::default());
        shard.apply_entry(at(1), &[open, publish]);
        let purge = Command::Change { queue, change: QueueChange::AnnouncePurge { message_count: 3 } };
        before.note_commands(&shard, at(2), &[Command::Trim { queue }, purge]);

        let saved = encode_position(&Position { removals: before.records(), ..Position::default() });
        after.load(Some(&decode_position(&saved).unwrap()));
        let found = after.within(&(2..3)).remove(0);
        assert_eq!((found.entry, found.command, found.queue), (at(2), 1, queue));
        assert_eq!((found.name.as_str(), found.message_count, found.is_deletion), ("a", 3, false));
    }
}
