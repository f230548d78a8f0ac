//! The rules for turning cold retention on.

use std::collections::BTreeMap;

use skein_node_core::broker::{Retention, Settings};

use super::REMOTE_STORAGE;
use crate::{Error, errors};

/// Whether an entry, as clients write it, turns cold retention on.
pub fn turns_on(name: &str, value: &str) -> bool {
    name == REMOTE_STORAGE && value.trim().eq_ignore_ascii_case("true")
}

/// Whether any entry does. In stored settings, such an entry is from an earlier version, and has no effect.
pub fn is_asked_for(config: &BTreeMap<String, String>) -> bool {
    config.get(REMOTE_STORAGE).is_some_and(|value| turns_on(REMOTE_STORAGE, value))
}

/// Returns the error for turning it on in a cluster without an archive.
pub fn no_archive() -> Error {
    errors::invalid_setting(format!(
        "local limits ({REMOTE_STORAGE}) need [archive] in the nodes' configuration"
    ))
}

/// Keeps a queue that may have cold messages from becoming one that frees messages out of order.
pub(crate) fn check_change(before: &Settings, after: &Settings) -> Result<(), Error> {
    let why = if before.has_cold_retention() && !after.has_cold_retention() {
        "must stay true, since the queue may have cold messages; in definitions, keep it under kafka-config"
    } else if after.has_cold_retention()
        && (after.retention != Retention::Limits || after.compaction.is_some())
    {
        "and local limits are only for retention \"limits\" without compaction"
    } else if after.has_cold_retention()
        && after
            .kafka_config
            .get("remote.log.copy.disable")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    {
        "does not go with remote.log.copy.disable; remove the local limits to stop uploads"
    } else {
        return Ok(());
    };
    Err(errors::invalid_setting(format!("kafka_config: {REMOTE_STORAGE} {why}")))
}
