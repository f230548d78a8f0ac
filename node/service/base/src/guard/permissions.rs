//! The only place that makes authorisation decisions. An action is denied unless a role, a permission or an ACL allows
//! it, and no ACL denies it.

use skein_node_core::broker::{Access, Acls, Catalog, Permission, Role, User};
use skein_proto::{
    names, partitions,
    schema::node::{AclResource as Resource, Reason},
};
use wildmatch::WildMatchPattern;

use super::{acls::CallerAcls, certificates};
use crate::{Error, ErrorKind, RequestContext, regex};

/// `*` stands for any text. The wildcard for one character is turned off: no pattern has a control character.
type Pattern = WildMatchPattern<'*', '\0'>;

/// An operation on a resource. ACLs tell more of them apart than permissions do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Seeing its settings and counts, which any permission on it allows.
    Describe,
    DescribeConfigs,
    /// All of the next four.
    Configure,
    Create,
    Delete,
    /// Adding partitions.
    Alter,
    AlterConfigs,
    Publish,
    Consume,
    /// Being assigned its partitions.
    Subscribe,
    /// Dropping its messages as a consumer.
    Discard,
}

impl Action {
    /// Returns the action that stands for it in permissions.
    const fn in_permissions(self) -> Self {
        match self {
            Self::Describe | Self::DescribeConfigs => Self::Describe,
            Self::Configure | Self::Create | Self::Delete | Self::Alter | Self::AlterConfigs => {
                Self::Configure
            }
            Self::Publish => Self::Publish,
            Self::Consume | Self::Subscribe | Self::Discard => Self::Consume,
        }
    }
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
    /// To change the policies of the call's namespace.
    Policymaker,
    /// An action on a queue or topic in the call's namespace.
    On(Action, String),
    /// The same on any kind of resource.
    OnResource(Resource, Action, String),
    /// That no ACL denies an action on a queue's own group; without a name, on any. Permissions go by the queue.
    QueueGroup(Action, String),
    /// The permission to consume from a queue, for which no ACL can stand in; with the reason, for the error.
    ConsumePermission(String, &'static str),
    /// This role, or an ACL on the cluster.
    Cluster(Action, Role),
    /// To publish to the queue that a message's key names, as through AMQP's default exchange. `None`: any queue.
    ByName(Option<String>),
}

/// The name under which RabbitMQ's permissions know the default exchange.
const DEFAULT_EXCHANGE: &str = "amq.default";

/// The rights of one caller.
#[derive(Clone, Copy)]
pub struct Rights<'a> {
    context: &'a RequestContext,
    access: &'a Access,
    /// `None` for an anonymous client, a certificate without a user, and a user that was deleted during its call.
    user: Option<&'a User>,
    role: Role,
}

impl<'a> Rights<'a> {
    /// Returns the rights of a caller that the guard has admitted, on this node or another.
    pub fn of(context: &'a RequestContext, access: &'a Access) -> Self {
        Self::of_user(context, access, context.principal.user().and_then(|name| access.user(name)))
    }

    /// Anonymous clients are admitted only where no authentication is required, and administer the cluster there.
    pub(super) fn of_user(context: &'a RequestContext, access: &'a Access, user: Option<&'a User>) -> Self {
        let without_user = if context.principal.user().is_some() { Role::None } else { Role::Admin };
        Self { context, access, user, role: user.map_or(without_user, |user| user.role) }
    }

    /// Whether a listing may show a queue or topic, given by its qualified name.
    pub fn may_list(self, catalog: &Catalog, qualified: &str) -> bool {
        self.has_unrestricted(Role::Monitor, names::split(qualified).0) || {
            let (namespace, name) = names::split(subject(catalog, qualified));
            self.may(Action::Describe, namespace, name)
        }
    }

    /// Whether the caller may know of a namespace.
    pub fn may_enter(self, namespace: &str) -> bool {
        self.has(Role::Monitor)
            || self.permission(namespace).is_some()
            || self.acls(namespace).is_some_and(CallerAcls::allows_anything)
            || namespace == names::DEFAULT_NAMESPACE && self.relies_on_acls()
    }

