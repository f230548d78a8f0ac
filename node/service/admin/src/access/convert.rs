//! Checks the users, permissions and quotas that clients write, and describes them without their secrets.

use std::collections::BTreeSet;

use skein_node_core::broker::{
    Acl, Acls, ApiToken, Catalog, Labelled, Labels, Namespace, PasswordVerifier, Permission, QueueType,
    Quota, Role, User,
};
use skein_node_service_base::{Error, ErrorKind, errors, regex};
use skein_proto::{
    limits::{self, NAME_BYTES_MAX, PASSWORD_BYTES_MAX, PERMISSION_PATTERNS_MAX, USER_JWT_SUBJECTS_MAX},
    schema::node::{self, Reason},
};

/// How much of a refused name or pattern an error repeats.
const SHOWN_CHARS_MAX: usize = 40;

/// The longest salt of an imported hash. RabbitMQ's have four bytes.
const SALT_BYTES_MAX: usize = 64;

/// The most tags of a user or a namespace, and the most bytes of all its labels. Every node keeps them in memory.
const TAGS_MAX: usize = 32;
const LABELS_BYTES_MAX: usize = 2_048;

pub(super) fn check_user_name(name: &str) -> Result<(), Error> {
    check_name("user", name)?;
    if limits::is_valid_user_name(name) {
        return Ok(());
    }
    // What follows the colon may be a password.
    let message = "a user name cannot have a colon, which separates it from the password; leave it out";
    Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidName, message))
}

pub(super) fn check_name(kind: &str, name: &str) -> Result<(), Error> {
    if limits::is_valid_name(name) { Ok(()) } else { Err(errors::invalid_name(kind, name)) }
}

pub(super) fn check_password(password: &str) -> Result<(), Error> {
    if password.len() > PASSWORD_BYTES_MAX {
        let message = format!("the password is longer than {PASSWORD_BYTES_MAX} bytes; use a shorter one");
        return Err(errors::invalid_setting(message));
    }
    Ok(())
}

pub(super) fn imported_hash(hash: &node::ImportedHash, password: &str) -> Result<PasswordVerifier, Error> {
    if !password.is_empty() || hash.salt.len() > SALT_BYTES_MAX || ![32, 64].contains(&hash.digest.len()) {
        return Err(errors::invalid_setting(format!(
            "imported_hash takes the place of password, and has a salt of up to {SALT_BYTES_MAX} bytes and a digest \
             of 32 or 64"
        )));
    }
    Ok(PasswordVerifier::imported(hash.salt.to_vec(), hash.digest.to_vec()))
}

pub(super) fn jwt_subjects(given: &[String]) -> Result<BTreeSet<String>, Error> {
    if given.len() > USER_JWT_SUBJECTS_MAX || !given.iter().all(|subject| limits::is_valid_name(subject)) {
        return Err(errors::invalid_setting(format!(
            "a user has up to {USER_JWT_SUBJECTS_MAX} JWT subjects, each of 1 to {NAME_BYTES_MAX} bytes without \
             control characters"
        )));
    }
    Ok(given.iter().cloned().collect())
}

/// Returns an ACL as the catalog stores it, or the reason why it is invalid.
pub fn checked_acl(given: node::Acl) -> Result<Acl, &'static str> {
    let node::Acl { user, resource, name, prefix, operation, host, deny } = given;
    let acl = Acl { user, resource, name, prefix, operation, host, deny };
    Acls::check(&acl).map(|()| acl)
}

pub(super) fn describe_acl(acl: &Acl) -> node::Acl {
    let Acl { user, resource, name, prefix, operation, host, deny } = acl.clone();
    node::Acl { user, resource, name, prefix, operation, host, deny }
}

pub(super) fn labelled(kind: &str, name: &str) -> Result<Labelled<String, String>, Error> {
    match kind {
        "users" => check_user_name(name).map(|()| Labelled::User(name.to_owned())),
        "namespaces" => check_name("namespace", name).map(|()| Labelled::Namespace(name.to_owned())),
        _ => Err(errors::invalid_setting("kind must be users or namespaces")),
    }
}

pub(super) fn labels(tags: &[String], description: &str) -> Result<Labels, Error> {
    if tags.len() > TAGS_MAX || tags.concat().len() + description.len() > LABELS_BYTES_MAX {
        return Err(errors::invalid_setting(format!(
            "give at most {TAGS_MAX} tags, and at most {LABELS_BYTES_MAX} bytes of tags and description"
        )));
    }
    tags.iter().try_for_each(|tag| check_name("tag", tag))?;
    Ok(Labels { tags: tags.to_vec(), description: description.to_owned() })
}

pub(super) fn role(role: i32) -> Result<Role, Error> {
    match node::Role::try_from(role) {
        Ok(node::Role::None) => Ok(Role::None),
        Ok(node::Role::Monitor) => Ok(Role::Monitor),
        Ok(node::Role::Admin) => Ok(Role::Admin),
        Err(_) => {
            Err(errors::invalid_setting(format!("role is {role}; use ROLE_NONE, ROLE_MONITOR or ROLE_ADMIN")))
        }
    }
}

pub(super) fn queue_type(queue_type: i32) -> Result<QueueType, Error> {
    match node::QueueType::try_from(queue_type) {
        Ok(node::QueueType::Classic) => Ok(QueueType::Classic),
        Ok(node::QueueType::Quorum) => Ok(QueueType::Quorum),
        Err(_) => Err(errors::invalid_setting(format!(
            "default_queue_type is {queue_type}; use QUEUE_TYPE_CLASSIC or QUEUE_TYPE_QUORUM"
        ))),
    }
}

