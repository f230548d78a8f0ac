//! Follows a dead-letter route, and stores each letter once in every queue that it leads to.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use skein_amqp::dead_letter::{apply_delay_header, is_cycle};
use skein_node_core::batch;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, resolver::Resolver, topic_routing::queues_named,
};
use skein_node_service_writer::PublishService;
use skein_node_shard::{
    DeadLetterBatch, InternalClientError,
    dead_letters::{RouteOutcome, RoutedBatch, send_wait_max},
};
use skein_proto::{
    ids::QueueId,
    names,
    schema::{
        broker::{Message, MessageBatch},
        node::{Reason, SendRequest},
    },
};

use super::{as_one, send_to_partitions};

/// The most queues that are sent to at once, and the most bytes on their way unless it is a single message.
const TARGETS_AT_ONCE: usize = 32;
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// Moves one round of dead letters.
pub(super) struct RouteFollower {
    pub(super) handles: Arc<NodeHandles>,
    pub(super) publishing: PublishService,
}

/// Where the letters go, according to this node's catalog.
struct Plan {
    /// Each letter as a batch.
    batches: Vec<Bytes>,
    /// The outcome of each dead letter if no queue accepts it.
    outcomes: Vec<RouteOutcome>,
    targets: BTreeMap<QueueId, Target>,
    /// Whether the route begins at a delayed exchange.
    is_delayed: bool,
}

struct Target {
    name: String,
    is_partitioned: bool,
    /// The letters that it gets, by their position in the round.
    letters: Vec<usize>,
}

impl RouteFollower {
    /// Returns the fate of each letter. After an error, some queues may have stored some of them.
    pub(super) async fn follow(
        self,
        mut letters: RoutedBatch,
    ) -> Result<Vec<RouteOutcome>, InternalClientError> {
        let resolver = Resolver::new(&self.handles);
        let mut plan = self.plan(&mut letters);
        if plan
            .outcomes
            .iter()
            .any(|letter_outcome| matches!(letter_outcome, RouteOutcome::NoTopic | RouteOutcome::Unroutable))
        {
            if !resolver.catch_up_catalog().await {
                let message = "the route seems to lead nowhere, but this node's catalog may be out of date";
                return Err(InternalClientError(message.to_owned()));
            }
            plan = self.plan(&mut letters);
        }
        letters.messages.iter_mut().for_each(|(_, message)| *message = Message::default());
        let bytes: usize = plan.batches.iter().map(Bytes::len).sum();
        let at_once = (IN_FLIGHT_BYTES_MAX / bytes.max(1)).clamp(1, TARGETS_AT_ONCE);
        let mut sends = Vec::with_capacity(plan.targets.len());
        for (queue, target) in &plan.targets {
            sends.push(self.send_what_fits(*queue, target, &letters, &plan));
        }
        // Every queue gets its letters, even if another fails.
        let refusals: Vec<_> = stream::iter(sends).buffered(at_once).collect().await;
        let mut counts = vec![(0_usize, 0_usize); plan.outcomes.len()];
        for (target, refused) in plan.targets.values().zip(refusals) {
            let refused = refused?;
            for &letter in &target.letters {
                counts[letter].0 += 1;
                counts[letter].1 += usize::from(refused.binary_search(&letter).is_ok());
            }
        }
        let outcomes = plan.outcomes.into_iter().zip(counts).map(|(otherwise, counts)| match counts {
            (0, _) => otherwise,
            (_, 0) => RouteOutcome::Stored,
            (targets, refusals) if refusals < targets => RouteOutcome::PartlyStored,
            _ => RouteOutcome::Refused,
        });
        Ok(outcomes.collect())
    }