    pub const fn has(self, role: Role) -> bool {
        self.role as u8 >= role as u8
    }

    /// Whether the caller may do something to a queue or topic.
    pub fn may(self, action: Action, namespace: &str, name: &str) -> bool {
        self.may_on(Resource::Queue, action, namespace, name)
    }

    pub fn may_on(self, resource: Resource, action: Action, namespace: &str, name: &str) -> bool {
        let is_inspection = resource == Resource::Queue && action.in_permissions() == Action::Describe;
        // Patterns that allow `amq.*` for temporary queues must not reach the messages of delayed exchanges.
        let is_delay_queue = resource == Resource::Queue && name.starts_with(names::DELAY_QUEUE_PREFIX);
        if is_delay_queue && !is_inspection && !self.has(Role::Admin) {
            return false;
        }
        let is_permitted = || {
            self.is_permitted(action, namespace, name)
                || is_inspection && self.user.is_some_and(|user| self.access.may_inspect(user, namespace))
        };
        let Some(acls) = self.acls(namespace) else { return is_permitted() };
        !acls.denies(resource, action, name)
            && (is_permitted()
                || acls.allows(resource, action, name)
                || action == Action::Create && self.may_on_cluster(action, Role::Admin))
    }

    /// Decides a [`Requirement::Cluster`]. No ACL binds administrators here, even anonymous ones: they remove ACLs.
    pub fn may_on_cluster(self, action: Action, role: Role) -> bool {
        let acls = self.acls(&self.context.namespace).filter(|_| !self.has(Role::Admin));
        let Some(acls) = acls else { return self.has(role) };
        !acls.denies(Resource::Cluster, action, Acls::CLUSTER)
            && (self.has(role) || acls.allows(Resource::Cluster, action, Acls::CLUSTER))
    }

    pub fn is_denied(self, resource: Resource, action: Action, namespace: &str, name: &str) -> bool {
        self.acls(namespace).is_some_and(|acls| acls.denies(resource, action, name))
    }

    pub fn is_denied_some(self, resource: Resource, action: Action, namespace: &str) -> bool {
        self.acls(namespace).is_some_and(|acls| acls.denies_some(resource, action))
    }

