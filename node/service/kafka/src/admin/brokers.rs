//! Authorizes requests about the cluster, and records the tunings of brokers. The empty name stands for all brokers.

use std::collections::BTreeMap;

use skein_kafka::ResponseError;
use skein_node_core::broker::Role;
use skein_node_env::tasks::boxed;
use skein_node_service_admin::configure_group;
use skein_node_service_base::{
    ErrorKind, RequestContext,
    guard::{Action, Requirement},
};

use super::{Administration, TopicError};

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
        self.guard.access().group_config(&key_of(broker))?.get(name).cloned()
    }

    /// Records checked values. An empty value removes its name.
    #[boxed]
    pub async fn tune_broker(
        &self,
        context: &RequestContext,
        broker: &str,
        mut changes: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        self.allow_cluster(context, "AlterConfigs", ClusterAccess::AlterConfigs).await?;
        self.wait_for_catalog(context).await?;
        changes.retain(|name, value| self.broker_tuning(broker, name).unwrap_or_default() != *value);
        if changes.is_empty() {
            return Ok(());
        }
        let change = format!("broker: {broker:?}, changes: {changes:?}");
        let recording = configure_group(&self.handles, &self.router, context, key_of(broker), changes);
        Ok(self.guard.audited(context, "AlterConfigs", change, recording).await?)
    }
}

/// They are stored like a group's configuration. No group has a control character in its name.
fn key_of(broker: &str) -> String {
    format!("broker\t{broker}")
}
