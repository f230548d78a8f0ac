//! The only place that makes authorisation decisions. An action is denied unless a role or permission allows it.

use skein_node_core::broker::{Access, Catalog, Role, User};
use skein_proto::{names, node::Reason};
use wildmatch::WildMatchPattern;

use crate::{Error, ErrorKind, Principal, regex};

/// `*` stands for any text. The wildcard for one character is turned off: no pattern has a control character.
type Pattern = WildMatchPattern<'*', '\0'>;

/// An operation on a queue or topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Seeing its settings and counts, which any permission on it allows.
    Describe,
    Configure,
    Publish,
    Consume,
}

/// An authorisation that the caller must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Requirement {
    /// At least this role.
    Role(Role),
    /// To be this user, or an administrator.
    Account(String),
    /// The same, but the user must have given its password: a token must not make secrets that outlive it.
    Secrets(String),
    /// Any permission in the call's namespace.
    Namespace,
    /// An action on a name in the call's namespace.
    On(Action, String),
    /// To publish to the queue that a message's key names, as through AMQP's default exchange. `None`: any queue.
    ByName(Option<String>),
}

/// The name under which RabbitMQ's permissions know the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";

/// Whose rights apply.
#[derive(Clone, Copy)]
pub enum Rights<'a> {
    /// All rights: for an anonymous client where no authentication is required.
    All,
    Of(&'a User),
    /// No rights: for a user that was deleted during its call.
    None,
}

impl<'a> Rights<'a> {
    /// Returns the rights of a caller that the guard has admitted, on this node or another.
    pub fn of(principal: &Principal, access: &'a Access) -> Self {
        match principal {
            Principal::Anonymous => Self::All,
            Principal::User(name) => access.user(name).map_or(Self::None, Self::Of),
        }
    }

    /// Whether a listing may show a queue or topic, given by its qualified name.
    pub fn may_list(self, catalog: &Catalog, qualified: &str) -> bool {
        self.has(Role::Monitor) || {
            let (namespace, name) = names::split(subject(catalog, qualified));
            self.may(Action::Describe, namespace, name)
        }
    }

    /// Whether the caller may know of a namespace.
    pub fn may_enter(self, namespace: &str) -> bool {
        self.has(Role::Monitor) || matches!(self, Self::Of(user) if user.permissions.contains_key(namespace))
    }

    pub const fn has(self, role: Role) -> bool {
        match self {
            Self::All => true,
            Self::Of(user) => user.role as u8 >= role as u8,
            Self::None => false,
        }
    }