pub(super) fn quota(quota: Option<node::Quota>) -> Quota {
    let node::Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s } =
        quota.unwrap_or_default();
    Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s }
}

/// Returns the namespace of a permission, and its patterns.
pub(super) fn permission(given: Option<&node::Permission>) -> Result<(String, Permission), Error> {
    let given =
        given.ok_or_else(|| errors::invalid_setting("permission is absent; give one with its namespace"))?;
    check_name("namespace", &given.namespace)?;
    let permission = Permission {
        configure: patterns("configure", &given.configure, given.regex)?,
        publish: patterns("publish", &given.publish, given.regex)?,
        consume: patterns("consume", &given.consume, given.regex)?,
        regex: given.regex,
    };
    Ok((given.namespace.clone(), permission))
}

fn patterns(list: &str, given: &[String], are_regex: bool) -> Result<Vec<String>, Error> {
    if given.len() > PERMISSION_PATTERNS_MAX {
        return Err(errors::invalid_setting(format!(
            "{list} has {} patterns, and {PERMISSION_PATTERNS_MAX} is the most; let * stand for what names differ in",
            given.len()
        )));
    }
    if are_regex {
        if given.iter().any(String::is_empty) {
            return Err(errors::invalid_setting(format!(
                "{list} has an empty expression; write .* for all names"
            )));
        }
        given.iter().try_for_each(|pattern| regex::compile(pattern).map(drop))?;
    } else if let Some(invalid) = given.iter().find(|pattern| !limits::is_valid_name(pattern)) {
        let shown: String = invalid.chars().take(SHOWN_CHARS_MAX).collect();
        return Err(errors::invalid_setting(format!(
            "{shown:?} cannot be a pattern in {list}: use 1 to {NAME_BYTES_MAX} bytes without control characters, in \
             which * stands for any text"
        )));
    }
    Ok(given.to_vec())
}

/// Describes a user, without its secrets.
pub fn describe_user(user: &User) -> node::User {
    let role = match user.role {
        Role::None => node::Role::None,
        Role::Monitor => node::Role::Monitor,
        Role::Admin => node::Role::Admin,
    };
    let permissions = user.permissions.iter().map(|(namespace, permission)| {
        let Permission { configure, publish, consume, regex } = permission.clone();
        node::Permission { namespace: namespace.clone(), configure, publish, consume, regex }
    });
    node::User {
        name: user.name.clone(),
        role: role.into(),
        has_password: user.password.is_some(),
        permissions: permissions.collect(),
        tokens: user.tokens.iter().map(|(name, token)| describe_token(name, token)).collect(),
        quota: Some(describe_quota(user.quota)),
    }
}

pub(super) fn describe_token(name: &str, token: &ApiToken) -> node::Token {
    let (created_at_ms, expires_at_ms) = (token.created_at_ms, token.expires_at_ms.unwrap_or_default());
    node::Token { name: name.to_owned(), created_at_ms, expires_at_ms }
}

pub(super) fn describe_namespace(catalog: &Catalog, namespace: &Namespace) -> node::Namespace {
    let (quota, queues) = (Some(describe_quota(namespace.quota)), catalog.queue_count_in(&namespace.name));
    node::Namespace { name: namespace.name.clone(), quota, queues }
}

pub(super) fn describe_default_queue_type(
    catalog: &Catalog,
    namespace: &Namespace,
) -> node::DefaultQueueType {
    let default_queue_type = i32::from(match catalog.access().default_queue_type(&namespace.name) {
        QueueType::Classic | QueueType::Stream => node::QueueType::Classic,
        QueueType::Quorum => node::QueueType::Quorum,
    });
    node::DefaultQueueType { name: namespace.name.clone(), default_queue_type }
}

const fn describe_quota(quota: Quota) -> node::Quota {
    let Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s } = quota;
    node::Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_input_is_refused_without_repeating_a_secret() {
        for name in ["", "a\nb", "alice:hunter2", &"a".repeat(256)] {
            let refused = check_user_name(name).unwrap_err();
            assert_eq!(refused.reason_code(), Some(Reason::InvalidName), "{name:?}");
            assert!(!refused.message().contains("hunter2") && !refused.message().contains('\n'));
        }
        assert_eq!(check_user_name("Jörg van Dam@example.org"), Ok(()));
        assert_eq!(check_password(&"p".repeat(PASSWORD_BYTES_MAX)), Ok(()));
        assert!(!check_password(&"p".repeat(PASSWORD_BYTES_MAX + 1)).unwrap_err().message().contains("ppp"));
        assert_eq!([2, 3, -1].map(|number| role(number).ok()), [Some(Role::Admin), None, None]);
    }

    #[test]
    fn patterns_are_bounded_text() {
        let with = |namespace: &str, consume: Vec<String>| {
            let given = node::Permission { namespace: namespace.into(), consume, ..Default::default() };
            permission(Some(&given)).map(|(_, permission)| permission.consume.len()).ok()
        };
        assert_eq!(
            with("shop", vec!["orders.*".into(); PERMISSION_PATTERNS_MAX]),
            Some(PERMISSION_PATTERNS_MAX)
        );
        assert_eq!(with("shop", vec!["orders.*".into(); PERMISSION_PATTERNS_MAX + 1]), None);
        for pattern in ["", "\u{1f}other\u{1f}*", &"*".repeat(256)] {
            assert_eq!(with("shop", vec![pattern.into()]), None, "{pattern:?}");
        }
        assert_eq!((with("shop", Vec::new()), with("", Vec::new())), (Some(0), None));
        assert!(permission(None).is_err());
    }
}
