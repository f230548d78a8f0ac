//! The ACLs of a namespace, sorted so that those of one user and name are found without a scan.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
    sync::Arc,
};

use skein_proto::{
    limits::{is_valid_name, is_valid_user_name},
    names::DEFAULT_NAMESPACE,
};

use super::{Access, subjects::DistinguishedName};

// Kafka's numbers of the supported resources and operations.
const RESOURCES: RangeInclusive<i32> = 2..=5;
const CLUSTER_RESOURCE: i32 = 4;
const OPERATIONS: RangeInclusive<i32> = 2..=12;

/// Allows or denies one operation. Searches rely on the order of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    /// The name of a user, who need not exist, or the subject of a client certificate.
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

/// The ACLs of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acls {
    /// In order, each with the number of its record.
    pub(super) entries: Vec<Entry>,
    /// Derived from `entries`: the users that are distinguished names, by their canonical form.
    spellings: BTreeMap<String, BTreeSet<String>>,
}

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

    /// Checks an ACL that is being added. Stored ones may fail this, and can still be listed, removed and restored.
    ///
    /// # Errors
    /// Says why it could never apply to a client.
    pub fn check_new(acl: &Acl, namespace: &str, access: &Access) -> Result<(), &'static str> {
        Self::check(acl)?;
        let is_no_client =
            |host: IpAddr| host.is_unspecified() || host.is_multicast() || host == Ipv4Addr::BROADCAST;
        if acl.host.parse().is_ok_and(|host: IpAddr| is_no_client(host.to_canonical())) {
            return Err("no client has this ACL's host as its address; write * for all hosts");
        }
        if acl.user == Self::ANY || access.user(&acl.user).is_some() {
            return Ok(());
        }
        let wildcard = "an ACL's user is no pattern; write * alone for all users, or add an ACL for each";
        match DistinguishedName::parse(&acl.user) {
            None if DistinguishedName::is_meant(&acl.user) => Err(
                "an ACL's user is a malformed distinguished name; write it as in RFC 2253: CN=billing,OU=pay,O=Shop",
            ),
            None if acl.user.contains('*') => Err(wildcard),
            Some(name) if name.has_wildcard() => Err(wildcard),
            Some(name) if name.common_names().count() != 1 => {
                Err("a distinguished name in an ACL needs exactly one CN, since no other certificate logs in")
            }
            Some(_) if !acl.deny && namespace != DEFAULT_NAMESPACE => Err(
                "Kafka's clients reach only the default namespace by a certificate; allow a user's name instead",
            ),
            _ => Ok(()),
        }
    }

    /// Returns the canonical form of a distinguished name, which has no control characters; `None` if it is malformed.
    pub fn canonical_subject(text: &str) -> Option<String> {
        DistinguishedName::parse(text).map(|name| name.canonical())
    }

    /// Returns the users in ACLs that stand for a subject, which is given in its canonical form.
    pub fn spellings_of(&self, subject: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.spellings.get(subject).into_iter().flatten().map(String::as_str)
    }

    /// Returns the ACLs that allow something to the certificates that log in as a user.
    pub fn allowing_certificates_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Acl> {
        let is_of_user = move |subject: &str| {
            DistinguishedName::parse(subject).is_some_and(|name| name.has_common_name(user))
        };
        let spellings = self.spellings.iter().filter(move |(subject, _)| is_of_user(subject));
        let own = move |spelling: &'a String| {
            equal_range(&self.entries, &spelling.as_str(), |acl| acl.user.as_str())
        };
        spellings
            .flat_map(|(_, spellings)| spellings)
            .flat_map(own)
            .map(|(acl, _)| &**acl)
            .filter(|acl| !acl.deny)
    }

    /// Returns the ACLs that come after one, or else all.
    pub fn after(&self, after: Option<&Acl>) -> impl Iterator<Item = &Acl> + use<'_> {
        let start = self.entries.partition_point(|(acl, _)| Some(&**acl) <= after);
        self.entries[start..].iter().map(|(acl, _)| &**acl)
    }

    /// Returns the ACLs of a user and of all users.
    pub fn of_user<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Acl> {
        let of = |user| equal_range(&self.entries, &user, |acl| acl.user.as_str());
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
            let own = equal_range(&self.entries, &(user, resource), |acl| (acl.user.as_str(), acl.resource));
            let wildcards = prefixes_of(own, Self::ANY).filter(|acl| !acl.prefix);
            prefixes_of(own, name).filter(move |acl| acl.prefix || acl.name == name).chain(wildcards)
        })
    }

    /// Returns where an ACL is, or else where it belongs.
    pub(super) fn position(&self, acl: &Acl) -> Result<usize, usize> {
        self.entries.binary_search_by(|(other, _)| Acl::cmp(other, acl))
    }

    pub(super) fn insert(&mut self, position: usize, entry: Entry) {
        if let Some(subject) = Self::canonical_subject(&entry.0.user) {
            self.spellings.entry(subject).or_default().insert(entry.0.user.clone());
        }
        self.entries.insert(position, entry);
    }

    /// Removes an ACL, and returns the number of its record.
    pub(super) fn remove(&mut self, position: usize) -> u64 {
        let (acl, number) = self.entries.remove(position);
        if equal_range(&self.entries, &acl.user.as_str(), |acl| acl.user.as_str()).is_empty()
            && let Some(subject) = Self::canonical_subject(&acl.user)
            && let Some(spellings) = self.spellings.get_mut(&subject)
        {
            spellings.remove(&acl.user);
            if spellings.is_empty() {
                self.spellings.remove(&subject);
            }
        }
        number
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
            let acls = Acls { entries: fields.into_iter().map(entry).collect(), ..Acls::default() };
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
