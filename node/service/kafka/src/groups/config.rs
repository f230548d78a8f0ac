//! Reads, checks and changes the configuration of a group. Every value that is accepted has an effect.

use std::{collections::BTreeMap, sync::Arc};

use skein_coordinator::{GroupOptions, Settings};
use skein_kafka::ResponseError;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{
    Error, ErrorKind, RequestContext, errors,
    guard::{Action, ConfigureGroup, Resource, Rights},
    kafka_config::group::{self as keys, GROUP_CONFIGS, ShareStart},
};
use skein_proto::features::FeatureLevel;

use crate::{
    KafkaService,
    admin::{ConfigChange, ConfigOperation, TopicError},
};

/// The values that are set for a group.
#[derive(Debug, Clone, Default)]
pub struct GroupConfig(Arc<BTreeMap<String, String>>);

impl KafkaService {
    /// Returns the configuration of a group, which need not exist.
    #[boxed]
    pub async fn describe_group_config(
        &self,
        context: &RequestContext,
        group: &str,
    ) -> Result<GroupConfig, TopicError> {
        let allowed = self.allow_group(context, "DescribeConfigs", Action::DescribeConfigs, group).await;
        let group = allowed
            .map_err(|code| TopicError::refused(code, format!("group {group:?} cannot be described")))?;
        self.refresh_topics().await;
        Ok(self.group_config(&group))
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
            self.refresh_topics().await;
            let mut after = self.group_config(&group);
            Arc::make_mut(&mut after.0).extend(changes.clone());
            after.check_intervals()?;
            // Below level 10 all groups have the defaults, and tools that apply a desired state may set those.
            let is_default = |(name, value): (&String, &String)| {
                value.is_empty()
                    || GROUP_CONFIGS.iter().any(|known| known.name == name && known.default == value)
            };
            if validate_only || (!self.has_tenth_level() && changes.iter().all(is_default)) {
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

    /// Returns a group's configuration by its qualified name, as this node's catalog has it.
    pub(crate) fn group_config(&self, group: &str) -> GroupConfig {
        GroupConfig(self.guard.access().group_config(group).cloned().unwrap_or_default())
    }

    pub(super) fn has_tenth_level(&self) -> bool {
        self.handles.groups.catalog().feature_level() >= FeatureLevel::TENTH
    }
}

impl GroupConfig {
    /// Returns a value, if it is set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn lock_duration_ms(&self) -> Option<u64> {
        self.number(keys::LOCK_DURATION_MS)
    }

    pub(crate) fn delivery_count_limit(&self) -> Option<u64> {
        self.number(keys::DELIVERY_COUNT_LIMIT)
    }

    pub(crate) fn record_locks_max(&self) -> Option<u64> {
        self.number(keys::RECORD_LOCKS_MAX)
    }

    pub(crate) fn allows_renewal(&self) -> bool {
        self.get(keys::RENEWAL) != Some("false")
    }

    pub(crate) fn start(&self) -> ShareStart {
        self.get(keys::OFFSET_RESET).and_then(ShareStart::parse).unwrap_or(ShareStart::Latest)
    }

    pub(super) fn options(&self, is_share: bool) -> GroupOptions {
        let (session, heartbeat) = match is_share {
            true => (keys::SHARE_SESSION_MS, keys::SHARE_HEARTBEAT_MS),
            false => (keys::CONSUMER_SESSION_MS, keys::CONSUMER_HEARTBEAT_MS),
        };
        let mut options = GroupOptions::default();
        options.is_share = is_share;
        options.session_timeout_ms = self.number(session);
        options.heartbeat_interval_ms = self.number(heartbeat);
        options
    }

    fn check_intervals(&self) -> Result<(), Error> {
        let defaults = Settings::default();
        for options in [self.options(false), self.options(true)] {
            let session_ms = options.session_timeout_ms.unwrap_or(defaults.consumer_session_timeout_ms);
            let heartbeat_ms =
                options.heartbeat_interval_ms.unwrap_or(defaults.consumer_heartbeat_interval_ms);
            if session_ms <= heartbeat_ms {
                return Err(errors::invalid_setting(format!(
                    "the session timeout, {session_ms} ms, must exceed the heartbeat interval, {heartbeat_ms} ms"
                )));
            }
        }
        Ok(())
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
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
