//! Users, tokens, permissions, quotas and namespaces, and their form on the wire.

use std::{num::NonZeroU64, time::SystemTime};

use skein_proto::{broker, ids::NodeId};

use crate::{credentials::Secret, wire_time::wall_time};

/// A user's role, which applies in all namespaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// No rights beyond the user's permissions.
    #[default]
    None,
    /// Also sees metrics and describes everything, but reads no messages and changes nothing.
    Monitor,
    /// May do everything.
    Admin,
}

/// A user, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// The name.
    pub name: String,
    /// The role.
    pub role: Role,
    /// Whether the user can log in with a password.
    pub has_password: bool,
    /// The user's permissions, by namespace.
    pub permissions: Vec<Permission>,
    /// The user's API tokens.
    pub tokens: Vec<Token>,
    /// The user's limits, over all namespaces.
    pub quota: Quota,
}

/// A user that is to be created. Default: no password, no role and no limits.
///
/// ```
/// # use skein_client::{NewUser, Role};
/// let user = NewUser::new("prometheus").password("correct horse").role(Role::Monitor);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewUser {
    name: String,
    password: Option<Secret>,
    role: Role,
    quota: Quota,
}

/// A user's rights in one namespace, as patterns for the names of queues and topics. `*` stands for any text.
///
/// ```
/// # use skein_client::Permission;
/// let permission = Permission::new("shop").publish(["orders.*"]).consume(["invoices"]);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Permission {
    /// The namespace.
    pub namespace: String,
    /// May create, change, purge and delete these.
    pub configure: Vec<String>,
    /// May publish to these, and make them the target of a binding or of dead letters.
    pub publish: Vec<String>,
    /// May consume from these, browse them, manage their groups, and make them the source of a binding or of dead
    /// letters.
    pub consume: Vec<String>,
    /// Whether the patterns are regular expressions, which may match any part of a name.
    pub regex: bool,
}

/// An API token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Token {
    /// The name, unique for its user.
    pub name: String,
    /// When it was created.
    pub created_at: SystemTime,
    /// When it expires; `None` if it is valid until it is revoked.
    pub expires_at: Option<SystemTime>,
}

/// The limits of a user or a namespace. `None` means no limit, which is the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// Connections to each node.
    pub connections: Option<NonZeroU64>,
    /// Queues, counting each partition. For a user: those that it has created.
    pub queues: Option<NonZeroU64>,
    /// The size of stored messages beyond which the queues of the user or namespace refuse publishes.
    pub stored_bytes: Option<NonZeroU64>,
    /// The rate above which each node slows publishers down.
    pub publish_messages_per_s: Option<NonZeroU64>,
    /// The same limit, in bytes per second.
    pub publish_bytes_per_s: Option<NonZeroU64>,
}

/// A namespace, which holds queues and topics.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Namespace {
    /// The name.
    pub name: String,
    /// The limits, over all users.
    pub quota: Quota,
    /// The number of its queues, counting each partition.
    pub queue_count: u64,
    /// The type of the queues that are declared without `x-queue-type`.
    pub default_queue_type: QueueType,
}

/// The type of a declared queue. Both are replicated; they differ in their arguments and defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum QueueType {
    /// Like RabbitMQ's classic queue.
    #[default]
    Classic,
    /// Like RabbitMQ's quorum queue. As a default, it does not apply to exclusive, auto-delete or transient queues.
    Quorum,
}

/// The identity that the cluster has authenticated a client as.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The user; `None` for an anonymous client.
    pub user: Option<User>,
    /// How it logged in: `password`, `token`, `jwt` or `certificate`.
    pub method: Option<String>,
}

/// How well a cluster is protected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecurityStatus {
    /// Whether the node that answered refuses anonymous clients.
    pub authentication_required: bool,
    /// Warnings about the nodes that answered.
    pub warnings: Vec<SecurityWarning>,
}

/// A problem that leaves a node unprotected, or is about to lock it out.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecurityWarning {
    /// The node.
    pub node: NodeId,
    /// A description of the problem and its remedy.
    pub text: String,
}

impl QueueType {
    /// Returns the name used in `x-queue-type` and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
        }
    }
}

impl Role {
    /// Returns the name used in JSON and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
        }
    }
}

impl NewUser {
    /// Names the user: 1 to 255 bytes without control characters or a colon.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), password: None, role: Role::None, quota: Quota::default() }
    }

    /// Sets the password. Without one, the user logs in with a token, a JWT or a certificate.
    #[must_use]
    pub fn password(self, password: impl Into<Secret>) -> Self {
        Self { password: Some(password.into()), ..self }
    }

    /// Sets the role.
    #[must_use]
    pub fn role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    /// Sets the limits.
    #[must_use]
    pub fn quota(self, quota: Quota) -> Self {
        Self { quota, ..self }
    }
}

