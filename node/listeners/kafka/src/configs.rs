//! Answers `ListConfigResources`, `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`.

use std::collections::BTreeSet;

use futures::future;
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
        IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, ListConfigResourcesRequest,
        ListConfigResourcesResponse, alter_configs_response,
        describe_configs_request::DescribeConfigsResource,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        incremental_alter_configs_response,
        list_config_resources_response::ConfigResource,
    },
};
use skein_node_service::{
    RequestContext,
    kafka::{
        ClusterAccess, ConfigChange, ConfigDefinition, ConfigOperation, ConfigOverrides, GROUP_CONFIGS,
        GroupConfig, TOPICS_AT_ONCE, TopicError,
    },
};

use super::{
    broker_configs,
    call::Call,
    config_values::{BROKER, BROKER_LOGGER, CLIENT_METRICS, FROM_DEFAULT, FROM_GROUP, GROUP, TOPIC, entry},
    topics::{DistinctItem, TIMEOUT_DEFAULT, distinct, invalid_request, outcome_of},
};
use crate::config_values::value_and_source;

/// The operations of `IncrementalAlterConfigs`, by their numbers.
const OPERATIONS: [ConfigOperation; 4] =
    [ConfigOperation::Set, ConfigOperation::Delete, ConfigOperation::Append, ConfigOperation::Subtract];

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

pub(super) async fn list_resources(
    call: &Call<'_>,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let (kafka, mut response) = (call.service.kafka(), ListConfigResourcesResponse::default());
    let mut types = BTreeSet::from_iter(request.resource_types);
    // Version 0 lists only subscriptions to clients' metrics.
    if types.is_empty() && call.version > 0 {
        types.extend([TOPIC, BROKER, BROKER_LOGGER, GROUP]);
    }
    kafka.catalog().refresh().await;
    for resource_type in types {
        let names: Vec<String> = match resource_type {
            TOPIC => kafka
                .admin()
                .list_topics(call.context)
                .await
                .into_iter()
                .flatten()
                .map(|of| of.name)
                .collect(),
            BROKER | BROKER_LOGGER => {
                kafka.leaders().cluster(call.context).brokers.iter().map(|of| of.id.to_string()).collect()
            }
            GROUP => kafka.admin().configured_groups(call.context),
            CLIENT_METRICS => Vec::new(),
            _ => return response.with_error_code(ResponseError::UnsupportedVersion.code()),
        };
        call.charge(names.len(), names.iter().map(String::len).sum()).await;
        let of_type = ConfigResource::default().with_resource_type(resource_type);
        response
            .config_resources
            .extend(names.into_iter().map(|name| of_type.clone().with_resource_name(name.into())));
    }
    response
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
    let mut has_room = true;
    for some in resources.chunks(TOPICS_AT_ONCE) {
        let describing =
            future::join_all(some.iter().map(|of| Box::pin(describe(call, context, of.item, &request))));
        for mut result in describing.await {
            result.configs.shrink_to_fit();
            has_room = has_room && call.try_charge_for(&result).await;
            if !has_room && result.error_code == 0 {
                (result.error_code, result.configs) = (ResponseError::PolicyViolation.code(), Vec::new());
                let message =
                    "the node has no memory for so large an answer; ask for fewer resources at a time";
                result.error_message = Some(StrBytes::from_static_str(message));
            }
            response.results.push(result);
        }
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
        let overrides = call.service.kafka().admin().topic_config(context, name).await;
        overrides.map(|set| set.described().map(|definition| topic_entry(definition, &set)).collect())
    } else if resource.resource_type == GROUP && !name.is_empty() {
        let config = call.service.kafka().admin().describe_group_config(context, name).await;
        config.map(|set| GROUP_CONFIGS.iter().map(|definition| group_entry(definition, &set)).collect())
    } else {
        call.service.kafka().catalog().refresh().await;
        let allowed = call
            .service
            .kafka()
            .admin()
            .allow_cluster(context, "DescribeConfigs", ClusterAccess::DescribeConfigs)
            .await;
        allowed.and_then(|()| broker_configs::describe(call, (resource.resource_type, name)))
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
    entry(definition, value, source, definition.has_effect())
}

fn group_entry(definition: &ConfigDefinition, config: &GroupConfig) -> DescribeConfigsResourceResult {
    let own = config.get(definition.name).map(|value| (value, FROM_GROUP));
    let (value, source) = own.unwrap_or((definition.default, FROM_DEFAULT));
    entry(definition, StrBytes::from_string(value.to_owned()), source, true)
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
    if alteration.resource_type == GROUP && !name.is_empty() {
        return call
            .service
            .kafka()
            .admin()
            .configure_group(context, name, &changes, replaces, validate_only)
            .await;
    }
    if alteration.resource_type == TOPIC {
        return call
            .service
            .kafka()
            .admin()
            .configure_topic(context, name, (&changes, replaces), validate_only)
            .await;
    }
    broker_configs::alter(
        call,
        context,
        (alteration.resource_type, name),
        (&changes, replaces),
        validate_only,
    )
    .await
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
