//! Interprets the configuration of a group.

use std::{collections::BTreeMap, sync::Arc};

use skein_coordinator::{GroupOptions, Settings};
use skein_node_service_base::{
    Error, errors,
    guard::Guard,
    kafka_config::group::{self as keys, ShareStart},
};

/// The values that are set for a group.
#[derive(Debug, Clone, Default)]
pub struct GroupConfig(Arc<BTreeMap<String, String>>);

impl GroupConfig {
    /// Returns a group's configuration by its qualified name, as this node's catalog has it.
    pub(crate) fn of(guard: &Guard, group: &str) -> Self {
        Self(guard.access().group_config(group).cloned().unwrap_or_default())
    }

    pub(crate) fn with_changes(mut self, changes: BTreeMap<String, String>) -> Self {
        Arc::make_mut(&mut self.0).extend(changes);
        self
    }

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

    pub(crate) fn options(&self, is_share: bool) -> GroupOptions {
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

    pub(crate) fn check_intervals(&self) -> Result<(), Error> {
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
