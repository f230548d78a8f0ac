//! The ACLs of a namespace, sorted so that those of one user and name are found without a scan.

use std::{net::IpAddr, ops::RangeInclusive, sync::Arc};

use skein_proto::limits::{is_valid_name, is_valid_user_name};

// Kafka's numbers of the supported resources and operations.
const RESOURCES: RangeInclusive<i32> = 2..=5;
const CLUSTER_RESOURCE: i32 = 4;
const OPERATIONS: RangeInclusive<i32> = 2..=12;

/// Allows or denies one operation. Searches rely on the order of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    /// The name of a user, who need not exist.
    pub user: String,
    /// Kafka's number for the kind of resource.
    pub resource: i32,
    /// The name of the resource.
    pub name: String,
    /// Whether it applies to all names that begin with `name`.
    pub prefix: bool,
    /// Kafka's number for the operation.
    pub operation: i32,
    /// The IP address of the client.
    pub host: String,
    /// Whether it denies the operation.
    pub deny: bool,
}

/// The ACLs in order, each with the number of its record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acls(pub(super) Vec<Entry>);

type Entry = (Arc<Acl>, u64);

impl Acls {
    /// Stands for every user, name or host.
    pub const ANY: &str = "*";
    /// The user of clients without a login.
    pub const ANONYMOUS: &str = "ANONYMOUS";
    /// The name of the cluster as a resource.
    pub const CLUSTER: &str = "kafka-cluster";

    /// Checks an ACL before it is stored.
    ///
    /// # Errors
    /// Says why it could never apply.
    pub fn check(acl: &Acl) -> Result<(), &'static str> {
        if !is_valid_user_name(&acl.user) {
            Err("an ACL's user has 1 to 255 bytes, without control characters or a colon")
        } else if !RESOURCES.contains(&acl.resource) {
            Err("an ACL's resource is a queue or topic, a group, a transactional id or the cluster")
        } else if !is_valid_name(&acl.name) {
            Err("an ACL's resource name has 1 to 255 bytes, without control characters")
        } else if acl.resource == CLUSTER_RESOURCE && acl.name != Self::CLUSTER {
            Err("the cluster's name in an ACL is kafka-cluster")
        } else if !OPERATIONS.contains(&acl.operation) {
            Err("an ACL's operation is missing or not supported")
        } else if acl.host != Self::ANY && acl.host.parse::<IpAddr>().is_err() {
            Err("an ACL's host is one IP address, or *")
        } else {
            Ok(())
        }
    }

    /// Returns the ACLs that come after one, or else all.
    pub fn after(&self, after: Option<&Acl>) -> impl Iterator<Item = &Acl> + use<'_> {
        let start = self.0.partition_point(|(acl, _)| Some(&**acl) <= after);
        self.0[start..].iter().map(|(acl, _)| &**acl)
    }

    /// Returns the ACLs of a user and of all users.
    pub fn of_user<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Acl> {
        let of = |user| equal_range(&self.0, &user, |acl| acl.user.as_str());
        [user, Self::ANY].into_iter().flat_map(of).map(|(acl, _)| &**acl)
    }

    /// Returns those of [`Self::of_user`] that cover a name.
    pub fn covering<'a>(
        &'a self,
        user: &'a str,
        resource: i32,
        name: &'a str,
    ) -> impl Iterator<Item = &'a Acl> {
        [user, Self::ANY].into_iter().flat_map(move |user| {
            let own = equal_range(&self.0, &(user, resource), |acl| (acl.user.as_str(), acl.resource));
            let wildcards = prefixes_of(own, Self::ANY).filter(|acl| !acl.prefix);
            prefixes_of(own, name).filter(move |acl| acl.prefix || acl.name == name).chain(wildcards)
        })
    }

    /// Returns where an ACL is, or else where it belongs.
    pub(super) fn position(&self, acl: &Acl) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| Acl::cmp(other, acl))
    }
}

fn equal_range<'a, K: Ord>(sorted: &'a [Entry], sought: &K, key: impl Fn(&'a Acl) -> K) -> &'a [Entry] {
    // Unlike `partition_point`, this search lets a key borrow from its entry.
    let bound = |on_equal| {
        sorted.binary_search_by(|(acl, _)| key(acl).cmp(sought).then(on_equal)).unwrap_or_else(|at| at)
    };
    &sorted[bound(std::cmp::Ordering::Greater)..bound(std::cmp::Ordering::Less)]
}

/// Returns the entries with whose names `name` begins. Each other entry that it meets shortens what it searches for.
fn prefixes_of<'a>(mut by_name: &'a [Entry], name: &'a str) -> impl Iterator<Item = &'a Acl> {
    let mut name = name.as_bytes();
    std::iter::from_fn(move || {
        loop {
            let end = by_name.partition_point(|(acl, _)| acl.name.as_bytes() <= name);
            let ((last, _), before) = by_name[..end].split_last()?;
            let common = last.name.bytes().zip(name).take_while(|(left, right)| left == *right).count();
            (by_name, name) = (before, &name[..common]);
            if common == last.name.len() {
                return Some(&**last);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn the_search_for_acls_finds_what_a_scan_finds(
            fields in btree_set(("[ab*]", 2..4, "[aäö*]{1,3}", any::<bool>()), 0..80),
            name in "[aäö*]{1,4}",
        ) {
            let entry = |(user, resource, name, prefix)| {
                (Arc::new(Acl { user, resource, name, prefix, ..Acl::default() }), 0)
            };
            let acls = Acls(fields.into_iter().map(entry).collect());
            let scanned = acls.after(None).filter(|acl| {
                let is_literal = acl.name == name || acl.name == "*";
                let covers = if acl.prefix { name.starts_with(&acl.name) } else { is_literal };
                covers && acl.user != "b" && acl.resource == 2
            });
            let found: BTreeSet<_> = acls.covering("a", 2, &name).collect();
            prop_assert_eq!(found, scanned.collect::<BTreeSet<_>>());
        }
    }
}
