//! Routes the messages of an open transaction again, if one of their queues has been deleted since.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use skein_node_service_base::{Error, meter::Meter, resolver::Resolver};
use skein_node_service_writer::is_not_found;
use skein_proto::schema::{
    broker::{Message, MessageBatch},
    node::Reason,
};
use tokio::task::consume_budget;

use super::{
    Target,
    outbox::check_transaction_size,
    routes::{Keys, Routes},
    uncommitted::Uncommitted,
};

/// Gives each message that has lost a queue the targets that it would get now, beside those that remain. Returns the
/// mandatory messages that are left without any.
pub(super) async fn after_deletions(
    transaction: &mut Uncommitted,
    routes: &mut Routes,
    resolver: &Resolver,
    budget: &Meter,
) -> Result<Vec<Message>, Error> {
    let is_deleted = |target: &Target| match target {
        Target::Queue(queue) | Target::Partition(queue) => {
            resolver.known_queue_with_id(*queue).is_err_and(|error| is_not_found(&error))
        }
        Target::Reply(_) => false,
    };
    let (mut unroutable, mut deleted_topics) = (Vec::new(), BTreeSet::new());
    for (chunk, charge) in &mut transaction.chunks {
        let other_chunks_cost = transaction.cost - chunk.cost;
        let mut affected = chunk.remove_targets(is_deleted);
        if affected.is_empty() {
            continue;
        }
        routes.end_burst();
        for (number, place) in &affected {
            let entry = chunk.entry(place.clone());
            let message = decode(entry.clone());
            // Each lookup of a missing topic would ask the catalog's leader.
            if !deleted_topics.contains(&message.topic) {
                match targets_now(routes, &message, &entry).await {
                    Ok(targets) => chunk.add_targets(*number, place, targets),
                    Err(error) if error.reason_code() == Some(Reason::TopicNotFound) => {
                        deleted_topics.insert(message.topic);
                    }
                    Err(error) => return Err(error),
                }
            }
            check_transaction_size(other_chunks_cost + chunk.cost)?;
            consume_budget().await;
        }
        (transaction.cost, *charge) = (other_chunks_cost + chunk.cost, budget.charge(chunk.cost));
        for number in chunk.routed_numbers() {
            affected.remove(&number);
        }
        affected.retain(|number, _| transaction.mandatory.binary_search(number).is_ok());
        unroutable.extend(affected.into_values().map(|place| decode(chunk.entry(place))));
    }
    Ok(unroutable)
}

async fn targets_now(routes: &mut Routes, message: &Message, entry: &[u8]) -> Result<Vec<Target>, Error> {
    if routes.select_known(&message.topic).is_none() {
        routes.select(&message.topic).await?;
    }
    let extra: Vec<&[u8]> = message.extra_keys.iter().map(|key| &key[..]).collect();
    let (keys, mut targets) = (Keys { key: &message.key, extra: &extra }, Vec::new());
    while let Some(route_miss) = routes.route(entry, keys, &mut targets)? {
        routes.resolve(route_miss).await?;
    }
    Ok(targets)
}

fn decode(entry: Bytes) -> Message {
    let batch = MessageBatch::decode(entry).ok();
    batch.and_then(|mut batch| batch.messages.pop()).expect("it was checked as a batch of one message")
}
