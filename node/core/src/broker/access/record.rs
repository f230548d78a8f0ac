//! Users, namespaces and the owners of queues as keyed records. A catalog that has never had any has no such record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use skein_proto::ids::{NamespaceId, QueueId, UserId};

use super::{Acl, FormerPassword, Quota, SecretBytes, User};
use crate::broker::{Labelled, Labels};

/// The name of an [`AccessRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessKey {
    /// The one [`AccessRecord::Head`].
    Head,
    /// The one [`AccessRecord::DecoySecret`].
    DecoySecret,
    /// The [`AccessRecord::JwtSubjects`] of a user.
    JwtSubjects(UserId),
    /// The [`AccessRecord::FormerPasswords`] of a user.
    FormerPasswords(UserId),
    /// An [`AccessRecord::Acl`], by a number that no other has.
    Acl(u64),
    /// The [`AccessRecord::Labels`] of a user or a namespace.
    Labels(Labelled),
    /// An [`AccessRecord::GroupConfig`].
    GroupConfig(u64),
    /// An [`AccessRecord::User`].
    User(UserId),
    /// An [`AccessRecord::Namespace`].
    Namespace(NamespaceId),
    /// The [`AccessRecord::Owner`] of a queue.
    Owner(QueueId),
}

/// One record of the access-control state, which feature level 3 adds to the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessRecord {
    /// State shared by all users and namespaces.
    Head {
        /// The id of the next user.
        next_user: UserId,
        /// The id of the next namespace.
        next_namespace: NamespaceId,
        /// Whether every node refuses anonymous clients.
        is_authentication_required: bool,
    },
    /// The key for the SCRAM salts of unknown users. This and the next two need feature level 7.
    DecoySecret(SecretBytes),
    /// The subjects of the JWTs that log in as a user, once they have been set.
    JwtSubjects(BTreeSet<String>),
    /// The replaced passwords of a user, the newest first.
    FormerPasswords(Vec<FormerPassword>),
    /// Labels, unless they are empty. Needs feature level 10.
    Labels(Labels),
    /// The configuration of a Kafka group. Needs feature level 10.
    GroupConfig {
        /// Its qualified name.
        group: String,
        /// At least one.
        values: BTreeMap<String, String>,
    },
    /// An ACL. Needs feature level 10.
    Acl {
        /// The name of its namespace.
        namespace: String,
        /// The ACL.
        acl: Arc<Acl>,
    },
    /// A user.
    User(Arc<User>),
    /// A namespace. The default one has a record only while it has a quota.
    Namespace {
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
        /// Whether its default queue type is quorum. That needs feature level 7.
        defaults_to_quorum: bool,
    },
    /// The user that created a queue.
    Owner(UserId),
}
