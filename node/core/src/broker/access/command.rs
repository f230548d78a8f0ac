//! The replicated commands that change users and namespaces, and their outcomes.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::UserId;

use super::{
    Acl, ApiToken, PasswordVerifier, Permission, QueueType, Quota, Role, ScramVerifier, SecretBytes,
};
use crate::broker::{Labelled, Labels};

/// One change of the users or namespaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessCommand {
    /// Creates a user, unless one of that name exists.
    CreateUser {
        /// Its name.
        name: String,
        /// Its role, which applies in all namespaces.
        role: Role,
        /// `None` if it cannot log in with a password.
        password: Option<PasswordVerifier>,
        /// Its limits.
        quota: Quota,
    },
    /// Creates an administrator, unless the cluster has ever had a user.
    CreateFirstAdmin {
        /// Its name.
        name: String,
        /// Its password.
        password: PasswordVerifier,
    },
    /// Makes a user an administrator with a new password. Creates the user if there is none.
    ResetAdmin {
        /// Its name.
        name: String,
        /// Its password.
        password: PasswordVerifier,
    },
    /// Changes the role or the quota of a user.
    UpdateUser {
        /// Its name.
        name: String,
        /// `None` leaves the role as it is.
        role: Option<Role>,
        /// `None` leaves the quota as it is.
        quota: Option<Quota>,
    },
    /// Deletes a user. Its queues stay, without an owner.
    DeleteUser {
        /// Its name.
        name: String,
    },
    /// Sets or removes a password.
    SetPassword {
        /// The name of the user.
        user: String,
        /// `None` removes it.
        password: Option<PasswordVerifier>,
    },
    /// Replaces a user's permissions in a namespace.
    SetPermission {
        /// The name of the user.
        user: String,
        /// The name of the namespace.
        namespace: String,
        /// Without patterns, the permission is removed.
        permission: Permission,
    },
    /// Removes and then adds ACLs.
    ChangeAcls {
        /// The name of their namespace.
        namespace: String,
        /// Those that exist are skipped.
        add: Vec<Acl>,
        /// Those that do not exist are skipped.
        remove: Vec<Acl>,
    },
    /// Sets the password of one SCRAM mechanism, and creates the user if need be.
    SetScramCredential {
        /// The name of the user.
        user: String,
        /// Otherwise SHA-256.
        is_sha512: bool,
        /// `None` removes it.
        verifier: Option<ScramVerifier>,
    },
    /// Sets [`Quota::publish_bytes_per_s`], and creates the user if need be.
    SetPublishRate {
        /// The name of the user.
        user: String,
        /// 0 removes the limit.
        bytes_per_s: u64,
    },
    /// Adds an API token. Tokens that had expired when it was created release their name and slot for it.
    CreateToken {
        /// The user, by the id that is part of the token's secret.
        user: UserId,
        /// The name of the token.
        name: String,
        /// The token.
        token: ApiToken,
    },
    /// Removes an API token.
    RevokeToken {
        /// The name of the user.
        user: String,
        /// The name of the token.
        name: String,
    },
    /// Replaces the subjects of the JWTs that log in as a user.
    SetJwtSubjects {
        /// The name of the user.
        user: String,
        /// Without any, no JWT does.
        subjects: BTreeSet<String>,
    },
    /// Sets the key for the SCRAM salts of unknown users, unless there is one.
    SetDecoySecret {
        /// Random bytes.
        secret: SecretBytes,
    },
    /// Creates a namespace, unless one of that name exists.
    CreateNamespace {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
    },
    /// Changes the quota of a namespace.
    UpdateNamespace {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
    },
    /// Sets the type of the queues that are declared in a namespace without naming one.
    SetDefaultQueueType {
        /// The name of the namespace.
        namespace: String,
        /// The new default.
        queue_type: QueueType,
    },
    /// Deletes an empty namespace, and all permissions in it.
    DeleteNamespace {
        /// Its name.
        name: String,
    },
    /// Sets whether every node refuses anonymous clients.
    RequireAuthentication {
        /// Whether they are refused.
        is_required: bool,
    },
    /// Replaces the labels of a user or a namespace.
    SetLabels(Labelled<String, String>, Labels),
    /// Changes the configuration of a Kafka group, which need not exist.
    ConfigureGroup {
        /// Its qualified name.
        group: String,
        /// The new values. An empty one removes its name.
        changes: BTreeMap<String, String>,
    },
}

/// The outcome of an [`AccessCommand`], or why a namespace or a quota does not allow a queue or a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessOutcome {
    /// It was done.
    Changed,
    /// Nothing had to change.
    Unchanged,
    /// There is no such user.
    UserNotFound,
    /// A user of that name exists.
    UserExists,
    /// The cluster has as many users as allowed.
    TooManyUsers,
    /// The user has no token of that name.
    TokenNotFound,
    /// The user has a token of that name.
    TokenExists,
    /// The user has as many tokens as allowed.
    TooManyTokens,
    /// Another user has been given this JWT subject.
    JwtSubjectTaken {
        /// The subject.
        subject: String,
        /// The name of that user.
        user: String,
    },
    /// The user's permissions would be larger than allowed.
    PermissionsTooLarge,
    /// The cluster would have more ACLs than allowed.
    TooManyAcls,
    /// There is no such namespace.
    NamespaceNotFound,
    /// The namespace has queues or topics, or is the default one.
    NamespaceInUse,
    /// The cluster has as many namespaces as allowed.
    TooManyNamespaces,
    /// As many Kafka groups as allowed have a configuration.
    TooManyGroupConfigs,
    /// Authentication would be required without an administrator.
    NoAdmin,
    /// Authentication is required, and the only administrator would lose its last password or token.
    LastCredential,
    /// The new queues do not fit a quota.
    QueueQuotaExceeded {
        /// The user whose quota it is; `None` if it is that of the namespace.
        user: Option<String>,
        /// How many queues count against it now.
        used: u64,
        /// How many it allows.
        quota: u64,
    },
}
