//! Finds the queues of a page in the catalog.

use skein_node_core::broker::Catalog;
use skein_proto::{names, partitions};

/// A page ends with the queue that brings it to this many partitions: the size of a page of `ListQueues`.
pub(super) const PAGE_MAX: usize = 1_000;

/// A queue of a page.
pub(super) struct Listed {
    pub name: String,
    /// See [`key_of`].
    pub key: String,
    /// The shard and the id of each partition, or of the queue itself.
    pub parts: Vec<(u32, u64)>,
}

impl Listed {
    pub(super) fn new(catalog: &Catalog, qualified: &str) -> Self {
        let part = |name: &str| catalog.queue(name).map(|queue| (queue.shard.get(), queue.queue.get()));
        let parts = match catalog.partitions(qualified) {
            Some(count) => {
                (0..count).filter_map(|number| part(&partitions::name(qualified, number))).collect()
            }
            None => part(qualified).into_iter().collect(),
        };
        Self { name: names::local(qualified).to_owned(), key: key_of(catalog, qualified), parts }
    }
}

/// Returns the queues after a key, and whether more follow. `includes` gets a queue's name and its key.
pub(super) fn page(
    catalog: &Catalog,
    namespace: &str,
    after: &str,
    page_size: u32,
    includes: impl Fn(&str, &str) -> bool,
) -> (Vec<Listed>, bool) {
    let (mut page, mut part_count) = (Vec::new(), 0);
    for (key, queue) in catalog.queues_after(after).take_while(|(key, _)| names::split(key).0 == namespace) {
        let (whole, number) =
            partitions::parse(key).filter(|_| queue.settings.partitions > 0).unwrap_or((key, 0));
        if number > 0 || !includes(names::local(whole), key) {
            continue;
        }
        if is_full(page.len(), part_count, page_size) {
            return (page, true);
        }
        let listed = Listed::new(catalog, whole);
        part_count += listed.parts.len();
        page.push(listed);
    }
    (page, false)
}

pub(super) const fn is_full(queue_count: usize, part_count: usize, page_size: u32) -> bool {
    part_count >= PAGE_MAX || (page_size > 0 && queue_count == page_size as usize)
}

/// Returns the qualified name by which a queue is sorted. A partitioned queue takes the place of its first partition.
pub(super) fn key_of(catalog: &Catalog, qualified: &str) -> String {
    if catalog.partitions(qualified).is_some() {
        partitions::name(qualified, 0)
    } else {
        qualified.to_owned()
    }
}
