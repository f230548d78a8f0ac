//! Authorizes requests about the cluster, and records the configurations of brokers. The empty name stands for all.

use std::collections::BTreeMap;

use skein_kafka::ResponseError;
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_admin::configure_group;
use skein_node_service_base::{
    ErrorKind, RequestContext,
    feature_levels::require_level,
    guard::{Action, Requirement},
    kafka_config::{broker::storage_key, effect},
};
use skein_proto::features::FeatureLevel;

use super::{Administration, ClusterConfig, ConfigDefinition, TopicError};

/// What a request does with the cluster. Unless an ACL says otherwise, any user describes, and administrators alter.
#[derive(Debug, Clone, Copy)]
pub enum ClusterAccess {
    /// Reads about replicas or the quorum.
    Describe,
    /// Reads a broker's configuration.
    DescribeConfigs,
    /// Asks to change leaders or features.
    Alter,
    /// Changes a broker's configuration.
    AlterConfigs,
}

impl Administration {
    /// Allows a request about the cluster.
    #[boxed]
    pub async fn allow_cluster(
        &self,
        context: &RequestContext,
        call: &'static str,
        access: ClusterAccess,
    ) -> Result<(), TopicError> {
        let required = match access {
            ClusterAccess::Describe => Requirement::Cluster(Action::Describe, Role::None),
            ClusterAccess::DescribeConfigs => Requirement::Cluster(Action::DescribeConfigs, Role::None),
            ClusterAccess::Alter => Requirement::Cluster(Action::Alter, Role::Admin),
            ClusterAccess::AlterConfigs => Requirement::Cluster(Action::AlterConfigs, Role::Admin),
        };
        self.guard.require(context, call, required).await.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => {
                TopicError::refused(ResponseError::ClusterAuthorizationFailed, error.message())
            }
            _ => error.into(),
        })
    }

    /// Returns a recorded value, as this node's catalog has it.
    pub fn broker_tuning(&self, broker: &str, name: &str) -> Option<String> {
        self.guard.access().group_config(&storage_key(broker))?.get(name).cloned()
    }

    /// Returns the values that are set for all brokers and take effect, as this node's catalog has them.
    pub fn cluster_config(&self) -> ClusterConfig {
        ClusterConfig::of(&self.guard.access())
    }

    /// Returns a value in its usual form, unless the cluster cannot honour it. The error is a sentence.
    pub fn check_broker_value(&self, definition: &ConfigDefinition, value: &str) -> Result<String, String> {
        let value = definition.check(value)?;
        if value.is_empty() {
            return Err(format!(
                "the default of {} cannot be empty; give a value, or delete it",
                definition.name
            ));
        }
        effect::check_value(definition.name, &value, self.replica_count()).map(|()| value)
    }

    /// Records checked values. An empty value removes its name.
    #[boxed]
    pub async fn tune_broker(
        &self,
        context: &RequestContext,
        broker: &str,
        changes: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        self.allow_cluster(context, "AlterConfigs", ClusterAccess::AlterConfigs).await?;
        self.wait_for_catalog(context).await?;
        let (cluster, level) = (self.cluster_config(), self.catalog.feature_level());
        let (mut stored, mut has_effect) = (BTreeMap::new(), false);
        for (name, value) in changes {
            let change = match ClusterConfig::definitions().find(|(known, _)| *known == name) {
                None => Some(value)
                    .filter(|value| self.broker_tuning(broker, &name).unwrap_or_default() != *value),
                // Tools that apply a desired state set the values in effect, also during an upgrade.
                Some((_, definition))
                    if level < FeatureLevel::KAFKA_DEFAULTS && value == definition.default =>
                {
                    None
                }
                Some(_) => {
                    let change =
                        cluster.change(&name, Some(value.as_str()).filter(|value| !value.is_empty()));
                    has_effect |= change.is_some();
                    change
                }
            };
            stored.extend(change.map(|value| (name, value)));
        }
        if has_effect {
            require_level(&self.handles, FeatureLevel::KAFKA_DEFAULTS, "a default for all brokers").await?;
        } else if stored.is_empty() {
            return Ok(());
        }
        let change = format!("broker: {broker:?}, changes: {stored:?}");
        let recording = configure_group(&self.handles, &self.router, context, storage_key(broker), stored);
        Ok(self.guard.audited(context, "AlterConfigs", change, recording).await?)
    }
}
