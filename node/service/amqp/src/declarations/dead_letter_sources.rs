//! Remembers the queues in which a client may have caused dead letters, so that its next read can wait for those.

use std::collections::BTreeSet;

use skein_node_core::broker::{Overflow, Settings};
use skein_node_service_admin::known_parts;
use skein_node_service_base::resolver::{QueueRef, Resolver};
use skein_proto::{ids::QueueId, names};

/// The most queues that are remembered of each kind, and the most leaders' answers that one read waits for.
const QUEUES_MAX: usize = 64;

/// The queues that a client has recently published or returned messages to.
#[derive(Debug, Default)]
pub struct DeadLetterSources {
    published: BTreeSet<QueueId>,
    returned: BTreeSet<String>,
}

impl DeadLetterSources {
    /// Notes a publish, which may push older messages out.
    pub fn note_publish(&mut self, queue: QueueId) {
        if !self.published.contains(&queue) {
            insert_bounded(&mut self.published, queue);
        }
    }

    /// Notes a reject or a requeue in the queue of this local name.
    pub fn note_return(&mut self, queue: &str) {
        if !self.returned.contains(queue) {
            insert_bounded(&mut self.returned, queue.to_owned());
        }
    }

    /// Takes over the publishes that `other` has noted.
    pub fn take_publishes(&mut self, other: &mut Self) {
        std::mem::take(&mut other.published).into_iter().for_each(|queue| self.note_publish(queue));
    }

    /// Returns the queues and partitions whose settings can have made dead letters of that.
    pub(super) fn resolve(self, resolver: &Resolver, namespace: &str) -> Vec<QueueRef> {
        let mut queues: BTreeSet<_> =
            self.returned.iter().map(|name| names::qualify(namespace, name)).collect();
        resolver.with_catalog(|catalog| {
            let has = |name: &str, is_so: fn(&Settings) -> bool| {
                catalog.queue_or_first_partition(name).is_some_and(|queue| is_so(&queue.settings))
            };
            let published = self.published.iter().filter_map(|queue| catalog.target_name(*queue));
            queues.extend(published.filter(|name| has(name, drops_on_publish)).map(str::to_owned));
            queues.retain(|name| {
                has(name, |it| it.dead_letter_route.is_some() || it.dead_letter_queue.is_some())
            });
        });
        queues.iter().flat_map(|name| known_parts(resolver, name)).take(QUEUES_MAX).collect()
    }
}

fn drops_on_publish(settings: &Settings) -> bool {
    settings.has_limits() && settings.overflow == Overflow::DropOldest
}

/// A full set starts anew: the dead letters of its queues have most likely arrived.
fn insert_bounded<T: Ord>(set: &mut BTreeSet<T>, queue: T) {
    if set.len() == QUEUES_MAX {
        set.clear();
    }
    set.insert(queue);
}
