//! Keeps the configurations of Kafka's groups. They are in the catalog because every partition's leader needs them.

use std::{collections::BTreeMap, sync::Arc};

use skein_proto::names;

use super::{Access, AccessKey, AccessOutcome, AccessRecord, AccessResult, AccessStore};

/// The most groups with a configuration: as many as one coordinator serves.
pub const GROUP_CONFIGS_MAX: usize = 10_000;

type Values = BTreeMap<String, String>;

/// The number of each record, and its values, by the group's qualified name.
pub(in crate::broker::access) type GroupConfigs = BTreeMap<String, (u64, Arc<Values>)>;

impl Access {
    /// Returns the values that are set for a Kafka group, by its qualified name.
    pub fn group_config(&self, group: &str) -> Option<&Arc<Values>> {
        self.group_configs.get(group).map(|(_, values)| values)
    }

    pub(in crate::broker) fn group_config_count(&self) -> usize {
        self.group_configs.len()
    }

    /// Returns the local names of a namespace's Kafka groups that have a configuration.
    pub fn configured_groups(&self, namespace: &str) -> impl Iterator<Item = &str> {
        let all = self.group_configs.keys().map(|group| names::split(group));
        all.filter_map(move |(own, group)| (own == namespace).then_some(group))
    }
}

impl AccessStore {
    pub(super) fn configure_group(&mut self, group: &str, changes: &Values) -> AccessResult {
        self.access.namespace(names::split(group).0).ok_or(AccessOutcome::NamespaceNotFound)?;
        let before = self.access.group_config(group).cloned().unwrap_or_default();
        let mut values = Values::clone(&before);
        values.extend(changes.clone());
        values.retain(|_, value| !value.is_empty());
        if values == *before {
            return Ok(AccessOutcome::Unchanged);
        }
        if before.is_empty() && self.access.group_configs.len() >= GROUP_CONFIGS_MAX {
            return Err(AccessOutcome::TooManyGroupConfigs);
        }
        self.put_group_config(group.to_owned(), values);
        Ok(AccessOutcome::Changed)
    }

    pub(super) fn delete_group_configs(&mut self, namespace: &str) {
        for group in Arc::clone(&self.access).configured_groups(namespace) {
            self.put_group_config(names::qualify(namespace, group), Values::new());
        }
    }

    /// A group that has a configuration here keeps it.
    pub(super) fn merge_group_configs(&mut self, backup: &Access) {
        for (group, (_, values)) in backup.group_configs.iter() {
            if self.access.group_config(group).is_none() {
                self.put_group_config(group.clone(), Values::clone(values));
            }
        }
    }

    pub(super) fn group_config_records(&self) -> impl Iterator<Item = (AccessKey, AccessRecord)> {
        self.access.group_configs.iter().map(|(group, (number, values))| {
            let (group, values) = (group.clone(), Values::clone(values));
            (AccessKey::GroupConfig(*number), AccessRecord::GroupConfig { group, values })
        })
    }

    fn put_group_config(&mut self, group: String, values: Values) {
        let configs = Arc::make_mut(&mut Arc::make_mut(&mut self.access).group_configs);
        let number = match configs.remove(&group) {
            Some((number, _)) => number,
            None => configs.values().map(|(number, _)| number + 1).max().unwrap_or_default(),
        };
        let record = (!values.is_empty()).then(|| {
            configs.insert(group.clone(), (number, Arc::new(values.clone())));
            AccessRecord::GroupConfig { group, values }
        });
        self.changed.insert(AccessKey::GroupConfig(number), record);
    }
}
