//! Answers `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`. Only those of topics can be changed.

use std::collections::BTreeSet;

use futures::future;
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
        IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{
            DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
        },
        incremental_alter_configs_response,
    },
};
use skein_node_service::{
    ErrorKind, RequestContext,
    kafka::{
        ConfigChange, ConfigDefinition, ConfigOperation, ConfigOverrides, ConfigType, TOPIC_CONFIGS,
        TOPICS_AT_ONCE, TRANSACTION_TIMEOUT_MAX_MS, TRANSACTIONAL_ID_EXPIRATION_MS, TopicError,
        kafka_group_config,
    },
};

use super::{
    call::Call,
    config_values::{FROM_BROKER_FILE, FROM_DEFAULT, FROM_TOPIC},
    topics::{DistinctItem, TIMEOUT_DEFAULT, distinct, invalid_request, outcome_of},
};
use crate::config_values::value_and_source;

// The types of resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// The operations of `IncrementalAlterConfigs`, by their numbers.
const OPERATIONS: [ConfigOperation; 4] =
    [ConfigOperation::Set, ConfigOperation::Delete, ConfigOperation::Append, ConfigOperation::Subtract];

/// A configuration of a broker or a group.
struct FixedConfig {
    name: &'static str,
    value: String,
    config_type: ConfigType,
    source: i8,
}

/// The changes of one resource, from either request: each with its name, operation and value.
struct Alteration<'a> {
    resource_type: i8,
    name: &'a StrBytes,
    changes: Vec<(&'a StrBytes, i8, Option<&'a StrBytes>)>,
}

/// How a request alters.
#[derive(Clone, Copy)]
struct Mode {
    replaces: bool,
    validate_only: bool,
}

pub(super) async fn describe_configs(
    call: &Call<'_>,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let context = &call.context.clone().with_timeout(Some(TIMEOUT_DEFAULT));
    let mut response = DescribeConfigsResponse::default();
    // Each once, so that a short request cannot ask for a huge answer.
    let resources =
        distinct(request.resources.iter().map(|of| ((of.resource_type, of.resource_name.as_str()), of)));
    for some in resources.chunks(TOPICS_AT_ONCE) {
        let describing =
            future::join_all(some.iter().map(|of| Box::pin(describe(call, context, of.item, &request))));
        response.results.extend(describing.await);
    }
    response
}

pub(super) async fn alter_configs(call: &Call<'_>, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut alterations = Vec::new();
    for of in &request.resources {
        let changes = of.configs.iter().map(|config| (&config.name, 0, config.value.as_ref())).collect();
        alterations.push(Alteration { resource_type: of.resource_type, name: &of.resource_name, changes });
    }
    let mode = Mode { replaces: true, validate_only: request.validate_only };
    let mut response = AlterConfigsResponse::default();
    for (resource_type, name, altered) in alter_all(call, alterations, mode).await {
        let mut result = alter_configs_response::AlterConfigsResourceResponse::default();
        (result.error_code, result.error_message) = outcome_of(&altered);
        response.responses.push(result.with_resource_type(resource_type).with_resource_name(name));
    }
    response
}

pub(super) async fn incremental_alter_configs(
    call: &Call<'_>,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut alterations = Vec::new();
    for of in &request.resources {
        let changes =
            of.configs.iter().map(|to| (&to.name, to.config_operation, to.value.as_ref())).collect();
        alterations.push(Alteration { resource_type: of.resource_type, name: &of.resource_name, changes });
    }
    let mode = Mode { replaces: false, validate_only: request.validate_only };
    let mut response = IncrementalAlterConfigsResponse::default();
    for (resource_type, name, altered) in alter_all(call, alterations, mode).await {
        let mut result = incremental_alter_configs_response::AlterConfigsResourceResponse::default();
        (result.error_code, result.error_message) = outcome_of(&altered);
        response.responses.push(result.with_resource_type(resource_type).with_resource_name(name));
    }
    response
}