impl Permission {
    /// Allows nothing in this namespace.
    #[must_use]
    pub fn new(namespace: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            configure: Vec::new(),
            publish: Vec::new(),
            consume: Vec::new(),
            regex: false,
        }
    }

    /// Makes the patterns regular expressions, which may match any part of a name. Needs feature level 4.
    #[must_use]
    pub fn regex(self, regex: bool) -> Self {
        Self { regex, ..self }
    }

    /// Adds patterns for the names that the user may configure.
    #[must_use]
    pub fn configure<S: Into<String>>(mut self, patterns: impl IntoIterator<Item = S>) -> Self {
        self.configure.extend(patterns.into_iter().map(Into::into));
        self
    }

    /// Adds patterns for the names that the user may publish to.
    #[must_use]
    pub fn publish<S: Into<String>>(mut self, patterns: impl IntoIterator<Item = S>) -> Self {
        self.publish.extend(patterns.into_iter().map(Into::into));
        self
    }

    /// Adds patterns for the names that the user may consume from.
    #[must_use]
    pub fn consume<S: Into<String>>(mut self, patterns: impl IntoIterator<Item = S>) -> Self {
        self.consume.extend(patterns.into_iter().map(Into::into));
        self
    }
}

impl From<Role> for broker::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::None => Self::None,
            Role::Monitor => Self::Monitor,
            Role::Admin => Self::Admin,
        }
    }
}

impl From<NewUser> for broker::CreateUserRequest {
    fn from(NewUser { name, password, role, quota }: NewUser) -> Self {
        let password = password.as_ref().map_or("", Secret::expose).to_owned();
        Self { name, password, role: broker::Role::from(role).into(), quota: Some(quota.into()) }
    }
}

impl From<broker::User> for User {
    fn from(wire: broker::User) -> Self {
        Self {
            role: match wire.role() {
                broker::Role::None => Role::None,
                broker::Role::Monitor => Role::Monitor,
                broker::Role::Admin => Role::Admin,
            },
            name: wire.name,
            has_password: wire.has_password,
            permissions: wire.permissions.into_iter().map(Into::into).collect(),
            tokens: wire.tokens.into_iter().map(Into::into).collect(),
            quota: wire.quota.unwrap_or_default().into(),
        }
    }
}

impl From<broker::Permission> for Permission {
    fn from(
        broker::Permission { namespace, configure, publish, consume, regex }: broker::Permission,
    ) -> Self {
        Self { namespace, configure, publish, consume, regex }
    }
}

impl From<Permission> for broker::Permission {
    fn from(Permission { namespace, configure, publish, consume, regex }: Permission) -> Self {
        Self { namespace, configure, publish, consume, regex }
    }
}

impl From<broker::Token> for Token {
    fn from(wire: broker::Token) -> Self {
        let expires_at = (wire.expires_at_ms > 0).then(|| wall_time(wire.expires_at_ms));
        Self { name: wire.name, created_at: wall_time(wire.created_at_ms), expires_at }
    }
}

impl From<broker::Quota> for Quota {
    fn from(wire: broker::Quota) -> Self {
        Self {
            connections: NonZeroU64::new(wire.connections),
            queues: NonZeroU64::new(wire.queues),
            stored_bytes: NonZeroU64::new(wire.stored_bytes),
            publish_messages_per_s: NonZeroU64::new(wire.publish_messages_per_s),
            publish_bytes_per_s: NonZeroU64::new(wire.publish_bytes_per_s),
        }
    }
}

impl From<Quota> for broker::Quota {
    fn from(quota: Quota) -> Self {
        let wire = |limit: Option<NonZeroU64>| limit.map_or(0, NonZeroU64::get);
        Self {
            connections: wire(quota.connections),
            queues: wire(quota.queues),
            stored_bytes: wire(quota.stored_bytes),
            publish_messages_per_s: wire(quota.publish_messages_per_s),
            publish_bytes_per_s: wire(quota.publish_bytes_per_s),
        }
    }
}

/// The message lacks the default queue type, which becomes classic.
impl From<broker::Namespace> for Namespace {
    fn from(wire: broker::Namespace) -> Self {
        let (quota, default_queue_type) = (wire.quota.unwrap_or_default().into(), QueueType::Classic);
        Self { name: wire.name, quota, queue_count: wire.queues, default_queue_type }
    }
}

impl From<broker::QueueType> for QueueType {
    fn from(wire: broker::QueueType) -> Self {
        match wire {
            broker::QueueType::Classic => Self::Classic,
            broker::QueueType::Quorum => Self::Quorum,
        }
    }
}

impl From<QueueType> for broker::QueueType {
    fn from(queue_type: QueueType) -> Self {
        match queue_type {
            QueueType::Classic => Self::Classic,
            QueueType::Quorum => Self::Quorum,
        }
    }
}

impl From<broker::WhoAmIResponse> for Identity {
    fn from(wire: broker::WhoAmIResponse) -> Self {
        Self {
            user: wire.user.map(Into::into),
            method: Some(wire.method).filter(|method| !method.is_empty()),
        }
    }
}

impl From<broker::GetSecurityResponse> for SecurityStatus {
    fn from(wire: broker::GetSecurityResponse) -> Self {
        let warning = |wire: broker::SecurityWarning| SecurityWarning {
            node: NodeId::new(wire.node_id),
            text: wire.text,
        };
        let warnings = wire.warnings.into_iter().map(warning).collect();
        Self { authentication_required: wire.authentication_required, warnings }
    }
}
