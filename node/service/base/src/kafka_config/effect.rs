//! Refuses the values of a topic's configuration that would not take effect, and corrects stored ones for display.

use std::collections::BTreeMap;

use skein_node_core::broker::Settings;

use super::{
    CLEANUP_POLICY, DELETE_RETENTION_MS, MIN_COMPACTION_LAG_MS, RETENTION_BYTES, RETENTION_MS, cold, items,
    shortfall,
};
use crate::{Error, errors};

/// Refuses a value that a cluster with so many replicas cannot honour. The error is a sentence.
pub fn check_value(name: &str, value: &str, replicas: usize) -> Result<(), String> {
    shortfall(name, value, Some(replicas)).map_or(Ok(()), |(instead, why)| {
        Err(format!("{name} is {value}, but {why}; give {instead}, or leave it out"))
    })
}

/// Returns a stored configuration with the values that are in effect. Earlier versions accepted others.
pub fn in_effect(config: &BTreeMap<String, String>, replicas: Option<usize>) -> BTreeMap<String, String> {
    let value = |name: &str, stored: &String| {
        if (name, stored.as_str()) == Settings::COLD_RETENTION {
            return "true".to_owned();
        }
        shortfall(name, stored, replicas).map_or_else(|| stored.clone(), |(instead, _)| instead)
    };
    config.iter().map(|(name, stored)| (name.clone(), value(name, stored))).collect()
}

/// Checks the entries of `kafka_config` that a change of a queue's settings adds or alters.
pub fn check_change(before: &Settings, after: &Settings, replicas: usize) -> Result<(), Error> {
    cold::check_change(before, after)?;
    let refuse = |why| errors::invalid_setting(format!("kafka_config: {why}"));
    let mut changed =
        after.kafka_config.iter().filter(|(name, new)| before.kafka_config.get(*name) != Some(new));
    changed.try_for_each(|(name, value)| {
        check_value(name, value, replicas).map_err(refuse)?;
        overriding_setting(name, value, before, after).map_or(Ok(()), |setting| {
            Err(refuse(format!("{name} would have no effect, because {setting} decides that; set it too")))
        })
    })
}

/// Names the setting that an entry stands for, if the two disagree and the change leaves that setting alone.
fn overriding_setting(name: &str, value: &str, before: &Settings, after: &Settings) -> Option<&'static str> {
    let policy = after.kafka_config.get(CLEANUP_POLICY).map_or("delete", String::as_str);
    let has_policy = |wanted: &str| items(policy).any(|item| item == wanted);
    let count = value.parse::<u64>().ok();
    // In a queue's settings, 0 is no limit.
    let limit = |limit: Option<u64>| limit.map(|limit| limit.clamp(1, i64::MAX.unsigned_abs()));
    let (setting, asked, read): (_, _, fn(&Settings) -> Option<u64>) = match name {
        CLEANUP_POLICY => {
            ("compaction", has_policy("compact").then_some(1), |of| of.compaction.as_ref().map(|_| 1))
        }
        RETENTION_MS if has_policy("delete") => ("max_age_ms", count, |of| of.max_age_ms),
        RETENTION_BYTES if has_policy("delete") => ("max_bytes", count, |of| of.max_bytes),
        DELETE_RETENTION_MS if after.compaction.is_some() => {
            ("compaction", count, |of| Some(of.compaction.as_ref()?.tombstone_ms))
        }
        MIN_COMPACTION_LAG_MS if after.compaction.is_some() => {
            ("compaction", count, |of| Some(of.compaction.as_ref()?.min_lag_ms))
        }
        _ => return None,
    };
    (read(before) == read(after) && limit(read(after)) != limit(asked)).then_some(setting)
}

#[cfg(test)]
mod tests {
    use super::{
        super::{MAX_MESSAGE_BYTES, MIN_INSYNC_REPLICAS, REMOTE_STORAGE},
        *,
    };

    #[test]
    fn no_more_replicas_are_promised_than_a_quorum() {
        let highest = |replicas| {
            (1..=9).rev().find(|count| check_value(MIN_INSYNC_REPLICAS, &count.to_string(), replicas).is_ok())
        };
        assert_eq!([1, 2, 3, 5].map(highest), [9, 9, 2, 3].map(Some));
    }

    #[test]
    fn stored_values_show_as_they_apply_and_block_no_other_change() {
        let config = |values: [&str; 3]| {
            let names = [MAX_MESSAGE_BYTES, MIN_INSYNC_REPLICAS, REMOTE_STORAGE];
            names.map(str::to_owned).into_iter().zip(values.map(str::to_owned)).collect()
        };
        let stored = Settings { kafka_config: config(["52428800", "3", "true"]), ..Settings::default() };
        assert_eq!(in_effect(&stored.kafka_config, Some(3)), config(["16777216", "2", "false"]));
        assert!(check_change(&stored, &Settings { lease_ms: 500, ..stored.clone() }, 3).is_ok());
        assert!(check_change(&Settings::default(), &stored, 3).is_err());
    }
}