async fn describe(
    call: &Call<'_>,
    context: &RequestContext,
    resource: &DescribeConfigsResource,
    request: &DescribeConfigsRequest,
) -> DescribeConfigsResult {
    let name = resource.resource_name.as_str();
    let described: Result<Vec<_>, _> = if resource.resource_type == TOPIC {
        let overrides = call.service.kafka().topic_config(context, name).await;
        overrides.map(|set| set.described().map(|definition| topic_entry(definition, &set)).collect())
    } else {
        let fixed = fixed_config(call, context, (resource.resource_type, name), false).await;
        fixed.map(|fixed| fixed.into_iter().map(fixed_entry).collect())
    };
    let mut result = DescribeConfigsResult::default();
    (result.error_code, result.error_message) = outcome_of(&described);
    let requested: BTreeSet<_> = resource.configuration_keys.iter().flatten().map(StrBytes::as_str).collect();
    for mut entry in described.unwrap_or_default() {
        if !request.include_synonyms {
            entry.synonyms = Vec::new();
        }
        if !request.include_documentation {
            entry.documentation = None;
        }
        if requested.is_empty() || requested.contains(entry.name.as_str()) {
            result.configs.push(entry);
        }
    }
    result.with_resource_type(resource.resource_type).with_resource_name(resource.resource_name.clone())
}

