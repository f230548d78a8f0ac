//! Applies changes to the users and namespaces, and notes them for the next checkpoint.

mod acls;
mod group_configs;
mod labels;
mod logins;
mod merge;

use std::{collections::BTreeMap, sync::Arc};

use skein_proto::{
    ids::{NamespaceId, UserId},
    limits::{NAMESPACES_MAX, USER_PERMISSION_BYTES_MAX, USER_TOKENS_MAX, USERS_MAX},
    names::DEFAULT_NAMESPACE,
};

pub use self::group_configs::GROUP_CONFIGS_MAX;
pub(super) use self::group_configs::GroupConfigs;
use super::{
    Access, AccessCommand, AccessKey, AccessOutcome, AccessRecord, ApiToken, Labelled, Namespace,
    PasswordVerifier, Permission, QueueType, Quota, Role, ScramVerifier, User,
};

const FIRST_USER: UserId = UserId::new(1);

/// The default namespace has the id before it.
const FIRST_NAMESPACE: NamespaceId = NamespaceId::new(1);

/// The overhead charged per name or pattern: more than its framing in a record or a response.
const TEXT_OVERHEAD_BYTES: usize = 8;

/// The outcome of a command; an error if it was refused.
type AccessResult = Result<AccessOutcome, AccessOutcome>;

/// The owner of the catalog's [`Access`], which it copies only to change it while a reader holds it.
#[derive(Debug)]
pub(in crate::broker) struct AccessStore {
    access: Arc<Access>,
    next_user: UserId,
    next_namespace: NamespaceId,
    /// The records that were written or deleted since the last checkpoint.
    changed: BTreeMap<AccessKey, Option<AccessRecord>>,
}

impl AccessStore {
    pub(in crate::broker) fn new() -> Self {
        let (next_user, next_namespace) = (FIRST_USER, FIRST_NAMESPACE);
        Self { access: Arc::default(), next_user, next_namespace, changed: BTreeMap::new() }
    }

    pub(in crate::broker) const fn current(&self) -> &Arc<Access> {
        &self.access
    }

    pub(in crate::broker) fn has_had_users(&self) -> bool {
        self.next_user != FIRST_USER
    }

    /// Applies a command at the time of its entry. The caller has checked that a namespace to delete is empty.
    fn apply(&mut self, command: &AccessCommand, now_ms: u64) -> AccessOutcome {
        let head = self.head();
        let applied = match command {
            AccessCommand::CreateUser { name, role, password, quota } => {
                self.create_user(name, *role, password.as_ref(), *quota)
            }
            AccessCommand::CreateFirstAdmin { .. } if self.has_had_users() => Ok(AccessOutcome::Unchanged),
            AccessCommand::ResetAdmin { name, password } if self.access.user(name).is_some() => self
                .change_user(name, now_ms, |user| {
                    (user.role, user.password) = (Role::Admin, Some(password.clone()));
                    Ok(())
                }),
            AccessCommand::CreateFirstAdmin { name, password }
            | AccessCommand::ResetAdmin { name, password } => {
                self.create_user(name, Role::Admin, Some(password), Quota::default())
            }
            AccessCommand::UpdateUser { name, role, quota } => self.change_user(name, now_ms, |user| {
                (user.role, user.quota) = (role.unwrap_or(user.role), quota.unwrap_or(user.quota));
                Ok(())
            }),
            AccessCommand::DeleteUser { name } => self.delete_user(name),
            AccessCommand::SetPassword { user, password } => self.change_user(user, now_ms, |user| {
                user.password.clone_from(password);
                Ok(())
            }),
            AccessCommand::SetPermission { user, namespace, permission } => {
                let exists = self.access.namespace(namespace).is_some();
                self.change_user(user, now_ms, |user| match exists {
                    true => set_permission(user, namespace, permission),
                    false => Err(AccessOutcome::NamespaceNotFound),
                })
            }
            AccessCommand::CreateToken { user, name, token } => {
                match self.access.user_names.get(user).cloned() {
                    Some(user) => self.change_user(&user, now_ms, |user| add_token(user, name, token)),
                    None => Err(AccessOutcome::UserNotFound),
                }
            }
            AccessCommand::RevokeToken { user, name } => self.change_user(user, now_ms, |user| {
                user.tokens.remove(name).map(drop).ok_or(AccessOutcome::TokenNotFound)
            }),
            AccessCommand::SetJwtSubjects { user, subjects } => self.set_jwt_subjects(user, subjects, now_ms),
            AccessCommand::ChangeAcls { namespace, add, remove } => self.change_acls(namespace, add, remove),
            AccessCommand::SetScramCredential { user, is_sha512, verifier } => {
                self.set_scram_credential(user, *is_sha512, verifier.as_ref(), now_ms)
            }
            AccessCommand::SetPublishRate { user, bytes_per_s } => self.set_publish_rate(user, *bytes_per_s),
            AccessCommand::SetDecoySecret { secret } => Ok(self.set_decoy_secret(secret)),
            AccessCommand::CreateNamespace { name, quota } => self.create_namespace(name, *quota),
            AccessCommand::UpdateNamespace { name, quota } => self.update_namespace(name, *quota),
            AccessCommand::SetDefaultQueueType { namespace, queue_type } => {
                self.set_default_queue_type(namespace, *queue_type)
            }
            AccessCommand::DeleteNamespace { name } => self.delete_namespace(name),
            AccessCommand::RequireAuthentication { is_required } => self.require_authentication(*is_required),
            AccessCommand::SetLabels(of, labels) => Ok(self.set_labels(of, labels)),
            AccessCommand::ConfigureGroup { group, changes } => self.configure_group(group, changes),
        };
        if self.head() != head {
            self.changed.insert(AccessKey::Head, self.head());
        }
        applied.unwrap_or_else(|refused| refused)
    }

