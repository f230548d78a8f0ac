//! What a node's HTTP API must do exactly as this library does. Not for applications: it may change in any release.

use skein_proto::{
    broker,
    ids::{Offset, ProducerId, QueueId},
};

use crate::{
    filter::Filter,
    message::{Message, Provenance},
    redrive::{self, PART_MESSAGES, RedriveOptions},
};

/// A dead letter as a redrive moves it.
#[derive(Debug)]
pub struct Revived {
    /// The queue that it goes to.
    pub to: String,
    /// The message without what made it a dead letter.
    pub message: broker::Message,
}

/// Converts a filter to the schema's.
#[must_use]
pub fn filter_to_wire(filter: Filter) -> broker::Filter {
    filter.into_wire()
}

/// Returns `None` for a kind of filter that this library does not know.
#[must_use]
pub fn filter_from_wire(wire: broker::Filter) -> Option<Filter> {
    Filter::from_wire(wire)
}

/// Returns what a message tells about its past.
#[must_use]
pub fn provenance(wire: &broker::Message) -> Provenance {
    Provenance::split(wire.clone()).1
}

/// Gives a message the AMQP properties and the Kafka record of a provenance, unless they contradict it.
pub fn add_provenance(wire: &mut broker::Message, provenance: &Provenance) {
    let message = Message::from(wire.clone());
    wire.amqp_properties = provenance.properties_for(&message).cloned().unwrap_or_default();
    wire.kafka = provenance.kafka.as_ref().and_then(|record| record.wire_for(&message));
}

/// Whether a node has dead-lettered this message.
#[must_use]
pub fn is_dead_letter(wire: &broker::Message) -> bool {
    !wire.deaths.is_empty() || redrive::is_dead_letter(&wire.clone().into())
}

/// Returns `None` if a redrive with these options leaves the message in its dead-letter queue.
#[must_use]
pub fn revive(wire: broker::Message, options: &RedriveOptions, dead_letter_queue: &str) -> Option<Revived> {
    let (dead, provenance) = Provenance::split(wire.clone());
    let to = options.target(&dead, &provenance, dead_letter_queue)?.to_owned();
    let headers = redrive::revived(&dead, !options.names_target()).headers;
    Some(Revived { to, message: broker::Message { headers, deaths: Vec::new(), ..wire } })
}

/// Returns the producer that moves a dead letter to a queue with partitions.
#[must_use]
pub fn sole_producer(dead_letter_queue: QueueId, offset: Offset) -> ProducerId {
    redrive::producer_id(dead_letter_queue, offset)
}

/// Returns the producer that moves a dead letter to a queue without partitions, and its place among that producer's.
#[must_use]
pub fn shared_producer(dead_letter_queue: QueueId, offset: Offset) -> (ProducerId, u32) {
    let place = u32::try_from(offset.get() % PART_MESSAGES).expect("less than PART_MESSAGES");
    (redrive::part_producer_id(dead_letter_queue, offset.get() / PART_MESSAGES), place)
}