    fn plan(&self, letters: &mut RoutedBatch) -> Plan {
        let catalog = self.handles.groups.catalog().replica();
        let topic = names::qualify(&letters.namespace, &letters.topic);
        let is_delayed =
            catalog.with_catalog(|catalog| catalog.topic_declaration(&topic).is_some_and(|it| it.delayed));
        let mut plan =
            Plan { batches: Vec::new(), outcomes: Vec::new(), targets: BTreeMap::new(), is_delayed };
        let mut queues = Vec::new();
        for (position, (_, message)) in letters.messages.iter_mut().enumerate() {
            if is_delayed {
                apply_delay_header(message);
            }
            let batch = Bytes::from(MessageBatch { messages: vec![message.clone()] }.encode_to_vec());
            let encoded = batch::encoded_messages(&batch).next().map_or(&[][..], |(_, encoded)| encoded);
            let letter_outcome = catalog.with_catalog(|catalog| {
                if letters.topic.is_empty() {
                    queues_named(catalog, &letters.namespace, message, &mut queues);
                } else if !self.handles.routing_tables.route(catalog, &topic, encoded, &mut queues) {
                    return RouteOutcome::NoTopic;
                }
                for &queue in &queues {
                    let Some(name) = catalog.target_name(queue) else { continue };
                    if !is_cycle(&message.deaths, names::local(name)) {
                        let target = || Target {
                            name: name.to_owned(),
                            is_partitioned: catalog.partitions(name).is_some(),
                            letters: Vec::new(),
                        };
                        plan.targets.entry(queue).or_insert_with(target).letters.push(position);
                    }
                }
                // Or it is stored, which the sends will tell.
                if queues.is_empty() { RouteOutcome::Unroutable } else { RouteOutcome::Cycle }
            });
            plan.outcomes.push(letter_outcome);
            plan.batches.push(batch);
        }
        plan
    }

    /// Sends a queue its letters, and returns those that it is too full for, in order. A batch is refused as a whole,
    /// so after a refusal the batches start again from one letter.
    async fn send_what_fits(
        &self,
        queue: QueueId,
        target: &Target,
        letters: &RoutedBatch,
        plan: &Plan,
    ) -> Result<Vec<usize>, InternalClientError> {
        let is_full = |error: &Error| match error.reason_code() {
            Some(Reason::QueueFull) => true,
            // Delayed messages are confirmed already, so they wait for room in a quota instead of being dropped.
            Some(Reason::QuotaExceeded) => !plan.is_delayed,
            _ => false,
        };
        let (mut rest, mut count, mut refused) = (&target.letters[..], target.letters.len(), Vec::new());
        while !rest.is_empty() {
            let (part, after) = rest.split_at(count.min(rest.len()));
            let messages: Vec<_> =
                part.iter().map(|&it| (letters.messages[it].0, plan.batches[it].clone())).collect();
            let wait_max = send_wait_max(messages.iter().map(|(_, batch)| batch.len()).sum());
            let batch = DeadLetterBatch { producer: letters.producer, part: letters.part, messages };
            let failed =
                |cause: &str| InternalClientError(format!("queue {:?}: {cause}", names::local(&target.name)));
            let sent = tokio::time::timeout(wait_max, self.send(queue, target, batch)).await;
            match sent.map_err(|_| failed("no answer in time"))? {
                Ok(()) => (rest, count) = (after, 2 * part.len()),
                Err(error) if !is_full(&error) => {
                    if error.reason_code() == Some(Reason::QueueNotFound) {
                        // The next attempt follows the route without it.
                        Resolver::new(&self.handles).catch_up_catalog().await;
                    }
                    return Err(failed(error.message()));
                }
                Err(_) if part.len() > 1 => count = 1,
                // Other partitions may have room.
                Err(_) if target.is_partitioned => {
                    refused.extend(part);
                    rest = after;
                }
                Err(_) => refused.extend(std::mem::take(&mut rest)),
            }
        }
        Ok(refused)
    }

    async fn send(&self, queue: QueueId, target: &Target, letters: DeadLetterBatch) -> Result<(), Error> {
        if target.is_partitioned {
            return Box::pin(send_to_partitions(&self.publishing, &target.name, &letters)).await;
        }
        let request = SendRequest { queue_id: queue.get(), ..as_one(target.name.clone(), letters) };
        Box::pin(self.publishing.send_dead_letters(&RequestContext::internal(), request)).await.map(drop)
    }
}
