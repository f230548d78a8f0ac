//! Routes a dead letter that has no topic.

use skein_node_core::broker::Catalog;
use skein_proto::{ids::QueueId, limits, names, partitions, schema::broker::Message};

/// Replaces `queues` by those that a message's keys name, as AMQP's default exchange does.
pub fn queues_named(catalog: &Catalog, namespace: &str, message: &Message, queues: &mut Vec<QueueId>) {
    queues.clear();
    for key in std::iter::once(&message.key).chain(&message.extra_keys) {
        // A name with a control character could reach into another namespace.
        let Some(name) = str::from_utf8(key).ok().filter(|name| limits::is_valid_name(name)) else {
            continue;
        };
        let name = names::qualify(namespace, name);
        let found = match catalog.partitions(&name) {
            Some(_) => catalog.queue(&partitions::name(&name, 0)),
            None => catalog.queue(&name).filter(|queue| queue.settings.partitions == 0),
        };
        queues.extend(found.filter(|found| !found.settings.is_delay_queue(&name)).map(|found| found.queue));
    }
    queues.sort_unstable();
    queues.dedup();
}