    /// Returns all records, in no particular order.
    pub(in crate::broker) fn records(&self) -> impl Iterator<Item = (AccessKey, AccessRecord)> {
        let users = self.access.users.values();
        let users = users.map(|user| (AccessKey::User(user.id), AccessRecord::User(Arc::clone(user))));
        let namespaces = self.access.namespaces().filter_map(|namespace| {
            Some((AccessKey::Namespace(namespace.id), self.namespace_record(namespace)?))
        });
        let head = self.head().map(|head| (AccessKey::Head, head));
        head.into_iter()
            .chain(self.login_records())
            .chain(self.acl_records())
            .chain(self.label_records())
            .chain(users)
            .chain(namespaces)
            .chain(self.group_config_records())
    }

    /// Takes the records that changed since the last call; `None` for those that are gone.
    pub(in crate::broker) fn take_changes(&mut self) -> BTreeMap<AccessKey, Option<AccessRecord>> {
        std::mem::take(&mut self.changed)
    }

    /// Takes a record back. The error says why it does not fit.
    pub(in crate::broker) fn restore(
        &mut self,
        key: AccessKey,
        record: AccessRecord,
    ) -> Result<(), &'static str> {
        let access = Arc::make_mut(&mut self.access);
        match (key, record) {
            (
                AccessKey::Head,
                AccessRecord::Head { next_user, next_namespace, is_authentication_required },
            ) => {
                (self.next_user, self.next_namespace) = (next_user, next_namespace);
                access.is_authentication_required = is_authentication_required;
            }
            (AccessKey::Labels(of), AccessRecord::Labels(labels)) => {
                Arc::make_mut(&mut access.labels).insert(of, labels);
            }
            (AccessKey::GroupConfig(number), AccessRecord::GroupConfig { group, values }) => {
                Arc::make_mut(&mut access.group_configs).insert(group, (number, Arc::new(values)));
            }
            (AccessKey::User(id), AccessRecord::User(user)) if user.id == id => {
                access.user_names.insert(id, user.name.clone());
                if access.users.insert(user.name.clone(), user).is_some() {
                    return Err("another user has the same name");
                }
            }
            (AccessKey::Namespace(id), AccessRecord::Namespace { name, quota, defaults_to_quorum }) => {
                if defaults_to_quorum {
                    access.quorum_namespaces.insert(name.clone());
                }
                let replaced = access.namespaces.insert(name.clone(), Namespace { id, name, quota });
                if replaced.is_some_and(|other| other.id != id) {
                    return Err("another namespace has the same name");
                }
            }
            (AccessKey::Acl(number), AccessRecord::Acl { namespace, acl }) => {
                self.insert_acl(namespace, acl, number)?;
            }
            (key, record) => return self.restore_login(key, record),
        }
        Ok(())
    }

    /// `None` while it would say nothing, so that the catalog has the records of the levels before the third.
    fn head(&self) -> Option<AccessRecord> {
        let Self { next_user, next_namespace, .. } = *self;
        let is_authentication_required = self.access.is_authentication_required;
        let head = AccessRecord::Head { next_user, next_namespace, is_authentication_required };
        // Authentication is not required without a user.
        ((next_user, next_namespace) != (FIRST_USER, FIRST_NAMESPACE)).then_some(head)
    }

    fn create_user(
        &mut self,
        name: &str,
        role: Role,
        password: Option<&PasswordVerifier>,
        quota: Quota,
    ) -> AccessResult {
        if self.access.user(name).is_some() {
            return Err(AccessOutcome::UserExists);
        }
        if self.access.users.len() >= USERS_MAX {
            return Err(AccessOutcome::TooManyUsers);
        }
        let id = self.next_user;
        self.next_user = UserId::new(id.get().saturating_add(1));
        self.put_user(User { role, password: password.cloned(), quota, ..User::new(id, name.to_owned()) });
        Ok(AccessOutcome::Changed)
    }

    /// Changes a copy of a user, and keeps it unless that would lock the administrators out.
    fn change_user(
        &mut self,
        name: &str,
        now_ms: u64,
        change: impl FnOnce(&mut User) -> Result<(), AccessOutcome>,
    ) -> AccessResult {
        let before = self.access.user(name).ok_or(AccessOutcome::UserNotFound)?;
        let mut after = before.clone();
        change(&mut after)?;
        if after == *before {
            return Ok(AccessOutcome::Unchanged);
        }
        if after.role != Role::Admin && self.is_indispensable(before) {
            return Err(AccessOutcome::NoAdmin);
        }
        if has_credential(before, now_ms) && !has_credential(&after, now_ms) && self.is_indispensable(before)
        {
            return Err(AccessOutcome::LastCredential);
        }
        self.put_user(after);
        Ok(AccessOutcome::Changed)
    }

    fn set_scram_credential(
        &mut self,
        name: &str,
        is_sha512: bool,
        verifier: Option<&ScramVerifier>,
        now_ms: u64,
    ) -> AccessResult {
        if verifier.is_some() && self.access.user(name).is_none() {
            self.create_user(name, Role::None, None, Quota::default())?;
        }
        self.change_user(name, now_ms, |user| {
            user.password =
                PasswordVerifier::with_credential(user.password.take(), is_sha512, verifier.cloned());
            Ok(())
        })
    }

    fn set_publish_rate(&mut self, name: &str, publish_bytes_per_s: u64) -> AccessResult {
        let user = self.access.user(name);
        let before = user.map(|user| user.quota).unwrap_or_default();
        let quota = Quota { publish_bytes_per_s, ..before };
        match user {
            _ if quota == before => Ok(AccessOutcome::Unchanged),
            None => self.create_user(name, Role::None, None, quota),
            Some(user) => {
                self.put_user(User { quota, ..user.clone() });
                Ok(AccessOutcome::Changed)
            }
        }
    }

    fn delete_user(&mut self, name: &str) -> AccessResult {
        let user = self.access.user(name).ok_or(AccessOutcome::UserNotFound)?;
        if self.is_indispensable(user) {
            return Err(AccessOutcome::NoAdmin);
        }
        let id = user.id;
        let access = Arc::make_mut(&mut self.access);
        access.users.remove(name);
        access.user_names.remove(&id);
        self.changed.insert(AccessKey::User(id), None);
        self.delete_logins(id);
        self.remove_acls_allowing(name);
        self.put_labels(Labelled::User(id), None);
        Ok(AccessOutcome::Changed)
    }

    /// Whether a user is the only administrator of a cluster that requires authentication.
    fn is_indispensable(&self, user: &User) -> bool {
        self.access.is_authentication_required
            && user.role == Role::Admin
            && self.access.users().all(|other| other.role != Role::Admin || other.id == user.id)
    }

    fn put_user(&mut self, user: User) {
        let (user, access) = (Arc::new(user), Arc::make_mut(&mut self.access));
        self.changed.insert(AccessKey::User(user.id), Some(AccessRecord::User(Arc::clone(&user))));
        access.user_names.insert(user.id, user.name.clone());
        access.users.insert(user.name.clone(), user);
    }

    fn create_namespace(&mut self, name: &str, quota: Quota) -> AccessResult {
        if self.access.namespace(name).is_some() {
            return Ok(AccessOutcome::Unchanged);
        }
        if self.access.namespaces.len() >= NAMESPACES_MAX {
            return Err(AccessOutcome::TooManyNamespaces);
        }
        self.add_namespace(name, quota);
        Ok(AccessOutcome::Changed)
    }

    fn add_namespace(&mut self, name: &str, quota: Quota) {
        let id = self.next_namespace;
        self.next_namespace = NamespaceId::new(id.get().saturating_add(1));
        self.put_namespace(Namespace { id, name: name.to_owned(), quota });
    }

    fn update_namespace(&mut self, name: &str, quota: Quota) -> AccessResult {
        let namespace = self.access.namespace(name).ok_or(AccessOutcome::NamespaceNotFound)?;
        if namespace.quota == quota {
            return Ok(AccessOutcome::Unchanged);
        }
        self.put_namespace(Namespace { quota, ..namespace.clone() });
        Ok(AccessOutcome::Changed)
    }

    fn set_default_queue_type(&mut self, name: &str, queue_type: QueueType) -> AccessResult {
        let namespace = self.access.namespace(name).ok_or(AccessOutcome::NamespaceNotFound)?.clone();
        if self.access.default_queue_type(name) == queue_type {
            return Ok(AccessOutcome::Unchanged);
        }
        let quorum_namespaces = &mut Arc::make_mut(&mut self.access).quorum_namespaces;
        match queue_type {
            QueueType::Classic | QueueType::Stream => quorum_namespaces.remove(name),
            QueueType::Quorum => quorum_namespaces.insert(name.to_owned()),
        };
        self.put_namespace(namespace);
        Ok(AccessOutcome::Changed)
    }

    fn delete_namespace(&mut self, name: &str) -> AccessResult {
        if name == DEFAULT_NAMESPACE {
            return Err(AccessOutcome::NamespaceInUse);
        }
        let id = self.access.namespace(name).ok_or(AccessOutcome::NamespaceNotFound)?.id;
        let access = Arc::make_mut(&mut self.access);
        access.namespaces.remove(name);
        access.quorum_namespaces.remove(name);
        self.changed.insert(AccessKey::Namespace(id), None);
        self.remove_acls(|namespace, _| namespace == name);
        self.delete_group_configs(name);
        self.put_labels(Labelled::Namespace(id), None);
        let permitted: Vec<_> =
            self.access.users().filter(|user| user.permissions.contains_key(name)).cloned().collect();
        for mut user in permitted {
            user.permissions.remove(name);
            self.put_user(user);
        }
        Ok(AccessOutcome::Changed)
    }

    fn put_namespace(&mut self, namespace: Namespace) {
        let record = self.namespace_record(&namespace);
        self.changed.insert(AccessKey::Namespace(namespace.id), record);
        Arc::make_mut(&mut self.access).namespaces.insert(namespace.name.clone(), namespace);
    }

    fn namespace_record(&self, namespace: &Namespace) -> Option<AccessRecord> {
        let (name, quota) = (namespace.name.clone(), namespace.quota);
        match self.access.default_queue_type(&name) {
            QueueType::Classic if name == DEFAULT_NAMESPACE && quota == Quota::default() => None,
            default => Some(AccessRecord::Namespace {
                name,
                quota,
                defaults_to_quorum: default == QueueType::Quorum,
            }),
        }
    }

    fn require_authentication(&mut self, is_required: bool) -> AccessResult {
        if self.access.is_authentication_required == is_required {
            return Ok(AccessOutcome::Unchanged);
        }
        if is_required && !self.access.has_admin() {
            return Err(AccessOutcome::NoAdmin);
        }
        Arc::make_mut(&mut self.access).is_authentication_required = is_required;
        Ok(AccessOutcome::Changed)
    }
}

