//! The value of a topic's configuration entry, and its source, as responses show them.

use skein_kafka::StrBytes;
use skein_node_service::kafka::{ConfigDefinition, ConfigOverrides};

// Where a value comes from.
pub(super) const FROM_TOPIC: i8 = 1;
pub(super) const FROM_BROKER_FILE: i8 = 4;
pub(super) const FROM_DEFAULT: i8 = 5;

/// Returns the value of a topic's configuration, and where it comes from.
pub(super) fn value_and_source(definition: &ConfigDefinition, overrides: &ConfigOverrides) -> (StrBytes, i8) {
    match overrides.get(definition.name) {
        Some(value) => (StrBytes::from_string(value.to_owned()), FROM_TOPIC),
        None => (StrBytes::from_static_str(definition.default), FROM_DEFAULT),
    }
}
