//! Says why the catalog refused a change of users or namespaces, or a queue that does not fit a quota.

use skein_node_core::broker::{AccessCommand, AccessOutcome, GROUP_CONFIGS_MAX, Labelled};
use skein_node_service_base::{Error, ErrorKind};
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    limits::{ACLS_MAX, NAMESPACES_MAX, USER_PERMISSION_BYTES_MAX, USER_TOKENS_MAX, USERS_MAX},
    names,
    schema::node::Reason,
};

/// The names in a command. Empty where it has none.
#[derive(Clone, Copy, Default)]
pub(super) struct Subject<'a> {
    pub user: &'a str,
    pub token: &'a str,
    pub namespace: &'a str,
}

impl<'a> Subject<'a> {
    pub(super) fn of(command: &'a AccessCommand) -> Self {
        let none = Self::default();
        match command {
            AccessCommand::CreateUser { name: user, .. }
            | AccessCommand::CreateFirstAdmin { name: user, .. }
            | AccessCommand::ResetAdmin { name: user, .. }
            | AccessCommand::UpdateUser { name: user, .. }
            | AccessCommand::DeleteUser { name: user }
            | AccessCommand::SetJwtSubjects { user, .. }
            | AccessCommand::SetScramCredential { user, .. }
            | AccessCommand::SetPublishRate { user, .. }
            | AccessCommand::SetPassword { user, .. } => Self { user, ..none },
            AccessCommand::SetPermission { user, namespace, .. } => Self { user, namespace, ..none },
            AccessCommand::CreateToken { name: token, .. } => Self { token, ..none },
            AccessCommand::RevokeToken { user, name: token } => Self { user, token, ..none },
            AccessCommand::CreateNamespace { name: namespace, .. }
            | AccessCommand::UpdateNamespace { name: namespace, .. }
            | AccessCommand::DeleteNamespace { name: namespace } => Self { namespace, ..none },
            AccessCommand::SetLabels(Labelled::User(user), _) => Self { user, ..none },
            AccessCommand::SetLabels(Labelled::Namespace(namespace), _) => Self { namespace, ..none },
            AccessCommand::SetDefaultQueueType { namespace, .. }
            | AccessCommand::ChangeAcls { namespace, .. } => Self { namespace, ..none },
            AccessCommand::ConfigureGroup { group, .. } => Self { namespace: names::split(group).0, ..none },
            AccessCommand::RequireAuthentication { .. } | AccessCommand::SetDecoySecret { .. } => none,
        }
    }
}

/// Returns whether a command changed anything, or why it was refused.
pub(super) fn result_of(outcome: &AccessOutcome, subject: Subject<'_>) -> Result<bool, Error> {
    let Subject { user, token, namespace } = subject;
    let too_many = |message: String| Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message);
    Err(match outcome {
        AccessOutcome::Changed => return Ok(true),
        AccessOutcome::Unchanged => return Ok(false),
        AccessOutcome::UserNotFound => user_not_found(user),
        AccessOutcome::UserExists => {
            let message = format!("user {user:?} exists; change it (skein user update), or use another name");
            Error::new(ErrorKind::AlreadyExists, Reason::UserExists, message)
        }
        AccessOutcome::TooManyUsers => {
            too_many(format!("the cluster has {USERS_MAX} users, as many as it may; delete one first"))
        }
        AccessOutcome::TokenNotFound => {
            let message =
                format!("user {user:?} has no API token {token:?}; skein user show lists its tokens");
            Error::new(ErrorKind::NotFound, Reason::ApiTokenNotFound, message)
        }
        AccessOutcome::TokenExists => {
            let message = format!(
                "user {user:?} has an API token {token:?}, whose secret cannot be shown again; use another name, or, \
                 if the secret is lost or never arrived, revoke the token and create it again"
            );
            Error::new(ErrorKind::AlreadyExists, Reason::ApiTokenExists, message)
        }
        AccessOutcome::TooManyTokens => too_many(format!(
            "user {user:?} has {USER_TOKENS_MAX} API tokens, as many as it may; revoke one first"
        )),
        AccessOutcome::JwtSubjectTaken { subject, user } => jwt_subject_taken(subject, user),
        AccessOutcome::PermissionsTooLarge => too_many(format!(
            "the permissions of user {user:?} would have more than {USER_PERMISSION_BYTES_MAX} bytes; use fewer or \
             shorter patterns"
        )),
        AccessOutcome::TooManyAcls => too_many(format!(
            "the cluster would have more than {ACLS_MAX} ACLs; remove some, or use prefixes"
        )),
        AccessOutcome::NamespaceNotFound => namespace_not_found(namespace),
        AccessOutcome::NamespaceInUse => {
            let message = format!("namespace {namespace:?} has queues or topics; delete them first");
            Error::new(ErrorKind::FailedPrecondition, Reason::NamespaceInUse, message)
        }
        AccessOutcome::TooManyNamespaces => too_many(format!(
            "the cluster has {NAMESPACES_MAX} namespaces, as many as it may; delete one first"
        )),
        AccessOutcome::TooManyGroupConfigs => too_many(format!(
            "{GROUP_CONFIGS_MAX} Kafka groups have a configuration, as many as may; delete one's values first"
        )),
        AccessOutcome::NoAdmin => no_admin(match user {
            "" => "the cluster has no administrator, so nobody could manage it".to_owned(),
            user => format!("user {user:?} is the only administrator, and authentication is required"),
        }),
        AccessOutcome::LastCredential => no_admin(format!(
            "user {user:?} is the only administrator, and would have no password or API token left"
        )),
        AccessOutcome::QueueQuotaExceeded { user, used, quota } => {
            queue_quota_exceeded(user.as_deref(), namespace, *used, *quota)
        }
    })
}

