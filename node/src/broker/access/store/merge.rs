//! Adds the users and namespaces of a backup to those that the cluster has.

use std::collections::BTreeMap;

use skein_proto::ids::UserId;

use super::{AccessKey, AccessStore, Quota, User};

/// What a merge has done.
#[derive(Debug, Default)]
pub(in crate::broker) struct Merged {
    /// The id that each user has here, by its id in the backup.
    pub(in crate::broker) ids: BTreeMap<UserId, UserId>,
    pub(in crate::broker) users_without_tokens: Vec<String>,
    /// Whether the backup requires authentication, and this cluster does not.
    pub(in crate::broker) is_left_open: bool,
}

impl AccessStore {
    /// Merges by name. Users that are here keep their ids, roles and credentials, so that none is locked out.
    pub(in crate::broker) fn merge(&mut self, backup: &Self, may_require_authentication: bool) -> Merged {
        let head = self.head();
        for namespace in backup.access.namespaces() {
            // Even beyond the limit: each queue of the backup needs its namespace.
            if self.access.namespace(&namespace.name).is_none() {
                self.add_namespace(&namespace.name, namespace.quota);
            } else if namespace.quota != Quota::default() {
                let _ = self.update_namespace(&namespace.name, namespace.quota);
            }
        }
        let after_backup = backup.access.users().map(|user| UserId::new(user.id.get() + 1)).max();
        self.next_user = self.next_user.max(after_backup.unwrap_or(self.next_user));
        let mut merged = Merged::default();
        for user in backup.access.users() {
            let id = self.merge_user(user);
            merged.ids.insert(user.id, id);
            if id != user.id && !user.tokens.is_empty() {
                merged.users_without_tokens.push(user.name.clone());
            }
        }
        if backup.access.is_authentication_required {
            let is_required = may_require_authentication && self.require_authentication(true).is_ok();
            merged.is_left_open = !is_required && !self.access.is_authentication_required;
        }
        if self.head() != head {
            self.changed.insert(AccessKey::Head, self.head());
        }
        merged
    }

    /// Returns the user's id here. A token names its user by id, so it is kept only with that.
    fn merge_user(&mut self, backed_up: &User) -> UserId {
        let mut user = backed_up.clone();
        let own = self.access.user(&user.name).cloned();
        if let Some(own) = &own {
            user.id = own.id;
        } else if self.access.user_names.contains_key(&user.id) {
            user.id = self.next_user;
            self.next_user = UserId::new(user.id.get() + 1);
        }
        if user.id != backed_up.id {
            user.tokens.clear();
        }
        if let Some(own) = own {
            user.role = own.role;
            user.password = own.password.or(user.password);
            user.tokens.extend(own.tokens);
            user.permissions.extend(own.permissions);
            if own.quota != Quota::default() {
                user.quota = own.quota;
            }
        }
        let id = user.id;
        self.put_user(user);
        id
    }
}
