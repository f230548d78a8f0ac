//! Adds the users and namespaces of a backup to those that the cluster has.

use std::{collections::BTreeMap, sync::Arc};

use skein_proto::{features::FeatureLevel, ids::UserId, limits::USER_JWT_SUBJECTS_MAX};

use super::{Access, AccessKey, AccessStore, QueueType, Quota, User};

/// The result of a merge.
#[derive(Debug, Default)]
pub(in crate::broker) struct MergeResult {
    /// The id that each user has here, by its id in the backup.
    pub(in crate::broker) ids: BTreeMap<UserId, UserId>,
    pub(in crate::broker) users_without_tokens: Vec<String>,
    /// Whether the backup requires authentication, and this cluster does not.
    pub(in crate::broker) is_left_open: bool,
}

impl AccessStore {
    /// Merges by name. Users that are here keep their ids, roles and credentials, so that none is locked out.
    pub(in crate::broker) fn merge(
        &mut self,
        backup: &Self,
        may_require_authentication: bool,
        level: FeatureLevel,
    ) -> MergeResult {
        let (head, before) = (self.head(), Arc::clone(&self.access));
        for namespace in backup.access.namespaces() {
            // Even beyond the limit: each queue of the backup needs its namespace.
            if self.access.namespace(&namespace.name).is_none() {
                self.add_namespace(&namespace.name, namespace.quota);
            } else if namespace.quota != Quota::default() {
                let _ = self.update_namespace(&namespace.name, namespace.quota);
            }
        }
        for name in &backup.access.quorum_namespaces {
            let _ = self.set_default_queue_type(name, QueueType::Quorum);
        }
        self.merge_group_configs(&backup.access);
        // Even beyond the limit: no denial may be lost.
        self.add_acls(backup.access.all_acls());
        let after_backup = backup.access.users().map(|user| UserId::new(user.id.get() + 1)).max();
        self.next_user = self.next_user.max(after_backup.unwrap_or(self.next_user));
        let mut merged = MergeResult::default();
        for user in backup.access.users() {
            let (id, keeps_tokens) = self.merge_user(user, level);
            self.merge_jwt_subjects(id, user, &backup.access, &before);
            merged.ids.insert(user.id, id);
            if !keeps_tokens && !user.tokens.is_empty() {
                merged.users_without_tokens.push(user.name.clone());
            }
        }
        self.merge_labels(&backup.access, &before);
        if backup.access.is_authentication_required {
            let is_required = may_require_authentication && self.require_authentication(true).is_ok();
            merged.is_left_open = !is_required && !self.access.is_authentication_required;
        }
        if self.head() != head {
            self.changed.insert(AccessKey::Head, self.head());
        }
        merged
    }

    /// Returns the user's id here, and whether its tokens are kept. A token names its user by id, so it needs the same.
    fn merge_user(&mut self, backed_up: &User, level: FeatureLevel) -> (UserId, bool) {
        // Logs of level 6 must give the state that they gave.
        let is_strict = level >= FeatureLevel::LOGIN_RECORDS;
        let mut user = backed_up.clone();
        let own = self.access.user(&user.name).cloned();
        if let Some(own) = &own {
            user.id = own.id;
        } else if self.access.user_names.contains_key(&user.id) {
            user.id = self.next_user;
            self.next_user = UserId::new(user.id.get() + 1);
        }
        let would_gain_role = is_strict && own.as_ref().is_some_and(|own| own.role > backed_up.role);
        let keeps_tokens = user.id == backed_up.id && !would_gain_role;
        if !keeps_tokens {
            user.tokens.clear();
        }
        if let Some(own) = own {
            user.role = own.role;
            user.password = own.password.or(user.password.filter(|_| !is_strict));
            user.tokens.extend(own.tokens);
            user.permissions.extend(own.permissions);
            if own.quota != Quota::default() {
                user.quota = own.quota;
            }
        }
        let id = user.id;
        self.put_user(user);
        (id, keeps_tokens)
    }

    /// Adds the subjects that were set in the backup, except where one would gain a role, or was another user's here.
    fn merge_jwt_subjects(&mut self, id: UserId, backed_up: &User, backup: &Access, before: &Access) {
        let own = before.user_by_id(id);
        if backup.has_default_jwt_subject(backed_up) || own.is_some_and(|own| own.role > backed_up.role) {
            return;
        }
        let mut subjects = own.map(|own| before.jwt_subjects(own)).unwrap_or_default();
        let free = backup.jwt_subjects(backed_up).into_iter().filter(|new| before.jwt_user(new).is_none());
        subjects.extend(free.take(USER_JWT_SUBJECTS_MAX.saturating_sub(subjects.len())));
        self.put_jwt_subjects(id, Some(subjects));
    }
}