    pub fn permission(self, namespace: &str) -> Option<&'a Permission> {
        self.user?.permissions.get(namespace)
    }

    /// Whether the caller has a role, and no ACL can take anything from it.
    pub(super) fn has_unrestricted(self, role: Role, namespace: &str) -> bool {
        self.has(role) && self.acls(namespace).is_none()
    }

    /// Refuses an unmet need, with an error that explains how to meet it.
    pub(super) fn check(
        self,
        need: &Requirement,
        namespace: &str,
        has_given_password: bool,
    ) -> Result<(), Error> {
        let name = self.context.principal.user().map_or(Acls::ANONYMOUS, |name| name);
        let is_met = match need {
            Requirement::Role(role) => self.has(*role),
            Requirement::Account(account) => self.has(Role::Admin) || account == name,
            Requirement::Secrets(account) => self.has(Role::Admin) || account == name && has_given_password,
            Requirement::Policymaker => {
                let has_tag = self.user.is_some_and(|user| self.access.is_policymaker(user, namespace));
                (self.has(Role::Admin) || has_tag) && self.denied_name(need, namespace).is_none()
            }
            Requirement::Namespace => self.may_enter(namespace),
            Requirement::On(action, subject) => self.may(*action, namespace, subject),
            Requirement::OnResource(resource, action, subject) => {
                self.may_on(*resource, *action, namespace, subject)
            }
            Requirement::Cluster(action, role) => self.may_on_cluster(*action, *role),
            Requirement::ConsumePermission(queue, _) => self.is_permitted(Action::Consume, namespace, queue),
            Requirement::QueueGroup(..) => self.denied_name(need, namespace).is_none(),
            Requirement::ByName(queue) => {
                self.denied_name(need, namespace).is_none()
                    && self.may_publish_by_name(namespace, queue.as_deref())
            }
        };
        if is_met {
            return Ok(());
        }
        let message = match self.denied_name(need, namespace) {
            Some(subject) => format!(
                "an ACL denies user {name:?} this on {subject:?} in namespace {namespace:?}; see skein acl list"
            ),
            None => {
                let lack = lack(need, name, namespace);
                format!("user {name:?} {lack}; see what it may do with skein user whoami")
            }
        };
        Err(Error::new(ErrorKind::PermissionDenied, Reason::AccessDenied, message))
    }

    /// Returns the name on which an ACL denies a need.
    fn denied_name<'n>(self, need: &'n Requirement, namespace: &str) -> Option<&'n str> {
        let on_some =
            |resource, action| self.is_denied_some(resource, action, namespace).then_some(Acls::ANY);
        let (resource, action, name) = match need {
            Requirement::On(action, name) => (Resource::Queue, *action, name.as_str()),
            Requirement::OnResource(resource, action, name) => (*resource, *action, name.as_str()),
            Requirement::QueueGroup(action, name) if name.is_empty() => {
                return on_some(Resource::Group, *action);
            }
            // A policy can drop the messages of any queue, or route them to any other.
            Requirement::Policymaker => {
                let actions = [Action::Configure, Action::Publish, Action::Consume];
                return actions.into_iter().find_map(|action| on_some(Resource::Queue, action));
            }
            Requirement::QueueGroup(action, name) => (Resource::Group, *action, name.as_str()),
            Requirement::Cluster(action, _) => (Resource::Cluster, *action, Acls::CLUSTER),
            Requirement::ByName(Some(name)) => {
                // Nobody has looked the key up, and it may name a partition.
                let mut names =
                    [name.as_str()].into_iter().chain(partitions::parse(name).map(|(whole, _)| whole));
                return names.find(|name| self.is_denied(Resource::Queue, Action::Publish, namespace, name));
            }
            Requirement::ByName(None) => return on_some(Resource::Queue, Action::Publish),
            _ => return None,
        };
        self.is_denied(resource, action, namespace, name).then_some(name)
    }

    /// `None` if no ACL can apply. Users with the role admin are Kafka's super users.
    fn acls(self, namespace: &str) -> Option<CallerAcls<'a>> {
        let is_deleted = self.user.is_none()
            && self.context.principal.user().is_some()
            && !certificates::is_without_user(self.context);
        let is_exempt = self.user.is_some() && self.has(Role::Admin);
        CallerAcls::of(self.context, self.access, namespace).filter(|_| !is_deleted && !is_exempt)
    }

    /// Kafka admits a user before its first ACL and after its last, and its clients give up when a login fails.
    fn relies_on_acls(self) -> bool {
        self.context.is_kafka && self.user.is_some_and(|user| user.permissions.is_empty())
    }

    fn may_publish_by_name(self, namespace: &str, queue: Option<&str>) -> bool {
        let may = |name| self.is_permitted(Action::Publish, namespace, name);
        match self.permission(namespace) {
            Some(permission) if permission.regex => may(DEFAULT_EXCHANGE) || queue.is_some_and(may),
            // Only a pattern for all names matches a lone star.
            _ => may(queue.unwrap_or("*")),
        }
    }

    /// Whether the role or a permission allows an action, leaving ACLs aside.
    pub fn is_permitted(self, action: Action, namespace: &str, name: &str) -> bool {
        let action = action.in_permissions();
        if self.has(if action == Action::Describe { Role::Monitor } else { Role::Admin }) {
            return true;
        }
        let Some(permission) = self.permission(namespace) else { return false };
        let matches = |pattern: &String| match permission.regex {
            true => regex::compile(pattern).is_ok_and(|regex| regex.is_match(name)),
            false => Pattern::new(pattern).matches(name),
        };
        let any = |patterns: &[String]| patterns.iter().any(matches);
        match action {
            Action::Configure => any(&permission.configure),
            Action::Publish => any(&permission.publish),
            Action::Consume => any(&permission.consume),
            _ => any(&permission.configure) || any(&permission.publish) || any(&permission.consume),
        }
    }
}