fn topic_entry(definition: &ConfigDefinition, overrides: &ConfigOverrides) -> DescribeConfigsResourceResult {
    let (value, source) = value_and_source(definition, overrides);
    let own = (source == FROM_TOPIC).then(|| synonym(definition.name, value.clone(), source));
    let default = StrBytes::from_static_str(definition.default);
    let inherited = definition.broker_name.map(|name| synonym(name, default, FROM_DEFAULT));
    let documentation = match definition.has_effect() {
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

fn fixed_entry(
    FixedConfig { name, value, config_type, source }: FixedConfig,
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

fn synonym(name: &'static str, value: StrBytes, source: i8) -> DescribeConfigsSynonym {
    let synonym = DescribeConfigsSynonym::default().with_name(StrBytes::from_static_str(name));
    synonym.with_value(Some(value)).with_source(source)
}

/// Returns the configuration of a resource that is no topic, if the caller may see it, or change it.
async fn fixed_config(
    call: &Call<'_>,
    context: &RequestContext,
    (resource_type, name): (i8, &str),
    changes: bool,
) -> Result<Vec<FixedConfig>, TopicError> {
    match (resource_type, name) {
        (BROKER, _) if changes && !call.service.kafka().is_cluster_admin(context) => {
            Err(TopicError::refused(ResponseError::ClusterAuthorizationFailed, "this needs the role admin"))
        }
        // The dynamic configuration shared by all brokers.
        (BROKER, "") => Ok(Vec::new()),
        (BROKER, _) => broker_config(call, name),
        (GROUP, "") => Err(invalid_request("name a group")),
        (GROUP, _) => match call.service.kafka().allow_group_config(context, name, changes).await {
            Ok(()) => {
                let fixed = |(name, ms): (&'static str, u64)| FixedConfig {
                    name,
                    value: ms.to_string(),
                    config_type: ConfigType::Int,
                    source: FROM_DEFAULT,
                };
                Ok(kafka_group_config().map(fixed).into())
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unauthenticated) =>
            {
                Err(TopicError::refused(ResponseError::GroupAuthorizationFailed, error.message()))
            }
            Err(error) => Err(error.into()),
        },
        _ => Err(invalid_request(format!("resources of type {resource_type} have no configuration"))),
    }
}

fn broker_config(call: &Call<'_>, name: &str) -> Result<Vec<FixedConfig>, TopicError> {
    let this = call.service.kafka().cluster().this.to_string();
    if name != this {
        return Err(invalid_request(format!("this is broker {this}; ask broker {name:?} itself")));
    }
    let own = [
        ("auto.create.topics.enable", call.config.auto_create_topics.to_string(), ConfigType::Boolean),
        ("broker.id", this.clone(), ConfigType::Int),
        (
            "default.replication.factor",
            call.service.kafka().replication_factor().to_string(),
            ConfigType::Int,
        ),
        ("delete.topic.enable", true.to_string(), ConfigType::Boolean),
        ("node.id", this, ConfigType::Int),
        ("num.partitions", call.config.default_partitions.to_string(), ConfigType::Int),
        ("transaction.max.timeout.ms", TRANSACTION_TIMEOUT_MAX_MS.to_string(), ConfigType::Int),
        ("transactional.id.expiration.ms", TRANSACTIONAL_ID_EXPIRATION_MS.to_string(), ConfigType::Int),
    ];
    let own = own.map(|(name, value, config_type)| FixedConfig {
        name,
        value,
        config_type,
        source: FROM_BROKER_FILE,
    });
    let defaults = TOPIC_CONFIGS.iter().filter_map(|definition| {
        let (value, config_type) = (definition.default.to_owned(), definition.config_type());
        Some(FixedConfig { name: definition.broker_name?, value, config_type, source: FROM_DEFAULT })
    });
    Ok(own.into_iter().chain(defaults).collect())
}

/// Returns the type, the name and the outcome of each resource.
async fn alter_all(
    call: &Call<'_>,
    alterations: Vec<Alteration<'_>>,
    mode: Mode,
) -> Vec<(i8, StrBytes, Result<(), TopicError>)> {
    let context = &call.context.clone().with_timeout(Some(TIMEOUT_DEFAULT));
    let alterations = distinct(alterations.into_iter().map(|of| ((of.resource_type, of.name.as_str()), of)));
    let mut results = Vec::with_capacity(alterations.len());
    for some in alterations.chunks(TOPICS_AT_ONCE) {
        let altering = future::join_all(some.iter().map(|of| Box::pin(alter(call, context, of, mode))));
        let outcomes = altering.await;
        for (of, altered) in some.iter().zip(outcomes) {
            results.push((of.item.resource_type, of.item.name.clone(), altered));
        }
    }
    results
}

async fn alter(
    call: &Call<'_>,
    context: &RequestContext,
    alteration: &DistinctItem<Alteration<'_>>,
    Mode { replaces, validate_only }: Mode,
) -> Result<(), TopicError> {
    let alteration = alteration.once()?;
    let (name, changes) = (alteration.name.as_str(), alteration.checked()?);
    if alteration.resource_type == TOPIC {
        return call
            .service
            .kafka()
            .configure_topic(context, name, (&changes, replaces), validate_only)
            .await;
    }
    let fixed = fixed_config(call, context, (alteration.resource_type, name), true).await?;
    // Tools that apply a desired state also set values that are already in effect.
    let holds = |change: &ConfigChange<'_>| match change.operation {
        ConfigOperation::Delete => true,
        ConfigOperation::Set => {
            fixed.iter().any(|fixed| fixed.name == change.name && fixed.value == change.value)
        }
        ConfigOperation::Append | ConfigOperation::Subtract => false,
    };
    match changes.iter().find(|change| !holds(change)) {
        Some(ConfigChange { name, .. }) => Err(invalid_request(format!(
            "{name:?} cannot be changed: only topics have configurations that clients change; a node's are in its \
             configuration file"
        ))),
        None => Ok(()),
    }
}

impl<'a> Alteration<'a> {
    fn checked(&self) -> Result<Vec<ConfigChange<'a>>, TopicError> {
        let (mut changes, mut names) = (Vec::new(), BTreeSet::new());
        for &(name, operation, value) in &self.changes {
            let name = name.as_str();
            let Some(&operation) = usize::try_from(operation).ok().and_then(|number| OPERATIONS.get(number))
            else {
                return Err(invalid_request(format!("{name:?} has the unknown operation {operation}")));
            };
            if value.is_none() && operation != ConfigOperation::Delete {
                return Err(invalid_request(format!("{name:?} is null; give a value")));
            }
            if !names.insert(name) {
                return Err(invalid_request(format!("{name:?} is given more than once")));
            }
            changes.push(ConfigChange { name, operation, value: value.map_or("", StrBytes::as_str) });
        }
        Ok(changes)
    }
}
