//! Finds what the ACLs say about one caller, by Kafka's rules.

use std::net::IpAddr;

use skein_node_core::broker::{Access, Acl, Acls};
use skein_proto::node::{AclOperation as Operation, AclResource as Resource};

use super::Action;
use crate::RequestContext;

/// The ACLs of a namespace, as they apply to one caller.
#[derive(Clone, Copy)]
pub(super) struct CallerAcls<'a> {
    acls: &'a Acls,
    user: &'a str,
    host: Option<IpAddr>,
    is_kafka: bool,
}

impl<'a> CallerAcls<'a> {
    /// `None` if the namespace has no ACLs, or the node makes the call for itself.
    pub(super) fn of(context: &'a RequestContext, access: &'a Access, namespace: &str) -> Option<Self> {
        let acls = access.acls(namespace)?;
        let host = context.remote_addr.map(|address| address.ip().to_canonical());
        let user = context.principal.user().map(|name| &**name).or(host.map(|_| Acls::ANONYMOUS))?;
        Some(Self { acls, user, host, is_kafka: context.is_kafka })
    }

    /// Whether any part of an action is denied. A denial implies no other operation.
    pub(super) fn denies(self, resource: Resource, action: Action, name: &str) -> bool {
        self.acls.covering(self.user, resource.into(), name).any(|acl| self.is_denial(acl, action))
    }

    /// Whether an action is denied on any resource of a kind.
    pub(super) fn denies_some(self, resource: Resource, action: Action) -> bool {
        self.acls.of_user(self.user).any(|acl| acl.resource == resource as i32 && self.is_denial(acl, action))
    }

    /// Whether every part of an action is allowed, leaving denials aside.
    pub(super) fn allows(self, resource: Resource, action: Action, name: &str) -> bool {
        self.operations(action).iter().all(|needed| {
            let mut covering = self.acls.covering(self.user, resource.into(), name);
            covering.any(|acl| self.is_grant(acl) && implies(operation_of(acl), *needed))
        })
    }

    pub(super) fn allows_anything(self) -> bool {
        self.acls.of_user(self.user).any(|acl| self.is_grant(acl))
    }

    /// The calls of other protocols can do more than Kafka's operations: a consumer can purge, for example.
    fn is_grant(self, acl: &Acl) -> bool {
        self.is_kafka && !acl.deny && self.is_from(&acl.host)
    }

    fn is_denial(self, acl: &Acl, action: Action) -> bool {
        acl.deny
            && (operation_of(acl) == Operation::All || self.operations(action).contains(&operation_of(acl)))
            && self.is_from(&acl.host)
    }

    fn is_from(self, host: &str) -> bool {
        host == Acls::ANY || host.parse().is_ok_and(|host: IpAddr| Some(host.to_canonical()) == self.host)
    }

    const fn operations(self, action: Action) -> &'static [Operation] {
        match action {
            // Other protocols describe a queue with its settings.
            Action::Describe if !self.is_kafka => &[Operation::Describe, Operation::DescribeConfigs],
            Action::Describe | Action::Subscribe => &[Operation::Describe],
            Action::DescribeConfigs => &[Operation::DescribeConfigs],
            Action::Configure => {
                &[Operation::Create, Operation::Delete, Operation::Alter, Operation::AlterConfigs]
            }
            Action::Create => &[Operation::Create],
            Action::Delete => &[Operation::Delete],
            Action::Alter => &[Operation::Alter],
            Action::AlterConfigs => &[Operation::AlterConfigs],
            Action::Publish => &[Operation::Write],
            Action::Consume => &[Operation::Read],
            Action::Discard => &[Operation::Read, Operation::Delete],
        }
    }
}

fn operation_of(acl: &Acl) -> Operation {
    acl.operation.try_into().unwrap_or_default()
}

fn implies(allowed: Operation, needed: Operation) -> bool {
    use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    allowed == needed
        || matches!(
            (allowed, needed),
            (All, _) | (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
        )
}
