//! Calls that a shard makes on this node's own behalf: it moves dead letters, and deletes queues that have expired.

mod dead_letter_route;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use skein_node_core::batch::{self, Fields};
use skein_node_service_base::{
    Error, RequestContext,
    filter::{self, Filter},
    resolver::Resolver,
};
use skein_node_service_writer::PublishService;
use skein_node_shard::{
    DeadLetterBatch, FilterPredicate, InternalClient, InternalClientError,
    dead_letters::{RouteOutcome, RoutedBatch, RoutedLetters},
};
use skein_proto::{
    ids::{ProducerId, QueueId, Sequence},
    schema::node::{DeleteQueueRequest, Routed, SendRequest},
};

use self::dead_letter_route::RouteFollower;
use super::Service;

/// The most messages on their way to partitions at once.
const SENDS_MAX: usize = 32;

impl InternalClient for Service {
    fn publish(
        &self,
        queue: String,
        letters: DeadLetterBatch,
    ) -> BoxFuture<'static, Result<(), InternalClientError>> {
        let publishing = self.parts.publishing.clone();
        let is_partitioned = Resolver::new(&self.parts.handles).known_partitions(&queue).is_some();
        async move {
            let sent = if is_partitioned {
                send_to_partitions(&publishing, &queue, &letters).await
            } else {
                publishing
                    .send_dead_letters(&RequestContext::internal(), as_one(queue, letters))
                    .await
                    .map(drop)
            };
            sent.map_err(|error| InternalClientError(error.to_string()))
        }
        .boxed()
    }

    fn route(
        &self,
        letters: RoutedLetters,
    ) -> BoxFuture<'static, Result<Vec<RouteOutcome>, InternalClientError>> {
        self.route_batch(letters.convert())
    }

    fn route_batch(
        &self,
        letters: RoutedBatch,
    ) -> BoxFuture<'static, Result<Vec<RouteOutcome>, InternalClientError>> {
        RouteFollower { handles: Arc::clone(&self.parts.handles), publishing: self.parts.publishing.clone() }
            .follow(letters)
            .boxed()
    }

    fn filter(&self, stored_filter: &[u8]) -> FilterPredicate {
        // The filter was checked before it was replicated.
        let filter = filter::decode(stored_filter).and_then(|filter| Filter::new(&filter).ok());
        Box::new(move |message| filter.as_ref().is_none_or(|filter| filter.matches(&Fields::of(message))))
    }

    fn is_needed(&self, queue: &str) -> bool {
        self.parts.handles.groups.catalog().replica().with_catalog(|catalog| catalog.is_needed(queue))
    }

    fn delete(&self, name: String, queue: QueueId) -> BoxFuture<'static, Result<(), InternalClientError>> {
        let (queues, request) =
            (self.parts.queues.clone(), DeleteQueueRequest { name, queue_id: queue.get() });
        async move {
            let deleted = queues.delete(&RequestContext::internal(), request).await;
            deleted.map(drop).map_err(|error| InternalClientError(error.to_string()))
        }
        .boxed()
    }
}

/// Sends each message to the partition that it belongs to; those with the same key go one after the other.
async fn send_to_partitions(
    publishing: &PublishService,
    queue: &str,
    letters: &DeadLetterBatch,
) -> Result<(), Error> {
    let mut by_key: BTreeMap<Vec<u8>, Vec<&(u32, Bytes)>> = BTreeMap::new();
    let mut in_turn = Vec::new();
    for message in &letters.messages {
        match key_of(&message.1) {
            key if key.is_empty() => in_turn.push(vec![message]),
            key => by_key.entry(key).or_default().push(message),
        }
    }
    in_turn.extend(by_key.into_values());
    let sends = in_turn.into_iter().map(|messages| Ok(send_in_turn(publishing, queue, letters, messages)));
    stream::iter(sends).try_for_each_concurrent(SENDS_MAX, |sent| sent).await
}

/// Sends messages one after the other. Their partition may change meanwhile. So each message has a producer id of
/// its own, by which a partition that has the message already recognizes it.
async fn send_in_turn(
    publishing: &PublishService,
    queue: &str,
    letters: &DeadLetterBatch,
    messages: Vec<&(u32, Bytes)>,
) -> Result<(), Error> {
    for (index, batch) in messages {
        let producer = [letters.producer.get(), letters.part.get(), u64::from(*index)];
        let request = SendRequest {
            producer_id: ProducerId::mixed(producer).get(),
            sequence: Sequence::FIRST.get(),
            ..moved(queue.to_owned(), batch.clone())
        };
        publishing.send_dead_letters(&RequestContext::internal(), request).await?;
    }
    Ok(())
}

/// Puts all messages into one batch, of which the queue stores those that it does not have yet.
fn as_one(queue: String, letters: DeadLetterBatch) -> SendRequest {
    let (places, batches): (Vec<_>, Vec<_>) = letters.messages.into_iter().unzip();
    SendRequest {
        producer_id: letters.producer.get(),
        sequence: letters.part.get(),
        routed: Some(Routed { follows: 0, places }),
        ..moved(queue, batches.concat().into())
    }
}

fn moved(queue: String, batch: Bytes) -> SendRequest {
    // The message was published before, and is only moved.
    SendRequest { queue, batch, ignore_message_ids: true, ..SendRequest::default() }
}

/// Returns the key of a batch's only message; empty if it has none.
fn key_of(batch: &[u8]) -> Vec<u8> {
    let message = batch::encoded_messages(batch).next();
    message.map_or_else(Vec::new, |(_, message)| Fields::of(message).key().to_vec())
}
