//! Describes and changes the configurations of brokers and their loggers.

use std::collections::BTreeMap;

use skein_kafka::{StrBytes, messages::describe_configs_response::DescribeConfigsResourceResult};
use skein_node_service::{
    RequestContext,
    kafka::{
        BROKER_TUNINGS, ClusterAccess, ClusterConfig, ConfigChange, ConfigOperation,
        ConfigType::{self, Boolean, Int, List},
        GROUP_CONFIGS, TRANSACTIONAL_ID_EXPIRATION_MS, TopicDefault, TopicError,
    },
};
use tracing::level_filters::LevelFilter;

use super::{
    call::Call,
    config_values::{
        BROKER, BROKER_LOGGER, CLIENT_METRICS, FROM_ALL_BROKERS, FROM_BROKER, FROM_BROKER_FILE, FROM_DEFAULT,
        FROM_LOGGER, GROUP, entry, synonym,
    },
    features::RELEASE,
    replicas::LOG_DIR,
    topics::invalid_request,
};

/// Returns the configuration of a resource that is neither a topic nor a named group.
pub(super) fn describe(
    call: &Call<'_>,
    (resource_type, name): (i8, &str),
) -> Result<Vec<DescribeConfigsResourceResult>, TopicError> {
    let this = call.service.kafka().leaders().cluster(call.context).this.to_string();
    match (resource_type, name) {
        (BROKER, "") => {
            let cluster = call.service.kafka().admin().cluster_config();
            let set = cluster_values(&cluster).filter(|entry| cluster.get(&entry.name).is_some());
            Ok(set.chain(tunings(call, name)).collect())
        }
        (BROKER | BROKER_LOGGER, _) if name != this => {
            Err(invalid_request(format!("this is broker {this}; ask broker {name:?} itself")))
        }
        (BROKER, _) => Ok(settings(call).into_iter().chain(tunings(call, name)).collect()),
        (BROKER_LOGGER, _) => {
            let level = LevelFilter::current().to_string().to_uppercase();
            Ok(vec![read_only("root", level, ConfigType::String, FROM_LOGGER)])
        }
        (CLIENT_METRICS, _) => Ok(Vec::new()),
        (GROUP, _) => Err(invalid_request("name a group")),
        _ => Err(invalid_request(format!("resources of type {resource_type} have no configuration"))),
    }
}