fn set_permission(user: &mut User, namespace: &str, permission: &Permission) -> Result<(), AccessOutcome> {
    if *permission == Permission::default() {
        user.permissions.remove(namespace);
        return Ok(());
    }
    user.permissions.insert(namespace.to_owned(), permission.clone());
    let texts =
        user.permissions.iter().flat_map(|(namespace, Permission { configure, publish, consume, .. })| {
            [namespace].into_iter().chain(configure).chain(publish).chain(consume)
        });
    let bytes: usize = texts.map(|text| text.len() + TEXT_OVERHEAD_BYTES).sum();
    if bytes > USER_PERMISSION_BYTES_MAX { Err(AccessOutcome::PermissionsTooLarge) } else { Ok(()) }
}

fn add_token(user: &mut User, name: &str, token: &ApiToken) -> Result<(), AccessOutcome> {
    let now_ms = token.created_at_ms;
    if user.tokens.get(name).is_some_and(|existing| is_valid(existing, now_ms)) {
        return Err(AccessOutcome::TokenExists);
    }
    user.tokens.insert(name.to_owned(), token.clone());
    if user.tokens.len() > USER_TOKENS_MAX {
        user.tokens.retain(|_, token| is_valid(token, now_ms));
    }
    if user.tokens.len() > USER_TOKENS_MAX { Err(AccessOutcome::TooManyTokens) } else { Ok(()) }
}

fn has_credential(user: &User, now_ms: u64) -> bool {
    user.password.is_some() || user.tokens.values().any(|token| is_valid(token, now_ms))
}

fn is_valid(token: &ApiToken, now_ms: u64) -> bool {
    token.expires_at_ms.is_none_or(|expires_at_ms| now_ms < expires_at_ms)
}
