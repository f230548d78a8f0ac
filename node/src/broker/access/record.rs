//! Users, namespaces and the owners of queues as keyed records. A catalog that has never had any has no such record.

use std::sync::Arc;

use skein_proto::ids::{NamespaceId, QueueId, UserId};

use super::{Quota, User};

/// The name of an [`AccessRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AccessKey {
    /// The one [`AccessRecord::Head`].
    Head,
    /// An [`AccessRecord::User`].
    User(UserId),
    /// An [`AccessRecord::Namespace`].
    Namespace(NamespaceId),
    /// The [`AccessRecord::Owner`] of a queue.
    Owner(QueueId),
}

/// One piece of what the third feature level adds to the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum AccessRecord {
    /// What concerns all users and namespaces.
    Head {
        /// The id of the next user.
        next_user: UserId,
        /// The id of the next namespace.
        next_namespace: NamespaceId,
        /// Whether every node refuses anonymous clients.
        is_authentication_required: bool,
    },
    /// A user.
    User(Arc<User>),
    /// A namespace. The default one has a record only while it has a quota.
    Namespace {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
    },
    /// The user that created a queue.
    Owner(UserId),
}
