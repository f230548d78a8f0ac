//! Nacks the messages that a full queue has refused, and dead-letters them if its overflow is `reject-publish-dlx`.
//!
//! The queue has never stored them, so they go from here through the producers of their new queues. Their nacks wait
//! for that.

use std::{iter, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use skein_amqp::dead_letter::{delay_by_header, record_death};
use skein_node_core::{
    batch,
    broker::{DeadLetterRoute, Outcome},
};
use skein_node_service_admin::route_of_refused;
use skein_node_service_base::{errors, resolver::QueueRef, topic_routing::queues_named};
use skein_proto::{broker::Message, dead_letter::REASON_OVERFLOW, ids::QueueId, names};

use super::{Run, Target};
use crate::{meter::Charge, publish::PublishService};

/// An encoded dead letter, which is charged for as long as a producer has it.
struct Letter {
    batch: Bytes,
    _charge: Charge,
}

pub(super) fn refuse(publishing: &PublishService, queue: QueueId, name: &str, runs: Vec<Run>) {
    if let Ok(queue) = publishing.0.resolver.known_queue_with_id(queue)
        && let Some(route) = route_of_refused(&queue.settings)
    {
        runs.iter().for_each(|run| dead_letter(publishing, &queue, route, run));
    }
    let full = Arc::new(errors::from_outcome(&Outcome::QueueFull, names::local(name)));
    runs.into_iter().for_each(|run| run.finish(Some(&full)));
}

fn dead_letter(publishing: &PublishService, source: &QueueRef, route: &DeadLetterRoute, run: &Run) {
    let (parts, (namespace, queue)) = (&*publishing.0, names::split(&source.name));
    let topic = names::qualify(namespace, &route.topic);
    let is_delayed =
        parts.resolver.with_catalog(|catalog| catalog.topic_declaration(&topic).is_some_and(|it| it.delayed));
    let mut targets = Vec::new();
    for (number, encoded) in (run.first..).zip(batch::messages(&run.bytes)) {
        // A refused dead letter is dropped. Among several full queues, it would multiply.
        let Some(mut message) = Message::decode(encoded).ok().filter(|it| it.deaths.is_empty()) else {
            continue;
        };
        if parts.shared.dead_letters.is_used_up() {
            if parts.shared.drop_log.allows() {
                tracing::warn!(namespace, queue, "low on memory: refused messages are not dead-lettered");
            }
            return;
        }
        record_death(&mut message, queue, REASON_OVERFLOW, parts.handles.clock.wall_ms());
        message.topic.clone_from(&route.topic);
        if let Some(key) = &route.key {
            (message.key, message.extra_keys) = (key.clone(), Vec::new());
        }
        if is_delayed {
            delay_by_header(&mut message);
        }
        let encoded = message.encode_to_vec();
        parts.resolver.with_catalog(|catalog| match route.topic.is_empty() {
            true => queues_named(catalog, namespace, &message, &mut targets),
            false => _ = parts.handles.routing_tables.route(catalog, &topic, &encoded, &mut targets),
        });
        let charge = parts.shared.dead_letters.charge(encoded.len() + targets.len() * size_of::<Run>());
        let letter = Bytes::from_owner(Letter { batch: batch::single(&encoded, &[]), _charge: charge });
        for &target in targets.iter().filter(|target| **target != source.id) {
            let copy = run.dead_letter(number, letter.clone());
            parts.shared.send(publishing, Target::Queue(target), &mut iter::once(copy));
        }
    }
}

impl AsRef<[u8]> for Letter {
    fn as_ref(&self) -> &[u8] {
        &self.batch
    }
}
