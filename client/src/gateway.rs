//! What a node's HTTP API must do exactly as this library does. Not for applications: it may change in any release.

mod redrive;

use skein_proto::broker;

#[expect(deprecated, reason = "released names")]
pub use self::redrive::{Revived, is_dead_letter, revive, shared_producer, sole_producer};
use crate::{
    filter::Filter,
    message::{Message, Provenance},
};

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

/// Returns the provenance of a message.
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