/// Says what a user lacks.
fn lack(need: &Requirement, user: &str, namespace: &str) -> String {
    match need {
        Requirement::ByName(Some(queue)) => {
            format!("has no publish permission on {queue:?} in namespace {namespace:?}")
        }
        Requirement::ByName(None) => {
            format!("has no publish permission on all queues in namespace {namespace:?}")
        }
        Requirement::Secrets(account) if account == user => {
            "must log in with its password to create a token or change the password".to_owned()
        }
        Requirement::Role(Role::Monitor) | Requirement::Cluster(_, Role::Monitor) => {
            "needs the role monitor for this".to_owned()
        }
        Requirement::Role(_)
        | Requirement::Cluster(..)
        | Requirement::Account(_)
        | Requirement::Secrets(_) => "needs the role admin for this".to_owned(),
        Requirement::Policymaker => {
            "needs the role admin for this, or the tag policymaker and a permission in the namespace"
                .to_owned()
        }
        Requirement::ConsumePermission(queue, why) => {
            format!(
                "has no consume permission on {queue:?} in namespace {namespace:?}, and an ACL is not enough: {why}"
            )
        }
        Requirement::Namespace => format!("has no permission in namespace {namespace:?}"),
        Requirement::On(action, subject)
        | Requirement::OnResource(_, action, subject)
        | Requirement::QueueGroup(action, subject) => {
            let kind = match action.in_permissions() {
                Action::Configure => "configure ",
                Action::Publish => "publish ",
                Action::Consume => "consume ",
                _ => "",
            };
            format!("has no {kind}permission on {subject:?} in namespace {namespace:?}")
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
    use skein_proto::ids::UserId;

    use super::*;

    #[test]
    fn only_rabbitmqs_permissions_know_the_default_exchange() {
        let may = |regex, pattern: &str, queue| {
            let mut user = User::new(UserId::new(1), "app".to_owned());
            let permission = Permission { publish: vec![pattern.to_owned()], regex, ..Permission::default() };
            user.permissions.insert("shop".to_owned(), permission);
            Rights::of_user(&RequestContext::internal(), &Access::default(), Some(&user))
                .may_publish_by_name("shop", queue)
        };
        assert!(may(true, r"^amq\.default$", Some("orders")) && may(true, ".*", None));
        assert!(
            may(true, "^ord", Some("orders")) && !may(true, "^ord", Some("mail")) && !may(true, "^ord", None)
        );
        assert!(!may(false, "amq.default", Some("orders")) && !may(false, "*.default", None));
        assert!(may(false, "ord*", Some("orders")) && !may(false, "ord*", None) && may(false, "*", None));
    }

    #[test]
    fn no_pattern_reaches_a_delay_queue() {
        let mut user = User::new(UserId::new(1), "app".to_owned());
        let permission = Permission { publish: vec!["amq.*".to_owned()], ..Permission::default() };
        user.permissions.insert("shop".to_owned(), permission);
        let (context, access) = (RequestContext::internal(), Access::default());
        let rights = Rights::of_user(&context, &access, Some(&user));
        assert!(rights.may(Action::Publish, "shop", "amq.gen-1"));
        assert!(!rights.may(Action::Publish, "shop", "amq.delayed:later"));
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
            let (context, access) = (RequestContext::internal(), Access::default());
            let rights = Rights::of_user(&context, &access, Some(&user));
            assert!(rights.may(Action::Publish, "shop", matching), "{pattern}");
            assert!(!rights.may(Action::Publish, "shop", other), "{pattern}");
            assert!(!rights.may(Action::Publish, "default", matching), "{pattern}");
            assert!(!rights.may(Action::Consume, "shop", matching), "{pattern}");
        }
    }
}
