//! Access control: the users and namespaces of the catalog. Secrets are kept only as verifiers.

mod acls;
mod command;
mod labels;
mod logins;
mod record;
mod store;
mod subjects;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use skein_proto::{
    ids::{NamespaceId, UserId},
    names::DEFAULT_NAMESPACE,
};

use self::logins::Logins;
pub(super) use self::store::AccessStore;
pub use self::{
    acls::{Acl, Acls},
    command::{AccessCommand, AccessOutcome},
    labels::{Labelled, Labels},
    logins::{FormerPassword, INITIAL_ADMIN},
    record::{AccessKey, AccessRecord},
    store::GROUP_CONFIGS_MAX,
};

/// The users and namespaces at one moment. The catalog replaces it with each change, so readers hold no lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    users: BTreeMap<String, Arc<User>>,
    /// Derived from `users`.
    user_names: BTreeMap<UserId, String>,
    namespaces: BTreeMap<String, Namespace>,
    /// The namespaces whose default queue type is quorum.
    quorum_namespaces: BTreeSet<String>,
    is_authentication_required: bool,
    /// By namespace. None is empty.
    acls: BTreeMap<String, Arc<Acls>>,
    logins: Arc<Logins>,
    group_configs: Arc<store::GroupConfigs>,
    labels: Arc<BTreeMap<Labelled, Labels>>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// Never given to another user, even of the same name.
    pub id: UserId,
    /// Its name.
    pub name: String,
    /// Its role, which applies in all namespaces.
    pub role: Role,
    /// `None` if it cannot log in with a password.
    pub password: Option<PasswordVerifier>,
    /// Its API tokens, by name.
    pub tokens: BTreeMap<String, ApiToken>,
    /// Its permissions, by namespace.
    pub permissions: BTreeMap<String, Permission>,
    /// Its limits.
    pub quota: Quota,
}

/// A user's rights in all namespaces. Each role includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Only what its permissions allow.
    #[default]
    None,
    /// Describes everything, but reads no messages and changes nothing.
    Monitor,
    /// Everything.
    Admin,
}

/// Patterns for the names that a user may use in one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permission {
    /// To create, change, purge and delete.
    pub configure: Vec<String>,
    /// To put messages into.
    pub publish: Vec<String>,
    /// To take messages from.
    pub consume: Vec<String>,
    /// Whether the patterns are regular expressions.
    pub regex: bool,
}

/// Verifies a password, whether it is sent in plain text or proved by SCRAM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PasswordVerifier {
    /// For SCRAM-SHA-256, and for passwords that are sent as they are.
    pub sha256: ScramVerifier,
    /// For SCRAM-SHA-512.
    pub sha512: ScramVerifier,
}

impl PasswordVerifier {
    /// Returns the verifier of a password that another broker has hashed with a salt. Having no iterations marks it.
    pub fn imported(salt: Vec<u8>, digest: Vec<u8>) -> Self {
        let [salt, stored_key, server_key] = [salt, digest, Vec::new()].map(SecretBytes);
        let hash = ScramVerifier { iterations: 0, salt, stored_key, server_key };
        Self { sha256: hash.clone(), sha512: hash }
    }

    /// Returns the verifier for a password that is sent as it is.
    pub const fn for_plain(&self) -> &ScramVerifier {
        if self.sha256.is_imported() { &self.sha512 } else { &self.sha256 }
    }

    /// Whether only one mechanism has a credential. The other has an empty imported hash, which nothing matches.
    pub const fn is_partial(&self) -> bool {
        self.sha256.is_imported() != self.sha512.is_imported()
    }

    /// Replaces the credential of one mechanism, and drops an imported hash. `None` if no credential is left.
    fn with_credential(current: Option<Self>, is_sha512: bool, new: Option<ScramVerifier>) -> Option<Self> {
        let is_scram = |password: &Self| !password.for_plain().is_imported();
        let empty = Self::imported(Vec::new(), Vec::new());
        let mut password = current.filter(is_scram).unwrap_or_else(|| empty.clone());
        let replaced = if is_sha512 { &mut password.sha512 } else { &mut password.sha256 };
        *replaced = new.unwrap_or(empty.sha256);
        Some(password).filter(is_scram)
    }
}

impl ScramVerifier {
    /// Whether the stored key is only the SHA-256 or SHA-512 of salt and password, which cannot serve SCRAM.
    pub const fn is_imported(&self) -> bool {
        self.iterations == 0
    }
}

/// The server-side credentials derived from a password, per RFC 5802.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScramVerifier {
    /// The iterations of PBKDF2.
    pub iterations: u32,
    /// Random, for each password.
    pub salt: SecretBytes,
    /// Verifies the client.
    pub stored_key: SecretBytes,
    /// Proves the server to the client.
    pub server_key: SecretBytes,
}