/// Sets the defaults of all brokers, and records tunings. Of all else, it accepts the values that are in effect, which
/// tools that apply a desired state also set.
pub(super) async fn alter(
    call: &Call<'_>,
    context: &RequestContext,
    (resource_type, resource): (i8, &str),
    (changes, replaces): (&[ConfigChange<'_>], bool),
    validate_only: bool,
) -> Result<(), TopicError> {
    call.service.kafka().admin().allow_cluster(context, "AlterConfigs", ClusterAccess::AlterConfigs).await?;
    let described = describe(call, (resource_type, resource))?;
    let (fixed, tunings) =
        if resource_type == BROKER { (settings(call), BROKER_TUNINGS) } else { (described, &[][..]) };
    let for_all = ClusterConfig::definitions().filter(|_| (resource_type, resource) == (BROKER, ""));
    let settable: BTreeMap<_, _> =
        for_all.chain(tunings.iter().map(|tuning| (tuning.name, tuning))).collect();
    let replaced = settable.keys().filter(|_| replaces);
    let mut values: BTreeMap<_, _> = replaced.map(|name| ((*name).to_owned(), String::new())).collect();
    for &ConfigChange { name, operation, value } in changes {
        let is_in_effect =
            fixed.iter().any(|of| of.name.as_str() == name && of.value.as_deref() == Some(value));
        let value = match (settable.get(name), operation) {
            (Some(definition), ConfigOperation::Set) => {
                call.service.kafka().admin().check_broker_value(definition, value).map_err(invalid_request)?
            }
            (Some(_), ConfigOperation::Delete) => String::new(),
            (None, ConfigOperation::Delete) => continue,
            (None, ConfigOperation::Set) if is_in_effect => continue,
            _ => {
                return Err(invalid_request(format!(
                    "{name:?} cannot be changed: {}",
                    advice(resource_type, name)
                )));
            }
        };
        values.insert(name.to_owned(), value);
    }
    if validate_only {
        return Ok(());
    }
    call.service.kafka().admin().tune_broker(context, resource, values).await
}

fn advice(resource_type: i8, name: &str) -> &'static str {
    match resource_type {
        BROKER_LOGGER => "set SKEIN_LOG, and restart the node",
        CLIENT_METRICS => "Skein collects no metrics from clients",
        _ if ClusterConfig::definitions().any(|(known, _)| known == name) => {
            "set its whole value for all brokers at once, as with --broker-defaults"
        }
        _ => "a node's settings are in its configuration file",
    }
}

/// Returns the values that can be set for all brokers, as they are in effect.
fn cluster_values(cluster: &ClusterConfig) -> impl Iterator<Item = DescribeConfigsResourceResult> {
    ClusterConfig::definitions().filter_map(|(name, definition)| {
        let (value, source) = match (cluster.get(name), cluster.topic_default(definition)) {
            (Some(value), _) => (value.to_owned(), FROM_ALL_BROKERS),
            // It is set in another unit.
            (None, TopicDefault::Value(value)) => (value, FROM_ALL_BROKERS),
            (None, _) if ClusterConfig::is_coarse(name) => return None,
            (None, _) => (definition.default.to_owned(), FROM_DEFAULT),
        };
        Some(read_only(name, value, definition.config_type(), source).with_read_only(false))
    })
}

/// Returns the tunings that are set for a broker, or for all.
fn tunings(call: &Call<'_>, broker: &str) -> impl Iterator<Item = DescribeConfigsResourceResult> {
    let kafka = call.service.kafka();
    BROKER_TUNINGS.iter().filter_map(move |tuning| {
        let own = kafka.admin().broker_tuning(broker, tuning.name).filter(|_| !broker.is_empty());
        let shared = || Some((kafka.admin().broker_tuning("", tuning.name)?, FROM_ALL_BROKERS));
        let (value, source) = own.map(|value| (value, FROM_BROKER)).or_else(shared)?;
        Some(entry(tuning, StrBytes::from_string(value), source, false))
    })
}

/// Returns this node's settings under Kafka's names, and the defaults of topics and groups.
fn settings(call: &Call<'_>) -> Vec<DescribeConfigsResourceResult> {
    let cluster = call.service.kafka().leaders().cluster(call.context);
    let rack = cluster.broker(cluster.this).and_then(|broker| broker.rack.clone());
    let own = [
        ("auto.create.topics.enable", call.config.auto_create_topics.to_string(), Boolean),
        ("broker.id", cluster.this.to_string(), Int),
        ("default.replication.factor", call.service.kafka().admin().replication_factor().to_string(), Int),
        ("delete.topic.enable", true.to_string(), Boolean),
        // Kafka 4 has dropped it, but older web UIs take the version from it.
        ("inter.broker.protocol.version", RELEASE.to_owned(), ConfigType::String),
        ("log.dirs", LOG_DIR.to_owned(), List),
        ("node.id", cluster.this.to_string(), Int),
        ("num.partitions", call.config.default_partitions.to_string(), Int),
        ("process.roles", "broker,controller".to_owned(), List),
        ("transactional.id.expiration.ms", TRANSACTIONAL_ID_EXPIRATION_MS.to_string(), Int),
    ];
    let own = own.into_iter().chain(rack.map(|rack| ("broker.rack", rack, ConfigType::String)));
    let own = own.map(|(name, value, config_type)| read_only(name, value, config_type, FROM_BROKER_FILE));
    let defaults = GROUP_CONFIGS.iter().filter_map(|of| {
        Some(read_only(of.broker_name?, of.default.to_owned(), of.config_type(), FROM_DEFAULT))
    });
    own.chain(cluster_values(&call.service.kafka().admin().cluster_config())).chain(defaults).collect()
}

fn read_only(
    name: &'static str,
    value: String,
    config_type: ConfigType,
    source: i8,
) -> DescribeConfigsResourceResult {
    let value = StrBytes::from_string(value);
    DescribeConfigsResourceResult::default()
        .with_name(StrBytes::from_static_str(name))
        .with_synonyms(vec![synonym(name, value.clone(), source)])
        .with_value(Some(value))
        .with_read_only(true)
        .with_config_source(source)
        .with_config_type(config_type as i8)
        .with_documentation(None)
}
