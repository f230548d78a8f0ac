//! Conversions that the HTTP API and the command line share with this library. Not for applications: they may change.

mod redrive;

use skein_proto::{broker, schema};

#[expect(deprecated, reason = "released names")]
pub use self::redrive::{Revived, is_dead_letter, revive, shared_producer, sole_producer};
use crate::{
    filter::Filter,
    message::{AmqpProperties, Message, Provenance},
    position::Position,
};

/// Converts a filter to its protobuf type.
#[must_use]
pub fn filter_to_wire(filter: Filter) -> broker::Filter {
    filter.into_wire()
}

/// Returns `None` for a kind of filter that this library does not know.
#[must_use]
pub fn filter_from_wire(wire: broker::Filter) -> Option<Filter> {
    Filter::from_wire(wire)
}

/// Converts a position to its protobuf type.
#[must_use]
pub fn position_to_wire(position: Position) -> broker::Position {
    position.into_wire()
}

/// Returns the AMQP properties of a message by name, if it has any.
#[cfg(feature = "cli")]
#[must_use]
pub fn amqp_properties(provenance: &Provenance) -> Option<crate::Arguments> {
    let wire = skein_amqp::arguments::from_properties(&provenance.amqp_properties.as_ref()?.encoded)?;
    Some(crate::declarations::arguments::from_wire(Some(wire))).filter(|properties| !properties.is_empty())
}

/// Returns the provenance of a message.
#[must_use]
pub fn provenance(wire: &broker::Message) -> Provenance {
    wire.clone().into()
}

/// Adds the AMQP properties and the Kafka record of a provenance to a message, unless they contradict the message.
pub fn add_provenance(wire: &mut broker::Message, provenance: &Provenance) {
    let mut live = std::mem::take(wire).into();
    restore_provenance(&mut live, provenance);
    *wire = live.into();
}

/// Like [`add_provenance`], with the fields that were added since its release.
pub fn restore_provenance(wire: &mut schema::broker::Message, provenance: &Provenance) {
    let message = Message::from(wire.clone());
    (wire.amqp_properties, wire.amqp1_sections) =
        provenance.properties_for(&message).map(AmqpProperties::to_wire).unwrap_or_default();
    wire.kafka = provenance.kafka.as_ref().and_then(|record| record.wire_for(&message));
}
