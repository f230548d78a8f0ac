//! Finds what the ACLs say about one caller, by Kafka's rules.

use std::net::IpAddr;

use skein_node_core::broker::{Access, Acl, Acls};
use skein_proto::schema::node::{AclOperation as Operation, AclResource as Resource};

use super::{Action, certificates};
use crate::RequestContext;

/// The ACLs of a namespace, as they apply to one caller.
#[derive(Clone, Copy)]
pub(super) struct CallerAcls<'a> {
    acls: &'a Acls,
    user: &'a str,
    /// The distinguished name of its certificate.
    subject: Option<&'a str>,
    host: Option<IpAddr>,
    is_kafka: bool,
    grants: Grants,
}

/// Which of the ACLs that allow count for a caller.
#[derive(Clone, Copy)]
enum Grants {
    All,
    /// It has a certificate and no user, so what is allowed to its common name is meant for somebody else.
    OfSubject,
    None,
}

impl<'a> CallerAcls<'a> {
    /// `None` if the namespace has no ACLs, or the node makes the call for itself.
    pub(super) fn of(context: &'a RequestContext, access: &'a Access, namespace: &str) -> Option<Self> {
        let acls = access.acls(namespace)?;
        let host = context.remote_addr.map(|address| address.ip().to_canonical());
        let user = context.principal.user().map(|name| &**name).or(host.map(|_| Acls::ANONYMOUS))?;
        let without_user = context.certificate.as_ref().filter(|_| certificates::is_without_user(context));
        let grants = match without_user {
            // The calls of other protocols can do more than Kafka's operations: a consumer can purge, for example.
            _ if !context.is_kafka => Grants::None,
            Some(certificate) if certificates::is_admitted(certificate, acls) => Grants::OfSubject,
            Some(_) => Grants::None,
            None => Grants::All,
        };
        let user = without_user.map_or(user, |certificate| certificate.common_name.as_str());
        Some(Self { acls, user, subject: context.subject(), host, is_kafka: context.is_kafka, grants })
    }

    /// Whether any part of an action is denied. A denial implies no other operation.
    pub(super) fn denies(self, resource: Resource, action: Action, name: &str) -> bool {
        self.covering(resource, name).any(|acl| self.is_denial(acl, action))
    }

    /// Whether an action is denied on any resource of a kind.
    pub(super) fn denies_some(self, resource: Resource, action: Action) -> bool {
        self.all().any(|acl| acl.resource == resource as i32 && self.is_denial(acl, action))
    }

    /// Whether every part of an action is allowed, leaving denials aside.
    pub(super) fn allows(self, resource: Resource, action: Action, name: &str) -> bool {
        self.operations(action).iter().all(|needed| {
            let mut covering = self.covering(resource, name);
            covering.any(|acl| self.is_grant(acl) && implies(operation_of(acl), *needed))
        })
    }

    pub(super) fn allows_anything(self) -> bool {
        self.all().any(|acl| self.is_grant(acl))
    }

    fn all(self) -> impl Iterator<Item = &'a Acl> {
        self.users().flat_map(move |user| self.acls.of_user(user))
    }

    fn covering(self, resource: Resource, name: &'a str) -> impl Iterator<Item = &'a Acl> {
        self.users().flat_map(move |user| self.acls.covering(user, resource.into(), name))
    }

    /// Returns the names that the caller has in ACLs.
    fn users(self) -> impl Iterator<Item = &'a str> {
        let spellings = self.subject.into_iter().flat_map(move |subject| self.acls.spellings_of(subject));
        [self.user].into_iter().chain(spellings)
    }

    fn is_grant(self, acl: &Acl) -> bool {
        let counts = match self.grants {
            Grants::All => true,
            Grants::OfSubject => acl.user != self.user,
            Grants::None => false,
        };
        counts && !acl.deny && self.is_from(&acl.host)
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