/// Translates the refusal of a queue or a topic, by its qualified name.
pub fn refused_name(outcome: &AccessOutcome, name: &str) -> Error {
    let subject = Subject { namespace: names::split(name).0, ..Subject::default() };
    let not_refused =
        || Error::without_reason(ErrorKind::Internal, format!("the catalog answered {outcome:?}"));
    result_of(outcome, subject).err().unwrap_or_else(not_refused)
}

pub(super) fn is_user_exists(error: &Error) -> bool {
    error.reason_code() == Some(Reason::UserExists)
}

pub(super) fn user_not_found(name: &str) -> Error {
    let message = format!("there is no user {name:?}; skein user list shows who there is");
    Error::new(ErrorKind::NotFound, Reason::UserNotFound, message)
}

pub(super) fn namespace_not_found(name: &str) -> Error {
    let message =
        format!("there is no namespace {name:?}; correct the name, or create it (skein namespace create)");
    Error::new(ErrorKind::NotFound, Reason::NamespaceNotFound, message)
}

pub(super) fn default_namespace_stays() -> Error {
    let message = "the default namespace cannot be deleted";
    Error::new(ErrorKind::FailedPrecondition, Reason::NamespaceInUse, message)
}

pub(super) fn required_by_configuration(node: NodeId) -> Error {
    let message = format!(
        "node {node} has auth.required = true in its configuration, and would require authentication again at once; \
         remove that from every node and restart them first"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::InvalidSetting, message)
}

pub(super) fn level_too_low(level: FeatureLevel) -> Error {
    let message = format!(
        "users and namespaces need feature level {}, and the cluster has level {level}; upgrade every node, and see \
         skein cluster status",
        FeatureLevel::USERS
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::FeatureLevelTooLow, message)
}

pub(super) fn hashing_busy() -> Error {
    let message = "the node has too many passwords to hash; nothing was changed, try again in a moment";
    Error::new(ErrorKind::Unavailable, Reason::Busy, message)
}

/// Replaces the advice for publishers that the general sentence has.
pub(super) fn explain_unknown(error: Error) -> Error {
    if (error.kind(), error.reason_code()) != (ErrorKind::Unavailable, Some(Reason::OutcomeUnknown)) {
        return error;
    }
    let message = "the catalog's leader was lost while the call was in flight: the change may have been made or not; \
                   making it again is safe";
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

fn jwt_subject_taken(subject: &str, user: &str) -> Error {
    let message = format!(
        "user {user:?} has the JWT subject {subject:?}; take it away there first (skein user jwt remove)"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::InvalidSetting, message)
}

fn no_admin(mut message: String) -> Error {
    message.push_str("; make a user an administrator first");
    Error::new(ErrorKind::FailedPrecondition, Reason::NoAdministrator, message)
}

fn queue_quota_exceeded(user: Option<&str>, namespace: &str, used: u64, quota: u64) -> Error {
    let (holder, command) = match user {
        Some(user) => (format!("user {user:?} owns"), "user"),
        None => (format!("namespace {namespace:?} has"), "namespace"),
    };
    let message = format!(
        "{holder} {used} queues, counting each partition, and its quota of {quota} has no room for these; delete \
         some, or have the quota raised (skein {command} update)"
    );
    Error::new(ErrorKind::ResourceExhausted, Reason::QuotaExceeded, message)
}