    /// Refuses an unmet need, with an error that explains how to meet it.
    pub(super) fn check(
        self,
        need: &Requirement,
        namespace: &str,
        has_given_password: bool,
    ) -> Result<(), Error> {
        let name = if let Self::Of(user) = self { user.name.as_str() } else { "" };
        let lack = match need {
            _ if self.has(Role::Admin) => return Ok(()),
            Requirement::Role(role) if self.has(*role) => return Ok(()),
            Requirement::Account(account) if account == name => return Ok(()),
            Requirement::Secrets(account) if account == name && has_given_password => return Ok(()),
            Requirement::Namespace if self.may_enter(namespace) => return Ok(()),
            Requirement::On(action, subject) if self.may(*action, namespace, subject) => return Ok(()),
            Requirement::ByName(queue) if self.may_publish_by_name(namespace, queue.as_deref()) => {
                return Ok(());
            }
            Requirement::ByName(Some(queue)) => {
                format!("has no publish permission on {queue:?} in namespace {namespace:?}")
            }
            Requirement::ByName(None) => {
                format!("has no publish permission on all queues in namespace {namespace:?}")
            }
            Requirement::Secrets(account) if account == name => {
                "must log in with its password to create a token or change the password".to_owned()
            }
            Requirement::Role(Role::Monitor) => "needs the role monitor for this".to_owned(),
            Requirement::Role(_) | Requirement::Account(_) | Requirement::Secrets(_) => {
                "needs the role admin for this".to_owned()
            }
            Requirement::Namespace => format!("has no permission in namespace {namespace:?}"),
            Requirement::On(action, subject) => {
                let kind = match action {
                    Action::Describe => "",
                    Action::Configure => "configure ",
                    Action::Publish => "publish ",
                    Action::Consume => "consume ",
                };
                format!("has no {kind}permission on {subject:?} in namespace {namespace:?}")
            }
        };
        let message = format!("user {name:?} {lack}; see what it may do with skein user whoami");
        Err(Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message))
    }

    fn may_publish_by_name(self, namespace: &str, queue: Option<&str>) -> bool {
        let Self::Of(user) = self else { return false };
        let may = |name| self.may(Action::Publish, namespace, name);
        match user.permissions.get(namespace) {
            Some(permission) if permission.regex => may(DEFAULT_EXCHANGE) || queue.is_some_and(may),
            // Only a pattern for all names matches a lone star.
            _ => may(queue.unwrap_or("*")),
        }
    }

    pub fn may(self, action: Action, namespace: &str, name: &str) -> bool {
        if self.has(if action == Action::Describe { Role::Monitor } else { Role::Admin }) {
            return true;
        }
        let Self::Of(user) = self else { return false };
        let Some(permission) = user.permissions.get(namespace) else { return false };
        let matches = |pattern: &String| match permission.regex {
            true => regex::compile(pattern).is_ok_and(|regex| regex.is_match(name)),
            false => Pattern::new(pattern).matches(name),
        };
        let any = |patterns: &[String]| patterns.iter().any(matches);
        match action {
            Action::Describe => {
                any(&permission.configure) || any(&permission.publish) || any(&permission.consume)
            }
            Action::Configure => any(&permission.configure),
            Action::Publish => any(&permission.publish),
            Action::Consume => any(&permission.consume),
        }
    }
}

/// Returns the name that permissions are matched against: for a partition, that of its queue.
pub(super) fn subject<'a>(catalog: &Catalog, qualified: &'a str) -> &'a str {
    let whole = catalog.partitioned_queue_of(qualified);
    // A topic or a partitioned queue may have had the name before its namesake got partitions.
    whole
        .filter(|_| catalog.topic(qualified).is_none() && catalog.partitions(qualified).is_none())
        .unwrap_or(qualified)
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::Permission;
    use skein_proto::ids::UserId;

    use super::*;

    #[test]
    fn only_rabbitmqs_permissions_know_the_default_exchange() {
        let may = |regex, pattern: &str, queue| {
            let mut user = User::new(UserId::new(1), "app".to_owned());
            let permission = Permission { publish: vec![pattern.to_owned()], regex, ..Permission::default() };
            user.permissions.insert("shop".to_owned(), permission);
            Rights::Of(&user).may_publish_by_name("shop", queue)
        };
        assert!(may(true, r"^amq\.default$", Some("orders")) && may(true, ".*", None));
        assert!(
            may(true, "^ord", Some("orders")) && !may(true, "^ord", Some("mail")) && !may(true, "^ord", None)
        );
        assert!(!may(false, "amq.default", Some("orders")) && !may(false, "*.default", None));
        assert!(may(false, "ord*", Some("orders")) && !may(false, "ord*", None) && may(false, "*", None));
    }

    #[test]
    fn a_pattern_matches_whole_names_and_has_one_wildcard() {
        for (pattern, matching, other) in [
            ("orders", "orders", "orders.dead"),
            ("orders.*", "orders.", "ordersX"),
            ("*.dead", "a/b.ü.dead", "a.dead.b"),
            ("a*b*c", "abbc", "acb"),
            ("wh?", "wh?", "why"),
            ("[a-z]+", "[a-z]+", "abc"),
        ] {
            let mut user = User::new(UserId::new(1), "app".to_owned());
            let permission = Permission { publish: vec![pattern.to_owned()], ..Permission::default() };
            user.permissions.insert("shop".to_owned(), permission);
            let rights = Rights::Of(&user);
            assert!(rights.may(Action::Publish, "shop", matching), "{pattern}");
            assert!(!rights.may(Action::Publish, "shop", other), "{pattern}");
            assert!(!rights.may(Action::Publish, "default", matching), "{pattern}");
            assert!(!rights.may(Action::Consume, "shop", matching), "{pattern}");
        }
    }
}
