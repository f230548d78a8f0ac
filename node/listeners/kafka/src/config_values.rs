//! The value of a configuration entry, and its source, as responses show them.

use skein_kafka::{
    StrBytes,
    messages::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsSynonym},
};
use skein_node_service::kafka::{ConfigDefinition, ConfigOverrides};

// The types of resources.
pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
pub(super) const BROKER_LOGGER: i8 = 8;
pub(super) const CLIENT_METRICS: i8 = 16;
pub(super) const GROUP: i8 = 32;

// Where a value comes from.
pub(super) const FROM_TOPIC: i8 = 1;
pub(super) const FROM_BROKER: i8 = 2;
pub(super) const FROM_ALL_BROKERS: i8 = 3;
pub(super) const FROM_BROKER_FILE: i8 = 4;
pub(super) const FROM_DEFAULT: i8 = 5;
pub(super) const FROM_LOGGER: i8 = 6;
pub(super) const FROM_GROUP: i8 = 8;

/// Returns the value of a topic's configuration, and where it comes from.
pub(super) fn value_and_source(definition: &ConfigDefinition, overrides: &ConfigOverrides) -> (StrBytes, i8) {
    match overrides.get(definition.name) {
        Some(value) if overrides.is_inherited(definition.name) => (value.to_owned().into(), FROM_ALL_BROKERS),
        Some(value) => (value.to_owned().into(), FROM_TOPIC),
        None => (StrBytes::from_static_str(definition.default), FROM_DEFAULT),
    }
}

pub(super) fn entry(
    definition: &ConfigDefinition,
    value: StrBytes,
    source: i8,
    has_effect: bool,
) -> DescribeConfigsResourceResult {
    let set_as = definition.broker_name.filter(|_| source == FROM_ALL_BROKERS).unwrap_or(definition.name);
    let own = (source != FROM_DEFAULT).then(|| synonym(set_as, value.clone(), source));
    let default = StrBytes::from_static_str(definition.default);
    let inherited = definition.broker_name.map(|name| synonym(name, default, FROM_DEFAULT));
    let documentation = match has_effect {
        true => "Has the same meaning in Skein as in Kafka.",
        false => "Skein checks and records it. It has no effect.",
    };
    DescribeConfigsResourceResult::default()
        .with_name(StrBytes::from_static_str(definition.name))
        .with_value(Some(value))
        .with_config_source(source)
        .with_config_type(definition.config_type() as i8)
        .with_synonyms(own.into_iter().chain(inherited).collect())
        .with_documentation(Some(StrBytes::from_static_str(documentation)))
}

pub(super) fn synonym(name: &'static str, value: StrBytes, source: i8) -> DescribeConfigsSynonym {
    let synonym = DescribeConfigsSynonym::default().with_name(StrBytes::from_static_str(name));
    synonym.with_value(Some(value)).with_source(source)
}
