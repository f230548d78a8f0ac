//! The tags and descriptions of users and namespaces.

use skein_proto::ids::{NamespaceId, UserId};

use super::{Access, User};

/// The tags that have an effect.
const MANAGEMENT: &str = "management";
const POLICYMAKER: &str = "policymaker";

/// What an administrator has noted about a user or a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels {
    /// In the order in which they were given.
    pub tags: Vec<String>,
    /// Free text.
    pub description: String,
}

/// The owner of labels: by id in records, by name in commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Labelled<U = UserId, N = NamespaceId> {
    /// A user.
    User(U),
    /// A namespace.
    Namespace(N),
}

impl Access {
    /// Returns the labels of a user or a namespace; `None` if it does not exist.
    pub fn labels(&self, of: &Labelled<String, String>) -> Option<Labels> {
        Some(self.labels.get(&self.labelled_id(of)?).cloned().unwrap_or_default())
    }

    /// Whether a tag lets a user change the policies of a namespace.
    pub fn is_policymaker(&self, user: &User, namespace: &str) -> bool {
        self.has_tag_in(user, namespace, POLICYMAKER)
    }

    /// Whether a tag lets a user see all queues and topics of a namespace, with their settings and counts.
    #[doc(hidden)]
    pub fn may_inspect(&self, user: &User, namespace: &str) -> bool {
        self.has_tag_in(user, namespace, MANAGEMENT) || self.is_policymaker(user, namespace)
    }

    /// A tag counts in the namespaces where its user has a permission.
    fn has_tag_in(&self, user: &User, namespace: &str, wanted: &str) -> bool {
        let labels = self.labels.get(&Labelled::User(user.id));
        user.permissions.contains_key(namespace)
            && labels.is_some_and(|labels| labels.tags.iter().any(|tag| tag == wanted))
    }

    pub(super) fn labelled_id(&self, of: &Labelled<String, String>) -> Option<Labelled> {
        Some(match of {
            Labelled::User(name) => Labelled::User(self.user(name)?.id),
            Labelled::Namespace(name) => Labelled::Namespace(self.namespace(name)?.id),
        })
    }
}