/// An API token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiToken {
    /// The SHA-256 of its secret, which is too random to need a slow hash.
    pub digest: SecretBytes,
    /// When it was created, in milliseconds since the Unix epoch.
    pub created_at_ms: u64,
    /// When it expires; `None` if it does not.
    pub expires_at_ms: Option<u64>,
}

/// Bytes that are never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretBytes(pub Vec<u8>);

/// A namespace of queues and topics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    /// Never given to another namespace. 0 for the default one.
    pub id: NamespaceId,
    /// Its name.
    pub name: String,
    /// Its limits.
    pub quota: Quota,
}

/// The types of declared queue. All are replicated; they differ in their arguments and defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueType {
    /// Like RabbitMQ's classic queue.
    Classic,
    /// Like RabbitMQ's quorum queue.
    Quorum,
    /// Like RabbitMQ's stream. Never the default of a namespace.
    Stream,
}

/// Limits of a user or a namespace. 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    /// Connections to each node.
    pub connections: u64,
    /// Queues, counting each partition. For a user: those that it owns, because it created them.
    pub queues: u64,
    /// Bytes of the messages in those queues.
    pub stored_bytes: u64,
    /// Messages a second that are published through each node.
    pub publish_messages_per_s: u64,
    /// The same in bytes.
    pub publish_bytes_per_s: u64,
}

impl Access {
    /// Returns the user of this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(Arc::as_ref)
    }

    /// Returns the user with this id.
    pub fn user_by_id(&self, id: UserId) -> Option<&User> {
        self.user(self.user_names.get(&id)?)
    }

    /// Returns all users, by name.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values().map(Arc::as_ref)
    }

    /// Returns the users whose names come after `after`, by name.
    pub fn users_after(&self, after: &str) -> impl Iterator<Item = &User> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.users.range::<str, _>((Excluded(after), Unbounded)).map(|(_, user)| user.as_ref())
    }

    /// Whether some user is an administrator.
    pub fn has_admin(&self) -> bool {
        self.users().any(|user| user.role == Role::Admin)
    }

    /// Returns the namespace of this name.
    pub fn namespace(&self, name: &str) -> Option<&Namespace> {
        self.namespaces.get(name)
    }

    /// Returns all namespaces, by name. The default one is among them.
    pub fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.values()
    }

    /// Returns the ACLs of a namespace, if it has any.
    pub fn acls(&self, namespace: &str) -> Option<&Acls> {
        self.acls.get(namespace).map(Arc::as_ref)
    }

    /// Returns every ACL with its namespace.
    pub(super) fn all_acls(&self) -> impl Iterator<Item = (&str, &Acl)> {
        self.acls.iter().flat_map(|(namespace, acls)| acls.after(None).map(|acl| (namespace.as_str(), acl)))
    }

    /// Returns the type of the queues that are declared in a namespace without naming one.
    pub fn default_queue_type(&self, namespace: &str) -> QueueType {
        if self.quorum_namespaces.contains(namespace) { QueueType::Quorum } else { QueueType::Classic }
    }

    /// Whether every node refuses anonymous clients, whatever its configuration says.
    pub const fn is_authentication_required(&self) -> bool {
        self.is_authentication_required
    }

    /// Returns a state with these users.
    #[cfg(any(test, feature = "testing"))]
    pub fn with_users(users: impl IntoIterator<Item = User>) -> Self {
        let users: BTreeMap<_, _> =
            users.into_iter().map(|user| (user.name.clone(), Arc::new(user))).collect();
        let user_names = users.values().map(|user| (user.id, user.name.clone())).collect();
        Self { users, user_names, ..Self::default() }
    }
}

impl Default for Access {
    fn default() -> Self {
        let name = DEFAULT_NAMESPACE.to_owned();
        let default = Namespace { id: NamespaceId::new(0), name: name.clone(), quota: Quota::default() };
        Self {
            users: BTreeMap::new(),
            user_names: BTreeMap::new(),
            namespaces: [(name, default)].into(),
            quorum_namespaces: BTreeSet::new(),
            is_authentication_required: false,
            acls: BTreeMap::new(),
            logins: Arc::default(),
            group_configs: Arc::default(),
            labels: Arc::default(),
        }
    }
}

impl User {
    /// Returns a user without a role, secrets, permissions or limits.
    pub fn new(id: UserId, name: String) -> Self {
        let (tokens, permissions) = (BTreeMap::new(), BTreeMap::new());
        Self { id, name, role: Role::None, password: None, tokens, permissions, quota: Quota::default() }
    }
}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("<secret>")
    }
}
