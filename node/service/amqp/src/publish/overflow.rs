//! Nacks the messages that a full queue has refused, and dead-letters them if its overflow is `reject-publish-dlx`.
//!
//! The queue has never stored them, so they go from here through the producers of their new queues. Their nacks wait
//! for that.

use std::{iter, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use skein_amqp::dead_letter::{add_death, apply_delay_header};
use skein_node_core::{
    batch,
    broker::{DeadLetterRoute, Outcome},
};
use skein_node_service_base::{errors, meter::MeterCharge, resolver::QueueRef, topic_routing::queues_named};
use skein_proto::{dead_letter::REASON_OVERFLOW, ids::QueueId, names, schema::broker::Message};

use super::{MessageRun, SharedProducers, Target};
use crate::declarations::route_of_refused;

/// An encoded dead letter, which is charged for as long as a producer has it.
struct Letter {
    batch: Bytes,
    _charge: MeterCharge,
}

pub(super) fn refuse(shared: &Arc<SharedProducers>, queue: QueueId, name: &str, runs: Vec<MessageRun>) {
    if let Ok(queue) = shared.resolver.known_queue_with_id(queue)
        && let Some(route) = route_of_refused(&queue.settings)
    {
        runs.iter().for_each(|run| dead_letter(shared, &queue, route, run));
    }
    let full = Arc::new(errors::from_outcome(&Outcome::QueueFull, names::local(name)));
    runs.into_iter().for_each(|run| run.finish(Some(&full)));
}

fn dead_letter(shared: &Arc<SharedProducers>, source: &QueueRef, route: &DeadLetterRoute, run: &MessageRun) {
    let (namespace, queue) = names::split(&source.name);
    let topic = names::qualify(namespace, &route.topic);
    let is_delayed = shared
        .resolver
        .with_catalog(|catalog| catalog.topic_declaration(&topic).is_some_and(|it| it.delayed));
    let mut targets = Vec::new();
    for (number, encoded) in (run.first..).zip(batch::messages(&run.bytes)) {
        // A refused dead letter is dropped. Among several full queues, it would multiply.
        let Some(mut message) = Message::decode(encoded).ok().filter(|it| it.deaths.is_empty()) else {
            continue;
        };
        if shared.dead_letters.is_used_up() {
            if shared.drop_log.allows() {
                tracing::warn!(namespace, queue, "low on memory: refused messages are not dead-lettered");
            }
            return;
        }
        add_death(&mut message, queue, REASON_OVERFLOW, shared.handles.clock.wall_ms());
        message.topic.clone_from(&route.topic);
        if let Some(key) = &route.key {
            (message.key, message.extra_keys) = (key.clone(), Vec::new());
        }
        if is_delayed {
            apply_delay_header(&mut message);
        }
        let encoded = message.encode_to_vec();
        shared.resolver.with_catalog(|catalog| match route.topic.is_empty() {
            true => queues_named(catalog, namespace, &message, &mut targets),
            false => _ = shared.handles.routing_tables.route(catalog, &topic, &encoded, &mut targets),
        });
        let charge = shared.dead_letters.charge(encoded.len() + targets.len() * size_of::<MessageRun>());
        let letter = Bytes::from_owner(Letter { batch: batch::single(&encoded, &[]), _charge: charge });
        for &target in targets.iter().filter(|target| **target != source.id) {
            let copy = run.dead_letter(number, letter.clone());
            shared.send(Target::Queue(target), &mut iter::once(copy));
        }
    }
}

impl AsRef<[u8]> for Letter {
    fn as_ref(&self) -> &[u8] {
        &self.batch
    }
}
