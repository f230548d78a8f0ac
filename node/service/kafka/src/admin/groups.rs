//! Describes and changes the configuration of a group. Every value that is accepted has an effect.

use std::collections::BTreeMap;

use skein_kafka::ResponseError;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    ErrorKind, RequestContext, errors,
    guard::{Action, ConfigureGroup, Resource, Rights},
    kafka_config::group::GROUP_CONFIGS,
};
use skein_proto::features::FeatureLevel;

use super::{Administration, ConfigChange, ConfigOperation, TopicError};
use crate::groups::GroupConfig;

impl Administration {
    /// Returns the configuration of a group, which need not exist.
    #[boxed]
    pub async fn describe_group_config(
        &self,
        context: &RequestContext,
        group: &str,
    ) -> Result<GroupConfig, TopicError> {
        let allowed =
            self.authorizer.allow_group(context, "DescribeConfigs", Action::DescribeConfigs, group).await;
        let group = allowed
            .map_err(|code| TopicError::refused(code, format!("group {group:?} cannot be described")))?;
        self.catalog.refresh().await;
        Ok(GroupConfig::of(&self.guard, &group))
    }

    /// Returns the groups that have a configuration, and that the caller may see.
    pub fn configured_groups(&self, context: &RequestContext) -> Vec<String> {
        let access = self.guard.access();
        let rights = Rights::of(context, &access);
        let groups = access.configured_groups(&context.namespace);
        groups
            .filter(|group| rights.may_on(Resource::Group, Action::Describe, &context.namespace, group))
            // The tunings of brokers are stored under invalid names.
            .filter(|group| skein_proto::limits::is_valid_name(group))
            .map(str::to_owned)
            .collect()
    }

    /// Changes the configuration of a group, or replaces it.
    #[boxed]
    pub async fn configure_group(
        &self,
        context: &RequestContext,
        group: &str,
        changes: &[ConfigChange<'_>],
        replaces: bool,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        // The permission is checked before the values, as in Kafka.
        let checked = checked(changes, replaces);
        let changes = checked.clone().unwrap_or_default();
        let serve = |ConfigureGroup { group, changes, .. }| async move {
            checked.map_err(errors::invalid_setting)?;
            self.catalog.refresh().await;
            GroupConfig::of(&self.guard, &group).with_changes(changes.clone()).check_intervals()?;
            // Below level 10 all groups have the defaults, and tools that apply a desired state may set those.
            let is_default = |(name, value): (&String, &String)| {
                value.is_empty()
                    || GROUP_CONFIGS.iter().any(|known| known.name == name && known.default == value)
            };
            if validate_only
                || (self.catalog.feature_level() < FeatureLevel::LISTED_REPLICAS
                    && changes.iter().all(is_default))
            {
                return Ok(());
            }
            skein_node_service_admin::configure_group(&self.handles, &self.router, context, group, changes)
                .await
        };
        let request = ConfigureGroup { group: group.to_owned(), changes, validate_only };
        self.guard.unary(context, "AlterConfigs", request, serve).await.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => {
                TopicError::refused(ResponseError::GroupAuthorizationFailed, error.message())
            }
            ErrorKind::InvalidArgument => TopicError::refused(ResponseError::InvalidConfig, error.message()),
            _ => error.into(),
        })
    }
}

/// Returns the new values in their usual form. An empty one removes its name.
fn checked(changes: &[ConfigChange<'_>], replaces: bool) -> Result<BTreeMap<String, String>, String> {
    let replaced = GROUP_CONFIGS.iter().filter(|_| replaces);
    let mut values: BTreeMap<_, _> = replaced.map(|known| (known.name.to_owned(), String::new())).collect();
    for ConfigChange { name, operation, value } in changes {
        let value = match (GROUP_CONFIGS.iter().find(|known| known.name == *name), operation) {
            (None, ConfigOperation::Delete) => continue,
            (None, _) => return Err(format!("Unknown group config name: {}", name.escape_debug())),
            (Some(_), ConfigOperation::Delete) => String::new(),
            (Some(known), ConfigOperation::Set) => known.check(value)?,
            (Some(_), _) => return Err(format!("{name} is no list; set it, or delete it")),
        };
        values.insert((*name).to_owned(), value);
    }
    Ok(values)
}
